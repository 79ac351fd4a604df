//! Lists the slowest tests from nextest's JUnit report.

use std::fs;
use std::path::Path;

/// Location of the report, as configured in `.config/nextest.toml`.
const REPORT: &str = "target/nextest/default/junit.xml";

const LISTED: usize = 10;

/// Removes the report of an earlier run, if there is one.
pub(super) fn clear(root: &Path) {
    let _ = fs::remove_file(root.join(REPORT));
}

/// Prints the slowest tests, if nextest has run.
pub(super) fn print(root: &Path) {
    let Ok(report) = fs::read_to_string(root.join(REPORT)) else { return };
    println!("\nthe slowest tests:");
    for (seconds, name) in slowest(&report) {
        println!("{seconds:7.1} s  {name}");
    }
}

fn slowest(report: &str) -> Vec<(f64, String)> {
    let tags = report.split("<testcase").skip(1).filter_map(|rest| Some(rest.split_once('>')?.0));
    let mut tests: Vec<_> = tags.filter_map(test).collect();
    tests.sort_by(|a, b| b.0.total_cmp(&a.0));
    tests.truncate(LISTED);
    tests
}

/// Returns the duration and the name in the attributes of a `testcase` element.
fn test(attributes: &str) -> Option<(f64, String)> {
    let value = |name: &str| attributes.split_once(&format!(" {name}=\""))?.1.split('"').next();
    Some((value("time")?.parse().ok()?, format!("{} {}", value("classname")?, value("name")?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ten_slowest_come_first() {
        let case = |n| {
            format!(r#"<testcase name="t{n}" classname="a::all" timestamp="2026" time="{n}.5"></testcase>"#)
        };
        let cases: String = (0..12).map(case).collect();
        let slowest = slowest(&format!(r#"<testsuite name="a::all" time="99">{cases}</testsuite>"#));
        assert_eq!(slowest.len(), 10);
        assert_eq!(slowest[0], (11.5, "a::all t11".into()));
        assert_eq!(slowest[9], (2.5, "a::all t2".into()));
    }
}
