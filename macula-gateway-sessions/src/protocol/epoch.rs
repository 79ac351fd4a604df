//! Epochs, which order the connections of a client across gateways.

use std::time::Duration;

use macula::NodeId;
use serde::{Deserialize, Serialize};

/// Number of values that break ties between gateways within one microsecond.
const TIE_BREAKERS: u64 = 1 << 16;

/// Maximum clock skew accepted in another gateway's epoch, provided that the local clock has been set.
const SKEW_MAX: Duration = Duration::from_secs(10 * 60);

/// Unix time (in 2025) below which the local clock is assumed to be unset.
const CLOCK_SET_AFTER: Duration = Duration::from_secs(1_750_000_000);

/// Orders the connections that share a client id. The highest epoch owns the session.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Epoch {
    /// Unix time in milliseconds, which is all that older releases compare.
    pub stamp: u64,
    /// Microseconds, followed by a tie breaker.
    pub fraction: u64,
}

/// A hybrid logical clock: it follows the wall clock, but never falls behind an epoch that it has seen.
#[derive(Debug)]
pub struct EpochClock {
    latest: Epoch,
    tie_breaker: u64,
}

impl EpochClock {
    pub fn new(node: &NodeId) -> Self {
        let tie_breaker = u16::from_be_bytes([node.as_bytes()[0], node.as_bytes()[1]]).into();
        Self { latest: Epoch::default(), tie_breaker }
    }

    /// Returns the highest epoch that the clock has issued or observed.
    pub(crate) const fn latest(&self) -> Epoch {
        self.latest
    }

    /// Advances the clock to `epoch`, unless that comes from a clock that is far ahead.
    pub fn observe(&mut self, unix: Duration, epoch: Epoch) {
        if unix < CLOCK_SET_AFTER || Duration::from_millis(epoch.stamp) <= unix + SKEW_MAX {
            self.latest = self.latest.max(epoch);
        }
    }

    /// Returns a new epoch whose stamp is higher than `previous`.
    pub fn next(&mut self, unix: Duration, previous: u64) -> Epoch {
        let epoch = |stamp, micros: u64| Epoch {
            stamp,
            fraction: micros.saturating_mul(TIE_BREAKERS).saturating_add(self.tie_breaker),
        };
        let now = epoch(unix.as_millis() as u64, (unix.subsec_micros() % 1_000).into());
        self.latest = now.max(epoch(self.latest.stamp, self.latest.fraction / TIE_BREAKERS + 1));
        Epoch { stamp: self.latest.stamp.max(previous.saturating_add(1)), ..self.latest }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clock(node: u8) -> EpochClock {
        EpochClock::new(&NodeId::try_from(&[node; 32][..]).unwrap())
    }

    #[test]
    fn a_later_connection_wins_within_the_same_millisecond() {
        let earlier = clock(9).next(Duration::from_micros(5_000_100), 0);
        assert!(clock(1).next(Duration::from_micros(5_000_101), 0) > earlier);
    }

    #[test]
    fn a_clock_that_is_far_ahead_is_ignored() {
        let now = Duration::from_secs(1_800_000_000);
        let mut correct = clock(1);
        correct.observe(now, clock(9).next(2 * now, 0));
        assert_eq!(correct.next(now, 0).stamp, 1_800_000_000_000);
    }

    #[test]
    fn a_slow_clock_overtakes_the_epochs_that_it_has_seen() {
        let earlier = clock(9).next(Duration::from_secs(1_800_000_000), 0);
        let mut slow = clock(1);
        slow.observe(Duration::ZERO, earlier);
        let later = slow.next(Duration::ZERO, 0);
        assert!(earlier < later && later < slow.next(Duration::ZERO, 0));
        assert!(slow.next(Duration::ZERO, earlier.stamp).stamp > earlier.stamp);
    }
}
