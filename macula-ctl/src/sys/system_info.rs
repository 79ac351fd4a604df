//! System and process information where there is no `/proc`.

use std::thread::available_parallelism;

use serde_json::{Value, json};
use sysinfo::{Pid, Process, ProcessRefreshKind, ProcessesToUpdate, System};

/// Calls `read` with the process `pid`. Returns `None` if there is no such process.
pub(super) fn inspect<T>(pid: u32, read: impl FnOnce(&Process) -> T) -> Option<T> {
    let pid = Pid::from_u32(pid);
    let mut system = System::new().ok()?;
    let wanted = ProcessRefreshKind::nothing().with_memory();
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), true, wanted);
    system.process(pid).map(read)
}

/// Returns the OS version, load, memory and open files of the machine and of process `pid`, under the same names as
/// on Linux.
pub(crate) fn facts(pid: u32) -> Value {
    let size = |bytes: u64| format!("{} kB", bytes / 1024);
    let memory = System::new().ok().map(|mut system| {
        system.refresh_memory();
        json!({
            "MemTotal": size(system.total_memory()),
            "MemAvailable": size(system.available_memory()),
            "SwapTotal": size(system.total_swap()),
            "SwapFree": size(system.free_swap()),
        })
    });
    // Windows keeps no load average.
    let load = cfg!(unix).then(System::load_average).and_then(Result::ok);
    json!({
        "system": System::long_os_version().ok(),
        "kernel": System::kernel_version().ok(),
        "architecture": std::env::consts::ARCH,
        "processors": available_parallelism().map_or(0, usize::from),
        "load": load.map(|load| format!("{:.2} {:.2} {:.2}", load.one, load.five, load.fifteen)),
        "memory": memory,
        "process": inspect(pid, |it| json!({ "VmRSS": size(it.memory()), "State": it.status().to_string() })),
        "open_files": inspect(pid, Process::open_files),
    })
}

#[cfg(test)]
#[path = "system_info_test.rs"]
mod tests;
