//! The steps that `ci` and `check` share, and the loop that runs them.

use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Instant;

use super::report::Report;
use super::{background, requirements};
use crate::command::{cargo, output, shown, watch};
use crate::tally::Tally;

/// A test suite that is more than one run of cargo. It returns its test counts even if it fails.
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

/// Like [`run`], while the named `lints` run in the [background]. Their output follows that of the steps, and a failure on
/// one side does not stop the other.
pub(super) fn run_with_lints(
    root: &Path,
    steps: Vec<Step>,
    lints: Vec<(&'static str, CargoRun)>,
    keep_going: bool,
) -> Report {
    thread::scope(|scope| {
        let linted = scope.spawn(|| {
            let lint = |(name, cargo): (_, CargoRun)| {
                let begun = Instant::now();
                let (outcome, printed) = background::run(root, name, &cargo.command(root));
                (name, outcome, printed, begun.elapsed())
            };
            lints.into_iter().map(lint).collect::<Vec<_>>()
        });
        let mut report = run(root, steps, keep_going);
        if !linted.is_finished() {
            println!("\nwaiting for the steps in the background");
        }
        for (name, outcome, printed, took) in linted.join().expect("running a command does not panic") {
            print!("\n==> {name} (in the background)\n{printed}");
            report.add(name, outcome, Tally::default(), took);
        }
        report
    })
}

pub(super) fn format() -> Step {
    // `--all` does not reach the benchmark's clients, which are outside the workspace.
    CargoRun::new("fmt --all --check -- xtask/bench/peers/src/main.rs").step("format")
}

pub(super) fn tidy() -> Step {
    Step::check("tidy", crate::tidy::run)
}

/// Returns the run that lints the packages which the cargo arguments in `selection` name.
pub(super) fn clippy(selection: &[String]) -> CargoRun {
    CargoRun::new("clippy --all-targets --locked").args(selection).args(["--", "-Dwarnings"])
}

/// Returns the step that builds the tests of `selection`, and the examples, which some tests run.
pub(super) fn build(selection: &[String]) -> Step {
    CargoRun::new("test --no-run --locked").args(selection).step("build")
}

/// Returns the step that runs the tests of `selection`, with a profile from `.config/nextest.toml`.
///
/// Without nextest, `cargo test` runs all tests whatever the profile.
pub(super) fn tests(has_nextest: bool, selection: &[String], profile: &str) -> Step {
    let mut run = if has_nextest {
        CargoRun::new("nextest run --status-level slow --no-tests warn --profile").args([profile])
    } else {
        println!("note: cargo-nextest is not installed; using `cargo test` instead");
        CargoRun::new("test --tests")
    };
    run = run.args(selection).args(["--locked", "--no-fail-fast", "--", "--include-ignored"]);
    for missing in requirements::missing() {
        run = run.args(["--skip", &format!("needs_{missing}")]);
    }
    run.counting_tests().step("tests")
}

pub(super) fn has_nextest(root: &Path) -> bool {
    output(cargo(root, &["nextest", "--version"])).is_ok()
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
        Self { arguments: arguments.split(' ').map(str::to_owned).collect(), env: None, runs_tests: false }
    }

    pub(super) fn args(mut self, more: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        self.arguments.extend(more.into_iter().map(|argument| argument.as_ref().to_owned()));
        self
    }

    pub(super) fn env(self, name: &'static str, value: &'static str) -> Self {
        Self { env: Some((name, value)), ..self }
    }

    pub(super) fn counting_tests(self) -> Self {
        Self { runs_tests: true, ..self }
    }

    pub(super) fn step(self, name: &'static str) -> Step {
        Step { name, action: Action::Cargo(self), missing: Vec::new() }
    }

    fn command(&self, root: &Path) -> Command {
        let mut command = cargo(root, &[]);
        command.args(&self.arguments).envs(self.env);
        command
    }

    pub(super) fn run(self, root: &Path) -> (Result<(), String>, Tally) {
        let command = self.command(root);
        println!("{}", shown(&command));
        let mut tests = None;
        let mut outcome = watch(command, |line| {
            if let Some(some) = Tally::of_line(line) {
                *tests.get_or_insert_default() += some;
            }
        });
        if outcome.is_ok() && self.runs_tests && tests.is_none() {
            outcome = Err("no summary of tests was printed, so nothing shows that they ran".into());
        }
        (outcome, tests.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_nextest_the_same_tests_run_under_cargo_test() {
        let selection = ["--workspace".to_owned()];
        let commands =
            [build(&selection), tests(false, &selection, "default")].map(|step| match step.action {
                Action::Cargo(cargo) => cargo.arguments.join(" "),
                _ => panic!("{} does not run cargo", step.name),
            });
        assert_eq!(commands[0], "test --no-run --locked --workspace", "the examples are built first");
        assert!(commands[1].starts_with("test --tests --workspace"), "{commands:?}");
        assert!(commands[1].contains(" -- --include-ignored"), "{commands:?}");
    }

    #[test]
    fn a_failed_lint_fails_the_run_without_stopping_the_steps() {
        let steps = vec![Step::check("step", |_| Ok(()))];
        let lints =
            vec![("test-bad", CargoRun::new("--no-such-flag")), ("test-good", CargoRun::new("--version"))];
        let report = run_with_lints(&crate::command::workspace_root(), steps, lints, false);
        assert!(report.last_line("ci").starts_with("ci: 2 steps passed, 1 failed (test-bad), 0 skipped"));
    }

    #[test]
    fn a_failure_stops_later_steps_unless_told_to_keep_going() {
        let steps = || vec![Step::check("first", |_| Err("no".into())), Step::check("second", |_| Ok(()))];
        let last_line = |keep_going| run(Path::new("."), steps(), keep_going).last_line("ci");
        assert!(last_line(false).starts_with("ci: 0 steps passed, 1 failed (first), 1 skipped"));
        assert!(last_line(true).starts_with("ci: 1 steps passed, 1 failed (first), 0 skipped"));
    }
}
