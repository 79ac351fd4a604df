//! A paused tokio runtime whose two threads never run at the same time.

use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::runtime::{Builder, Runtime};
use tokio::time::Instant;

use crate::environment::{self, MONOTONIC, Monotonic};

static STARTED_AT: OnceLock<Instant> = OnceLock::new();

/// The thread for blocking tasks, which ends whenever it has run them all.
#[derive(Default)]
struct Worker {
    stage: Mutex<Stage>,
    changed: Condvar,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Stage {
    #[default]
    Absent,
    Waiting,
    Running,
}

/// Builds a runtime that starts at the simulation's current time.
pub(crate) fn build(builder: &mut Builder, blocking_clock: Monotonic) -> Runtime {
    let worker: &Worker = Box::leak(Box::default());
    let previous = MONOTONIC.replace(Monotonic::Simulated);
    let runtime = builder
        .enable_time()
        .start_paused(true)
        .max_blocking_threads(1)
        .thread_keep_alive(Duration::ZERO)
        // This is the only callback that runs on the spawning thread.
        .thread_name_fn(|| {
            worker.set(Stage::Waiting);
            "blocking".to_owned()
        })
        .on_thread_start(move || {
            MONOTONIC.set(blocking_clock);
            worker.wait_for(Stage::Running);
        })
        .on_thread_stop(|| worker.set(Stage::Absent))
        .on_thread_park(|| worker.run_tasks())
        // A paused clock advances only while the runtime is parked.
        .on_thread_unpark(update_clocks)
        .build()
        .expect("the runtime should start");
    MONOTONIC.set(previous);
    runtime
}

/// Sets the process's clocks to the time of the current runtime.
pub(crate) fn update_clocks() {
    environment::set_elapsed(STARTED_AT.get_or_init(Instant::now).elapsed());
}

impl Worker {
    fn run_tasks(&self) {
        if *self.stage.lock() == Stage::Waiting {
            self.set(Stage::Running);
            self.wait_for(Stage::Absent);
        }
    }

    fn set(&self, stage: Stage) {
        *self.stage.lock() = stage;
        self.changed.notify_all();
    }

    fn wait_for(&self, wanted: Stage) {
        self.changed.wait_while(&mut self.stage.lock(), |stage| *stage != wanted);
    }
}
