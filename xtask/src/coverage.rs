//! `cargo xtask coverage`: measures line coverage, including that of the node processes that tests start.
//!
//! ```text
//!   cargo-llvm-cov: all tests ──► lcov.info ──► report.rs: drop test code ──► totals by crate, uncovered lines
//! ```

mod report;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use crate::command::{cargo, output, target, watch};
use crate::web;
use report::Report;

/// Required line coverage, in percent.
const GOAL: f64 = 95.0;

/// Tests kill their nodes, so counters cannot be written at exit. `%c` keeps them in a memory-mapped file,
/// and `%m` gives each executable its own file.
const PROFILE: &str = "macula-%m%c.profraw";
const RELOCATED_COUNTERS: &str = "-Cllvm-args=-runtime-counter-relocation";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Report on the previous run without running tests
    #[arg(long)]
    report: bool,
}

pub(crate) fn run(root: &Path, options: Options) -> Result<(), String> {
    let folder = target(root).join("coverage");
    fs::create_dir_all(&folder).map_err(|cause| format!("{}: {cause}", folder.display()))?;
    let program = tool(root, &folder, "cargo-llvm-cov")?;
    let llvm = llvm(root)?;
    tool(root, &folder, "cargo-nextest")?;
    let known = env::var_os("PATH").unwrap_or_default();
    let path = env::join_paths(env::split_paths(&known).chain([folder.join("bin")]));
    let path = path.map_err(|cause| format!("PATH: {cause}"))?;
    let measure = |arguments: &[&str]| {
        let mut command = Command::new(&program);
        command.arg("llvm-cov").args(arguments).current_dir(root).envs(llvm.clone()).env("PATH", &path);
        command.env("LLVM_PROFILE_FILE_NAME", PROFILE).env("RUSTFLAGS", RELOCATED_COUNTERS);
        command.env("CARGO_INCREMENTAL", "0");
        watch(command, |_| ())
    };
    let mut tests = Ok(());
    if !options.report {
        measure(&["clean", "--workspace"])?;
        let all =
            "nextest --workspace --locked --no-report --no-fail-fast --run-ignored all --status-level slow";
        // Produce a report even if some tests fail.
        tests = measure(&all.split(' ').collect::<Vec<_>>());
        tests = tests.and(browser_and_clients(root));
    }
    let lines = folder.join("lcov.info");
    let page = folder.join("uncovered.txt");
    measure(&["report", "--lcov", "--output-path", &lines.to_string_lossy()])?;
    let lines = fs::read_to_string(&lines).map_err(|cause| format!("{}: {cause}", lines.display()))?;
    let report = Report::of(&lines, root, |file| fs::read_to_string(root.join(file)).unwrap_or_default())?;
    fs::write(&page, report.uncovered()).map_err(|cause| format!("{}: {cause}", page.display()))?;
    println!("\n{report}\nAll uncovered lines are listed in {}", page.display());
    tests?;
    match report.percent() {
        percent if percent >= GOAL => Ok(()),
        percent => Err(format!("line coverage is {percent:.2} %, below the goal of {GOAL} %")),
    }
}

/// Runs the web console and client library tests against the instrumented executable.
fn browser_and_clients(root: &Path) -> Result<(), String> {
    let built = target(root).join("llvm-cov-target");
    let this = env::current_exe().map_err(|cause| format!("cannot locate the xtask executable: {cause}"))?;
    ["web", "clients"].into_iter().try_for_each(|task| {
        let mut command = Command::new(&this);
        command.args([task, "--binary"]).arg(built.join("debug/macula_ctl"));
        command.env("LLVM_PROFILE_FILE", built.join(PROFILE));
        watch(command, |_| ())
    })
}

/// Returns the path of a cargo tool, installing it under `folder` if necessary.
fn tool(root: &Path, folder: &Path, name: &str) -> Result<PathBuf, String> {
    let program = web::find(name).unwrap_or_else(|| folder.join("bin").join(name));
    if !program.exists() {
        let mut install = cargo(root, &["install", "--locked", name, "--root"]);
        install.arg(folder);
        watch(install, |_| ())?;
    }
    Ok(program)
}

/// Returns `LLVM_COV` and `LLVM_PROFDATA` for the compiler's LLVM version. Installs missing tools with rustup
/// or apt.
fn llvm(root: &Path) -> Result<[(&'static str, PathBuf); 2], String> {
    let run = |line: &str| {
        let mut words = line.split(' ');
        let mut command = Command::new(words.next().unwrap_or_default());
        command.args(words).current_dir(root);
        output(command)
    };
    let compiler = run("rustc --version --verbose")?;
    let version = compiler.lines().find_map(|line| line.strip_prefix("LLVM version: ")?.split('.').next());
    let version = version.ok_or("rustc did not report its LLVM version")?;
    let of_rustup = Path::new(run("rustc --print target-libdir")?.trim()).with_file_name("bin");
    let find = |name: &str| {
        Some(of_rustup.join(name))
            .filter(|path| path.exists())
            .or_else(|| web::find(&format!("{name}-{version}")))
    };
    let found = || Some([("LLVM_COV", find("llvm-cov")?), ("LLVM_PROFDATA", find("llvm-profdata")?)]);
    let ways = [
        "rustup component add llvm-tools".to_owned(),
        format!("apt-get install --yes --no-install-recommends llvm-{version}"),
    ];
    let install = |way: &String| {
        println!("installing the missing LLVM tools: {way}");
        run(way).inspect_err(|problem| println!("{problem}")).ok().and_then(|_| found())
    };
    let missing = || format!("LLVM {version} is missing: run `{}`, or `{}` as root", ways[0], ways[1]);
    found().or_else(|| ways.iter().find_map(install)).ok_or_else(missing)
}
