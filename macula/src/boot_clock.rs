//! Clocks that say what time it is now: the ordinary one reads the wall clock once, at the start.

use std::sync::Arc;

use macula_proto::{Clock, SystemClock, Timestamp, UnixMillis};

/// For leases, stamps of log entries and epochs: it goes on while the machine sleeps.
///
/// Linux stops `CLOCK_MONOTONIC`, and with it `Instant`, while the machine is suspended; a holder that slept for an
/// hour would take its lease for valid after that. `CLOCK_BOOTTIME` goes on. Elsewhere the ordinary clock has to do.
///
/// The wall clock is read each time: it may be set long after the node has started, as on a board that boots in 1970. The directory
/// and the members have another clock, which does not leap: there the clocks of the peers put right what is wrong.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BootClock(SystemClock);

impl Clock for BootClock {
    #[cfg(target_os = "linux")]
    fn now(&self) -> Timestamp {
        let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
        let seconds = u64::try_from(now.tv_sec);
        let nanos = u32::try_from(now.tv_nsec);
        // It counts from the start of the machine, upwards.
        Timestamp::from_start(std::time::Duration::new(seconds.unwrap_or(0), nanos.unwrap_or(0)))
    }

    #[cfg(not(target_os = "linux"))]
    fn now(&self) -> Timestamp {
        self.0.now()
    }

    fn unix(&self) -> UnixMillis {
        self.0.unix()
    }
}

/// The clock of timers, and beside it what the wall clock says now: for what people read, as when a value was published.
pub(crate) struct DatedClock(pub(crate) Arc<dyn Clock>);

impl Clock for DatedClock {
    fn now(&self) -> Timestamp {
        self.0.now()
    }

    fn unix(&self) -> UnixMillis {
        SystemClock::default().unix()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use macula_transport::TokioClock;

    use super::*;

    #[test]
    fn it_never_goes_back() {
        let clock = BootClock::default();
        let before = clock.now();
        assert!(clock.now() >= before && before > Timestamp::ZERO);
    }

    /// A wall clock that is set leaps beside the clock of timers, as it does here the other way round.
    #[tokio::test(start_paused = true)]
    async fn it_says_what_the_wall_clock_says_now() {
        let boot = BootClock::default();
        let dated = DatedClock(Arc::new(TokioClock::default()));
        let before = boot.unix();
        let begun = dated.now();
        tokio::time::advance(Duration::from_secs(3_600)).await;
        for clock in [&boot as &dyn Clock, &dated] {
            let passed = clock.unix().0 - before.0;
            assert!(passed < 1_800_000, "{passed} ms of the wall clock");
        }
        assert_eq!(dated.now() - begun, Duration::from_secs(3_600));
    }
}
