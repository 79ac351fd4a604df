use super::*;

#[test]
fn this_process_is_described() {
    let facts = facts(std::process::id());
    assert!(facts["memory"]["MemTotal"].as_str().is_some_and(|size| size != "0 kB"), "{facts:#}");
    assert!(facts["process"]["VmRSS"].is_string(), "{facts:#}");
}
