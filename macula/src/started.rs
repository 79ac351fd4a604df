//! When a node was started.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use macula_proto::{Clock as _, Timestamp, UnixMillis};

use crate::boot_clock::BootClock;

/// The wall clock and the one that never goes back drift apart a little all the time. By more than this, somebody has set the former.
const CLOCK_SET_MS: u64 = 60_000;

/// A node's start, on two clocks.
#[derive(Debug)]
pub(crate) struct Started {
    clock: BootClock,
    at: Timestamp,
    /// In milliseconds since 1970, as it was last told.
    told_ms: AtomicU64,
}

impl Started {
    pub(crate) fn now() -> Self {
        let clock = BootClock::default();
        Self { at: clock.now(), told_ms: AtomicU64::new(clock.unix().0), clock }
    }

    /// Time since then; that in which the machine slept counts, too.
    pub(crate) fn elapsed(&self) -> Duration {
        self.clock.now().since(self.at)
    }

    /// The moment on the wall clock. It is the same each time, or every look would seem to follow another start; unless somebody has set
    /// that clock, as happens on a board that boots in 1970.
    pub(crate) fn unix(&self) -> UnixMillis {
        self.unix_at(self.clock.unix(), self.elapsed())
    }

    fn unix_at(&self, now: UnixMillis, elapsed: Duration) -> UnixMillis {
        let found = now.0.saturating_sub(u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX));
        if found.abs_diff(self.told_ms.load(Ordering::Relaxed)) > CLOCK_SET_MS {
            self.told_ms.store(found, Ordering::Relaxed);
        }
        UnixMillis(self.told_ms.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_the_same_moment_until_somebody_sets_the_clock() {
        let started = Started::now();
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
