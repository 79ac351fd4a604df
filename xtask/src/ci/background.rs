//! Runs lints at idle priority, so that they use the CPU while tests wait for other processes.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::process::Command;

use crate::command::{cargo_at, shown, target};

/// Commands that lower the priority of another one, the most effective first.
const LAUNCHERS: [&[&str]; 2] = [&["chrt", "--idle", "0"], &["nice", "-n", "19"]];

/// Runs a cargo `command` at the lowest priority. Also returns its output, which it writes to `target/lint/NAME.log`.
pub(super) fn run(root: &Path, name: &str, command: &Command) -> (Result<(), String>, String) {
    // Cargo locks its target directory, so sharing that would make the other steps wait for this one.
    let directory = target(root).join("lint");
    let log = directory.join(format!("{name}.log"));
    let shown = shown(command);
    let status = (|| -> io::Result<_> {
        fs::create_dir_all(&directory)?;
        let mut file = File::create(&log)?;
        writeln!(file, "{shown}")?;
        let mut lowered = lowered(root, command);
        lowered.env("CARGO_TARGET_DIR", &directory).env("CARGO_INCREMENTAL", "0");
        lowered.stdout(file.try_clone()?).stderr(file).status()
    })();
    let outcome = match status {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("`{shown}` failed ({status})")),
        Err(cause) => Err(format!("`{shown}` could not be run: {cause}")),
    };
    (outcome, String::from_utf8_lossy(&fs::read(log).unwrap_or_default()).into_owned())
}

/// Wraps `command` in the first of the [`LAUNCHERS`] that is available, if any.
fn lowered(root: &Path, command: &Command) -> Command {
    let works = |launcher: &&[&str]| {
        let trial = Command::new(launcher[0]).args(&launcher[1..]).arg("true").output();
        trial.is_ok_and(|trial| trial.status.success())
    };
    let mut lowered = match LAUNCHERS.into_iter().find(works) {
        Some(launcher) => {
            let mut lowered = cargo_at(launcher[0].as_ref(), root, &launcher[1..]);
            lowered.arg(command.get_program());
            lowered
        }
        None => cargo_at(command.get_program(), root, &[]),
    };
    lowered.args(command.get_args());
    lowered.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    lowered
}
