//! The random numbers and the wall clock of the process.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

/// The Unix time at which every run starts, in January 2027.
const START_MS: u64 = 1_800_000_000_000;

/// Set once the simulation has started.
static RNG: OnceLock<Mutex<StdRng>> = OnceLock::new();
static ELAPSED_MS: AtomicU64 = AtomicU64::new(0);
static STEPS_MS: AtomicI64 = AtomicI64::new(0);

/// Moves the wall clock, which all nodes share. Timers are not affected.
pub fn step_wall_clock(millis: i64) {
    STEPS_MS.fetch_add(millis, Relaxed);
}

pub(crate) fn start(seed: u64) {
    assert!(RNG.set(Mutex::new(StdRng::seed_from_u64(seed))).is_ok(), "a process runs only one simulation");
}

pub(crate) fn set_elapsed(elapsed: Duration) {
    ELAPSED_MS.store(elapsed.as_millis() as u64, Relaxed);
}

/// Returns `None` outside a simulation.
pub(crate) fn unix_time() -> Option<Duration> {
    let millis = (START_MS + ELAPSED_MS.load(Relaxed)).saturating_add_signed(STEPS_MS.load(Relaxed));
    RNG.get().map(|_| Duration::from_millis(millis))
}

/// Returns `None` outside a simulation.
pub(crate) fn random_bytes(count: usize) -> Option<Vec<u8>> {
    let mut rng = RNG.get()?.lock();
    let mut bytes = vec![0; count];
    rng.fill_bytes(&mut bytes);
    Some(bytes)
}
