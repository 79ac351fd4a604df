//! Tasks that delegate to a separate executable or test.

use std::path::Path;

use crate::command::{cargo, watch};

/// Builds `package` with `profile` and runs it with `arguments`.
pub(crate) fn run(root: &Path, profile: &str, package: &str, arguments: &[String]) -> Result<(), String> {
    let mut args = vec!["run", "--quiet", "--locked", "--profile", profile, "--package", package, "--"];
    args.extend(arguments.iter().map(String::as_str));
    watch(cargo(root, &args), |_| ())
}

/// Regenerates the checked-in wire code through the test that normally compares it with the `.proto` files.
pub(crate) fn wire(root: &Path) -> Result<(), String> {
    let mut test = cargo(root, &["test", "--locked", "--package", "macula-proto", "--test", "wire_code"]);
    test.env("MACULA_WRITE_WIRE", "1");
    watch(test, |_| ())
}
