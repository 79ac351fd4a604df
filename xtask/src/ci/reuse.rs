//! Checks that running the program and testing any one crate reuse the build of the whole workspace.

use std::path::Path;

use serde_json::Value;

use crate::command::{cargo, output};
use crate::tidy::metadata::packages;

/// Fails if one of those commands compiles anything. All tests must have been built.
pub(super) fn check(root: &Path) -> Result<(), String> {
    let tests = packages(root)?.into_iter().filter(|package| package.has_tests);
    let tests = tests.map(|package| format!("test --no-run --package {}", package.name));
    for arguments in ["build --bin macula_ctl".to_owned()].into_iter().chain(tests) {
        let mut command = cargo(root, &arguments.split(' ').collect::<Vec<_>>());
        command.args(["--locked", "--message-format", "json"]);
        let compiled = compiled(&output(command)?);
        if !compiled.is_empty() {
            return Err(format!(
                "`cargo {arguments}` compiled these crates again: {}; see .cargo/features/README.md",
                compiled.join(", ")
            ));
        }
    }
    Ok(())
}

/// Returns the targets that were not up to date, according to cargo's JSON `messages`.
fn compiled(messages: &str) -> Vec<String> {
    let messages = messages.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let stale =
        messages.filter(|message| message["reason"] == "compiler-artifact" && message["fresh"] != true);
    stale.map(|artifact| artifact["target"]["name"].as_str().unwrap_or("?").to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_stale_artifacts_are_listed() {
        let messages = r#"{"reason": "compiler-artifact", "target": {"name": "bytes"}, "fresh": true}
            {"reason": "compiler-artifact", "target": {"name": "tokio"}, "fresh": false}
            {"reason": "build-finished", "success": true}"#;
        assert_eq!(compiled(messages), ["tokio"]);
    }
}
