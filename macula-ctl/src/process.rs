//! Process state and open file limits.

use std::fs;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Likely reason why a process does not respond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HangCause {
    /// The process was stopped, for example by Ctrl-Z or a debugger.
    Stopped,
    /// The process has reached this limit of open files.
    OpenFiles(usize),
    Unknown,
}

impl HangCause {
    pub(crate) fn of(pid: u32) -> Self {
        let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
        if is_stopped(&read("stat")) {
            return Self::Stopped;
        }
        // The files of another user's process cannot be listed, and count as zero.
        let open = fs::read_dir(format!("/proc/{pid}/fd")).map(Iterator::count).unwrap_or(0);
        match open_files_max(&read("limits")) {
            Some(limit) if open >= limit => Self::OpenFiles(limit),
            _ => Self::Unknown,
        }
    }
}

/// Checks the state field of `/proc/PID/stat`. It follows the last `)`, since the process name may contain
/// any character.
fn is_stopped(stat: &str) -> bool {
    stat.rsplit(") ").next().is_some_and(|fields| fields.starts_with(['T', 't']))
}

/// Parses the soft limit on open files from `/proc/PID/limits`.
fn open_files_max(limits: &str) -> Option<usize> {
    let limit = limits.lines().find_map(|line| line.strip_prefix("Max open files"));
    limit?.split_whitespace().next()?.parse().ok()
}

/// Returns whether a process group has a live member. Zombies do not count, since a container may never reap
/// them.
pub(crate) fn is_group_running(group: i32) -> bool {
    let processes = fs::read_dir("/proc").into_iter().flatten().filter_map(Result::ok);
    let mut stats = processes.filter_map(|process| fs::read_to_string(process.path().join("stat")).ok());
    stats.any(|stat| runs_in(group, &stat))
}

/// Checks a `/proc/PID/stat` line, in which the name is followed by the state, parent and process group.
fn runs_in(group: i32, stat: &str) -> bool {
    let mut fields = stat.rsplit(") ").next().unwrap_or_default().split(' ');
    let runs = fields.next().is_some_and(|state| !matches!(state, "Z" | "X"));
    runs && fields.nth(1).and_then(|group| group.parse().ok()) == Some(group)
}

/// Raises the soft limit on open files to the hard limit, since every client needs a descriptor. The default
/// is only low for compatibility with `select`.
pub(crate) fn raise_open_files() {
    let limit = getrlimit(Resource::Nofile);
    // On failure, the current limit stays in effect.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_and_limits_are_read() {
        assert!(is_stopped("7 (a) b) T 1 7"));
        assert!(!is_stopped("7 (T) S 1 7"));
        assert!(!is_stopped(""));
        assert!(runs_in(7, "9 (a) b) S 1 7 7"));
        assert!(!runs_in(7, "9 (a) Z 1 7 7") && !runs_in(7, "9 (a) S 7 8 7"));
        let limits =
            "Limit   Soft   Hard   Units\nMax open files            48                   1024   files\n";
        assert_eq!(open_files_max(limits), Some(48));
        assert_eq!(open_files_max("Max open files   unlimited   unlimited   files"), None);
        assert_eq!(HangCause::of(std::process::id()), HangCause::Unknown);
    }
}
