//! `cargo xtask web`: lints and type-checks the web console, and runs its browser tests against real nodes.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::command::{cargo, target, watch};
use crate::tally::Tally;

const FOLDER: &str = "macula-console/web";

/// Executable names of the supported browsers.
const BROWSERS: [&str; 5] =
    ["chromium", "chromium-browser", "google-chrome-stable", "google-chrome", "chrome"];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Use this `macula_ctl` [default: build it]
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Run only the browser tests whose names match this regular expression
    #[arg(long, value_name = "PATTERN")]
    only: Option<String>,
    /// Save a screenshot of each page in this directory
    #[arg(long, value_name = "FOLDER")]
    pictures: Option<PathBuf>,
    /// Only measure the time to first paint and the cost of updates
    #[arg(long, conflicts_with_all = ["only", "pictures"])]
    paint: bool,
}

/// Runs the linter, type checker and tests, and stops at the first failure.
pub(crate) fn run(root: &Path, options: Options) -> Result<(), String> {
    need(&missing())?;
    let binary = macula_ctl(root, options.binary)?;
    if options.paint {
        let folder = root.join(FOLDER);
        install(&folder)?;
        let mut paint = script(&folder, &binary);
        paint.arg("test/paint.js");
        return watch(paint, |_| ());
    }
    check(root, &binary, options.only.as_deref(), options.pictures.as_deref(), |_| ())
}

/// Returns the absolute path of `given`, or builds a debug `macula_ctl` if it is `None`.
pub(crate) fn macula_ctl(root: &Path, given: Option<PathBuf>) -> Result<PathBuf, String> {
    if let Some(given) = given {
        return std::path::absolute(&given).map_err(|cause| format!("{}: {cause}", given.display()));
    }
    watch(cargo(root, &["build", "--locked", "--bin", "macula_ctl"]), |_| ())?;
    Ok(target(root).join("debug/macula_ctl"))
}

/// Runs the checks for `cargo xtask ci`, reusing its debug build. Also returns the test counts.
pub(crate) fn step(root: &Path) -> (Result<(), String>, Tally) {
    let mut tests = Tally::default();
    let binary = target(root).join("debug/macula_ctl");
    let mut outcome = check(root, &binary, None, None, |line| {
        tests += Tally::of_node_line(line).unwrap_or_default();
    });
    if outcome.is_ok() && tests.total() == 0 {
        outcome = Err("no test summary was printed, so the tests may not have run".into());
    }
    (outcome, tests)
}

/// Fails if `missing` lists any program.
pub(crate) fn need(missing: &[&str]) -> Result<(), String> {
    match missing {
        [] => Ok(()),
        _ => Err(format!("required programs are not on the PATH: {}", missing.join(", "))),
    }
}

/// Returns the required programs that are not installed.
pub(crate) fn missing() -> Vec<&'static str> {
    let mut missing: Vec<_> = ["node", "npm"].into_iter().filter(|name| find(name).is_none()).collect();
    if env::var_os("MACULA_BROWSER").is_none() && browser().is_none() {
        missing.push("chromium");
    }
    missing
}

fn browser() -> Option<PathBuf> {
    BROWSERS.into_iter().find_map(find)
}

pub(crate) fn find(program: &str) -> Option<PathBuf> {
    let folders = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&folders).map(|folder| folder.join(program)).find(|path| path.is_file())
}

fn check(
    root: &Path,
    binary: &Path,
    only: Option<&str>,
    pictures: Option<&Path>,
    on_line: impl FnMut(&str),
) -> Result<(), String> {
    let folder = root.join(FOLDER);
    lint(&folder)?;
    let mut tests = tests(&folder, binary, only);
    if let Some(pictures) = pictures {
        let pictures =
            std::path::absolute(pictures).map_err(|cause| format!("{}: {cause}", pictures.display()))?;
        tests.env("MACULA_PICTURES", pictures);
    }
    watch(tests, on_line)
}

/// Installs the npm packages of `folder`, then runs its linter and type checker.
pub(crate) fn lint(folder: &Path) -> Result<(), String> {
    install(folder)?;
    watch(npm(folder, &["run", "--silent", "lint"]), |_| ())?;
    watch(npm(folder, &["run", "--silent", "types"]), |_| ())
}

pub(crate) fn install(folder: &Path) -> Result<(), String> {
    if is_installed(folder) { Ok(()) } else { watch(npm(folder, &["ci"]), |_| ()) }
}

pub(crate) fn tests(folder: &Path, binary: &Path, only: Option<&str>) -> Command {
    let mut tests = script(folder, binary);
    tests.args(["--test", "--test-reporter=spec"]);
    if let Some(only) = only {
        tests.args(["--test-name-pattern", only]);
    }
    tests.arg("test/main.test.js");
    tests
}

/// Builds a Node.js command for scripts that start nodes and a browser.
fn script(folder: &Path, binary: &Path) -> Command {
    let mut script = Command::new("node");
    script.current_dir(folder).env("MACULA_CTL", binary);
    if let Some(browser) = browser().filter(|_| env::var_os("MACULA_BROWSER").is_none()) {
        script.env("MACULA_BROWSER", browser);
    }
    script
}

/// Returns whether `node_modules` is at least as recent as the lock file.
fn is_installed(folder: &Path) -> bool {
    let changed = |name: &str| folder.join(name).metadata().and_then(|file| file.modified()).ok();
    let installed = changed("node_modules/.package-lock.json");
    installed.is_some() && installed >= changed("package-lock.json")
}

pub(crate) fn npm(folder: &Path, args: &[&str]) -> Command {
    let mut command = Command::new("npm");
    command.args(args).current_dir(folder);
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_found_on_the_path() {
        assert!(find("sh").is_some_and(|path| path.is_absolute()));
        assert_eq!(find("no-such-program"), None);
    }
}
