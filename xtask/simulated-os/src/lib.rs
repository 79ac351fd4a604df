//! Makes a process that runs whole nodes repeatable, without changes to their code. It needs Linux with glibc.
//!
//! | Source of variation | Replacement |
//! |---|---|
//! | Keys, ids, jitter, and the order of hash maps and `select!` | `getrandom` returns numbers from the seed |
//! | Timers | tokio's paused clock |
//! | The wall clock | A fixed date, which advances with that clock |
//! | Blocking tasks | They run in order, while all other tasks are waiting |
//! | The host's addresses | `bind` accepts any |
//! | Disks | Real files, whose unsynced writes and space a [`Disk`] tracks |
//!
//! A node that runs on a [`Machine`] also has a wall clock of its own, and a simulated [`std::time::Instant`]. Memory addresses
//! and threads that the program starts itself remain real.

mod disk;
mod environment;
mod executor;
#[allow(unsafe_code)]
mod heap;
#[allow(unsafe_code)]
mod overrides;
mod runtime;
mod space;

pub use disk::{Disk, DiskUsage, Unsynced};
pub use environment::step_wall_clock;
pub use heap::{AccountingAllocator, HeapAccount};
pub use runtime::{Machine, run};
