//! Restarts the process by executing it again, so that a service manager keeps seeing the same process.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::{env, io};

use super::kernel;

/// The program's path, read before an upgrade can replace the file.
static PROGRAM: LazyLock<Option<PathBuf>> = LazyLock::new(installed_path);

/// Remembers the program's path. A later restart runs the release that is then installed there.
pub(crate) fn prepare(_variable: &str) -> io::Result<()> {
    LazyLock::force(&PROGRAM);
    Ok(())
}

/// Returns the path under which the program was started, with its symbolic links, since an upgrade may move them.
fn installed_path() -> Option<PathBuf> {
    let running = env::current_exe().ok()?;
    let running = running.canonicalize().unwrap_or(running);
    let name = PathBuf::from(env::args_os().next().unwrap_or_default());
    let directories: Vec<PathBuf> = match name.components().count() {
        1 => env::split_paths(&env::var_os("PATH").unwrap_or_default()).collect(),
        // Unlike the kernel's working directory, the shell's has its links.
        _ => env::var_os("PWD").map(PathBuf::from).into_iter().chain([PathBuf::new()]).collect(),
    };
    let mut candidates =
        directories.iter().filter_map(|directory| std::path::absolute(directory.join(&name)).ok());
    // The parent process may have passed any name.
    candidates.find(|path| path.canonicalize().is_ok_and(|target| target == running)).or(Some(running))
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
