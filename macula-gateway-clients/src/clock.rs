//! The gateway's wall clock, and times from before its start. Timers and durations use [`tokio::time`] instead.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

#[cfg(feature = "testing")]
thread_local! {
    /// The readings of both clocks when this thread began to simulate time, or `None` if the system clock is simulated.
    static START: std::cell::OnceCell<Option<(SystemTime, Instant)>> = const { std::cell::OnceCell::new() };
}

/// Makes this thread's wall clock advance with tokio's clock.
#[cfg(feature = "testing")]
pub fn simulate() {
    START.with(|start| _ = start.set(Some((SystemTime::now(), Instant::now()))));
}

/// Declares that the system clock is itself simulated on this thread, so that [`simulate`] does not replace it.
#[cfg(feature = "testing")]
pub fn follow_simulated_system_clock() {
    START.with(|start| _ = start.set(None));
}

/// Returns the wall-clock time according to tokio's clock, if this thread [simulates](simulate) it.
#[cfg(feature = "testing")]
pub fn simulated_time() -> Option<SystemTime> {
    let start = START.with(|start| start.get().copied())?;
    Some(start.map_or_else(SystemTime::now, |(wall, instant)| wall + instant.elapsed()))
}

/// Returns the wall-clock time. On the thread of a test mesh, it advances with tokio's clock.
pub fn now() -> SystemTime {
    #[cfg(feature = "testing")]
    if let Some(now) = simulated_time() {
        return now;
    }
    SystemTime::now()
}

/// Returns the time since the Unix epoch.
pub fn unix() -> Duration {
    now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

/// Returns the time since the Unix epoch in milliseconds.
pub fn unix_millis() -> u64 {
    u64::try_from(unix().as_millis()).unwrap_or(u64::MAX)
}

/// A point in time that may precede the machine's start, which an [`Instant`] cannot on every system.
#[derive(Debug, Clone, Copy)]
pub struct Moment {
    noted_at: Instant,
    age: Duration,
}

impl Moment {
    pub fn now() -> Self {
        Self::ago(Duration::ZERO)
    }

    pub fn ago(age: Duration) -> Self {
        Self { noted_at: Instant::now(), age }
    }

    pub fn elapsed(self) -> Duration {
        self.age.saturating_add(self.noted_at.elapsed())
    }
}
