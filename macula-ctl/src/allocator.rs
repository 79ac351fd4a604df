//! The memory allocator. That of glibc keeps the memory of a drained backlog for as long as the process runs.
//!
//! mimalloc reads the page size at run time, so one binary serves Arm kernels with pages of 4, 16 and 64 KiB. Transparent
//! huge pages are off, since each would hold 2 MB.

use mimalloc::MiMalloc;

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// Returns the free memory of the current thread's heap to the system. By itself, mimalloc does so only while that thread keeps
/// allocating.
pub(crate) fn release_free_memory() {
    mimalloc::collect(true);
}
