//! Replacements for `/proc` on macOS.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use sysinfo::ProcessStatus;
use tokio::io::Interest;
use tokio::net::unix::pipe;

use crate::sys::system_info;
pub(crate) use crate::sys::system_info::facts;

/// A program whose file has been deleted cannot be executed again.
pub(super) const OWN_PROGRAM: Option<&str> = None;

/// Advice for a program that starts a service.
pub(crate) const DETACH_ADVICE: &str = "start it with `launchctl`";

pub(super) const DEFAULT_SOCKET_DIR: &str = "~/.local/state/macula/run";

/// Homebrew's prefix depends on the processor.
pub(super) const MOSQUITTO_CONF: &str = match cfg!(target_arch = "aarch64") {
    true => "/opt/homebrew/etc/mosquitto/mosquitto.conf",
    false => "/usr/local/etc/mosquitto/mosquitto.conf",
};

/// Prints the numbers of SIGHUP, SIGINT and SIGQUIT, except those that are ignored. A shell inherits ignored signals,
/// and POSIX does not let it trap them.
const PRINT_HANDLED_SIGNALS: &str = r#"for s in 1 2 3; do trap "echo $s" $s; kill -$s $$; done"#;

/// Returns the program that opens links.
pub(super) fn link_opener() -> Option<&'static str> {
    Some("open")
}

/// Waits until the reader closes `pipe`, which kqueue reports as an event for writers.
pub(super) async fn reader_gone(pipe: &pipe::Sender) -> io::Result<()> {
    while !pipe.ready(Interest::WRITABLE).await?.is_write_closed() {
        // Clear the readiness, so that the next wait lasts until a new event.
        let _ = pipe.try_io(|| Err::<(), _>(io::ErrorKind::WouldBlock.into()));
    }
    Ok(())
}

/// Returns whether a process is stopped, for example by Ctrl-Z or a debugger.
pub(super) fn is_process_stopped(pid: u32) -> bool {
    system_info::inspect(pid, |process| process.status() == ProcessStatus::Stop).unwrap_or(false)
}

/// Returns `None`, because macOS does not report the limits of other processes.
pub(super) fn reached_open_files_max(_pid: u32) -> Option<usize> {
    None
}

/// Returns whether a process group that accepts signals has a live member. It has, since a group of zombies refuses
/// them.
pub(super) fn is_group_running(_group: i32) -> bool {
    true
}

/// Returns the bit mask of the stop signals that this process ignores. Asks a shell, because `sigaction` has no safe
/// interface.
pub(super) fn ignored_signals() -> u64 {
    let Some(handled) = output_of("/bin/sh", &["-c", PRINT_HANDLED_SIGNALS]) else { return 0 };
    let is_ignored = |signal: &u32| !handled.lines().any(|line| line.parse() == Ok(*signal));
    (1..=3).filter(is_ignored).map(|signal| 1 << (signal - 1)).sum()
}

/// Returns no sockets, because macOS has no readable table of them. Each user finds only their own nodes by name.
pub(super) fn listening() -> BTreeSet<PathBuf> {
    BTreeSet::new()
}

/// Looks up a user name. Accounts are not in `/etc/passwd`.
pub(super) fn user_name(id: u32) -> Option<String> {
    output_of("/usr/bin/id", &["-un", &id.to_string()]).map(|name| name.trim().to_owned())
}

fn output_of(program: &str, arguments: &[&str]) -> Option<String> {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output().ok()?;
    String::from_utf8(output.stdout).ok().filter(|_| output.status.success())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_reports_no_signal_that_it_inherited_as_ignored() {
        let nested = r#"trap "" 1; exec /bin/sh -c "$0""#;
        let handled = output_of("/bin/sh", &["-c", nested, PRINT_HANDLED_SIGNALS]).unwrap();
        assert!(!handled.contains('1'), "{handled}");
        assert_eq!(handled.contains('2'), ignored_signals() & 0b10 == 0);
    }

    #[test]
    fn users_have_names() {
        assert_eq!(user_name(0).unwrap(), "root");
    }
}
