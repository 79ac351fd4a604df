//! Builds and runs the project in the current directory.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::sys::{detach, exec};

/// A program that exits within this time is considered to have failed to start.
const STARTUP_TIME: Duration = Duration::from_secs(2);

pub(crate) fn in_foreground(release: bool, arguments: &[String]) -> Result<(), String> {
    Err(format!("cannot run the program: {}", exec(Command::new(build(release)?).args(arguments))))
}

pub(crate) fn in_background(release: bool, arguments: &[String]) -> Result<(), String> {
    let program = build(release)?;
    let log = program.with_extension("log");
    // Append, since an earlier run may still be writing to the file.
    let output = File::options().create(true).append(true).open(&log);
    let output = output.map_err(|cause| format!("{}: {cause}", log.display()))?;
    let earlier = output.metadata().map_or(0, |known| known.len());
    let errors = output.try_clone().map_err(|cause| format!("{}: {cause}", log.display()))?;
    let mut running = detach(&mut Command::new(&program))
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(output)
        .stderr(errors)
        .spawn()
        .map_err(|cause| format!("{}: {cause}", program.display()))?;
    let started = Instant::now();
    while started.elapsed() < STARTUP_TIME {
        if let Some(status) = running.try_wait().map_err(|cause| cause.to_string())? {
            return Err(format!("the program ended with {status}; its output:\n{}", read(&log, earlier)));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    print!("{}", read(&log, earlier));
    println!("It runs as process {}; its output goes to {}", running.id(), log.display());
    Ok(())
}

/// Reads the log file, starting at byte offset `from`.
fn read(log: &Path, from: u64) -> String {
    let mut text = Vec::new();
    // An unreadable log does not affect the program, so read errors are ignored.
    let _ = File::open(log)
        .and_then(|mut file| file.seek(SeekFrom::Start(from)).and_then(|_| file.read_to_end(&mut text)));
    String::from_utf8_lossy(&text).into_owned()
}

/// Builds the project and returns the path of its executable.
fn build(release: bool) -> Result<PathBuf, String> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    command.args(["build", "--message-format", "json-render-diagnostics"]).stderr(Stdio::inherit());
    if release {
        command.arg("--release");
    }
    let built = command.output().map_err(|cause| format!("cannot run cargo: {cause}"))?;
    if !built.status.success() {
        return Err("cargo could not build the program".to_owned());
    }
    let messages = built
        .stdout
        .split(|byte| *byte == b'\n')
        .filter_map(|line| serde_json::from_slice::<Value>(line).ok());
    let mut programs =
        messages.filter_map(|message| Some(PathBuf::from(message.get("executable")?.as_str()?)));
    match (programs.next(), programs.next()) {
        (Some(program), None) => Ok(program),
        (None, _) => Err("this project has no binary target".to_owned()),
        (Some(_), Some(_)) => {
            Err("this project has several binary targets: use `cargo run --bin`".to_owned())
        }
    }
}
