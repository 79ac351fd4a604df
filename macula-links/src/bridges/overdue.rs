//! Tells a request that the broker ignores from one that is slow to reach it. A sans-IO state machine.
//!
//! A ping follows the request. Once the broker has answered that, it has read the request too.

use std::time::Duration;

use tokio::time::Instant;

/// Time without an answer after which the ping is sent.
const PING_AFTER: Duration = Duration::from_secs(1);

/// Time that a broker has to answer a request that it has read, unless it is known to be slow.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);

/// Time allowed for the ping itself, in addition to a second for each kilobyte ahead of it.
const PING_TIMEOUT: Duration = Duration::from_secs(300);

/// The wait for one answer.
#[derive(Clone, Copy)]
pub(super) struct Wait {
    pub(super) since: Instant,
    timeout: Duration,
    bytes: usize,
    stage: Stage,
}

#[derive(Clone, Copy)]
enum Stage {
    Sent,
    Pinged,
    Read(Instant),
}

impl Wait {
    /// Starts waiting, with `bytes` on their way to the broker.
    pub(super) const fn new(timeout: Duration, bytes: usize, now: Instant) -> Self {
        Self { since: now, timeout, bytes, stage: Stage::Sent }
    }

    pub(super) const fn restarted(&self, now: Instant) -> Self {
        Self::new(self.timeout, self.bytes, now)
    }

    pub(super) fn needs_ping(&self, now: Instant) -> bool {
        matches!(self.stage, Stage::Sent) && now >= self.since + PING_AFTER
    }

    pub(super) const fn pinged(&mut self) {
        if let Stage::Sent = self.stage {
            self.stage = Stage::Pinged;
        }
    }

    pub(super) const fn ponged(&mut self, now: Instant) {
        if let Stage::Pinged = self.stage {
            self.stage = Stage::Read(now);
        }
    }

    pub(super) fn is_overdue(&self, now: Instant) -> bool {
        now >= self.deadline()
    }

    /// Returns when to check again.
    pub(super) fn wake_at(&self, now: Instant) -> Instant {
        Some(self.since + PING_AFTER).filter(|at| *at > now).unwrap_or_else(|| self.deadline())
    }

    fn deadline(&self) -> Instant {
        match self.stage {
            Stage::Read(at) => at + self.timeout,
            Stage::Sent | Stage::Pinged => {
                self.since + PING_TIMEOUT + Duration::from_millis(self.bytes as u64)
            }
        }
    }
}
