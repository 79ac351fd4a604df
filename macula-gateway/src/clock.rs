//! The gateway's wall clock. Timers and durations use [`tokio::time`] instead.

use std::time::{Duration, SystemTime};

/// Returns the wall-clock time. On the thread of a test mesh, it advances with tokio's clock.
pub(crate) fn now() -> SystemTime {
    #[cfg(feature = "testing")]
    if let Some(now) = crate::testing::simulated_time() {
        return now;
    }
    SystemTime::now()
}

/// Returns the time since the Unix epoch.
pub(crate) fn unix() -> Duration {
    now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

/// Returns the time since the Unix epoch in milliseconds.
pub(crate) fn unix_millis() -> u64 {
    u64::try_from(unix().as_millis()).unwrap_or(u64::MAX)
}
