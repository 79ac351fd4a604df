//! Runs the gateway's fleet test at a chosen size. The test prints the table and checks the limits.

use std::path::Path;

use crate::command::{cargo, watch};

pub(super) fn run(root: &Path, sites: u16) -> Result<(), String> {
    // Unlike nextest, `cargo test` has no time limit.
    let arguments = "test --locked -p macula-gateway --test all mqtt::fleet:: -- --nocapture";
    let mut test = cargo(root, &arguments.split(' ').collect::<Vec<_>>());
    test.env("MACULA_FLEET_SITES", sites.to_string());
    watch(test, |_| ())
}
