//! Child processes and their descendants.

use std::io::{self, IsTerminal as _};
pub(crate) use std::os::fd::AsFd as Pipe;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::ExitStatus;

use rustix::process::{Pid, Signal, kill_process, kill_process_group, test_kill_process_group};
use tokio::process::{Child, Command};

use super::kernel;
pub(crate) use super::kernel::DETACH_ADVICE;
use super::process::pid;
use super::signal::SignalKind;

/// Whether programs end their lines with CRLF.
pub(crate) const WRITES_CRLF: bool = false;

/// Replaces this process with a program. Returns only if that fails.
pub(crate) fn exec(mut program: std::process::Command) -> io::Error {
    program.exec()
}

/// Guard for a program's process group, which kills the group when dropped.
pub(crate) struct ProcessGroup(Option<Pid>);

impl ProcessGroup {
    /// Spawns a program in a new group.
    pub(crate) fn spawn(command: &mut Command) -> io::Result<(Child, Self)> {
        let leader = command.process_group(0).spawn()?;
        let group = Self(leader.id().and_then(pid));
        Ok((leader, group))
    }

    /// Spawns a program that shares stdin with this process. In a terminal it gets no group, because a separate
    /// group could not read input, and Ctrl-C reaches all processes anyway.
    pub(crate) fn spawn_in_foreground(command: &mut Command) -> io::Result<(Child, Self)> {
        if io::stdin().is_terminal() { Ok((command.spawn()?, Self(None))) } else { Self::spawn(command) }
    }

    /// Passes on a signal that this process has received. The program may have just exited, so errors are ignored.
    pub(crate) fn forward(&self, signal: SignalKind, leader: &Child) {
        let Some(signal) = Signal::from_named_raw(signal.as_raw_value()) else { return };
        match (self.0, leader.id().and_then(pid)) {
            (Some(group), _) => _ = kill_process_group(group, signal),
            // The terminal already delivers these signals to the program.
            (None, _) if matches!(signal, Signal::INT | Signal::QUIT) => {}
            (None, Some(leader)) => _ = kill_process(leader, signal),
            (None, None) => {}
        }
    }

    /// Returns whether the group has a live member.
    pub(crate) fn is_running(&self) -> bool {
        self.0.is_some_and(|group| {
            test_kill_process_group(group).is_ok() && kernel::is_group_running(group.as_raw_nonzero().get())
        })
    }

    /// Makes the output of a program that has exited come to an end, and returns whether that killed a process.
    /// [`unread_bytes`] is sufficient here.
    pub(crate) fn end_output(&mut self) -> bool {
        false
    }

    /// Kills the group, which may already have exited.
    pub(crate) fn kill(&mut self) {
        if let Some(group) = self.0.take() {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }

    /// Disarms the guard, leaving the remaining processes running.
    pub(crate) fn leave(&mut self) {
        self.0 = None;
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns the number of bytes that are buffered in `pipe`.
pub(crate) fn unread_bytes(pipe: &impl Pipe) -> io::Result<usize> {
    Ok(usize::try_from(rustix::io::ioctl_fionread(pipe)?).unwrap_or(usize::MAX))
}

/// Returns the number of the signal that terminated a program.
pub(crate) fn fatal_signal(status: ExitStatus) -> Option<i32> {
    status.signal()
}

/// Returns the command that opens the link in its last argument in the user's browser.
pub(crate) fn link_opener() -> Option<Command> {
    kernel::link_opener().map(Command::new)
}
