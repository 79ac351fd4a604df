//! `cargo xtask ci`: everything a change must pass, cheapest first.
//!
//! The code is compiled twice: as metadata for clippy and the docs, and as machine code for tests and doctests. These
//! steps enable the same features so that they share artifacts, and deny warnings by argument because `RUSTFLAGS`
//! would force a rebuild. Only `check` differs: it checks the program with its default features, as users build it.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::command::{cargo, output, watch};
use crate::tally::Tally;
use crate::{clients, plugins, tidy, web};

/// A step's name and its cargo arguments.
type Step = (&'static str, &'static str);

// These steps need tools other than cargo, and are skipped if those are missing.
const WEB: &str = "web";
const CLIENTS: &str = "clients";
const PLUGINS: &str = "plugins";

const STEPS: [Step; 10] = [
    ("format", "fmt --all --check"),
    ("tidy", "xtask tidy"),
    ("clippy", "clippy --workspace --all-targets --all-features --locked -- -Dwarnings"),
    ("check", "check --package macula-ctl --locked"),
    ("tests", "nextest run --workspace --all-features --locked --no-fail-fast --status-level slow"),
    (WEB, "xtask web"),
    (CLIENTS, "xtask clients"),
    (PLUGINS, "xtask plugins"),
    ("doctests", "test --doc --workspace --all-features --locked"),
    ("docs", "doc --workspace --no-deps --all-features --locked"),
];

/// Programs and privileges that some tests need. Such a test has `needs_NAME` in its name and fails without it, so it
/// is filtered out and counted as skipped if the requirement is not met.
const TEST_REQUIREMENTS: [&str; 5] = ["curl", "mosquitto", "openssl", "promtool", "root"];

/// Replaces the nextest step. Unlike nextest, these `cargo test` flags do not build the examples that tests run.
const WITHOUT_NEXTEST: [Step; 2] = [
    ("examples", "build --workspace --examples --all-features --locked"),
    ("tests", "test --workspace --all-features --locked --lib --bins --tests --no-fail-fast"),
];

/// Runs all steps and prints a summary. Stops at the first failure unless `keep_going` is set.
pub(crate) fn run(root: &Path, keep_going: bool) -> Result<(), String> {
    let begun = Instant::now();
    let mut report = Report::default();
    for (name, arguments) in steps(output(cargo(root, &["nextest", "--version"])).is_ok()) {
        if !report.failed.is_empty() && !keep_going {
            report.not_run.push(name);
            continue;
        }
        let missing = match name {
            WEB => web::missing(),
            CLIENTS => clients::missing(),
            PLUGINS => plugins::missing(),
            _ => Vec::new(),
        };
        if !missing.is_empty() {
            println!("\n==> {name}: skipped, as these are not installed: {}", missing.join(", "));
            report.without_tools.push(format!("{name}: needs {}", missing.join(", ")));
            continue;
        }
        let step_begun = Instant::now();
        println!("\n==> {name}: cargo {arguments}");
        let (outcome, tests) = run_step(root, name, arguments);
        report.add(name, outcome, tests, step_begun.elapsed());
    }
    println!("\n{}in all {}", report.durations(), seconds(begun.elapsed()));
    println!("{}", report.last_line());
    if report.failed.is_empty() { Ok(()) } else { Err(format!("failed: {}", report.failed.join(", "))) }
}

fn steps(has_nextest: bool) -> Vec<Step> {
    let mut steps = STEPS.to_vec();
    if !has_nextest {
        println!("note: cargo-nextest is not installed; using `cargo test` instead");
        let tests = steps.iter().position(|(name, _)| *name == "tests").expect("there are tests");
        steps.splice(tests..=tests, WITHOUT_NEXTEST);
    }
    steps
}

/// Runs one step. The test counts are returned even if it fails.
fn run_step(root: &Path, name: &str, arguments: &str) -> (Result<(), String>, Tally) {
    let mut tests = Tally::default();
    let mut summaries = 0u32;
    match name {
        "tidy" => return (tidy::run(root), tests),
        WEB => return web::step(root),
        CLIENTS => return clients::step(root),
        PLUGINS => return plugins::step(root),
        _ => {}
    }
    let mut command = cargo(root, &arguments.split(' ').collect::<Vec<_>>());
    if name == "docs" {
        command.env("RUSTDOCFLAGS", "-Dwarnings");
    }
    if name == "tests" {
        command.arg("--");
        for missing in TEST_REQUIREMENTS.into_iter().filter(|requirement| !is_available(requirement)) {
            println!("note: skipping the tests that need {missing}");
            command.args(["--skip", &format!("needs_{missing}")]);
        }
    }
    let mut outcome = watch(command, |line| {
        if let Some(some) = Tally::of_line(line) {
            tests += some;
            summaries += 1;
        }
    });
    if outcome.is_ok() && name.ends_with("tests") && summaries == 0 {
        outcome = Err("no summary of tests was printed, so nothing shows that they ran".into());
    }
    (outcome, tests)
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

#[derive(Default)]
struct Report {
    passed: usize,
    failed: Vec<&'static str>,
    not_run: Vec<&'static str>,
    /// Steps that were skipped, each with the tools it needs.
    without_tools: Vec<String>,
    took: Vec<(&'static str, Duration)>,
    tests: Tally,
}

impl Report {
    fn add(&mut self, name: &'static str, outcome: Result<(), String>, tests: Tally, took: Duration) {
        let counted = if tests.total() > 0 { format!(" ({tests})") } else { String::new() };
        match outcome {
            Ok(()) => {
                println!("==> {name}: passed in {}{counted}", seconds(took));
                self.passed += 1;
            }
            Err(problem) => {
                println!("==> {name}: FAILED in {}{counted}: {problem}", seconds(took));
                self.failed.push(name);
            }
        }
        self.took.push((name, took));
        self.tests += tests;
    }

    fn durations(&self) -> String {
        self.took.iter().map(|(name, took)| format!("{name} {} · ", seconds(*took))).collect()
    }

    fn last_line(&self) -> String {
        let mut line = format!("ci: {} steps passed", self.passed);
        if !self.failed.is_empty() {
            line += &format!(", {} failed ({})", self.failed.len(), self.failed.join(", "));
        }
        let not_reached = format!("{}: not reached after the failure", self.not_run.join(", "));
        let reasons =
            (!self.not_run.is_empty()).then_some(&not_reached).into_iter().chain(&self.without_tools);
        let reasons: Vec<_> = reasons.map(String::as_str).collect();
        line += &format!(", {} skipped", self.not_run.len() + self.without_tools.len());
        if !reasons.is_empty() {
            line += &format!(" ({})", reasons.join("; "));
        }
        format!("{line}; {}", self.tests)
    }
}

fn seconds(took: Duration) -> String {
    format!("{:.1} s", took.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_counts_steps_and_tests() {
        let mut report = Report::default();
        report.add("format", Ok(()), Tally::default(), Duration::ZERO);
        report.add("tests", Ok(()), Tally { passed: 412, failed: 0, skipped: 1 }, Duration::ZERO);
        assert_eq!(report.last_line(), "ci: 2 steps passed, 0 skipped; 412 passed, 0 failed, 1 skipped");
        report.add("clippy", Err("it failed".into()), Tally::default(), Duration::ZERO);
        report.not_run.extend(["doctests", "docs"]);
        let expected = "ci: 2 steps passed, 1 failed (clippy), 2 skipped (doctests, docs: not reached after the failure); \
                        412 passed, 0 failed, 1 skipped";
        assert_eq!(report.last_line(), expected);
        report.without_tools.push("web: needs chromium".into());
        let skipped = ", 3 skipped (doctests, docs: not reached after the failure; web: needs chromium); ";
        assert!(report.last_line().contains(skipped), "{}", report.last_line());
    }

    #[test]
    fn without_nextest_the_same_tests_run_under_cargo_test() {
        let steps = steps(false);
        assert!(steps.iter().all(|(_, arguments)| !arguments.contains("nextest")), "{steps:?}");
        let place = |wanted: &str| steps.iter().position(|(name, _)| *name == wanted);
        assert!(place("examples").is_some() && place("examples") < place("tests"), "{steps:?}");
    }
}
