//! Runs the example program and checks its output.

use std::process::Command;

#[test]
fn example_finds_announced_record() {
    let test = std::env::current_exe().unwrap();
    // Cargo builds examples into a sibling of the test binary's directory.
    let example = test.parent().and_then(std::path::Path::parent).unwrap().join("examples/dht_alone");
    let output = Command::new(&example).output().unwrap_or_else(|error| {
        panic!("{}: {error}: `cargo build -p macula-dht --examples` first", example.display())
    });
    assert!(output.status.success(), "{output:?}");
    let said = String::from_utf8(output.stdout).unwrap();
    assert!(said.contains("the switch starts and knows 0 nodes"), "{said}");
    assert!(said.ends_with("the switch found: in the kitchen\n"), "{said}");
}
