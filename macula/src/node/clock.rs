//! Clocks that read the wall clock on every call, unlike the timer clock, which reads it once at startup.

use std::sync::Arc;

use macula_config::ClockSetting;
use macula_proto::{Clock, SystemClock, Timestamp, UnixMillis};
use macula_stream::{ClockTrust, WallClock};

/// A clock that keeps running while the machine is suspended. Used for leases, log timestamps and epochs.
///
/// Linux and macOS stop `Instant` during suspend, so a lease would still look valid after an hour of sleep.
///
/// The wall clock is read on every call, because it may be set long after startup, as on a board that boots
/// in 1970. The directory and membership use a clock that never jumps, and correct it from their peers.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BootClock(SystemClock);

impl Clock for BootClock {
    fn now(&self) -> Timestamp {
        crate::sys::boot_time(&self.0)
    }

    fn unix(&self) -> UnixMillis {
        self.0.unix()
    }
}

/// A timer clock combined with the current wall clock, for dates that are shown to users.
pub(crate) struct DatedClock(pub(crate) Arc<dyn Clock>);

impl Clock for DatedClock {
    fn now(&self) -> Timestamp {
        self.0.now()
    }

    fn unix(&self) -> UnixMillis {
        SystemClock::default().unix()
    }
}

/// The clock by which stored messages are dated.
#[derive(Debug)]
pub(crate) struct ConfiguredClock(pub(crate) SystemClock, pub(crate) ClockSetting);

impl WallClock for ConfiguredClock {
    fn now(&self) -> UnixMillis {
        self.0.unix()
    }

    fn trust(&self) -> ClockTrust {
        match self.1 {
            ClockSetting::Trusted => ClockTrust::Always,
            ClockSetting::Untrusted => ClockTrust::Never,
            _ if crate::sys::has_time_source() => ClockTrust::Likely,
            _ => ClockTrust::Unknown,
        }
    }
}

#[cfg(test)]
#[path = "clock_test.rs"]
mod tests;
