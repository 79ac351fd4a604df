//! Measures how long a batch was held up on its way, without comparing the clocks of two nodes.

use std::time::Duration;

use tokio::time::Instant;

/// The timers of two nodes drift apart by less than one part in this number.
const DRIFT_DIVISOR: u32 = 2_000;

/// The departure and arrival of the last frame of a stream that was not held up.
pub(super) struct TransitMeter {
    sent: Duration,
    received_at: Instant,
}

impl TransitMeter {
    pub(super) const fn new(opened_at: Instant) -> Self {
        Self { sent: Duration::ZERO, received_at: opened_at }
    }

    /// Returns a lower bound of the delay of a batch that was `sent` this long after the start of its stream.
    pub(super) fn measure(&mut self, sent: Duration, now: Instant) -> Duration {
        let elapsed = now - self.received_at;
        let delay =
            elapsed.saturating_sub(elapsed / DRIFT_DIVISOR).saturating_sub(sent.saturating_sub(self.sent));
        if delay.is_zero() {
            *self = Self { sent, received_at: now };
        }
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_counts_and_drift_does_not() {
        let start = Instant::now();
        let mut meter = TransitMeter::new(start);
        let mut delay = |sent, received| {
            meter
                .measure(Duration::from_secs(sent), start + Duration::from_secs(received))
                .as_secs_f64()
                .round() as u64
        };
        assert_eq!(delay(1_000_000, 1_000_100), 0);
        assert_eq!(delay(1_000_010, 1_000_130), 20);
        assert_eq!(delay(1_000_025, 1_000_130), 5);
        assert_eq!(delay(1_000_040, 1_000_140), 0);
    }
}
