//! Test counts, parsed from the summary lines of nextest, `cargo test`, Node.js and pytest.

use std::fmt;
use std::ops::AddAssign;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Tally {
    pub(crate) passed: u64,
    pub(crate) failed: u64,
    pub(crate) skipped: u64,
}

impl Tally {
    /// Parses a summary line of nextest (`Summary [ 1.2s] 9 tests run: 8 passed, 1 failed`) or of cargo
    /// (`test result: ok. 7 passed; 0 failed; 2 ignored`).
    pub(crate) fn of_line(line: &str) -> Option<Self> {
        let line = without_escapes(line);
        let of_nextest =
            line.trim_start().strip_prefix("Summary [").and_then(|summary| summary.split_once("run: "));
        // nextest indents the output of a failed test, which ends with a summary of its own.
        let counts = of_nextest.map(|(_, counts)| counts).or_else(|| line.strip_prefix("test result: "))?;
        let words = counts.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty());
        let mut tally = Self::default();
        for pair in words.collect::<Vec<_>>().windows(2) {
            let Ok(count) = pair[0].parse::<u64>() else { continue };
            match pair[1] {
                "passed" => tally.passed += count,
                // "exec" and "timed" are the first words of "exec failed" and "timed out".
                "failed" | "exec" | "timed" => tally.failed += count,
                "skipped" | "ignored" | "filtered" => tally.skipped += count,
                _ => {}
            }
        }
        Some(tally)
    }

    /// Parses a summary line of the Node.js test runner, such as `ℹ pass 12`.
    pub(crate) fn of_node_line(line: &str) -> Option<Self> {
        let (kind, count) = line.trim().strip_prefix("ℹ ")?.split_once(' ')?;
        let count = count.parse().ok()?;
        let none = Self::default();
        match kind {
            "pass" => Some(Self { passed: count, ..none }),
            "fail" | "cancelled" => Some(Self { failed: count, ..none }),
            "skipped" | "todo" => Some(Self { skipped: count, ..none }),
            _ => None,
        }
    }

    /// Parses a summary line of pytest, such as `1 failed, 5 passed, 1 skipped in 2.31s`.
    pub(crate) fn of_pytest_line(line: &str) -> Option<Self> {
        let (counts, took) = line.trim_matches([' ', '=']).rsplit_once(" in ")?;
        took.strip_suffix('s')?.parse::<f64>().ok()?;
        let mut tally = Self::default();
        for counted in counts.split(", ") {
            let (count, kind) = counted.split_once(' ')?;
            let count: u64 = count.parse().ok()?;
            match kind {
                "passed" => tally.passed += count,
                "failed" | "error" | "errors" => tally.failed += count,
                "skipped" => tally.skipped += count,
                _ => {}
            }
        }
        Some(tally)
    }

    pub(crate) const fn total(self) -> u64 {
        self.passed + self.failed + self.skipped
    }
}

impl AddAssign for Tally {
    fn add_assign(&mut self, other: Self) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.skipped += other.skipped;
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} passed, {} failed, {} skipped", self.passed, self.failed, self.skipped)
    }
}

/// Strips ANSI colour codes.
fn without_escapes(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut parts = text.split('\u{1b}');
    out.push_str(parts.next().unwrap_or_default());
    for part in parts {
        out.push_str(part.split_once('m').map_or("", |(_, rest)| rest));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tally(passed: u64, failed: u64, skipped: u64) -> Option<Tally> {
        Some(Tally { passed, failed, skipped })
    }

    #[test]
    fn nextest_summaries_are_read() {
        let of = Tally::of_line;
        assert_eq!(of("     Summary [   0.123s] 412 tests run: 412 passed, 0 skipped"), tally(412, 0, 0));
        assert_eq!(
            of(
                "     Summary [   9.1s] 5/9 tests run: 3 passed (1 slow, 1 flaky), 1 failed, 1 timed out, 4 skipped"
            ),
            tally(3, 2, 4)
        );
        assert_eq!(
            of("\u{1b}[32;1m     Summary\u{1b}[0m [ 1s] 1 test run: \u{1b}[1m1\u{1b}[0m passed, 0 skipped"),
            tally(1, 0, 0)
        );
    }

    #[test]
    fn cargo_test_summaries_are_read() {
        let line =
            "test result: ok. 7 passed; 0 failed; 2 ignored; 0 measured; 3 filtered out; finished in 0.01s";
        assert_eq!(Tally::of_line(line), tally(7, 0, 5));
        let line = "test result: FAILED. 1 passed; 4 failed; 0 ignored; 0 measured; 0 filtered out; finished in 1.00s";
        assert_eq!(Tally::of_line(line), tally(1, 4, 0));
    }

    #[test]
    fn summaries_of_pytest_are_read() {
        let of = Tally::of_pytest_line;
        assert_eq!(of("5 passed in 2.31s"), tally(5, 0, 0));
        assert_eq!(of("=== 1 failed, 5 passed, 2 skipped, 1 error in 0.31s ==="), tally(5, 2, 2));
        assert_eq!(of("the node was ready in 3s"), None);
    }

    #[test]
    fn summaries_of_node_are_read() {
        let lines = [
            "ℹ tests 9",
            "ℹ pass 6",
            "ℹ fail 1",
            "ℹ cancelled 1",
            "ℹ skipped 1",
            "ℹ duration_ms 8012.5",
            "✔ pass 3",
        ];
        let mut sum = Tally::default();
        lines.iter().filter_map(|line| Tally::of_node_line(line)).for_each(|some| sum += some);
        assert_eq!(Some(sum), tally(6, 2, 1));
    }

    #[test]
    fn other_lines_are_not_summaries() {
        let captured = "    test result: FAILED. 0 passed; 1 failed; 0 ignored; 0 measured; 388 filtered out";
        for line in [
            captured,
            "",
            "running 3 tests",
            "test a ... ok",
            "Summary of the weather: 3 passed",
            "error: test failed",
        ] {
            assert_eq!(Tally::of_line(line), None, "{line}");
        }
    }
}
