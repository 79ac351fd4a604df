//! The memory allocator. That of glibc keeps the memory of a drained backlog for as long as the process runs.
//!
//! mimalloc reads the page size at run time, so one binary serves Arm kernels with pages of 4, 16 and 64 KiB. Transparent
//! huge pages are off, since each would hold 2 MB.

use std::convert::Infallible;
use std::time::Duration;

use mimalloc::MiMalloc;

const RELEASE_INTERVAL: Duration = Duration::from_secs(10);

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// Returns free memory to the system periodically. By itself, mimalloc does so only while the process keeps allocating.
pub(crate) async fn release_free_memory() -> Infallible {
    loop {
        tokio::time::sleep(RELEASE_INTERVAL).await;
        mimalloc::collect(true);
    }
}
