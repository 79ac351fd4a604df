//! Runs the Rust tests with their full numbers of seeds and nodes.

use std::path::Path;

use macula_testkit::FULL_SIZE;

use crate::command::{cargo, watch};

pub(super) fn run(root: &Path) -> Result<(), String> {
    let arguments = "nextest run --workspace --locked --no-fail-fast --run-ignored all --status-level slow";
    let mut tests = cargo(root, &arguments.split(' ').collect::<Vec<_>>());
    tests.env(FULL_SIZE, "1");
    watch(tests, |_| ())
}
