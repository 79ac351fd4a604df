//! Timestamps and the injectable clock. State machines take time as a parameter.

use std::ops::{Add, Sub};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// A point on a monotonic clock, measured from the start of that clock.
///
/// Only comparable with other timestamps from the same [`Clock`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Timestamp(Duration);

impl Timestamp {
    /// The start of the clock.
    pub const ZERO: Self = Self(Duration::ZERO);

    /// Creates the timestamp that lies `since_start` after the start of the clock.
    pub const fn from_start(since_start: Duration) -> Self {
        Self(since_start)
    }

    /// Returns the time elapsed since the start of the clock.
    pub const fn since_start(self) -> Duration {
        self.0
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than `self`.
    pub fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<Duration> for Timestamp {
    type Output = Self;

    fn add(self, by: Duration) -> Self {
        Self(self.0.saturating_add(by))
    }
}

impl Sub for Timestamp {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.since(earlier)
    }
}

/// Wall-clock time in milliseconds since the Unix epoch. It can jump, so use it only for values that another
/// process reads.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct UnixMillis(pub u64);

impl UnixMillis {
    /// The start of 2025. A clock that shows an earlier time has not been set.
    #[doc(hidden)]
    pub const PLAUSIBLE_MIN: Self = Self(1_735_689_600_000);
}

/// The time at which a message was published.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub struct PublicationTime {
    /// The best estimate.
    pub at: UnixMillis,
    /// Whether the estimate may be wrong by any amount, because it comes from a clock that could not be verified.
    pub is_uncertain: bool,
}

impl PublicationTime {
    /// The end of the year 9999, beyond which common date types fail.
    const MAX: u64 = 253_402_300_799_999;

    /// Creates a time from a verified clock.
    pub const fn certain(at: UnixMillis) -> Self {
        Self { at, is_uncertain: false }
    }

    /// Creates a time that may be wrong.
    pub const fn uncertain(at: UnixMillis) -> Self {
        Self { at, is_uncertain: true }
    }

    /// Encodes the time as twice its milliseconds, plus one if it is uncertain.
    pub fn to_wire(self) -> u64 {
        (self.at.0.min(Self::MAX) << 1) | u64::from(self.is_uncertain)
    }

    /// Decodes a time. Returns `None` for zero, and for a time after the year 9999.
    pub fn from_wire(encoded: u64) -> Option<Self> {
        let time = Self { at: UnixMillis(encoded >> 1), is_uncertain: encoded & 1 == 1 };
        (encoded > 0 && time.at.0 <= Self::MAX).then_some(time)
    }
}

/// A source of time. It is injected so that tests and the simulator can control time.
pub trait Clock: Send + Sync + 'static {
    /// Returns the current monotonic time.
    fn now(&self) -> Timestamp;

    /// Returns the current wall-clock time.
    fn unix(&self) -> UnixMillis;
}

/// The operating system's clock.
#[derive(Clone, Copy, Debug)]
pub struct SystemClock {
    start: Instant,
}

// This is the only code in the crate that reads the system time.
#[allow(clippy::disallowed_methods)]
impl Default for SystemClock {
    fn default() -> Self {
        Self { start: Instant::now() }
    }
}

#[allow(clippy::disallowed_methods)]
impl Clock for SystemClock {
    fn now(&self) -> Timestamp {
        Timestamp(self.start.elapsed())
    }

    fn unix(&self) -> UnixMillis {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        UnixMillis(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
    }
}
