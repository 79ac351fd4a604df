//! Runs tests without nextest, each in a process of its own.
//!
//! `cargo test` runs one binary after another, which leaves cores idle while the last tests of each one finish.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use super::catalogue::TestBinary;
use crate::tally::Tally;

/// Longest interval between two checks of a running test.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(20);

/// Duration from which a test is mentioned in the output.
const NOTABLE: Duration = Duration::from_secs(15);

#[derive(Clone, Copy)]
pub(super) struct Test<'a> {
    pub(super) binary: &'a TestBinary,
    pub(super) name: &'a str,
}

pub(super) struct Runner<'a> {
    /// Number of tests that run at the same time.
    pub(super) threads: usize,
    /// Time after which a test is killed.
    pub(super) timeout: Duration,
    /// The directory for the output of running tests.
    pub(super) logs: &'a Path,
}

impl Runner<'_> {
    /// Runs all `tests`, including ignored ones, and prints the output of those that fail.
    pub(super) fn run(&self, tests: &[Test<'_>]) -> (Result<(), String>, Tally) {
        let begun = Instant::now();
        let next = AtomicUsize::new(0);
        let failed: Vec<String> = thread::scope(|scope| {
            let workers: Vec<_> =
                (0..self.threads).map(|_| scope.spawn(|| self.work(tests, &next))).collect();
            workers.into_iter().flat_map(|worker| worker.join().expect("a worker does not panic")).collect()
        });
        let tally =
            Tally { passed: (tests.len() - failed.len()) as u64, failed: failed.len() as u64, skipped: 0 };
        println!(
            "\ntest result: {}. {} passed; {} failed; 0 ignored; finished in {:.2}s",
            if failed.is_empty() { "ok" } else { "FAILED" },
            tally.passed,
            tally.failed,
            begun.elapsed().as_secs_f64()
        );
        (if failed.is_empty() { Ok(()) } else { Err(failed.join(", ")) }, tally)
    }

    /// Runs the `next` test until none is left. Returns the names of those that have failed.
    fn work(&self, tests: &[Test<'_>], next: &AtomicUsize) -> Vec<String> {
        let mut failed = Vec::new();
        loop {
            let index = next.fetch_add(1, Relaxed);
            let Some(&test) = tests.get(index) else { return failed };
            let binary = &test.binary.id;
            if index == 0 || tests[index - 1].binary.id != *binary {
                let count = tests.iter().filter(|other| other.binary.id == *binary).count();
                println!("{count:5} of {:3} tests in {binary}", test.binary.tests.len());
            }
            let begun = Instant::now();
            let log = self.logs.join(format!("{}-{index}.log", std::process::id()));
            if let Some(output) = self.run_one(test, &log).unwrap_or_else(|cause| Some(cause.to_string())) {
                println!("\nFAIL {binary} {}\n{output}", test.name);
                failed.push(format!("{binary} {}", test.name));
            } else if begun.elapsed() >= NOTABLE {
                println!("note: {binary} {} took {} s", test.name, begun.elapsed().as_secs());
            }
        }
    }

    /// Runs a test, and returns its output if it fails. The output goes to a file, because a process that the test leaves
    /// behind would keep a pipe open.
    fn run_one(&self, test: Test<'_>, log: &Path) -> io::Result<Option<String>> {
        fs::create_dir_all(self.logs)?;
        let file = File::create(log)?;
        let mut command = test.binary.command(&["--exact", test.name, "--include-ignored", "--nocapture"]);
        let mut child = command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file).spawn()?;
        let begun = Instant::now();
        let ending = loop {
            if let Some(status) = child.try_wait()? {
                break if status.success() { None } else { Some(status.to_string()) };
            }
            if begun.elapsed() > self.timeout {
                child.kill()?;
                child.wait()?;
                break Some(format!("killed after {:?}", self.timeout));
            }
            thread::sleep((begun.elapsed() / 8).clamp(Duration::from_millis(1), POLL_INTERVAL_MAX));
        };
        let output = String::from_utf8_lossy(&fs::read(log)?).into_owned();
        fs::remove_file(log)?;
        Ok(match ending {
            None if output.contains("test result: ok. 1 passed") => None,
            None => Some(format!("{output}the test did not run to its end")),
            Some(ending) => Some(format!("{output}{ending}")),
        })
    }
}

#[cfg(all(test, unix))]
mod tests {
    use std::env;
    use std::process::Command;

    use macula_testkit::TIMEOUT;

    use super::*;

    #[test]
    fn a_test_passes_only_if_it_reports_success_and_exits_in_time() {
        let directory = env::temp_dir().join(format!("macula-runner-{}", std::process::id()));
        fs::create_dir_all(&directory).unwrap();
        // Stands in for a test binary, whose second argument is the name of the test.
        let executable = directory.join("tests");
        let script = "#!/bin/sh\neval \"$2\"\n";
        // A child process writes the file. Another test's fork could inherit it from this one, and keep it busy.
        let mut write = Command::new("sh");
        write.args(["-c", "printf %s \"$1\" > \"$0\" && chmod +x \"$0\""]).arg(&executable).arg(script);
        assert!(write.status().unwrap().success());
        let binary =
            TestBinary { id: "a".into(), executable, directory: directory.clone(), tests: Vec::new() };
        for (name, timeout, passed) in [
            ("echo 'test result: ok. 1 passed'", TIMEOUT, 3),
            ("echo 'test result: ok. 0 passed'", TIMEOUT, 0),
            ("echo 'test result: ok. 1 passed'; exit 1", TIMEOUT, 0),
            ("echo 'test result: ok. 1 passed'; exec tail -f /dev/null", Duration::from_millis(50), 0),
        ] {
            let runner = Runner { threads: 2, timeout, logs: &directory };
            let (outcome, tally) = runner.run(&[Test { binary: &binary, name }; 3]);
            assert_eq!(tally, Tally { passed, failed: 3 - passed, skipped: 0 }, "{name}");
            assert_eq!(outcome.is_ok(), passed == 3, "{name}");
        }
        fs::remove_dir_all(directory).unwrap();
    }
}
