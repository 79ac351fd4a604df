//! `cargo xtask clients`: lints, type-checks and tests the client libraries against real nodes.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::command::{target, watch};
use crate::tally::Tally;
use crate::web;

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
    check(root, &binary, |_| ())
}

/// Runs the checks for `cargo xtask ci`, reusing its debug build. Also returns the test counts.
pub(crate) fn step(root: &Path) -> (Result<(), String>, Tally) {
    let mut tests = Tally::default();
    let outcome = check(root, &target(root).join("debug/macula_ctl"), |line| {
        tests += Tally::of_node_line(line).or_else(|| Tally::of_pytest_line(line)).unwrap_or_default();
    });
    (outcome, tests)
}

/// Returns the required programs that are not installed.
pub(crate) fn missing() -> Vec<&'static str> {
    let mut missing = web::missing();
    if web::find("python3").is_none() {
        missing.push("python3");
    }
    missing
}

fn check(root: &Path, binary: &Path, mut on_line: impl FnMut(&str)) -> Result<(), String> {
    let folder = root.join("clients/js");
    web::lint(&folder)?;
    watch(web::tests(&folder, binary, None), &mut on_line)?;

    // The house simulation, release packaging and pod runner are also written in Python.
    for folder in ["clients/python", "xtask/house", "xtask/dist", "xtask/pods"] {
        check_python(root, &root.join(folder), binary, &mut on_line)?;
    }
    Ok(())
}

/// Lints, type-checks and tests the Python package in `folder`. Returns the `bin` directory of its
/// environment.
pub(crate) fn check_python(
    root: &Path,
    folder: &Path,
    binary: &Path,
    on_line: impl FnMut(&str),
) -> Result<PathBuf, String> {
    let tools = python(&target(root), folder)?;
    let run = |tool: &str, arguments: &[&str]| {
        let mut command = Command::new(tools.join(tool));
        command.args(arguments).current_dir(folder).env("MACULA_CTL", binary);
        command
    };
    watch(run("ruff", &["check"]), |_| ())?;
    watch(run("ruff", &["format", "--check"]), |_| ())?;
    watch(run("mypy", &[]), |_| ())?;
    watch(run("pytest", &["--quiet"]), on_line)?;
    Ok(tools)
}

/// Installs the package in `folder` into a virtual environment below `target`. Returns the directory of its
/// programs.
pub(crate) fn python(target: &Path, folder: &Path) -> Result<PathBuf, String> {
    let environment = target.join("python");
    let tools = environment.join("bin");
    if !tools.join("pytest").exists() {
        let mut make = Command::new("python3");
        make.args(["-m", "venv"]).arg(&environment);
        watch(make, |_| ())?;
    }
    let mut install = Command::new(tools.join("pip"));
    let quietly = ["install", "--quiet", "--disable-pip-version-check", "--editable", ".[dev]"];
    install.args(quietly).current_dir(folder);
    watch(install, |_| ())?;
    Ok(tools)
}
