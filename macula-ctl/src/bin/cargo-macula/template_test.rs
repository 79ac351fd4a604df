use super::*;

#[test]
fn readme_is_adapted_to_the_project() {
    let readme = "`cargo run -p macula --example chat -- --nick a`, [State](../../../docs/reference/state.md#kinds) and [that](https://a.b).";
    assert_eq!(adapt_readme(readme, "chat"), "`cargo run -- --nick a`, State and [that](https://a.b).");
}

#[test]
fn script_is_adapted_to_the_project() {
    let script = "cargo build -q -p macula --example arcade\ntarget/debug/examples/arcade";
    assert_eq!(adapt_script(script, "arcade", "game"), "cargo build -q\ntarget/debug/game");
    assert_eq!(adapt_readme("$ macula/examples/arcade/run.sh", "arcade"), "$ ./run.sh");
}

#[test]
fn project_names_are_validated() {
    for (name, is_good) in [
        ("my_app", true),
        ("a-1", true),
        ("", false),
        ("1a", false),
        ("My", false),
        ("macula", false),
        ("macula-rpc", false),
        ("build", false),
        ("ä", false),
    ] {
        assert_eq!(check_name(name).is_ok(), is_good, "{name}");
    }
}
