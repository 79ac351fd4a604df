//! Runs the `platform_alone` example and checks its output.

use std::process::Command;

#[test]
fn election_and_log_survive_their_leader() {
    let output = Command::new(macula_testkit::example("platform_alone")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let said = String::from_utf8(output.stdout).unwrap();
    assert!(said.contains("bert leads now, with token 0."), "{said}");
    assert!(said.ends_with("entry 0: anna\ncleo reads entry 1: bert\ncleo reads entry 2: cleo\n"), "{said}");
}
