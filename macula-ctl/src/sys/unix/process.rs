//! Process state and open file limits.

use rustix::io::Errno;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, setrlimit, test_kill_process};

use super::kernel;
pub(crate) use super::kernel::facts;

/// The highest limit of open files that every release of macOS accepts, although its hard limit is unlimited.
const OPEN_MAX: u64 = 10_240;

/// Converts a process id for use in system calls.
pub(super) fn pid(id: u32) -> Option<Pid> {
    Pid::from_raw(i32::try_from(id).ok()?)
}

/// Returns whether the process `id` no longer exists. Id 0 stands for a process in another container.
pub(crate) fn has_exited(id: u32) -> bool {
    pid(id).is_some_and(|process| test_kill_process(process) == Err(Errno::SRCH))
}

/// Returns the likely reason why a process does not respond, and a suggested fix.
pub(crate) fn explain_hang(pid: Option<u32>) -> (String, String) {
    let shown = pid.map_or_else(|| "PID".into(), |pid| pid.to_string());
    if pid.is_some_and(kernel::is_process_stopped) {
        return ("is stopped".into(), format!("`kill -CONT {shown}` resumes it"));
    }
    match pid.and_then(kernel::reached_open_files_max) {
        Some(limit) => (
            format!("has reached its limit of {limit} open files"),
            "stop some of its clients, such as `subscribe` and `serve`, or restart it with a higher \
             limit: `ulimit -n`, or `LimitNOFILE=` in a systemd unit"
                .into(),
        ),
        None => (
            "hangs or is stopped".into(),
            format!(
                "`kill -CONT {shown}` resumes a stopped process, `kill -KILL {shown}` terminates a hung one"
            ),
        ),
    }
}

/// Raises the soft limit on open files to the hard limit, since every client needs a descriptor. The default
/// is only low for compatibility with `select`.
pub(crate) fn raise_open_files() {
    let limit = getrlimit(Resource::Nofile);
    let raise = |current| setrlimit(Resource::Nofile, Rlimit { current, ..limit });
    if raise(limit.maximum).is_err() && limit.current.is_some_and(|current| current < OPEN_MAX) {
        // On failure, the current limit stays in effect.
        let _ = raise(Some(OPEN_MAX));
    }
}

pub(crate) fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}
