//! The two steps that divide the Rust tests between them: the fast ones, and those on the [slow list](test_list::SLOW).

use std::path::Path;
use std::thread::available_parallelism;
use std::time::Duration;

use super::catalogue::{self, TestBinary};
use super::requirements;
use super::runner::{Runner, Test};
use super::steps::{CargoRun, Step, has_nextest};
use super::test_list::{self, TestList};
use crate::command::target;
use crate::tally::Tally;

/// Minimum number of fast tests that run at the same time. Many of them wait, so two cores need more than two tests.
const THREADS_MIN: usize = 4;

const FAST_TIMEOUT: Duration = Duration::from_secs(180);

/// Time limit of a slow test if nextest, which has limits of its own, is not installed.
const SLOW_TIMEOUT: Duration = Duration::from_secs(600);

type Outcome = (Result<(), String>, Tally);

pub(super) fn fast() -> Step {
    Step::suite("fast tests", Vec::new(), |root| run_fast(root).unwrap_or_else(not_run))
}

pub(super) fn slow() -> Step {
    Step::suite("slow tests", Vec::new(), |root| run_slow(root, &TestList::default()).unwrap_or_else(not_run))
}

pub(super) fn slow_without_long() -> Step {
    Step::suite("slow tests", Vec::new(), |root| {
        TestList::read(root, test_list::LONG).and_then(|long| run_slow(root, &long)).unwrap_or_else(not_run)
    })
}

fn not_run(problem: String) -> Outcome {
    (Err(problem), Tally::default())
}

fn run_fast(root: &Path) -> Result<Outcome, String> {
    let list = TestList::read(root, test_list::SLOW)?;
    let binaries = catalogue::binaries(root)?;
    for file in [test_list::SLOW, test_list::LONG] {
        for entry in TestList::read(root, file)?.unused(&binaries) {
            println!("note: no test matches `{entry}` in {file}");
        }
    }
    let (slow, fast) = divide(&binaries, &list);
    if let Some(package) = untested_package(&slow, &fast) {
        return Err(format!("{} lists all tests of {package}", test_list::SLOW));
    }
    println!("running {} tests, and leaving {} that are slow or need other programs", fast.len(), slow.len());
    let logs = target(root).join("tmp");
    Ok(Runner { threads: cores().max(THREADS_MIN), timeout: FAST_TIMEOUT, logs: &logs }.run(&fast))
}

/// Runs the slow tests that are not `omitted`, and fails unless all ran whose requirements are met.
fn run_slow(root: &Path, omitted: &TestList) -> Result<Outcome, String> {
    let list = TestList::read(root, test_list::SLOW)?;
    let binaries = catalogue::binaries(root)?;
    let missing = requirements::missing();
    let (slow, _) = divide(&binaries, &list);
    let (skipped, due): (Vec<_>, Vec<_>) = slow.into_iter().partition(|test| {
        requirements::needs_any(test.name, &missing) || omitted.contains(&test.binary.id, test.name)
    });
    let (mut outcome, tally) = if has_nextest(root) {
        CargoRun::new("nextest run --status-level slow --workspace --locked --no-fail-fast --run-ignored all")
            .args(["--filterset", &slow_filter(&list, omitted, &missing)])
            .counting_tests()
            .run(root)
    } else {
        println!(
            "note: cargo-nextest is not installed, so tests that need an idle machine run beside others"
        );
        Runner { threads: cores(), timeout: SLOW_TIMEOUT, logs: &target(root).join("tmp") }.run(&due)
    };
    if outcome.is_ok() && tally.passed != due.len() as u64 {
        outcome = Err(format!("{} tests were due, but {} ran", due.len(), tally.passed));
    }
    // nextest also counts the fast tests as skipped.
    Ok((outcome, Tally { skipped: skipped.len() as u64, ..tally }))
}

/// Returns a nextest filter for the slow tests, except for the `omitted` ones and those with a `missing` requirement.
fn slow_filter(list: &TestList, omitted: &TestList, missing: &[&str]) -> String {
    let needing = |requirements: &[&str]| -> String {
        requirements.iter().map(|requirement| format!(" | test(needs_{requirement})")).collect()
    };
    let (slow, omitted) = (list.nextest_filter(), omitted.nextest_filter());
    format!("({slow}{}) & !({omitted}{})", needing(&requirements::ALL), needing(missing))
}

/// Returns the slow and the fast tests. A test with a requirement is always slow.
fn divide<'a>(binaries: &'a [TestBinary], list: &TestList) -> (Vec<Test<'a>>, Vec<Test<'a>>) {
    let tests = binaries.iter().flat_map(|binary| binary.tests.iter().map(move |name| Test { binary, name }));
    tests.partition(|test| {
        list.contains(&test.binary.id, test.name) || requirements::needs_any(test.name, &requirements::ALL)
    })
}

/// Returns a package that has only slow tests.
fn untested_package<'a>(slow: &[Test<'a>], fast: &[Test<'a>]) -> Option<&'a str> {
    let mut packages = slow.iter().map(|test| test.binary.package());
    packages.find(|package| fast.iter().all(|test| test.binary.package() != *package))
}

fn cores() -> usize {
    available_parallelism().map_or(1, usize::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_with_a_requirement_is_slow_and_runs_unless_that_is_missing() {
        let tests = vec!["starts".to_owned(), "publishes_needs_curl".to_owned()];
        let binaries = [TestBinary { id: "a".into(), executable: "a".into(), directory: ".".into(), tests }];
        let empty = TestList::default();
        let (slow, fast) = divide(&binaries, &empty);
        assert_eq!((slow[0].name, fast[0].name), ("publishes_needs_curl", "starts"));
        let filter = slow_filter(&empty, &empty, &["root"]);
        assert!(filter.starts_with("(none() | test(needs_curl) | "), "{filter}");
        assert!(filter.ends_with(") & !(none() | test(needs_root))"), "{filter}");
    }

    #[test]
    fn each_package_needs_a_fast_test_in_any_of_its_binaries() {
        let binaries = ["a", "a::all", "ab"].map(|id| TestBinary {
            id: id.into(),
            executable: id.into(),
            directory: ".".into(),
            tests: Vec::new(),
        });
        let [unit, integration, other] = binaries.each_ref().map(|binary| Test { binary, name: "t" });
        assert_eq!(untested_package(&[integration], &[unit, other]), None);
        assert_eq!(untested_package(&[integration, unit], &[other]), Some("a"));
    }
}
