//! Rate limiting with the generic cell rate algorithm (GCRA), which is equivalent to a token bucket.
//!
//! Limits that block or mute until the end of a period count in fixed windows instead: wrong passwords at the
//! gateway, invalid certificate gossip and the membership log.

use std::time::Duration;

use crate::Timestamp;

/// A sustained rate and the burst that is tolerated on top of it.
///
/// The unit is up to the caller: handshakes, messages or bytes, for example.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateLimit {
    /// Number of units that are refilled in each `period`.
    units: u64,
    period: Duration,
    burst: Duration,
}

impl RateLimit {
    /// Creates a limit of `per_second` units per second.
    ///
    /// `burst` sets the size of the bucket: after an idle period, up to `per_second` × `burst` units can be
    /// used at once. With a rate of zero, the bucket is never refilled.
    pub const fn new(per_second: u64, burst: Duration) -> Self {
        Self { units: per_second, period: Duration::from_secs(1), burst }
    }

    /// Creates a limit of `count` events per `period`.
    ///
    /// [`RateLimiter::try_acquire`] admits exactly `count` events at once, and then one event each time a
    /// whole unit has been refilled.
    ///
    /// # Panics
    /// If `count` is zero.
    pub const fn per(count: u32, period: Duration) -> Self {
        let interval = period.checked_div(count).expect("the count must not be zero");
        // `try_acquire` accepts any fraction of a unit, so one nanosecond is enough for the last event.
        let burst = interval.saturating_mul(count - 1).saturating_add(Duration::from_nanos(1));
        Self { units: 1, period: interval, burst }
    }

    /// Returns the time needed to refill `units`, rounded to nanoseconds.
    fn refill_time(self, units: u64) -> Duration {
        if units == 0 {
            return Duration::ZERO;
        }
        let seconds = units as f64 * self.period.as_secs_f64() / self.units as f64;
        Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)
    }
}

/// A token bucket that starts full and does not read a clock.
///
/// The only state is one timestamp. The [`RateLimit`] is passed to each call, so that many limiters can
/// share a limit and the limit can change at run time.
///
/// Use [`try_acquire`](Self::try_acquire) to reject work that exceeds the limit. To slow a sender down
/// instead, [`charge`](Self::charge) the work after it has arrived and pause for [`delay`](Self::delay). To
/// limit two quantities, such as messages and bytes, use two limiters and pause for the longer delay.
///
/// ```
/// use std::time::Duration;
/// use macula_proto::{RateLimit, RateLimiter, Timestamp};
///
/// let bytes = RateLimit::new(1_000, Duration::from_secs(5));
/// let mut limiter = RateLimiter::default();
/// limiter.charge(bytes, 7_000, Timestamp::ZERO);
/// assert_eq!(limiter.delay(bytes, Timestamp::ZERO), Some(Duration::from_secs(2)));
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct RateLimiter {
    /// Time at which the bucket is full again: the "theoretical arrival time" of GCRA.
    full_at: Timestamp,
}

impl RateLimiter {
    /// Takes one unit unless the bucket is empty or in debt, and returns whether it did.
    ///
    /// Succeeds even if only a fraction of a unit is available. A rejected attempt consumes nothing.
    #[must_use]
    pub fn try_acquire(&mut self, limit: RateLimit, now: Timestamp) -> bool {
        let allowed = self.full_at.since(now) < limit.burst;
        if allowed {
            self.charge(limit, 1, now);
        }
        allowed
    }

    /// Takes `units` unconditionally, going into debt if the bucket holds fewer.
    pub fn charge(&mut self, limit: RateLimit, units: u64, now: Timestamp) {
        self.full_at = self.full_at.max(now) + limit.refill_time(units);
    }

    /// Returns the time until the debt is repaid, or `None` if there is no debt.
    pub fn delay(&self, limit: RateLimit, now: Timestamp) -> Option<Duration> {
        let delay = self.full_at.since(now).saturating_sub(limit.burst);
        (!delay.is_zero()).then_some(delay)
    }

    /// Returns whether the bucket is full. An idle limiter behaves like a new one and can be discarded.
    pub fn is_idle(&self, now: Timestamp) -> bool {
        self.full_at <= now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: RateLimit = RateLimit::new(200, Duration::from_secs(2));

    fn at(millis: u64) -> Timestamp {
        Timestamp::from_start(Duration::from_millis(millis))
    }

    fn drain(limiter: &mut RateLimiter, now: Timestamp) -> usize {
        (0..10_000).filter(|_| limiter.try_acquire(LIMIT, now)).count()
    }

    #[test]
    fn burst_is_followed_by_the_sustained_rate() {
        let mut limiter = RateLimiter::default();
        assert_eq!(drain(&mut limiter, at(0)), 400);
        assert_eq!(drain(&mut limiter, at(1_000)), 200);
        assert_eq!(drain(&mut limiter, at(1_001)), 1, "a partly refilled unit is enough");
        assert_eq!(drain(&mut limiter, at(1_005)), 0);
    }

    #[test]
    fn count_per_period_admits_only_whole_units() {
        let limit = RateLimit::per(5, Duration::from_secs(60));
        let mut limiter = RateLimiter::default();
        let admitted = |millis| (0..100).filter(|_| limiter.try_acquire(limit, at(millis))).count();
        assert_eq!([0, 1, 11_999, 12_000, 72_000].map(admitted), [5, 0, 0, 1, 5]);
    }

    #[test]
    fn idle_time_does_not_enlarge_the_burst() {
        let mut limiter = RateLimiter::default();
        assert_eq!(drain(&mut limiter, at(3_600_000)), 400);
    }

    #[test]
    fn debt_is_reported_until_it_is_repaid() {
        let mut limiter = RateLimiter::default();
        limiter.charge(LIMIT, 400, at(0));
        assert_eq!(limiter.delay(LIMIT, at(0)), None);
        limiter.charge(LIMIT, 600, at(0));
        assert_eq!(limiter.delay(LIMIT, at(1_000)), Some(Duration::from_secs(2)));
        assert!(!limiter.try_acquire(LIMIT, at(1_000)));
        assert_eq!(limiter.delay(LIMIT, at(3_000)), None);
        assert!(!limiter.is_idle(at(4_999)));
        assert!(limiter.is_idle(at(5_000)));
    }

    #[test]
    fn extreme_values_saturate() {
        let never = RateLimit::new(0, Duration::from_secs(1));
        let mut limiter = RateLimiter::default();
        limiter.charge(never, 0, at(0));
        assert!(limiter.is_idle(at(0)));
        limiter.charge(never, 1, at(0));
        limiter.charge(LIMIT, u64::MAX, at(0));
        assert!(!limiter.try_acquire(never, at(u64::MAX)));
    }
}
