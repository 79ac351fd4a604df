//! Detection of file descriptor exhaustion.

use std::io;

use crate::sys;

/// Returns whether `error` means that the process or the system has run out of file descriptors.
pub fn is_shortage(error: &io::Error) -> bool {
    error.raw_os_error().is_some_and(|code| sys::SHORTAGE_CODES.contains(&code))
}

/// Returns a message with advice for the operator if the process cannot open any more files.
pub fn shortage() -> Option<String> {
    sys::open_descriptor().err().filter(is_shortage).map(|_| {
        let limit = match limit() {
            Some(limit) => format!("its limit of {limit}"),
            None => "the system's limit of".into(),
        };
        format!(
            "the process has reached {limit} open files, so it cannot accept connections or save data: start \
             it with a higher limit (`ulimit -n`, or `LimitNOFILE=` in a systemd unit), or disconnect some \
             clients"
        )
    })
}

/// Returns the process's soft limit on open files, or `None` if it is unlimited.
pub fn limit() -> Option<u64> {
    sys::descriptors_max()
}
