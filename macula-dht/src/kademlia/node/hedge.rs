//! Estimates how long to wait for a peer before also querying the next one.

use std::time::Duration;

/// Smoothed response time and its variation (RFC 6298 §2), from which the hedge delay is derived.
#[derive(Debug)]
pub(super) struct HedgeTimer {
    smoothed: Option<(Duration, Duration)>,
    max: Duration,
}

/// Minimum hedge delay. Below this, scheduling jitter would make every peer look slow.
const HEDGE_MIN: Duration = Duration::from_millis(20);

impl HedgeTimer {
    pub(super) fn new(max: Duration) -> Self {
        Self { smoothed: None, max }
    }

    pub(super) fn sample(&mut self, took: Duration) {
        self.smoothed = Some(match self.smoothed {
            None => (took, took / 2),
            Some((mean, deviation)) => ((mean * 7 + took) / 8, (deviation * 3 + mean.abs_diff(took)) / 4),
        });
    }

    pub(super) fn hedge_after(&self) -> Duration {
        let usual = self.smoothed.map_or(self.max, |(mean, deviation)| mean + deviation * 4);
        usual.clamp(HEDGE_MIN.min(self.max), self.max)
    }
}
