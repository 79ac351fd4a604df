//! Limits the time for which a site's writers wait for replicas beyond its uplink.

use std::time::Duration;

use tokio::time::Instant;

/// Time within which the replicas must answer to be waited for.
const PROMPT: Duration = Duration::from_millis(150);

/// Time for which replicas are not waited for once they were late. The writes to one register are sequential, so their
/// waits would add up.
const LAGGING_FOR: Duration = Duration::from_secs(10);

/// The last time at which a realm's replicas did not answer promptly.
#[derive(Debug, Default)]
pub(crate) struct ReplicaLag(Option<Instant>);

impl ReplicaLag {
    pub(crate) fn is_lagging(&self) -> bool {
        self.0.is_some_and(|late_at| late_at.elapsed() < LAGGING_FOR)
    }

    /// Returns the time for which the next request may wait.
    pub(crate) fn timeout(&self) -> Duration {
        if self.is_lagging() { Duration::ZERO } else { PROMPT }
    }

    /// Records that a request has reached its [`timeout`](Self::timeout).
    pub(crate) fn timed_out(&mut self) {
        if !self.is_lagging() {
            self.0 = Some(Instant::now());
        }
    }
}
