//! CPU time and memory of processes.

use std::time::Duration;

use macula_testkit::process::status_kib;
use rustix::time::{ClockId, clock_gettime};

/// Returns the user and system CPU time of this process.
pub(crate) fn cpu() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), u32::try_from(time.tv_nsec).unwrap_or(0))
}

/// Returns the CPU time of another process at clock tick resolution.
///
/// Reads fields 14 and 15 of proc_pid_stat(5). Field 2 may contain spaces and ends with `)`.
pub(crate) fn cpu_of(process: u32) -> Option<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    let (_, fields) = stat.rsplit_once(')')?;
    let ticks: u64 =
        fields.split_whitespace().skip(11).take(2).filter_map(|field| field.parse::<u64>().ok()).sum();
    Some(Duration::from_secs_f64(ticks as f64 / rustix::param::clock_ticks_per_second() as f64))
}

/// Returns the peak resident memory of this process, or 0 if it is unavailable.
pub(crate) fn memory_bytes() -> u64 {
    status_kib(std::process::id(), "VmHWM:").unwrap_or(0) * 1024
}
