//! Restarts `macula_ctl start` by executing it again, so that a service manager keeps seeing the same process.

use std::env;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// Set once an earlier run of this process has announced its node. The prefix `MACULA_` is for configuration keys.
const ANNOUNCED_VARIABLE: &str = "_MACULA_ANNOUNCED";

/// The program's path, read before an upgrade can replace the file.
static PROGRAM: LazyLock<Option<PathBuf>> = LazyLock::new(|| env::current_exe().ok());

static IS_REQUESTED: AtomicBool = AtomicBool::new(false);

/// Remembers the program's path. A later restart runs the release that is then installed there.
pub(crate) fn prepare() {
    LazyLock::force(&PROGRAM);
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
    let exec = |program: &PathBuf| {
        let mut args = env::args_os();
        let name = args.next().unwrap_or_default();
        Command::new(program)
            .arg0(name)
            .args(args)
            .envs(has_announced.then_some((ANNOUNCED_VARIABLE, "1")))
            .exec()
    };
    // If the file is gone, the kernel still has the running program.
    let _missing = PROGRAM.as_ref().map(exec);
    exec(&"/proc/self/exe".into())
}
