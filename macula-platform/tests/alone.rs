//! Runs the `platform_alone` example and checks its output.

use std::process::Command;

/// Relies on Cargo building examples into a sibling of this test's directory.
#[test]
fn election_and_log_survive_their_leader() {
    let test = std::env::current_exe().unwrap();
    let example = test.parent().and_then(std::path::Path::parent).unwrap().join("examples/platform_alone");
    let output = Command::new(&example).output().unwrap_or_else(|error| {
        panic!("{}: {error}: `cargo build -p macula-platform --examples` first", example.display())
    });
    assert!(output.status.success(), "{output:?}");
    let said = String::from_utf8(output.stdout).unwrap();
    assert!(said.contains("bert leads now, with token 0."), "{said}");
    assert!(said.ends_with("entry 0: anna\ncleo reads entry 1: bert\ncleo reads entry 2: cleo\n"), "{said}");
}
