//! Runs the example program and checks its output.

use std::process::Command;

#[test]
fn example_finds_announced_record() {
    let output = Command::new(macula_testkit::example("dht_alone")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let said = String::from_utf8(output.stdout).unwrap();
    assert!(said.contains("the switch starts and knows 0 nodes"), "{said}");
    assert!(said.ends_with("the switch found: in the kitchen\n"), "{said}");
}
