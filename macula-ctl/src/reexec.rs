//! Restarts `macula_ctl start` in such a way that a service manager keeps seeing the same process.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::{env, io};

use crate::sys::restart;

/// Set once an earlier run of this process has announced its node. The prefix `MACULA_` is for configuration keys.
const ANNOUNCED_VARIABLE: &str = "_MACULA_ANNOUNCED";

static IS_REQUESTED: AtomicBool = AtomicBool::new(false);

/// Makes a restart possible. Must be called before the command reads its input or opens anything.
pub(crate) fn prepare() -> io::Result<()> {
    restart::prepare(ANNOUNCED_VARIABLE)
}

/// Sets whether the process starts again after its command has ended.
pub(crate) fn set_requested(is_requested: bool) {
    IS_REQUESTED.store(is_requested, Relaxed);
}

pub(crate) fn is_requested() -> bool {
    IS_REQUESTED.load(Relaxed)
}

/// Returns whether an earlier run of this process has announced its node.
pub(crate) fn has_announced() -> bool {
    env::var_os(ANNOUNCED_VARIABLE).is_some()
}

/// Replaces the process. Returns only if that fails.
pub(crate) fn exec(has_announced: bool) -> io::Error {
    restart::exec(ANNOUNCED_VARIABLE, has_announced)
}
