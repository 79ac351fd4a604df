//! Rate limit for the stamps and checkpoints of an idle store, each of which writes as much as ten small records.

use std::time::{Duration, Instant};

/// Average interval between two rounds of upkeep.
pub(crate) const UPKEEP_INTERVAL: Duration = Duration::from_secs(60);

/// Number of rounds that may follow each other at once after a long pause.
const BURST: u32 = 8;

/// A token bucket with one token per [`UPKEEP_INTERVAL`].
#[derive(Debug)]
pub(crate) struct UpkeepBudget {
    full_at: Instant,
}

impl UpkeepBudget {
    pub(crate) const fn new(now: Instant) -> Self {
        Self { full_at: now }
    }

    /// Takes a token, and returns whether there was one.
    pub(crate) fn try_spend(&mut self, now: Instant) -> bool {
        let full_at = self.full_at.max(now) + UPKEEP_INTERVAL;
        let is_allowed = full_at <= now + UPKEEP_INTERVAL * BURST;
        if is_allowed {
            self.full_at = full_at;
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_followed_by_one_round_a_minute() {
        let start = crate::clock::now();
        let mut budget = UpkeepBudget::new(start);
        let allowed = (0..200).step_by(5).filter(|at| budget.try_spend(start + Duration::from_secs(*at)));
        assert_eq!(allowed.collect::<Vec<_>>(), [0, 5, 10, 15, 20, 25, 30, 35, 60, 120, 180]);
    }
}
