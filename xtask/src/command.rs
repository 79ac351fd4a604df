//! Running cargo and other external tools.

use std::env;
use std::ffi::{OsStr, OsString};
use std::io::{self, BufRead, BufReader, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Prefixes of the variables that `cargo run` sets for xtask itself. They are removed from child processes,
/// because they would rerun some build scripts whenever a task is invoked differently.
const XTASK_VARIABLES: [&str; 4] = ["CARGO_PKG_", "CARGO_MANIFEST_", "CARGO_BIN_NAME", "CARGO_CRATE_NAME"];

/// Maximum length of an argument in a message.
const SHOWN_BYTES_MAX: usize = 1_000;

/// Returns the directory that contains the workspace's `Cargo.toml`.
pub(crate) fn workspace_root() -> PathBuf {
    // A relative path would be wrong for the commands that run in another directory.
    let here = env::current_dir().unwrap_or_else(|_| ".".into());
    let Some(ours) = env::var_os("CARGO_MANIFEST_DIR") else { return here };
    Path::new(&ours).parent().map_or(here, Path::to_path_buf)
}

/// Returns cargo's target directory.
pub(crate) fn target(root: &Path) -> PathBuf {
    env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), PathBuf::from)
}

/// Builds a command for the cargo executable that launched xtask.
pub(crate) fn cargo(root: &Path, args: &[&str]) -> Command {
    let program = env::var_os("CARGO").unwrap_or_else(|| OsString::from("cargo"));
    cargo_at(&program, root, args)
}

/// Builds a command for the cargo executable `program`.
pub(crate) fn cargo_at(program: &OsStr, root: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(args).current_dir(root);
    let ours = |name: &str| XTASK_VARIABLES.iter().any(|prefix| name.starts_with(prefix));
    for (name, _) in env::vars_os().filter(|(name, _)| name.to_str().is_some_and(ours)) {
        command.env_remove(name);
    }
    if io::stdout().is_terminal() {
        command.env("CARGO_TERM_COLOR", "always");
    }
    command
}

/// Builds a git command that runs in `folder`.
pub(crate) fn git(folder: &Path, args: &[&str]) -> Command {
    let mut command = Command::new("git");
    command.args(args).current_dir(folder);
    command
}

/// Runs `command`, echoing its output and passing each line to `on_line`. Fails on a non-zero exit status.
pub(crate) fn watch(mut command: Command, mut on_line: impl FnMut(&str)) -> Result<(), String> {
    let shown = shown(&command);
    let failed = |cause: io::Error| format!("`{shown}` could not be run: {cause}");
    let (reader, writer) = io::pipe().map_err(failed)?;
    command.stdout(writer.try_clone().map_err(failed)?).stderr(writer);
    let mut child = command.spawn().map_err(failed)?;
    // `command` still owns the write ends of the pipe, which would prevent EOF.
    drop(command);
    let mut reader = BufReader::new(reader);
    let mut line = Vec::new();
    while reader.read_until(b'\n', &mut line).map_err(failed)? > 0 {
        let text = String::from_utf8_lossy(&line);
        print!("{text}");
        on_line(text.trim_end());
        line.clear();
    }
    let status = child.wait().map_err(failed)?;
    if status.success() { Ok(()) } else { Err(format!("`{shown}` failed ({status})")) }
}

/// Runs `command` and returns its standard output. Fails on a non-zero exit status.
pub(crate) fn output(mut command: Command) -> Result<String, String> {
    let shown = shown(&command);
    let output = command.output().map_err(|cause| format!("`{shown}` could not be run: {cause}"))?;
    if !output.status.success() {
        return Err(format!("`{shown}` failed: {}", String::from_utf8_lossy(&output.stderr).trim()));
    }
    String::from_utf8(output.stdout).map_err(|_| format!("the output of `{shown}` is not valid UTF-8"))
}

/// Formats a command line for messages. Arguments that would fill the screen are left out.
pub(crate) fn shown(command: &Command) -> String {
    let program = Path::new(command.get_program()).file_name().unwrap_or(command.get_program());
    let words = std::iter::once(program).chain(command.get_args());
    let words =
        words.map(|word| if word.len() > SHOWN_BYTES_MAX { "…".into() } else { word.to_string_lossy() });
    words.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watch_reports_stdout_and_stderr_lines() {
        let mut shell = Command::new("sh");
        shell.args(["-c", "echo one; echo two >&2; printf three"]);
        let mut lines = Vec::new();
        watch(shell, |line| lines.push(line.to_owned())).unwrap();
        assert_eq!(lines, ["one", "two", "three"]);
    }

    #[test]
    fn failure_names_the_command() {
        let mut shell = Command::new("sh");
        shell.args(["-c", "exit 3"]);
        let problem = watch(shell, |_| ()).unwrap_err();
        assert!(problem.contains("sh -c exit 3") && problem.contains('3'), "{problem}");
        assert!(output(Command::new("no-such-tool")).unwrap_err().contains("could not be run"));
    }
}
