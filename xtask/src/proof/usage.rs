//! CPU time and memory of other processes, read from `/proc`.

use std::process::{Command, Stdio};
use std::time::Duration;

use macula_testkit::process::{TICK, cpu_time, status_kib};

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    /// User and system time of all threads.
    pub(super) cpu: Duration,
    /// Peak resident memory.
    pub(super) memory_kib: u64,
}

impl Usage {
    /// Returns the increase since `earlier`.
    pub(super) fn since(self, earlier: Self) -> Self {
        Self {
            cpu: self.cpu.saturating_sub(earlier.cpu),
            memory_kib: self.memory_kib.saturating_sub(earlier.memory_kib),
        }
    }
}

/// Sums the usage of running processes. Returns `None` if one of them has exited.
pub(super) fn of_processes(pids: &[u32]) -> Option<Usage> {
    let mut sum = Usage::default();
    for pid in pids {
        sum.cpu += cpu_time(*pid)?;
        sum.memory_kib += status_kib(*pid, "VmHWM:")?;
    }
    Some(sum)
}

/// Runs a command and returns its output and its usage, sampled at most one tick before it exits. The output
/// must fit in the pipe buffer.
pub(super) fn of_command(mut command: Command) -> Result<(String, Usage), String> {
    let program = command.get_program().display().to_string();
    let failed = |error: std::io::Error| format!("{program}: {error}");
    let child = command.stdout(Stdio::piped()).spawn().map_err(failed)?;
    let mut usage = Usage::default();
    while let Some(now) = of_processes(&[child.id()]) {
        usage = now;
        std::thread::sleep(TICK);
    }
    let output = child.wait_with_output().map_err(failed)?;
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() { Ok((printed, usage)) } else { Err(format!("{program} failed:\n{printed}")) }
}
