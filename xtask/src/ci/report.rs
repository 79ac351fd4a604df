//! The summary of a sequence of steps.

use std::time::{Duration, Instant};

use crate::tally::Tally;

pub(super) struct Report {
    begun: Instant,
    passed: usize,
    failed: Vec<&'static str>,
    not_run: Vec<&'static str>,
    /// Steps that were skipped, each with the tools it needs.
    without_tools: Vec<String>,
    took: Vec<(&'static str, Duration)>,
    tests: Tally,
}

impl Report {
    pub(super) fn new() -> Self {
        Self {
            begun: Instant::now(),
            passed: 0,
            failed: Vec::new(),
            not_run: Vec::new(),
            without_tools: Vec::new(),
            took: Vec::new(),
            tests: Tally::default(),
        }
    }

    pub(super) fn add(
        &mut self,
        name: &'static str,
        outcome: Result<(), String>,
        tests: Tally,
        took: Duration,
    ) {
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

    pub(super) fn not_reached(&mut self, name: &'static str) {
        self.not_run.push(name);
    }

    pub(super) fn without_tools(&mut self, name: &'static str, missing: &[&str]) {
        println!("\n==> {name}: skipped, as these are not installed: {}", missing.join(", "));
        self.without_tools.push(format!("{name}: needs {}", missing.join(", ")));
    }

    pub(super) fn has_failed(&self) -> bool {
        !self.failed.is_empty()
    }

    /// Prints the summary of `task`. Fails if any step has failed.
    pub(super) fn finish(self, task: &str) -> Result<(), String> {
        let durations: String =
            self.took.iter().map(|(name, took)| format!("{name} {} · ", seconds(*took))).collect();
        println!("\n{durations}in all {}", seconds(self.begun.elapsed()));
        println!("{}", self.last_line(task));
        if self.has_failed() { Err(format!("failed: {}", self.failed.join(", "))) } else { Ok(()) }
    }

    pub(super) fn last_line(&self, task: &str) -> String {
        let mut line = format!("{task}: {} steps passed", self.passed);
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
        let mut report = Report::new();
        report.add("format", Ok(()), Tally::default(), Duration::ZERO);
        report.add("tests", Ok(()), Tally { passed: 412, failed: 0, skipped: 1 }, Duration::ZERO);
        assert_eq!(report.last_line("ci"), "ci: 2 steps passed, 0 skipped; 412 passed, 0 failed, 1 skipped");
        report.add("clippy", Err("it failed".into()), Tally::default(), Duration::ZERO);
        report.not_reached("doctests");
        report.not_reached("docs");
        let expected = "ci: 2 steps passed, 1 failed (clippy), 2 skipped (doctests, docs: not reached after the failure); \
                        412 passed, 0 failed, 1 skipped";
        assert_eq!(report.last_line("ci"), expected);
        report.without_tools("web", &["chromium"]);
        let skipped = ", 3 skipped (doctests, docs: not reached after the failure; web: needs chromium); ";
        assert!(report.last_line("ci").contains(skipped), "{}", report.last_line("ci"));
    }
}
