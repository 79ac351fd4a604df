//! `cargo xtask cross`: runs end-to-end tests of `macula-ctl` with a `macula_ctl` for another CPU, under qemu.
//!
//! The tests themselves are compiled for the host. They start a script that runs the emulator.

use std::fs;
use std::path::{Path, PathBuf, absolute};
use std::process::Command;

use crate::command::{cargo, output, target, watch};
use crate::machine::Machine;
use crate::tally::Tally;

/// The variable that replaces the tests' `macula_ctl`. See `macula-ctl/tests/support`.
const PROGRAM_VARIABLE: &str = "MACULA_TESTED_CTL";

/// The file that the script creates, which shows that the tests have used it.
const MARK: &str = "started";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// `aarch64`, `armv7`, or their Rust target triple
    #[arg(value_parser = Machine::parse)]
    target: Machine,
    /// Run the tests in `macula-ctl/tests/all` whose names contain one of these. The default ones join a native
    /// mesh and open the data of all releases
    #[arg(default_values = ["platforms::", "released::"])]
    tests: Vec<String>,
    /// Use this `macula_ctl` of the target [default: build it]
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
}

pub(crate) fn run(root: &Path, options: Options) -> Result<(), String> {
    if !cfg!(target_os = "linux") {
        return Err("qemu runs Linux programs only on Linux".into());
    }
    let root = &absolute(root).map_err(|cause| cause.to_string())?;
    let machine = options.target;
    let emulator = machine.emulator()?;
    let binary = options.binary.map_or_else(|| build(root, machine), Ok)?;
    let binary = binary.canonicalize().map_err(|cause| format!("{}: {cause}", binary.display()))?;
    let folder = target(root).join("emulated").join(machine.name);
    let script = install_script(&folder, &script(&emulator, &machine.libraries(), &binary, &folder))?;

    let mut version = Command::new(&script);
    version.arg("--version");
    output(version).map_err(|problem| {
        format!(
            "{problem}\n  {} must be a program for {}. If its C library is missing, run `apt install {}` or set \
             QEMU_LD_PREFIX",
            binary.display(),
            machine.triple,
            machine.libc_package()
        )
    })?;
    let mut passed = 0;
    for filter in &options.tests {
        passed += test(root, &script, filter)?;
    }
    println!("cross: {passed} tests passed with {} under qemu", machine.triple);
    Ok(())
}

fn build(root: &Path, machine: Machine) -> Result<PathBuf, String> {
    let (build, programs) = machine.compiler()?.build(root, "dev", "");
    watch(build, |_| ())?;
    Ok(programs.join("macula_ctl"))
}

/// Returns a shell script that runs `binary` in its own process, so that signals reach it.
fn script(emulator: &Path, libraries: &Path, binary: &Path, folder: &Path) -> String {
    let quoted = |path: &Path| format!("'{}'", path.display().to_string().replace('\'', r"'\''"));
    let [mark, emulator, libraries, binary] = [&folder.join(MARK), emulator, libraries, binary].map(quoted);
    format!("#!/bin/sh\ntrue >>{mark}\nexec {emulator} -L {libraries} {binary} \"$@\"\n")
}

/// Saves the script under the name `macula_ctl`, because some tests find the program through the PATH.
fn install_script(folder: &Path, text: &str) -> Result<PathBuf, String> {
    let script = folder.join("macula_ctl");
    let written = fs::create_dir_all(folder).and_then(|()| fs::write(&script, text));
    written.map_err(|cause| format!("{}: {cause}", script.display()))?;
    let mut chmod = Command::new("chmod");
    chmod.arg("+x").arg(&script);
    output(chmod)?;
    Ok(script)
}

/// Runs the tests that match `filter`, and returns their number. Fails unless they ran the emulated program.
fn test(root: &Path, script: &Path, filter: &str) -> Result<u64, String> {
    let mark = script.with_file_name(MARK);
    fs::remove_file(&mark).map_err(|cause| format!("{}: {cause}", mark.display()))?;
    let mut tests =
        cargo(root, &["test", "--locked", "--package", "macula-ctl", "--test", "all", "--", filter]);
    // Emulated nodes are slow, and parallel tests would make them miss their deadlines.
    tests.args(["--test-threads=1", "--include-ignored"]).env(PROGRAM_VARIABLE, script);
    let mut tally = Tally::default();
    watch(tests, |line| tally += Tally::of_line(line).unwrap_or_default())?;
    if tally.passed == 0 {
        return Err(format!("no test matches `{filter}`"));
    }
    if !mark.exists() {
        return Err(format!("the tests `{filter}` did not start the emulated `macula_ctl`"));
    }
    Ok(tally.passed)
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn script_passes_any_path_and_argument_and_leaves_a_mark() {
        let folder = std::env::temp_dir().join(format!("macula cross's {}", std::process::id()));
        fs::create_dir_all(&folder).unwrap();
        let text = script(Path::new("echo"), Path::new("$lib"), Path::new("it's  here"), &folder);
        let mut shell = Command::new("sh");
        shell.args(["-c", &text, "macula_ctl", "a  b"]);
        assert_eq!(output(shell).unwrap(), "-L $lib it's  here a  b\n");
        assert!(folder.join(MARK).exists());
        fs::remove_dir_all(folder).unwrap();
    }
}
