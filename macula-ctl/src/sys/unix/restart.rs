//! Restarts the process by executing it again, so that a service manager keeps seeing the same process.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::{env, io};

use super::kernel;

/// The program's path, read before an upgrade can replace the file.
static PROGRAM: LazyLock<Option<PathBuf>> = LazyLock::new(|| env::current_exe().ok());

/// Remembers the program's path. A later restart runs the release that is then installed there.
pub(crate) fn prepare(_variable: &str) -> io::Result<()> {
    LazyLock::force(&PROGRAM);
    Ok(())
}

/// Replaces the process, with `variable` set in its environment if `should_set`. Returns only if that fails.
pub(crate) fn exec(variable: &str, should_set: bool) -> io::Error {
    let exec = |program: &Path| {
        let mut args = env::args_os();
        let name = args.next().unwrap_or_default();
        Command::new(program).arg0(name).args(args).envs(should_set.then_some((variable, "1"))).exec()
    };
    // If the file is gone, the kernel may still have the running program.
    let programs = PROGRAM.as_deref().into_iter().chain(kernel::OWN_PROGRAM.map(Path::new));
    programs.map(exec).fold(io::ErrorKind::NotFound.into(), |_, last| last)
}

/// Returns the process that outlasts a restart of the node in process `pid`.
pub(crate) fn lasting_process(pid: u32) -> Option<u32> {
    Some(pid)
}
