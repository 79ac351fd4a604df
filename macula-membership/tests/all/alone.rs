//! Runs the example program and checks its output.

use std::process::Command;

#[test]
fn example_reports_join_leave_and_death() {
    let output = Command::new(macula_testkit::example("alone")).output().unwrap();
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
