//! `cargo xtask plugins`: lints, tests and builds the plugin SDKs, their examples and new projects, and runs
//! the resulting modules with `macula_ctl`.

mod deploy;
mod guests;
mod toolchain;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use self::toolchain::{WASM_TARGET, WasmToolchain};
use crate::command::{output, target, watch};
use crate::tally::Tally;
use crate::web::{self, npm};

/// Name of the generated projects. Its hyphen becomes an underscore in the name of Cargo's output.
const PROJECT: &str = "new-project";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Use this `macula_ctl` [default: build it]
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
}

/// Runs all checks and stops at the first failure.
pub(crate) fn run(root: &Path, options: Options) -> Result<(), String> {
    web::need(&missing())?;
    let binary = web::macula_ctl(root, options.binary)?;
    let mut tests = Tally::default();
    check(root, &binary, &mut tests)?;
    println!("plugins: {tests}");
    Ok(())
}

/// Runs the checks for `cargo xtask ci`, reusing its debug build. Also returns the test counts.
pub(crate) fn step(root: &Path) -> (Result<(), String>, Tally) {
    let mut tests = Tally::default();
    let outcome = check(root, &target(root).join("debug/macula_ctl"), &mut tests);
    (outcome, tests)
}

/// Returns the required programs that are not installed.
pub(crate) fn missing() -> Vec<&'static str> {
    let mut missing: Vec<_> = ["node", "npm"].into_iter().filter(|name| web::find(name).is_none()).collect();
    if !WasmToolchain::is_obtainable() {
        missing.push("Rust's target wasm32-unknown-unknown or micromamba");
    }
    missing
}

fn check(root: &Path, binary: &Path, tests: &mut Tally) -> Result<(), String> {
    let root = std::path::absolute(root).map_err(failed(root))?;
    let sources = root.join("plugins");
    let work = std::path::absolute(target(&root).join("plugins")).map_err(failed(&root))?;
    let toolchain = WasmToolchain::obtain(&work)?;
    check_rust(&toolchain, &sources, tests)?;
    check_assemblyscript(&sources.join("assemblyscript"), tests)?;

    let projects = work.join("projects");
    if projects.exists() {
        fs::remove_dir_all(&projects).map_err(failed(&projects))?;
    }
    let new_rust = new_rust_project(binary, &toolchain, &sources, &projects.join("rust"), tests)?;
    let new_assemblyscript = new_assemblyscript_project(binary, &projects.join("assemblyscript"), tests)?;

    guests::check_rust(binary, &toolchain.modules(), tests)?;
    guests::check_assemblyscript(binary, &sources.join("assemblyscript/build"), tests)?;
    for module in [new_rust, new_assemblyscript] {
        record(tests, &module, "conversion", guests::converts_a_number(binary, &module))?;
        record(tests, &module, "deployment", deploy::converts_on_a_node(binary, &module))?;
    }
    Ok(())
}

fn check_rust(toolchain: &WasmToolchain, workspace: &Path, tests: &mut Tally) -> Result<(), String> {
    for arguments in [
        &["fmt", "--all", "--check"][..],
        &["clippy", "--locked", "--all-targets", "--", "-Dwarnings"],
        &["clippy", "--locked", "--target", WASM_TARGET, "--", "-Dwarnings"],
        &["build", "--locked", "--release", "--target", WASM_TARGET],
    ] {
        watch(toolchain.cargo(workspace, arguments), |_| ())?;
    }
    run_tests(toolchain.cargo(workspace, &["test", "--locked", "--quiet"]), tests)
}

fn check_assemblyscript(folder: &Path, tests: &mut Tally) -> Result<(), String> {
    web::install(folder)?;
    for script in ["lint", "build"] {
        watch(npm(folder, &["run", "--silent", script]), |_| ())?;
    }
    run_tests(npm(folder, &["test", "--silent"]), tests)
}

/// Generates, tests and builds a Rust project, and returns its module.
fn new_rust_project(
    binary: &Path,
    toolchain: &WasmToolchain,
    workspace: &Path,
    project: &Path,
    tests: &mut Tally,
) -> Result<PathBuf, String> {
    generate(binary, "rust", project)?;
    // With the workspace's versions, the build is reproducible and reuses the compiled dependencies.
    fs::copy(workspace.join("Cargo.lock"), project.join("Cargo.lock")).map_err(failed(project))?;
    run_tests(toolchain.cargo(project, &["test", "--quiet"]), tests)?;
    watch(toolchain.cargo(project, &["build", "--release", "--target", WASM_TARGET]), |_| ())?;
    Ok(toolchain.modules().join(format!("{}.wasm", PROJECT.replace('-', "_"))))
}

/// Generates, builds and tests an AssemblyScript project, and returns its module.
fn new_assemblyscript_project(binary: &Path, project: &Path, tests: &mut Tally) -> Result<PathBuf, String> {
    generate(binary, "assemblyscript", project)?;
    watch(npm(project, &["install", "--prefer-offline", "--no-audit", "--no-fund"]), |_| ())?;
    run_tests(npm(project, &["test", "--silent"]), tests)?;
    Ok(project.join(format!("{PROJECT}.wasm")))
}

fn generate(binary: &Path, language: &str, project: &Path) -> Result<(), String> {
    let mut new = Command::new(binary);
    new.args(["plugin", "new", PROJECT, "--lang", language, "--dir"]).arg(project);
    output(new).map(drop)
}

/// Runs `cargo test` or the Node.js test runner, and fails if no test passes.
fn run_tests(command: Command, tests: &mut Tally) -> Result<(), String> {
    let passed_before = tests.passed;
    watch(command, |line| {
        *tests += Tally::of_line(line).or_else(|| Tally::of_node_line(line)).unwrap_or_default();
    })?;
    if tests.passed > passed_before { Ok(()) } else { Err("no test ran".into()) }
}

/// Counts and prints the outcome of one check of a module.
fn record(tests: &mut Tally, module: &Path, name: &str, outcome: Result<(), String>) -> Result<(), String> {
    if let Err(problem) = outcome {
        tests.failed += 1;
        return Err(format!("{}: {name}: {problem}", module.display()));
    }
    tests.passed += 1;
    println!("ok: {}: {name}", module.file_name().unwrap_or_default().display());
    Ok(())
}

fn failed(path: &Path) -> impl Fn(std::io::Error) -> String {
    move |cause| format!("{}: {cause}", path.display())
}
