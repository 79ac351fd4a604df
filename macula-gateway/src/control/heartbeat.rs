//! Detects that the gateway's thread is blocked or has died.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep_until};

const INTERVAL: Duration = Duration::from_secs(2);

/// Delays of a beat at which `health` warns and fails.
const SLOW_AFTER: Duration = Duration::from_secs(3);
const STUCK_AFTER: Duration = Duration::from_secs(10);

/// A timer on the gateway's runtime, whose delay other threads can read.
pub(crate) struct Heartbeat {
    runtime: Handle,
    /// Time of the next beat, or `None` before the start and after an orderly stop.
    due: Mutex<Option<Instant>>,
}

impl Heartbeat {
    /// Must be called on the gateway's runtime.
    pub(crate) fn new() -> Self {
        Self { runtime: Handle::current(), due: Mutex::default() }
    }

    /// Waits for the next beat, after which the caller must call this or [`stop`](Self::stop).
    pub(crate) async fn tick(&self) {
        let due = Instant::now() + INTERVAL;
        *self.due.lock() = Some(due);
        sleep_until(due).await;
    }

    pub(crate) fn stop(&self) {
        *self.due.lock() = None;
    }

    /// Returns a message and a fix if the thread is slow or stuck.
    pub(super) fn trouble(&self) -> Option<(String, String)> {
        self.failure().or_else(|| self.overdue(SLOW_AFTER))
    }

    /// Returns a message and a fix if the thread is stuck.
    pub(super) fn failure(&self) -> Option<(String, String)> {
        self.overdue(STUCK_AFTER)
    }

    fn overdue(&self, delay: Duration) -> Option<(String, String)> {
        // The caller's runtime may have another clock.
        let _runtime = self.runtime.enter();
        self.due.lock().filter(|due| due.elapsed() > delay)?;
        let message =
            format!("the gateway's thread has not served its clients for more than {} s", delay.as_secs());
        Some((message, "check the machine's load and its disk, and restart the node if this lasts".into()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn missed_beat_is_a_warning_and_then_a_failure() {
        let heartbeat = Heartbeat::new();
        heartbeat.tick().await;
        advance(SLOW_AFTER + INTERVAL).await;
        assert!(heartbeat.trouble().is_some() && heartbeat.failure().is_none());
        advance(STUCK_AFTER).await;
        assert!(heartbeat.failure().is_some() && heartbeat.failure() == heartbeat.trouble());

        heartbeat.tick().await;
        assert_eq!(heartbeat.trouble(), None);
        heartbeat.stop();
        advance(STUCK_AFTER).await;
        assert_eq!(heartbeat.trouble(), None);
    }
}
