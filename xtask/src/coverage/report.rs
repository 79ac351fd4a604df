//! Line coverage by crate and by file, excluding tests, examples and tools.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::path::Path;

/// Explanations for uncovered code, one `path prefix: reason` per line.
const REASONS: &str = include_str!("reasons.txt");

/// Path fragments of files that are excluded from coverage.
const EXCLUDED: [&str; 8] =
    ["xtask/", "/tests/", "/tests.rs", "_test.rs", "/examples/", "/conformance", "/fuzzing.rs", "/build.rs"];

/// Start of the test module at the end of a file.
const TESTS: &str = "\n#[cfg(test)]\nmod tests {";

/// Number of files listed in the summary.
const FILES_SHOWN: usize = 25;

/// Coverage of each file, sorted by descending number of uncovered lines.
pub(super) struct Report(Vec<File>);

struct File {
    path: String,
    /// Number of executable lines.
    lines: usize,
    /// Line numbers that were never executed.
    missed: Vec<usize>,
}

impl Report {
    /// Parses an LCOV report. `source` returns the contents of a file, given its path relative to `root`.
    pub(super) fn of(lcov: &str, root: &Path, source: impl Fn(&str) -> String) -> Result<Self, String> {
        let records = lcov.split("end_of_record");
        let mut files: Vec<File> = records.filter_map(|record| File::of(record, root, &source)).collect();
        if files.is_empty() {
            return Err("the report contains no coverage data for the product".into());
        }
        files.sort_by_key(|file| Reverse(file.missed.len()));
        Ok(Self(files))
    }

    /// Returns the overall line coverage in percent.
    pub(super) fn percent(&self) -> f64 {
        percent(&self.0.iter().collect::<Vec<_>>())
    }

    /// Lists the uncovered lines of each file with their explanation.
    pub(super) fn uncovered(&self) -> String {
        self.incomplete().fold(String::new(), |mut text, file| {
            let _ = writeln!(text, "{file}\n       lines {}", ranges(&file.missed));
            text
        })
    }

    fn incomplete(&self) -> impl Iterator<Item = &File> {
        self.0.iter().filter(|file| !file.missed.is_empty())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "Files with the most uncovered lines:")?;
        self.incomplete().take(FILES_SHOWN).try_for_each(|file| writeln!(f, "{file}"))?;
        let mut crates = BTreeMap::<&str, Vec<&File>>::new();
        for file in &self.0 {
            crates.entry(file.path.split('/').next().unwrap_or_default()).or_default().push(file);
        }
        writeln!(f, "\n{:<20}{:>8}{:>10}", "crate", "lines", "covered")?;
        crates.into_iter().chain([("all", self.0.iter().collect())]).try_for_each(|(name, files)| {
            let lines: usize = files.iter().map(|file| file.lines).sum();
            writeln!(f, "{name:<20}{lines:>8}{:>8.1} %", percent(&files))
        })
    }
}

impl File {
    /// Parses one LCOV record. Returns `None` for excluded files and files without code.
    fn of(record: &str, root: &Path, source: impl Fn(&str) -> String) -> Option<Self> {
        let path = record.lines().find_map(|line| line.strip_prefix("SF:"))?;
        let path = Path::new(path).strip_prefix(root).ok()?.to_str()?;
        if EXCLUDED.iter().any(|part| path.contains(part)) {
            return None;
        }
        let source = source(path);
        let last = source.split(TESTS).next()?.lines().count();
        let count = |line: &str| {
            let (number, runs) = line.strip_prefix("DA:")?.split_once(',')?;
            Some((number.parse::<usize>().ok().filter(|number| *number <= last)?, runs != "0"))
        };
        let counted: Vec<(usize, bool)> = record.lines().filter_map(count).collect();
        let missed = counted.iter().filter(|(_, was_run)| !was_run).map(|(number, _)| *number).collect();
        (!counted.is_empty()).then(|| Self { path: path.to_owned(), lines: counted.len(), missed })
    }
}

impl fmt::Display for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = reasons().find(|(path, _)| self.path.starts_with(path));
        let reason = reason.map_or("not reached by any test", |(_, reason)| reason);
        write!(f, "{:>5}  {}: {reason}", self.missed.len(), self.path)
    }
}

fn reasons() -> impl Iterator<Item = (&'static str, &'static str)> {
    REASONS.lines().filter_map(|line| line.split_once(": "))
}

fn percent(files: &[&File]) -> f64 {
    let (lines, missed) =
        files.iter().fold((0, 0), |(lines, missed), file| (lines + file.lines, missed + file.missed.len()));
    100.0 * (lines - missed) as f64 / lines as f64
}

/// Formats sorted numbers as ranges, such as `3, 7-9`.
fn ranges(numbers: &[usize]) -> String {
    let range = |run: &[usize]| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    };
    numbers.chunk_by(|before, next| before + 1 == *next).map(range).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::workspace_root;

    #[test]
    fn only_lines_of_the_product_count() {
        let lcov = "SF:/w/a/src/lib.rs\nDA:1,7\nDA:2,0\nDA:3,0\nDA:5,0\nDA:8,1\nend_of_record\n\
                    SF:/w/a/src/lib_test.rs\nDA:1,1\nend_of_record\n\
                    SF:/w/a/tests/all.rs\nDA:1,1\nend_of_record\n\
                    SF:/elsewhere/lib.rs\nDA:1,1\nend_of_record\n";
        let source = |_: &str| format!("1\n2\n3\n4\n5{TESTS}\n8\n}}\n");
        let report = Report::of(lcov, Path::new("/w"), source).unwrap();
        assert_eq!(report.percent(), 25.0);
        assert_eq!(report.uncovered(), "    3  a/src/lib.rs: not reached by any test\n       lines 2-3, 5\n");
        assert!(Report::of(lcov, Path::new("/nowhere"), source).is_err(), "an empty report must not pass");
    }

    #[test]
    fn reasons_are_about_files_that_exist() {
        assert_eq!(reasons().count(), REASONS.lines().count());
        reasons().for_each(|(path, _)| assert!(workspace_root().join(path).exists(), "{path}"));
    }
}
