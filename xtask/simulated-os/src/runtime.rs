//! A tokio runtime whose two threads never run at the same time.

use std::sync::OnceLock;
use std::thread;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::runtime::Builder;
use tokio::time::Instant;

use crate::environment;

/// Unoptimised futures of whole nodes are large.
const STACK_BYTES: usize = 16 << 20;

/// The state of the thread for blocking tasks, which ends whenever it has run them all.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Worker {
    Absent,
    Waiting,
    Running,
}

static WORKER: Mutex<Worker> = Mutex::new(Worker::Absent);
static WORKER_CHANGED: Condvar = Condvar::new();
static STARTED_AT: OnceLock<Instant> = OnceLock::new();

/// Runs a simulation. Tasks that are left at its end are never polled or dropped.
///
/// # Panics
/// If the process has already run one, because libraries keep random state in statics.
pub fn run<F: Future<Output: Send>>(seed: u64, simulation: impl FnOnce() -> F + Send) -> F::Output {
    environment::start(seed);
    // The calling thread may have drawn the keys of its hash maps already.
    thread::scope(|scope| {
        let thread =
            thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, || block_on(simulation()));
        thread
            .expect("the thread should start")
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn block_on<F: Future>(future: F) -> F::Output {
    let runtime = Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .max_blocking_threads(1)
        .thread_keep_alive(Duration::ZERO)
        // This is the only callback that runs on the spawning thread.
        .thread_name_fn(|| {
            set_worker(Worker::Waiting);
            "blocking".to_owned()
        })
        .on_thread_start(|| wait_for_worker(Worker::Running))
        .on_thread_stop(|| set_worker(Worker::Absent))
        .on_thread_park(run_blocking_tasks)
        // A paused clock advances only while the runtime is parked.
        .on_thread_unpark(advance_wall_clock)
        .build()
        .expect("the runtime should start");
    Box::leak(Box::new(runtime)).block_on(async {
        advance_wall_clock();
        future.await
    })
}

fn advance_wall_clock() {
    environment::set_elapsed(STARTED_AT.get_or_init(Instant::now).elapsed());
}

fn run_blocking_tasks() {
    if *WORKER.lock() == Worker::Waiting {
        set_worker(Worker::Running);
        wait_for_worker(Worker::Absent);
    }
}

fn set_worker(state: Worker) {
    *WORKER.lock() = state;
    WORKER_CHANGED.notify_all();
}

fn wait_for_worker(wanted: Worker) {
    WORKER_CHANGED.wait_while(&mut WORKER.lock(), |state| *state != wanted);
}
