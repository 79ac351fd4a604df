//! Code that depends on the operating system.

#[cfg(unix)]
pub(crate) use unix::*;
#[cfg(windows)]
pub(crate) use windows::*;

#[cfg(unix)]
mod unix {
    pub(crate) use std::fs::canonicalize;
    use std::io;
    use std::os::unix::process::CommandExt as _;
    use std::process::Command;

    /// Runs a program in place of this one, so that it receives Ctrl-C and passes its exit code to the shell.
    /// Returns only if that fails.
    pub(crate) fn exec(command: &mut Command) -> io::Error {
        command.exec()
    }

    /// Keeps a program running when the terminal closes.
    pub(crate) fn detach(command: &mut Command) -> &mut Command {
        command.process_group(0)
    }
}

#[cfg(windows)]
mod windows {
    use std::io;
    use std::os::windows::process::CommandExt as _;
    use std::process::{self, Command};

    /// Unlike the standard library's, this avoids the prefix `\\?\`, which cargo does not accept in a manifest.
    pub(crate) use dunce::canonicalize;

    const DETACHED_PROCESS: u32 = 0x8;

    /// Runs a program, leaves Ctrl-C to it, and exits with its exit code. Returns only if that fails.
    pub(crate) fn exec(command: &mut Command) -> io::Error {
        match tokio::signal::windows::ctrl_c().and_then(|_ignored| command.status()) {
            Ok(status) => process::exit(status.code().unwrap_or(1)),
            Err(error) => error,
        }
    }

    /// Keeps a program running when the console closes.
    pub(crate) fn detach(command: &mut Command) -> &mut Command {
        command.creation_flags(DETACHED_PROCESS)
    }
}
