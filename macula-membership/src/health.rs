//! Local health awareness (Lifeguard §IV-A), which keeps a slow node from declaring others dead.

use std::time::Duration;

/// Lifeguard's local health multiplier. A score of n scales the probe interval and timeouts by n + 1, and 0
/// is healthy.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LocalHealth {
    score: u32,
    score_max: u32,
}

impl LocalHealth {
    pub(crate) const fn new(score_max: u32) -> Self {
        Self { score: 0, score_max }
    }

    /// Lowers the score after a successful probe.
    pub(crate) fn improve(&mut self) {
        self.score = self.score.saturating_sub(1);
    }

    /// Raises the score after a sign that this node is slow.
    pub(crate) fn worsen(&mut self, by: u32) {
        self.score = self.score.saturating_add(by).min(self.score_max);
    }

    pub(crate) const fn score(self) -> u32 {
        self.score
    }

    /// Scales a timeout or interval by the current score.
    pub(crate) fn scale(self, time: Duration) -> Duration {
        time * (self.score + 1)
    }
}
