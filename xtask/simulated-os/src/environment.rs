//! The random numbers and the clocks of the process.

use std::cell::Cell;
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
/// The error of the running machine's wall clock.
static CLOCK_ERROR_MS: AtomicI64 = AtomicI64::new(0);
static MONOTONIC_START: OnceLock<Duration> = OnceLock::new();

thread_local! {
    pub(crate) static MONOTONIC: Cell<Monotonic> = const { Cell::new(Monotonic::Real) };
}

/// The source of a thread's monotonic clock.
#[derive(Clone, Copy)]
pub(crate) enum Monotonic {
    Real,
    Simulated,
    /// For blocking threads, which pass a deadline to the kernel when they wait for their next task.
    SimulatedInTasks,
}

/// Moves the wall clock of all nodes. Timers are not affected.
pub fn step_wall_clock(millis: i64) {
    STEPS_MS.fetch_add(millis, Relaxed);
}

pub(crate) fn start(seed: u64) {
    assert!(RNG.set(Mutex::new(StdRng::seed_from_u64(seed))).is_ok(), "a process runs only one simulation");
}

pub(crate) fn set_elapsed(elapsed: Duration) {
    ELAPSED_MS.store(elapsed.as_millis() as u64, Relaxed);
}

pub(crate) fn set_clock_error(millis: i64) {
    CLOCK_ERROR_MS.store(millis, Relaxed);
}

/// Returns `None` if this thread uses the `real` clock.
pub(crate) fn monotonic_time(real: impl FnOnce() -> Duration) -> Option<Duration> {
    let is_simulated = match MONOTONIC.get() {
        Monotonic::Real => false,
        Monotonic::Simulated => true,
        Monotonic::SimulatedInTasks => tokio::task::try_id().is_some(),
    };
    is_simulated.then(|| *MONOTONIC_START.get_or_init(real) + Duration::from_millis(ELAPSED_MS.load(Relaxed)))
}

/// Returns `None` outside a simulation.
pub(crate) fn unix_time() -> Option<Duration> {
    let offset = STEPS_MS.load(Relaxed) + CLOCK_ERROR_MS.load(Relaxed);
    let millis = (START_MS + ELAPSED_MS.load(Relaxed)).saturating_add_signed(offset);
    RNG.get().map(|_| Duration::from_millis(millis))
}

/// Returns `None` outside a simulation.
pub(crate) fn random_bytes(count: usize) -> Option<Vec<u8>> {
    let mut rng = RNG.get()?.lock();
    let mut bytes = vec![0; count];
    rng.fill_bytes(&mut bytes);
    Some(bytes)
}
