//! Waiting in async tests, under real or paused time.

use std::fmt::Debug;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::TIMEOUT;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Awaits `future`, and panics with `expected` if that takes longer than [`TIMEOUT`].
pub async fn in_time<T>(expected: &str, future: impl IntoFuture<Output = T>) -> T {
    timeout(TIMEOUT, future).await.unwrap_or_else(|_| panic!("timed out waiting for: {expected}"))
}

/// Polls `condition` until it holds, and panics with `expected` after [`TIMEOUT`].
pub async fn wait_until(expected: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for: {expected}");
        sleep(POLL_INTERVAL).await;
    }
}

/// Repeats `attempt` until it succeeds, and panics with `expected` and the last error after [`TIMEOUT`].
pub async fn wait_for<T, E: Debug>(expected: &str, mut attempt: impl AsyncFnMut() -> Result<T, E>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(last) => assert!(Instant::now() < deadline, "timed out waiting for: {expected}: {last:#?}"),
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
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
}
