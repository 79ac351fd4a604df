//! The lists that divide the tests by their duration.

use std::fs;
use std::path::Path;

use super::catalogue::TestBinary;

/// The tests that `cargo xtask test` leaves to `cargo xtask ci`. The first lines of this file describe the format.
pub(super) const SLOW: &str = ".config/slow-tests.txt";

/// The slow tests that `cargo xtask ci --without-long-tests` leaves out.
pub(super) const LONG: &str = ".config/long-tests.txt";

#[derive(Default)]
pub(super) struct TestList(Vec<Section>);

/// The listed tests of one binary, as prefixes of their names.
struct Section {
    binary: String,
    prefixes: Vec<String>,
    exceptions: Vec<String>,
}

impl TestList {
    pub(super) fn read(root: &Path, file: &str) -> Result<Self, String> {
        let text = fs::read_to_string(root.join(file)).map_err(|cause| format!("{file}: {cause}"))?;
        Self::parse(&text).map_err(|problem| format!("{file}: {problem}"))
    }

    fn parse(text: &str) -> Result<Self, String> {
        let mut sections: Vec<Section> = Vec::new();
        for line in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
            if let Some(binary) = line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
                sections.push(Section {
                    binary: binary.into(),
                    prefixes: Vec::new(),
                    exceptions: Vec::new(),
                });
                continue;
            }
            let section = sections.last_mut().ok_or(format!("`{line}` precedes the first binary"))?;
            let is_prefix = |text: &str| text.chars().all(|c| c.is_alphanumeric() || matches!(c, '_' | ':'));
            match line.strip_prefix('!') {
                Some(prefix) if is_prefix(prefix) => section.exceptions.push(prefix.into()),
                None if is_prefix(line) => section.prefixes.push(line.into()),
                None if line == "*" => section.prefixes.push(String::new()),
                _ => return Err(format!("`{line}` is not the beginning of a test's name")),
            }
        }
        sections.retain(|section| !section.prefixes.is_empty());
        Ok(Self(sections))
    }

    pub(super) fn contains(&self, binary: &str, test: &str) -> bool {
        let matches = |prefixes: &[String]| prefixes.iter().any(|prefix| test.starts_with(prefix));
        let mut sections = self.0.iter().filter(|section| section.binary == binary);
        sections.any(|section| matches(&section.prefixes) && !matches(&section.exceptions))
    }

    /// Returns a nextest filter for the tests that the list [contains](Self::contains).
    pub(super) fn nextest_filter(&self) -> String {
        let beginning = |prefixes: &[String]| format!("test(/^({})/)", prefixes.join("|"));
        let mut filter = "none()".to_owned();
        for Section { binary, prefixes, exceptions } in &self.0 {
            filter += &format!(" | (binary_id(={binary}) & {}", beginning(prefixes));
            if !exceptions.is_empty() {
                filter += &format!(" & !{}", beginning(exceptions));
            }
            filter += ")";
        }
        filter
    }

    /// Returns the entries that match no test.
    pub(super) fn unused(&self, binaries: &[TestBinary]) -> Vec<String> {
        let mut unused = Vec::new();
        for section in &self.0 {
            let binary = binaries.iter().find(|binary| binary.id == section.binary);
            let tests = binary.map_or(&[][..], |binary| &binary.tests);
            for prefix in section.prefixes.iter().chain(&section.exceptions) {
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
        let list = TestList::parse(LIST).unwrap();
        for (binary, test, is_listed) in [
            ("a", "fleet::grows", true),
            ("a", "mqtt::fleet::grows", false),
            ("a::all", "fleet::grows", false),
            ("b::all", "backup::restores", true),
            ("b::all", "dev::starts", false),
        ] {
            assert_eq!(list.contains(binary, test), is_listed, "{binary} {test}");
        }
    }

    #[test]
    fn filter_selects_the_listed_tests() {
        let listed = "none() | (binary_id(=a) & test(/^(fleet::|mqtt::roam)/)) \
                      | (binary_id(=b::all) & test(/^()/) & !test(/^(dev::)/))";
        assert_eq!(TestList::parse(LIST).unwrap().nextest_filter(), listed);
    }

    #[test]
    fn entries_without_a_test_are_found() {
        let tests = vec!["fleet::grows".to_owned()];
        let binary = TestBinary { id: "a".into(), executable: "a".into(), directory: ".".into(), tests };
        assert_eq!(
            TestList::parse(LIST).unwrap().unused(&[binary]),
            ["a mqtt::roam", "b::all ", "b::all dev::"]
        );
    }

    #[test]
    fn only_prefixes_below_a_binary_are_valid() {
        assert!([SLOW, LONG].iter().all(|file| TestList::read(&workspace_root(), file).is_ok()));
        for invalid in ["fleet::", "[a]\nfleet::*", "[a]\n!*"] {
            assert!(TestList::parse(invalid).is_err(), "{invalid}");
        }
    }
}
