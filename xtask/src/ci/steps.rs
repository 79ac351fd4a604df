//! The steps that `ci` and `check` share, and the loop that runs them.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use super::report::Report;
use crate::command::{cargo, output, watch};
use crate::tally::Tally;
use crate::web;

/// Programs and privileges that some tests need. Such a test has `needs_NAME` in its name and fails without it, so it
/// is filtered out and counted as skipped if the requirement is not met.
const TEST_REQUIREMENTS: [&str; 6] = ["curl", "mosquitto", "openssl", "promtool", "python3", "root"];

/// A test suite in another language. It returns its test counts even if it fails.
type Suite = fn(&Path) -> (Result<(), String>, Tally);

pub(super) struct Step {
    name: &'static str,
    action: Action,
    /// Programs that the step needs and that are not installed. The step is skipped unless this is empty.
    missing: Vec<&'static str>,
}

enum Action {
    Cargo(CargoRun),
    Check(fn(&Path) -> Result<(), String>),
    Suite(Suite),
}

pub(super) struct CargoRun {
    arguments: Vec<String>,
    env: Option<(&'static str, &'static str)>,
    /// Whether the run fails unless it prints a summary of tests.
    runs_tests: bool,
    /// Whether the run fails if the compiler prints a warning.
    denies_warnings: bool,
}

/// Runs `steps` in order. Stops at the first failure unless `keep_going` is set.
pub(super) fn run(root: &Path, steps: Vec<Step>, keep_going: bool) -> Report {
    let mut report = Report::new();
    for Step { name, action, missing } in steps {
        if report.has_failed() && !keep_going {
            report.not_reached(name);
        } else if !missing.is_empty() {
            report.without_tools(name, &missing);
        } else {
            let begun = Instant::now();
            println!("\n==> {name}");
            let (outcome, tests) = match action {
                Action::Cargo(cargo) => cargo.run(root),
                Action::Check(check) => (check(root), Tally::default()),
                Action::Suite(suite) => suite(root),
            };
            report.add(name, outcome, tests, begun.elapsed());
        }
    }
    report
}

pub(super) fn format() -> Step {
    // `--all` does not reach the benchmark's clients, which are outside the workspace.
    CargoRun::new("fmt --all --check -- xtask/bench/peers/src/main.rs").step("format")
}

pub(super) fn tidy() -> Step {
    Step::check("tidy", crate::tidy::run)
}

/// Returns the step that lints the packages which the cargo arguments in `selection` name.
pub(super) fn clippy(selection: &[String]) -> Step {
    CargoRun::new("clippy --all-targets --locked").args(selection).args(["--", "-Dwarnings"]).step("clippy")
}

/// Returns the steps that build and run the tests of `selection`, with a profile from `.config/nextest.toml`.
///
/// Without nextest, `cargo test` runs all tests whatever the profile.
pub(super) fn tests(has_nextest: bool, selection: &[String], profile: &str) -> [Step; 2] {
    // This also builds the examples, which some tests run.
    let build = CargoRun::new("test --no-run --locked").args(selection);
    let mut run = if has_nextest {
        CargoRun::new("nextest run --status-level slow --no-tests warn --profile").args([profile])
    } else {
        println!("note: cargo-nextest is not installed; using `cargo test` instead");
        CargoRun::new("test --tests")
    };
    run = run.args(selection).args(["--locked", "--no-fail-fast", "--"]);
    for missing in TEST_REQUIREMENTS.into_iter().filter(|requirement| !is_available(requirement)) {
        println!("note: skipping the tests that need {missing}");
        run = run.args(["--skip", &format!("needs_{missing}")]);
    }
    [build.step("build"), run.counting_tests().step("tests")]
}

pub(super) fn has_nextest(root: &Path) -> bool {
    output(cargo(root, &["nextest", "--version"])).is_ok()
}

fn is_available(requirement: &str) -> bool {
    match requirement {
        "root" => Command::new("id").arg("-u").output().is_ok_and(|id| id.stdout == b"0\n"),
        // Debian packages the broker and its clients separately, and installs the broker outside a user's PATH.
        "mosquitto" => {
            let has_broker = web::find("mosquitto").is_some() || Path::new("/usr/sbin/mosquitto").exists();
            has_broker && web::find("mosquitto_pub").is_some()
        }
        program => web::find(program).is_some(),
    }
}

impl Step {
    pub(super) fn check(name: &'static str, check: fn(&Path) -> Result<(), String>) -> Self {
        Self { name, action: Action::Check(check), missing: Vec::new() }
    }

    pub(super) fn suite(name: &'static str, missing: Vec<&'static str>, suite: Suite) -> Self {
        Self { name, action: Action::Suite(suite), missing }
    }
}

impl CargoRun {
    /// Creates a run with the space-separated `arguments`.
    pub(super) fn new(arguments: &str) -> Self {
        Self {
            arguments: arguments.split(' ').map(str::to_owned).collect(),
            env: None,
            runs_tests: false,
            denies_warnings: false,
        }
    }

    fn args(mut self, more: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        self.arguments.extend(more.into_iter().map(|argument| argument.as_ref().to_owned()));
        self
    }

    pub(super) fn env(self, name: &'static str, value: &'static str) -> Self {
        Self { env: Some((name, value)), ..self }
    }

    pub(super) fn counting_tests(self) -> Self {
        Self { runs_tests: true, ..self }
    }

    pub(super) fn denying_warnings(self) -> Self {
        Self { denies_warnings: true, ..self }
    }

    pub(super) fn step(self, name: &'static str) -> Step {
        Step { name, action: Action::Cargo(self), missing: Vec::new() }
    }

    fn run(self, root: &Path) -> (Result<(), String>, Tally) {
        println!("cargo {}", self.arguments.join(" "));
        let mut command = cargo(root, &[]);
        command.args(self.arguments).envs(self.env);
        let mut tests = None;
        let mut has_warned = false;
        let mut outcome = watch(command, |line| {
            has_warned |= line.contains(" generated ") && line.contains("warning");
            if let Some(some) = Tally::of_line(line) {
                *tests.get_or_insert_default() += some;
            }
        });
        if outcome.is_ok() && self.runs_tests && tests.is_none() {
            outcome = Err("no summary of tests was printed, so nothing shows that they ran".into());
        }
        if outcome.is_ok() && self.denies_warnings && has_warned {
            outcome = Err("the compiler printed warnings".into());
        }
        (outcome, tests.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_nextest_the_same_tests_run_under_cargo_test() {
        let commands = tests(false, &["--workspace".into()], "default").map(|step| match step.action {
            Action::Cargo(cargo) => cargo.arguments.join(" "),
            _ => panic!("{} does not run cargo", step.name),
        });
        assert_eq!(commands[0], "test --no-run --locked --workspace", "the examples are built first");
        assert!(commands[1].starts_with("test --tests --workspace"), "{commands:?}");
    }

    #[test]
    fn a_failure_stops_later_steps_unless_told_to_keep_going() {
        let steps = || vec![Step::check("first", |_| Err("no".into())), Step::check("second", |_| Ok(()))];
        let last_line = |keep_going| run(Path::new("."), steps(), keep_going).last_line("ci");
        assert!(last_line(false).starts_with("ci: 0 steps passed, 1 failed (first), 1 skipped"));
        assert!(last_line(true).starts_with("ci: 1 steps passed, 1 failed (first), 0 skipped"));
    }
}
