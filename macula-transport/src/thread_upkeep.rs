//! Runs a function of the program periodically on each of Macula's threads, for an allocator with a heap per thread.

use std::cell::Cell;
use std::io;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use macula_proto::erase::boxed;
use tokio::runtime::{Builder, Runtime};

const INTERVAL: Duration = Duration::from_secs(5);

static UPKEEP: OnceLock<fn()> = OnceLock::new();

thread_local! {
    static LAST_RUN: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Sets the function. Call it once, before any [`thread_runtime`].
pub fn set_thread_upkeep(upkeep: fn()) {
    UPKEEP.get_or_init(|| upkeep);
}

/// Creates the runtime for a long-lived thread.
///
/// # Errors
/// Fails if the system cannot create its I/O driver.
pub fn thread_runtime() -> io::Result<Runtime> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    if let Some(upkeep) = UPKEEP.get() {
        runtime.spawn(boxed(async move {
            loop {
                tokio::time::sleep(INTERVAL).await;
                upkeep();
            }
        }));
    }
    Ok(runtime)
}

/// Runs the function on a thread of the blocking pool if it is due. The pool's threads take turns, and one without work ends.
pub(crate) fn after_blocking_work() {
    let Some(upkeep) = UPKEEP.get() else { return };
    let now = Instant::now();
    match LAST_RUN.get() {
        Some(last) if now - last < INTERVAL => return,
        Some(_) => upkeep(),
        None => {}
    }
    LAST_RUN.set(Some(now));
}
