//! Finds programs, and explains why a program cannot be run.
//!
//! The OS reports "No such file or directory" for an existing script whose interpreter is missing, and treats
//! a carriage return as part of the interpreter's name.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

use rustix::io::Errno;

/// Number of bytes that Linux reads to find the interpreter.
const HEAD_BYTES: u64 = 256;

/// A typical program, for hints.
pub(crate) const EXAMPLE: &str = "./add.sh";

/// The reason why an existing file is not a program.
pub(crate) const NOT_EXECUTABLE: &str = "not an executable file (chmod +x?)";

const LINE_ENDINGS: &str = "it has Windows line endings (CRLF): convert them to LF, as `dos2unix FILE` does";

/// Resolves a program name to a file: the path itself, or the first match in `search`, which has the format
/// of `PATH`.
pub(crate) fn locate(program: &Path, search: Option<&OsStr>) -> Option<PathBuf> {
    if program.as_os_str().as_encoded_bytes().contains(&b'/') {
        return Some(program.to_owned());
    }
    let directories = search.into_iter().flat_map(std::env::split_paths);
    directories.map(|directory| directory.join(program)).find(|path| is_executable(path))
}

/// Returns the name under which to spawn `program`. The system searches `PATH` itself.
pub(crate) fn spawned_as(program: &Path) -> PathBuf {
    program.to_owned()
}

pub(crate) fn is_executable(path: &Path) -> bool {
    path.metadata().is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0)
}

/// Returns the cause and the fix if the program is a script that cannot start.
pub(crate) fn defect(program: &Path) -> Option<String> {
    let head = head(program)?;
    if head.starts_with(b"\xef\xbb\xbf#!") {
        return Some(
            "it has a byte order mark before `#!`: save it as UTF-8 without one, with LF line endings".into(),
        );
    }
    if head.starts_with(b"\xff\xfe#\0!") || head.starts_with(b"\xfe\xff\0#\0!") {
        return Some("it is UTF-16: save it as UTF-8 without a byte order mark, with LF line endings".into());
    }
    let line = head.strip_prefix(b"#!")?.split(|byte| *byte == b'\n').next()?;
    let mut words = std::str::from_utf8(line).ok()?.split([' ', '\t']).filter(|word| !word.is_empty());
    let interpreter = words.next()?;
    if interpreter.contains('\r') {
        return Some(LINE_ENDINGS.into());
    }
    if !Path::new(interpreter).exists() {
        return Some(format!(
            "its interpreter {interpreter} does not exist: install it, or correct the first line"
        ));
    }
    // With options or variables, `env` may look elsewhere.
    let name = words
        .next()
        .filter(|name| interpreter.ends_with("/env") && !name.starts_with('-') && !name.contains('='))?;
    if name.contains('\r') {
        return Some(LINE_ENDINGS.into());
    }
    let search = std::env::var_os("PATH")?;
    let is_missing = locate(Path::new(name), Some(&search)).is_none();
    is_missing
        .then(|| format!("its interpreter {name} is not in PATH: install it, or correct the first line"))
}

/// Describes an error from spawning `program`, adding the likely cause.
pub(crate) fn start_failure(program: &Path, error: &io::Error) -> String {
    if let Some(defect) = defect(program) {
        return defect;
    }
    match Errno::from_io_error(error) {
        Some(Errno::NOEXEC) => {
            format!(
                "{error}: it is not a program for this machine, and its first line names no interpreter, such as `#!/bin/sh`"
            )
        }
        Some(Errno::NOENT) if head(program).is_some() => {
            format!(
                "{error}: the file exists, but its interpreter or loader does not; it may be built for another system"
            )
        }
        _ => error.to_string(),
    }
}

/// Returns a note if the exit code suggests a shell syntax error or unknown command, and the program or its
/// first argument (as in `sh job.sh`) is a script with Windows line endings.
pub(crate) fn failure_note(program: &Path, arguments: &[String], status: ExitStatus) -> Option<String> {
    if !matches!(status.code(), Some(2 | 126 | 127)) {
        return None;
    }
    let has_crlf = |path: &&Path| {
        head(path).is_some_and(|head| head.starts_with(b"#!") && head.windows(2).any(|pair| pair == b"\r\n"))
    };
    let argument = arguments.first().map(|argument| Path::new(".").join(argument));
    let script = [program].into_iter().chain(argument.as_deref()).find(has_crlf)?;
    Some(format!("{}: {LINE_ENDINGS}", script.display()))
}

fn head(program: &Path) -> Option<Vec<u8>> {
    let path = locate(program, std::env::var_os("PATH").as_deref()).filter(|path| path.is_file())?;
    let mut head = Vec::new();
    File::open(path).ok()?.take(HEAD_BYTES).read_to_end(&mut head).ok()?;
    Some(head)
}

#[cfg(test)]
#[path = "script_test.rs"]
mod tests;
