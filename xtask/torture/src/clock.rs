//! The system clock for records, and a faulty clock for leases.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use macula_proto::{Clock, Timestamp, UnixMillis};
use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

/// Initial reading, large enough that backward jumps cannot underflow.
const START: Duration = Duration::from_secs(1_000_000);

fn read(clock: ClockId) -> Duration {
    let time = clock_gettime(clock);
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), u32::try_from(time.tv_nsec).unwrap_or(0))
}

/// Returns the system-wide monotonic time in nanoseconds.
pub(crate) fn now() -> u64 {
    u64::try_from(read(ClockId::Monotonic).as_nanos()).unwrap_or(u64::MAX)
}

/// A node's clock, which can drift and jump. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeClock {
    /// Origin on the Tokio clock, or `None` to follow the system clock.
    begun: Option<Instant>,
    /// Drift in parts per million. Negative values make the clock slow.
    drift_ppm: i32,
    offset_millis: Arc<AtomicI64>,
}

impl NodeClock {
    /// Creates a clock that follows the Tokio clock.
    pub(crate) fn simulated(drift_ppm: i32) -> Self {
        Self { begun: Some(Instant::now()), drift_ppm, ..Self::default() }
    }

    /// Moves the clock by `millis`, which may be negative.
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
    fn clock_jumps_in_both_directions() {
        let clock = NodeClock::default();
        let before = clock.now();
        clock.jump(5_000);
        let after = clock.now();
        assert!(after.since(before) >= Duration::from_secs(5));
        clock.jump(-7_000);
        assert!(clock.now() < before);
    }
}
