//! Child processes and their descendants, which a job object holds together.

use std::io;
pub(crate) use std::os::windows::io::AsHandle as Pipe;
use std::process::ExitStatus;

use tokio::process::{Child, Command};
use win32job::{ExtendedLimitInfo, Job};

use super::signal::SignalKind;

/// Whether programs end their lines with CRLF.
pub(crate) const WRITES_CRLF: bool = true;

/// Advice for a program that starts a service.
pub(crate) const DETACH_ADVICE: &str = "start it with `sc start` or `schtasks /run`";

/// Exit code of a program that Ctrl-C has terminated.
const STATUS_CONTROL_C_EXIT: i32 = 0xc000_013a_u32.cast_signed();

/// Runs a program, and exits with its exit code. Returns only if it cannot be started.
pub(crate) fn exec(mut program: std::process::Command) -> io::Error {
    match program.status() {
        Ok(status) => std::process::exit(status.code().unwrap_or(1)),
        Err(error) => error,
    }
}

/// Creates a job whose processes are killed when it is dropped, or when this process ends.
pub(super) fn kill_on_close_job() -> io::Result<Job> {
    Ok(Job::create_with_limit_info(ExtendedLimitInfo::new().limit_kill_on_job_close())?)
}

/// Guard for a program and its descendants, which kills them when dropped.
pub(crate) struct ProcessGroup(Option<Job>);

impl ProcessGroup {
    /// Spawns a program in a new group.
    pub(crate) fn spawn(command: &mut Command) -> io::Result<(Child, Self)> {
        let job = kill_on_close_job()?;
        let mut leader = command.spawn()?;
        if let Some(handle) = leader.raw_handle()
            && let Err(error) = job.assign_process(handle as isize)
            // A program that has already exited cannot be assigned.
            && leader.try_wait()?.is_none()
        {
            return Err(error.into());
        }
        Ok((leader, Self(Some(job))))
    }

    /// Spawns a program that shares stdin with this process.
    pub(crate) fn spawn_in_foreground(command: &mut Command) -> io::Result<(Child, Self)> {
        Self::spawn(command)
    }

    /// Does nothing, because the console delivers its events to the program too.
    pub(crate) fn forward(&self, _signal: SignalKind, _leader: &Child) {}

    /// Returns whether the group has a live member.
    pub(crate) fn is_running(&self) -> bool {
        self.0.as_ref().is_some_and(|job| job.query_process_id_list().is_ok_and(|ids| !ids.is_empty()))
    }

    /// Makes the output of a program that has exited come to an end, and returns whether that killed a process.
    /// A read from a pipe cannot be interrupted, so the descendants that hold it open are killed.
    pub(crate) fn end_output(&mut self) -> bool {
        let was_running = self.is_running();
        self.kill();
        was_running
    }

    /// Kills the group, which may already have exited.
    pub(crate) fn kill(&mut self) {
        self.0 = None;
    }

    /// Disarms the guard, leaving the remaining processes running.
    pub(crate) fn leave(&mut self) {
        if let Some(job) = self.0.take() {
            // On failure, the processes are killed.
            let _ = job.set_extended_limit_info(&ExtendedLimitInfo::new());
        }
    }
}

/// Returns an upper bound of the bytes left in `pipe`, which ends after [`ProcessGroup::end_output`].
pub(crate) fn unread_bytes(_pipe: &impl Pipe) -> io::Result<usize> {
    Ok(usize::MAX)
}

/// Returns the number of the signal that corresponds to the event that terminated a program.
pub(crate) fn fatal_signal(status: ExitStatus) -> Option<i32> {
    (status.code() == Some(STATUS_CONTROL_C_EXIT)).then_some(SignalKind::interrupt().as_raw_value())
}

/// Returns the command that opens the link in its last argument in the user's browser. There is none in an SSH
/// session, where the browser would be invisible.
pub(crate) fn link_opener() -> Option<Command> {
    let mut command = Command::new("rundll32");
    command.arg("url.dll,FileProtocolHandler");
    std::env::var_os("SSH_CONNECTION").is_none().then_some(command)
}
