//! Lists the Rust tests of the workspace.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use super::requirements;
use crate::command::{cargo, cargo_at, output};

/// An executable that the compiler has built from a target's tests.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct TestBinary {
    /// The name that nextest gives it, such as `macula-dht` or `macula-dht::all`.
    pub(super) id: String,
    pub(super) executable: PathBuf,
    /// The directory of its package.
    pub(super) directory: PathBuf,
    pub(super) tests: Vec<String>,
}

/// Returns all test binaries, and builds them if necessary.
///
/// Fails unless the ignored tests are exactly those that name a [requirement](requirements).
pub(super) fn binaries(root: &Path) -> Result<Vec<TestBinary>, String> {
    let build = ["test", "--no-run", "--locked", "--workspace", "--message-format", "json"];
    let mut binaries: Vec<_> =
        output(cargo(root, &build))?.lines().filter_map(TestBinary::of_message).collect();
    binaries.sort_by(|a, b| a.id.cmp(&b.id));
    for binary in &mut binaries {
        binary.tests = binary.list(&["--list"])?;
        check_ignored(&binary.tests, &binary.list(&["--list", "--ignored"])?)?;
    }
    Ok(binaries)
}

impl TestBinary {
    /// Returns a command that runs the binary in the environment that cargo gives it.
    pub(super) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = cargo_at(self.executable.as_os_str(), &self.directory, arguments);
        command.env("CARGO_MANIFEST_DIR", &self.directory);
        command
    }

    pub(super) fn package(&self) -> &str {
        self.id.split_once("::").map_or(&self.id, |(package, _)| package)
    }

    /// Parses one of cargo's JSON messages. Returns `None` unless it announces a test binary.
    fn of_message(line: &str) -> Option<Self> {
        let message: Value = serde_json::from_str(line).ok()?;
        if message["profile"]["test"] != true {
            return None;
        }
        // The id is `URL#NAME@VERSION`, or `URL#VERSION` if the URL ends with the name.
        let (url, version) = message["package_id"].as_str()?.rsplit_once('#')?;
        let package = version.split_once('@').map_or(url.rsplit('/').next()?, |(name, _)| name);
        let name = message["target"]["name"].as_str()?;
        let id = match message["target"]["kind"][0].as_str()? {
            "test" => format!("{package}::{name}"),
            kind @ ("bin" | "example" | "bench") => format!("{package}::{kind}/{name}"),
            _ => package.to_owned(),
        };
        Some(Self {
            id,
            executable: message["executable"].as_str()?.into(),
            directory: Path::new(message["manifest_path"].as_str()?).parent()?.into(),
            tests: Vec::new(),
        })
    }

    fn list(&self, arguments: &[&str]) -> Result<Vec<String>, String> {
        let listing = output(self.command(arguments))?;
        Ok(listing.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
    }
}

fn check_ignored(tests: &[String], ignored: &[String]) -> Result<(), String> {
    for test in tests {
        match (requirements::needs_any(test, &requirements::ALL), ignored.contains(test)) {
            (true, false) => return Err(format!("mark `{test}` with `#[ignore = \"needs PROGRAM\"]`")),
            (false, true) => {
                return Err(format!(
                    "`{test}` is ignored, so its name must contain `needs_` and one of: {}",
                    requirements::ALL.join(", ")
                ));
            }
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn id(package_id: &str, kind: &str, is_test: bool) -> Option<String> {
        let message = json!({
            "package_id": package_id,
            "manifest_path": "/w/a/Cargo.toml",
            "target": {"kind": [kind], "name": "n"},
            "profile": {"test": is_test},
            "executable": "/w/target/n-1",
        });
        TestBinary::of_message(&message.to_string()).map(|binary| binary.id)
    }

    #[test]
    fn binaries_have_the_names_that_nextest_gives_them() {
        assert_eq!(id("path+file:///w/a#0.5.0", "lib", true).unwrap(), "a");
        assert_eq!(id("path+file:///w/a#b@0.5.0", "test", true).unwrap(), "b::n");
        assert_eq!(id("path+file:///w/a#0.5.0", "bin", true).unwrap(), "a::bin/n");
        assert_eq!(id("path+file:///w/a#0.5.0", "bin", false), None);
    }

    #[test]
    fn a_test_is_ignored_if_and_only_if_it_names_a_requirement() {
        let tests = ["needs_curl::get".to_owned(), "join_needs_no_seed".to_owned()];
        assert_eq!(check_ignored(&tests, &tests[..1]), Ok(()));
        assert!(check_ignored(&tests, &[]).unwrap_err().starts_with("mark `needs_curl::get`"));
        assert!(check_ignored(&tests, &tests).unwrap_err().starts_with("`join_needs_no_seed` is ignored"));
    }
}
