//! Tasks that are programs or tests of their own.

use std::path::Path;

use crate::command::{cargo, watch};

/// Runs a program below `xtask/` in its own process, built with `profile`. Its `--help` lists what it takes.
pub(crate) fn run(root: &Path, profile: &str, package: &str, arguments: &[String]) -> Result<(), String> {
    let mut args = vec!["run", "--quiet", "--locked", "--profile", profile, "--package", package, "--"];
    args.extend(arguments.iter().map(String::as_str));
    watch(cargo(root, &args), |_| ())
}

/// Writes the wire code that is checked in: by the test that else compares it with the `.proto` files.
pub(crate) fn wire(root: &Path) -> Result<(), String> {
    let mut test = cargo(
        root,
        &["test", "--locked", "--package", "macula-proto", "--all-features", "--test", "wire_code"],
    );
    test.env("MACULA_WRITE_WIRE", "1");
    watch(test, |_| ())
}
