//! A node's start time and uptime.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use macula_proto::{Clock as _, Timestamp, UnixMillis};

use crate::node::clock::BootClock;

/// A difference between the wall clock and the boot clock above this means that the wall clock was set,
/// rather than that it drifted.
const CLOCK_SET_MS: u64 = 60_000;

/// A node's start time on both the boot clock and the wall clock.
#[derive(Debug)]
pub(crate) struct StartTime {
    clock: BootClock,
    at: Timestamp,
    /// The last reported start time, in milliseconds since the Unix epoch.
    reported_ms: AtomicU64,
}

impl StartTime {
    pub(crate) fn now() -> Self {
        let clock = BootClock::default();
        Self { at: clock.now(), reported_ms: AtomicU64::new(clock.unix().0), clock }
    }

    /// Returns the uptime, including any time that the machine was suspended.
    pub(crate) fn elapsed(&self) -> Duration {
        self.clock.now().since(self.at)
    }

    /// Returns the start time on the wall clock.
    ///
    /// The value ignores drift, which monitoring would mistake for a restart. It changes only if the wall
    /// clock is set, as on a board that boots in 1970.
    pub(crate) fn unix(&self) -> UnixMillis {
        self.unix_at(self.clock.unix(), self.elapsed())
    }

    fn unix_at(&self, now: UnixMillis, elapsed: Duration) -> UnixMillis {
        let found = now.0.saturating_sub(u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX));
        if found.abs_diff(self.reported_ms.load(Ordering::Relaxed)) > CLOCK_SET_MS {
            self.reported_ms.store(found, Ordering::Relaxed);
        }
        UnixMillis(self.reported_ms.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_time_is_stable_unless_clock_is_set() {
        let started = StartTime::now();
        let minute = Duration::from_secs(60);
        let start = started.unix();
        for drift in [0, 3, 900, 20_000] {
            assert_eq!(started.unix_at(UnixMillis(start.0 + 60_000 + drift), minute), start, "{drift}");
        }
        let set = started.unix_at(UnixMillis(start.0 + 3_660_000), minute);
        assert_eq!(set.0, start.0 + 3_600_000);
        assert_eq!(started.unix_at(UnixMillis(start.0 + 3_720_007), 2 * minute), set);
    }
}
