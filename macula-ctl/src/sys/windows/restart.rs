//! Restarts the node under a supervising process, because Windows cannot replace a running program.
//!
//! The process that the user or a service manager has started only waits. It runs the node in a child process, and
//! starts another when the child asks for that with its exit code.

use std::process::{self, Command};
use std::{env, io};

use super::program::kill_on_close_job;
use super::signal::{FATAL, signal};
use crate::sys::system_info;

/// Set in the child process. The prefix `MACULA_` is for configuration keys.
const CHILD_VARIABLE: &str = "_MACULA_SUPERVISED";

/// Exit code that requests a restart. The codes of commands are below 256.
const RESTART: i32 = 0x4d00;

/// Like [`RESTART`], and also sets the variable that was passed to [`prepare`].
const RESTART_WITH_VARIABLE: i32 = RESTART + 1;

/// Returns at once in the child process. Otherwise supervises the child, and exits with its exit code.
pub(crate) fn prepare(variable: &str) -> io::Result<()> {
    if env::var_os(CHILD_VARIABLE).is_some() {
        return Ok(());
    }
    // The child ends when this process is killed. It receives console events itself, and needs time to handle them.
    let job = kill_on_close_job()?;
    let _listeners = FATAL.into_iter().map(signal).collect::<io::Result<Vec<_>>>()?;
    let mut command = Command::new(env::current_exe()?);
    command.args(env::args_os().skip(1)).env(CHILD_VARIABLE, "1");
    job.assign_current_process()?;
    // Closing the job would kill this process too, before it can report an error.
    job.into_handle();
    loop {
        match command.status()?.code().unwrap_or(1) {
            RESTART => {}
            RESTART_WITH_VARIABLE => _ = command.env(variable, "1"),
            code => process::exit(code),
        }
    }
}

/// Exits, so that the supervisor starts the next process, with the variable set in its environment if `should_set`.
pub(crate) fn exec(_variable: &str, should_set: bool) -> io::Error {
    process::exit(if should_set { RESTART_WITH_VARIABLE } else { RESTART })
}

/// Returns the process that outlasts a restart of the node in process `pid`.
pub(crate) fn lasting_process(pid: u32) -> Option<u32> {
    system_info::inspect(pid, sysinfo::Process::parent).flatten().map(sysinfo::Pid::as_u32)
}
