//! A clock based on tokio's time, so that pausing time in tests also pauses the protocols.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use macula_proto::{Clock, Timestamp, UnixMillis};
use tokio::time::Instant;

/// A [`Clock`] based on [`tokio::time::Instant`], which follows tokio's time when it is paused or advanced.
///
/// The wall clock is read once at creation and then advances with tokio's time, so it ignores later changes
/// to the system clock. Use [`SystemClock`](macula_proto::SystemClock) to follow those.
///
/// ```
/// use std::time::Duration;
/// use macula_proto::Clock;
/// use macula_transport::TokioClock;
///
/// # tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?.block_on(async {
/// let clock = TokioClock::default();
/// let (now, unix) = (clock.now(), clock.unix());
/// tokio::time::sleep(Duration::from_secs(60)).await; // paused: takes no real time
/// assert_eq!(clock.now() - now, Duration::from_secs(60));
/// assert_eq!(clock.unix().0 - unix.0, 60_000);
/// # });
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Clone, Copy, Debug)]
pub struct TokioClock {
    start: Instant,
    start_unix: UnixMillis,
}

impl TokioClock {
    /// Creates a clock whose wall time starts at `unix`, for tests that must not depend on the current date.
    pub fn starting_at(unix: UnixMillis) -> Self {
        Self { start: Instant::now(), start_unix: unix }
    }

    /// Converts a timestamp of this clock to an instant for `tokio::time::sleep_until`.
    pub fn instant(&self, at: Timestamp) -> Instant {
        self.start.checked_add(at.since_start()).unwrap_or_else(|| {
            // The instant overflows, so substitute one in the far future.
            self.start + Duration::from_secs(u64::from(u32::MAX))
        })
    }
}

impl Default for TokioClock {
    fn default() -> Self {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self::starting_at(UnixMillis(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)))
    }
}

impl Clock for TokioClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_start(self.start.elapsed())
    }

    fn unix(&self) -> UnixMillis {
        let elapsed = u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX);
        UnixMillis(self.start_unix.0.saturating_add(elapsed))
    }
}

/// Returns the time at which `timeout` ends. Unlike an addition, it accepts [`Duration::MAX`].
pub fn deadline_in(timeout: Duration) -> Instant {
    deadline_after(Instant::now(), timeout)
}

/// Like [`deadline_in`], for a timeout that began at `start`.
pub fn deadline_after(start: Instant, timeout: Duration) -> Instant {
    const THIRTY_YEARS: Duration = Duration::from_hours(30 * 365 * 24);
    start + timeout.min(THIRTY_YEARS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn clock_follows_paused_tokio_time() {
        let clock = TokioClock::starting_at(UnixMillis(1_000));
        assert_eq!((clock.now(), clock.unix()), (Timestamp::ZERO, UnixMillis(1_000)));
        tokio::time::advance(Duration::from_millis(2_500)).await;
        let now = Timestamp::from_start(Duration::from_millis(2_500));
        assert_eq!((clock.now(), clock.unix()), (now, UnixMillis(3_500)));
        assert_eq!(clock.instant(now), Instant::now());
    }

    #[tokio::test]
    async fn overflowing_instant_does_not_panic() {
        let clock = TokioClock::default();
        assert!(clock.instant(Timestamp::from_start(Duration::MAX)) > Instant::now());
    }
}
