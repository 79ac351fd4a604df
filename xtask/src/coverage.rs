//! `cargo xtask coverage`: which lines of the product the tests run, in their own processes and in the nodes that they start.
//!
//! ```text
//!   cargo-llvm-cov: all tests ──► lcov.info ──► report.rs: without the lines of tests ──► by crate, and what is not covered
//! ```

mod report;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use crate::command::{cargo, output, target, watch};
use crate::web;
use report::Report;

/// The share of lines that tests must run, in percent.
const GOAL: f64 = 95.0;

/// Tests kill the nodes that they start, so counters live in a mapped file (`%c`), one for each program (`%m`), and not in memory until exit.
const PROFILE: &str = "macula-%m%c.profraw";
const RELOCATED_COUNTERS: &str = "-Cllvm-args=-runtime-counter-relocation";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Run no tests: report on the last run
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
        command.env("CARGO_INCREMENTAL", "0").env("CARGO_PROFILE_DEV_DEBUG", "0");
        watch(command, |_| ())
    };
    let mut tests = Ok(());
    if !options.report {
        measure(&["clean", "--workspace"])?;
        let all =
            "nextest --workspace --all-features --locked --no-report --no-fail-fast --status-level slow";
        // What the others have run is worth a report all the same.
        tests = measure(&all.split(' ').collect::<Vec<_>>());
        tests = tests.and(browser_and_clients(root));
    }
    let lines = folder.join("lcov.info");
    let page = folder.join("uncovered.txt");
    measure(&["report", "--lcov", "--output-path", &lines.to_string_lossy()])?;
    let lines = fs::read_to_string(&lines).map_err(|cause| format!("{}: {cause}", lines.display()))?;
    let report = Report::of(&lines, root, |file| fs::read_to_string(root.join(file)).unwrap_or_default())?;
    fs::write(&page, report.uncovered()).map_err(|cause| format!("{}: {cause}", page.display()))?;
    println!("\n{report}\nEach line that is not covered is in {}", page.display());
    tests?;
    match report.percent() {
        percent if percent >= GOAL => Ok(()),
        percent => Err(format!("tests run {percent:.2} % of the lines, and the goal is {GOAL} %")),
    }
}

/// Runs the tests of the web console and of the client libraries with the program that counts its lines.
fn browser_and_clients(root: &Path) -> Result<(), String> {
    let built = target(root).join("llvm-cov-target");
    let this = env::current_exe().map_err(|cause| format!("this program cannot be found: {cause}"))?;
    ["web", "clients"].into_iter().try_for_each(|task| {
        let mut command = Command::new(&this);
        command.args([task, "--binary"]).arg(built.join("debug/macula_ctl"));
        command.env("LLVM_PROFILE_FILE", built.join(PROFILE));
        watch(command, |_| ())
    })
}

/// Where a tool is. If it is missing, it is installed below `folder`.
fn tool(root: &Path, folder: &Path, name: &str) -> Result<PathBuf, String> {
    let program = web::find(name).unwrap_or_else(|| folder.join("bin").join(name));
    if !program.exists() {
        let mut install = cargo(root, &["install", "--locked", name, "--root"]);
        install.arg(folder);
        watch(install, |_| ())?;
    }
    Ok(program)
}

/// The variables that name LLVM's programs, of the compiler's version. Missing ones come from rustup, or else from Debian.
fn llvm(root: &Path) -> Result<[(&'static str, PathBuf); 2], String> {
    let run = |line: &str| {
        let mut words = line.split(' ');
        let mut command = Command::new(words.next().unwrap_or_default());
        command.args(words).current_dir(root);
        output(command)
    };
    let compiler = run("rustc --version --verbose")?;
    let version = compiler.lines().find_map(|line| line.strip_prefix("LLVM version: ")?.split('.').next());
    let version = version.ok_or("rustc does not say which LLVM it has")?;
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
        println!("LLVM's programs are missing: {way}");
        run(way).inspect_err(|problem| println!("{problem}")).ok().and_then(|_| found())
    };
    let missing = || format!("LLVM {version} is missing: run `{}`, or `{}` as root", ways[0], ways[1]);
    found().or_else(|| ways.iter().find_map(install)).ok_or_else(missing)
}
