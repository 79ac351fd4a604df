//! Finds programs, and explains why a program cannot be run.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf, is_separator};
use std::process::ExitStatus;

/// A typical program, for hints.
pub(crate) const EXAMPLE: &str = r".\add.cmd";

/// The reason why an existing file is not a program.
pub(crate) const NOT_EXECUTABLE: &str = "Windows runs only .exe, .com, .bat and .cmd files: name the script's \
    interpreter, such as `python` or `powershell`, as the program, and the script as its argument";

/// Extensions of the files that can be spawned, in the order in which `cmd` tries them.
const EXTENSIONS: [&str; 4] = ["com", "exe", "bat", "cmd"];

/// Resolves a program name to a file: the path itself, or the first match in `search`, which has the format
/// of `PATH`. The extension may be omitted.
pub(crate) fn locate(program: &Path, search: Option<&OsStr>) -> Option<PathBuf> {
    if program.to_string_lossy().contains(is_separator) {
        return with_extension(program).or_else(|| Some(program.to_owned()));
    }
    let mut directories = search.into_iter().flat_map(std::env::split_paths);
    directories.find_map(|directory| with_extension(&directory.join(program)))
}

fn with_extension(path: &Path) -> Option<PathBuf> {
    let extended = EXTENSIONS.iter().map(|extension| path.with_added_extension(extension));
    std::iter::once(path.to_owned()).chain(extended).find(|path| is_executable(path))
}

/// Returns the name under which to spawn `program`. The system itself would find `.exe` files only, and miss
/// commands such as `npm`.
pub(crate) fn spawned_as(program: &Path) -> PathBuf {
    locate(program, std::env::var_os("PATH").as_deref()).unwrap_or_else(|| program.to_owned())
}

pub(crate) fn is_executable(path: &Path) -> bool {
    let is_known = |found: &OsStr| EXTENSIONS.iter().any(|known| found.eq_ignore_ascii_case(known));
    path.extension().is_some_and(is_known) && path.is_file()
}

/// Returns the cause and the fix if the program is a script that cannot start.
pub(crate) fn defect(program: &Path) -> Option<String> {
    let path = spawned_as(program);
    (path.is_file() && !is_executable(&path)).then(|| NOT_EXECUTABLE.into())
}

/// Describes an error from spawning `program`, adding the likely cause.
pub(crate) fn start_failure(program: &Path, error: &io::Error) -> String {
    defect(program).unwrap_or_else(|| error.to_string())
}

/// Returns `None`, because no exit code points to a defect of the script.
pub(crate) fn failure_note(_program: &Path, _arguments: &[String], _status: ExitStatus) -> Option<String> {
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extension_is_optional_and_other_scripts_are_explained() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        for name in ["job", "job.cmd", "other.py"] {
            std::fs::write(path(name), "").unwrap();
        }
        assert_eq!(locate(Path::new("job"), Some(directory.path().as_os_str())), Some(path("job.cmd")));
        assert_eq!(locate(&path("job"), None), Some(path("job.cmd")));
        assert_eq!(defect(&path("job")), None);
        assert!(defect(&path("other.py")).unwrap().contains("interpreter"));
    }
}
