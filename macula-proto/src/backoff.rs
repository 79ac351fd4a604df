//! Exponential backoff.

use std::time::Duration;

/// The bounds of a delay that doubles with each attempt.
///
/// Like a [`RateLimit`](crate::RateLimit), it holds no state: the caller keeps the previous delay, or the number of attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backoff {
    /// The first delay.
    pub min: Duration,
    /// The longest delay, which takes precedence over `min`.
    pub max: Duration,
}

impl Backoff {
    /// Creates a backoff from `min` to `max`.
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { min, max }
    }

    /// Returns the delay that follows `previous`. The first one follows zero.
    pub fn after(self, previous: Duration) -> Duration {
        previous.saturating_mul(2).max(self.min).min(self.max)
    }

    /// Returns the delay after a number of `doublings`.
    pub fn nth(self, doublings: u32) -> Duration {
        self.min.saturating_mul(2_u32.saturating_pow(doublings)).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_the_maximum() {
        let backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        let mut delay = Duration::ZERO;
        for (doublings, seconds) in [(0, 1), (1, 2), (2, 4), (3, 5), (u32::MAX, 5)] {
            delay = backoff.after(delay);
            assert_eq!([delay, backoff.nth(doublings)], [Duration::from_secs(seconds); 2]);
        }
        assert_eq!(backoff.after(Duration::MAX), backoff.max);
    }
}
