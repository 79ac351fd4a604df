//! Runs the example program and checks its output.

use std::process::Command;

/// Cargo builds examples into a sibling of the test binary's directory.
#[test]
fn example_reports_join_leave_and_death() {
    let test = std::env::current_exe().unwrap();
    let example = test.parent().and_then(std::path::Path::parent).unwrap().join("examples/alone");
    let output = Command::new(&example).output().unwrap_or_else(|error| {
        panic!("{}: {error}: `cargo build -p macula-membership --examples` first", example.display())
    });
    assert!(output.status.success(), "{output:?}");
    let said = String::from_utf8(output.stdout).unwrap();
    for line in [
        "anna sees: bert joined",
        "anna sees: cleo joined",
        "anna sees: bert left",
        "anna sees: cleo is dead",
        "members now: 1",
    ] {
        assert!(said.lines().any(|said| said.trim() == line), "`{line}` is missing: {said}");
    }
}
