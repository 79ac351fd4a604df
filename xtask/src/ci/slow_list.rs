//! The list of the tests that `cargo xtask test` leaves to `cargo xtask ci`.

use std::fs;
use std::path::Path;

use super::catalogue::TestBinary;
use super::requirements;

/// Location of the list, whose first lines describe its format.
pub(super) const FILE: &str = ".config/slow-tests.txt";

pub(super) struct SlowList(Vec<Section>);

/// The slow tests of one binary, as prefixes of their names.
struct Section {
    binary: String,
    slow: Vec<String>,
    exceptions: Vec<String>,
}

impl SlowList {
    pub(super) fn read(root: &Path) -> Result<Self, String> {
        let text = fs::read_to_string(root.join(FILE)).map_err(|cause| format!("{FILE}: {cause}"))?;
        Self::parse(&text)
    }

    fn parse(text: &str) -> Result<Self, String> {
        let mut sections: Vec<Section> = Vec::new();
        for line in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
            if let Some(binary) = line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
                sections.push(Section { binary: binary.into(), slow: Vec::new(), exceptions: Vec::new() });
                continue;
            }
            let section = sections.last_mut().ok_or(format!("{FILE}: `{line}` precedes the first binary"))?;
            let is_prefix = |text: &str| text.chars().all(|c| c.is_alphanumeric() || matches!(c, '_' | ':'));
            match line.strip_prefix('!') {
                Some(prefix) if is_prefix(prefix) => section.exceptions.push(prefix.into()),
                None if is_prefix(line) => section.slow.push(line.into()),
                None if line == "*" => section.slow.push(String::new()),
                _ => return Err(format!("{FILE}: `{line}` is not the beginning of a test's name")),
            }
        }
        sections.retain(|section| !section.slow.is_empty());
        Ok(Self(sections))
    }

    /// Returns whether a test is listed, or has a requirement.
    pub(super) fn contains(&self, binary: &str, test: &str) -> bool {
        let matches = |prefixes: &[String]| prefixes.iter().any(|prefix| test.starts_with(prefix));
        let mut sections = self.0.iter().filter(|section| section.binary == binary);
        requirements::needs_any(test, &requirements::ALL)
            || sections.any(|section| matches(&section.slow) && !matches(&section.exceptions))
    }

    /// Returns a nextest filter for the tests that the list [contains](Self::contains), except for those that need one of
    /// the `missing` requirements.
    pub(super) fn nextest_filter(&self, missing: &[&str]) -> String {
        let needing = |requirements: &[&str]| format!("test(/needs_({})/)", requirements.join("|"));
        let beginning = |prefixes: &[String]| format!("test(/^({})/)", prefixes.join("|"));
        let mut filter = needing(&requirements::ALL);
        for Section { binary, slow, exceptions } in &self.0 {
            filter += &format!(" | (binary_id(={binary}) & {}", beginning(slow));
            if !exceptions.is_empty() {
                filter += &format!(" & !{}", beginning(exceptions));
            }
            filter += ")";
        }
        if missing.is_empty() { filter } else { format!("({filter}) & !{}", needing(missing)) }
    }

    /// Returns the entries that match no test.
    pub(super) fn unused(&self, binaries: &[TestBinary]) -> Vec<String> {
        let mut unused = Vec::new();
        for section in &self.0 {
            let binary = binaries.iter().find(|binary| binary.id == section.binary);
            let tests = binary.map_or(&[][..], |binary| &binary.tests);
            for prefix in section.slow.iter().chain(&section.exceptions) {
                if !tests.iter().any(|test| test.starts_with(prefix)) {
                    unused.push(format!("{} {prefix}", section.binary));
                }
            }
        }
        unused
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::workspace_root;

    const LIST: &str = "# Comment\n[a]\nfleet::\nmqtt::roam\n\n[b::all]\n*\n!dev::\n";

    #[test]
    fn prefixes_apply_to_their_own_binary() {
        let list = SlowList::parse(LIST).unwrap();
        for (binary, test, is_slow) in [
            ("a", "fleet::grows", true),
            ("a", "mqtt::fleet::grows", false),
            ("a::all", "fleet::grows", false),
            ("b::all", "backup::restores", true),
            ("b::all", "dev::starts", false),
            ("b::all", "dev::publishes_needs_mosquitto", true),
        ] {
            assert_eq!(list.contains(binary, test), is_slow, "{binary} {test}");
        }
    }

    #[test]
    fn filter_leaves_out_the_tests_of_missing_programs() {
        let filter = SlowList::parse(LIST).unwrap().nextest_filter(&["curl", "root"]);
        let listed = " | (binary_id(=a) & test(/^(fleet::|mqtt::roam)/)) \
                      | (binary_id(=b::all) & test(/^()/) & !test(/^(dev::)/))) & !test(/needs_(curl|root)/)";
        assert!(filter.starts_with("(test(/needs_(curl|influxd|") && filter.ends_with(listed), "{filter}");
    }

    #[test]
    fn entries_without_a_test_are_found() {
        let tests = vec!["fleet::grows".to_owned()];
        let binary = TestBinary { id: "a".into(), executable: "a".into(), directory: ".".into(), tests };
        assert_eq!(
            SlowList::parse(LIST).unwrap().unused(&[binary]),
            ["a mqtt::roam", "b::all ", "b::all dev::"]
        );
    }

    #[test]
    fn only_prefixes_below_a_binary_are_valid() {
        assert!(SlowList::read(&workspace_root()).is_ok());
        for invalid in ["fleet::", "[a]\nfleet::*", "[a]\n!*"] {
            assert!(SlowList::parse(invalid).is_err(), "{invalid}");
        }
    }
}
