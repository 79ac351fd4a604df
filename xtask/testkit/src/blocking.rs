//! Waiting on a thread, for tests and tools that drive other processes.

use std::fmt::Debug;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::TIMEOUT;

/// Bounds of the interval between attempts, which grows with the wait because an attempt often starts a process.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);

/// Repeats `attempt` until it succeeds. Returns its last error once `timeout` has passed.
pub fn retry<T, E>(timeout: Duration, mut attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let begun = Instant::now();
    loop {
        let outcome = attempt();
        if outcome.is_ok() || begun.elapsed() >= timeout {
            return outcome;
        }
        sleep((begun.elapsed() / 8).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
    }
}

/// Repeats `attempt` until it succeeds, and panics with `expected` and the last error after [`TIMEOUT`].
#[track_caller]
pub fn wait_for<T, E: Debug>(expected: &str, attempt: impl FnMut() -> Result<T, E>) -> T {
    match retry(TIMEOUT, attempt) {
        Ok(value) => value,
        Err(last) => panic!("timed out waiting for: {expected}: {last:#?}"),
    }
}

/// Polls `condition` until it holds, and panics with `expected` after [`TIMEOUT`].
#[track_caller]
pub fn wait_until(expected: &str, mut condition: impl FnMut() -> bool) {
    let outcome = retry(TIMEOUT, || condition().then_some(()).ok_or(()));
    assert!(outcome.is_ok(), "timed out waiting for: {expected}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_returns_the_first_success_or_the_last_error() {
        let mut outcomes = [Err(1), Ok(2), Err(3)].into_iter();
        assert_eq!(retry(TIMEOUT, || outcomes.next().unwrap()), Ok(2));
        assert_eq!(retry(Duration::ZERO, || outcomes.next().unwrap()), Err(3));
    }
}
