//! The CPU time and memory of other processes, as Linux counts them.

use std::process::{Command, Stdio};
use std::time::Duration;

use crate::process::status_kib;

/// The unit of CPU time in `/proc`: `USER_HZ` is 100.
const TICK: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    /// User and system time of all threads.
    pub(super) cpu: Duration,
    /// The peak of resident memory.
    pub(super) memory_kib: u64,
}

impl Usage {
    /// What was added since an earlier reading.
    pub(super) fn since(self, earlier: Self) -> Self {
        Self {
            cpu: self.cpu.saturating_sub(earlier.cpu),
            memory_kib: self.memory_kib.saturating_sub(earlier.memory_kib),
        }
    }
}

/// The sum over running processes. `None` if one of them has ended.
pub(super) fn of_processes(pids: &[u32]) -> Option<Usage> {
    let mut sum = Usage::default();
    for pid in pids {
        // See proc_pid_stat(5): the 14th and the 15th field. The second one may have blanks, and ends with `)`.
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        for ticks in stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(2) {
            sum.cpu += TICK * ticks.parse::<u32>().ok()?;
        }
        sum.memory_kib += status_kib(*pid, "VmHWM:")?;
    }
    Some(sum)
}

/// Runs a command that prints less than a pipe holds. Returns what it printed, and its usage at most a tick before its end.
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
