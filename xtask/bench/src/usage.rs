//! CPU time and memory of this process.

use std::time::Duration;

use macula_testkit::process::status_kib;
use rustix::time::{ClockId, clock_gettime};

/// Returns the user and system CPU time of this process.
pub(crate) fn cpu() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), u32::try_from(time.tv_nsec).unwrap_or(0))
}

/// Returns the peak resident memory of this process, or 0 if it is unavailable.
pub(crate) fn memory_bytes() -> u64 {
    status_kib(std::process::id(), "VmHWM:").unwrap_or(0) * 1024
}
