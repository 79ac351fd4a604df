//! Waiting in async tests, under real or paused time.

use std::fmt::Debug;
use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::{sleep, timeout};

use crate::TIMEOUT;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Awaits `future`, and panics with `expected` if that takes longer than [`TIMEOUT`].
pub async fn in_time<T>(expected: &str, future: impl IntoFuture<Output = T>) -> T {
    timeout(TIMEOUT, future).await.unwrap_or_else(|_| panic!("timed out waiting for: {expected}"))
}

/// Polls `condition` until it holds, and panics with `expected` after [`TIMEOUT`].
pub async fn wait_until(expected: &str, condition: impl FnMut() -> bool) {
    wait_until_within(TIMEOUT, expected, condition).await;
}

/// Like [`wait_until`], for a test that asserts its own time limit.
pub async fn wait_until_within(limit: Duration, expected: &str, mut condition: impl FnMut() -> bool) {
    let polling = async {
        while !condition() {
            sleep(POLL_INTERVAL).await;
        }
    };
    assert!(timeout(limit, polling).await.is_ok(), "timed out waiting for: {expected}");
}

/// Repeats `attempt` until it succeeds, and panics with `expected` and the last error after [`TIMEOUT`].
pub async fn wait_for<T, E: Debug>(expected: &str, attempt: impl AsyncFnMut() -> Result<T, E>) -> T {
    wait_for_within(TIMEOUT, expected, attempt).await
}

/// Like [`wait_for`], for a test that asserts its own time limit. The limit also ends an attempt in progress.
pub async fn wait_for_within<T, E: Debug>(
    limit: Duration,
    expected: &str,
    mut attempt: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let mut last = None;
    let polling = async {
        loop {
            match attempt().await {
                Ok(value) => return value,
                Err(error) => last = Some(error),
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let outcome = timeout(limit, polling).await;
    outcome.unwrap_or_else(|_| match last {
        Some(last) => panic!("timed out waiting for: {expected}: {last:#?}"),
        None => panic!("timed out waiting for: {expected}: the first attempt did not finish"),
    })
}

/// Runs other tasks until `condition` holds, and panics with `expected` after [`TIMEOUT`] of real time.
///
/// A paused clock does not advance between polls, so the condition cannot be met by a timer that expires.
pub async fn yield_until(expected: &str, mut condition: impl AsyncFnMut() -> bool) {
    let deadline = std::time::Instant::now() + TIMEOUT;
    while !condition().await {
        assert!(std::time::Instant::now() < deadline, "timed out waiting for: {expected}");
        yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn returns_once_the_condition_holds() {
        let ready = Instant::now() + Duration::from_secs(5);
        wait_until("five seconds", || Instant::now() >= ready).await;
        assert!(ready.elapsed() <= POLL_INTERVAL);
    }

    #[tokio::test(start_paused = true)]
    #[should_panic = "timed out waiting for: a leader: \"no quorum\""]
    async fn timeout_reports_the_last_error() {
        wait_for::<(), _>("a leader", async || Err("no quorum")).await;
    }

    #[tokio::test(start_paused = true)]
    #[should_panic = "timed out waiting for: a reply: the first attempt did not finish"]
    async fn late_success_does_not_meet_the_limit() {
        let slow = async || {
            sleep(Duration::from_secs(2)).await;
            Ok::<(), ()>(())
        };
        wait_for_within(Duration::from_secs(1), "a reply", slow).await;
    }
}
