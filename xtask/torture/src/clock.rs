//! The machine's clock, which records go by, and one that jumps, which leases go by.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use macula_proto::{Clock, Timestamp, UnixMillis};
use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

/// Jumps back must not lead below the clock's start.
const START: Duration = Duration::from_secs(1_000_000);

fn read(clock: ClockId) -> Duration {
    let time = clock_gettime(clock);
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), u32::try_from(time.tv_nsec).unwrap_or(0))
}

/// Nanoseconds of the clock that all processes of this machine share.
pub(crate) fn now() -> u64 {
    u64::try_from(read(ClockId::Monotonic).as_nanos()).unwrap_or(u64::MAX)
}

/// The clock of a node, which drifts and jumps. Clones are the same clock.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeClock {
    /// When the time of the runtime began that it goes by; `None` if it goes by the machine's clock.
    begun: Option<Instant>,
    /// By how many millionths it is fast; negative: slow.
    drift_ppm: i32,
    offset_millis: Arc<AtomicI64>,
}

impl NodeClock {
    /// One that goes by the time of the runtime.
    pub(crate) fn simulated(drift_ppm: i32) -> Self {
        Self { begun: Some(Instant::now()), drift_ppm, ..Self::default() }
    }

    /// Moves the clock by this many milliseconds, forwards or back.
    pub(crate) fn jump(&self, millis: i64) {
        self.offset_millis.fetch_add(millis, Relaxed);
    }
}

impl Clock for NodeClock {
    fn now(&self) -> Timestamp {
        let passed = self.begun.map_or_else(|| read(ClockId::Boottime), |begun| begun.elapsed());
        let drift = passed * self.drift_ppm.unsigned_abs() / 1_000_000;
        let passed = if self.drift_ppm < 0 { passed.saturating_sub(drift) } else { passed + drift };
        let now = START + passed;
        let offset = self.offset_millis.load(Relaxed);
        let by = Duration::from_millis(offset.unsigned_abs());
        Timestamp::from_start(if offset < 0 { now.saturating_sub(by) } else { now + by })
    }

    fn unix(&self) -> UnixMillis {
        let since = match self.begun {
            Some(_) => self.now().since_start(),
            None => SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default(),
        };
        UnixMillis(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_jumps_both_ways() {
        let clock = NodeClock::default();
        let before = clock.now();
        clock.jump(5_000);
        let after = clock.now();
        assert!(after.since(before) >= Duration::from_secs(5));
        clock.jump(-7_000);
        assert!(clock.now() < before);
    }
}
