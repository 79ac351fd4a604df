//! Finds the examples that cargo builds together with the tests.

use std::env;
use std::path::PathBuf;

/// Returns the path of an example's executable.
///
/// # Panics
/// Panics if the example has not been built.
pub fn example(name: &str) -> PathBuf {
    let test = env::current_exe().expect("the test knows its path");
    let file = format!("{name}{}", env::consts::EXE_SUFFIX);
    // The depth of a test below its profile's directory is cargo's own business.
    let found =
        test.ancestors().map(|directory| directory.join("examples").join(&file)).find(|path| path.is_file());
    found.unwrap_or_else(|| panic!("the example `{name}` is missing: run `cargo build --examples` first"))
}
