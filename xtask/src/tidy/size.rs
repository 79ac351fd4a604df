//! Limits the lines of each crate, and the methods of the types that tend to attract them.

use std::collections::BTreeMap;

use super::Finding;
use super::lines::is_test_file;

const RULE: &str = "size";

/// Maximum number of lines in a crate's `src`, with comments and without test files.
const CRATE_LINES_MAX: usize = 25_000;

/// Maximum number of methods of a type that is not a released handle.
const METHODS_MAX: usize = 59;

/// Each crate and type with its maximum number of methods, including private ones. Lower a limit when methods move away.
const LIMITS: [(&str, &str, usize); 10] = [
    ("macula", "Node", 221),
    ("macula", "Operator", 165),
    ("macula-fleet", "FleetRollout", METHODS_MAX),
    ("macula-fleet", "Rollout", METHODS_MAX),
    ("macula-stream", "Assignments", METHODS_MAX),
    ("macula-stream", "DeliveryContext", METHODS_MAX),
    ("macula-stream", "Forwarding", METHODS_MAX),
    ("macula-stream", "Recorder", METHODS_MAX),
    ("macula-stream", "Registry", METHODS_MAX),
    ("macula-stream", "Replacement", METHODS_MAX),
];

#[derive(Default)]
pub(super) struct Sizes {
    lines: BTreeMap<String, usize>,
    /// The number of methods of each type in [`LIMITS`].
    methods: [usize; LIMITS.len()],
}

impl Sizes {
    /// Adds the lines and the inherent methods of a formatted source file.
    pub(super) fn add(&mut self, path: &str, text: &str) {
        let Some((package, _)) = path.strip_suffix(".rs").and_then(|path| path.split_once("/src/")) else {
            return;
        };
        if !package.starts_with("macula") || is_test_file(path) {
            return;
        }
        *self.lines.entry(package.to_owned()).or_default() += text.lines().count();
        let mut current = None;
        for line in text.lines() {
            if line.starts_with("impl") || line == "}" {
                current = LIMITS
                    .iter()
                    .position(|(of, name, _)| *of == package && implemented_type(line) == Some(name));
            } else if let Some(index) = current.filter(|_| starts_method(line)) {
                self.methods[index] += 1;
            }
        }
    }

    pub(super) fn check(&self) -> Vec<Finding> {
        let finding =
            |package: &str, advice: String| Finding::new(&format!("{package}/Cargo.toml"), 1, RULE, advice);
        let mut findings = Vec::new();
        for (package, lines) in self.lines.iter().filter(|(_, lines)| **lines > CRATE_LINES_MAX) {
            let advice = format!(
                "the crate has {lines} lines, and may have {CRATE_LINES_MAX}: move a subject to another crate"
            );
            findings.push(finding(package, advice));
        }
        for ((package, name, limit), count) in LIMITS.into_iter().zip(self.methods) {
            if count > limit {
                let advice = format!(
                    "`{name}` has {count} methods, and may have {limit}: put new ones on a type for their subject"
                );
                findings.push(finding(package, advice));
            }
        }
        findings
    }
}

/// Returns the name of the type whose inherent `impl` block starts at `line`.
fn implemented_type(line: &str) -> Option<&str> {
    let header = line.strip_suffix(" {").filter(|header| !header.contains(" for "))?;
    header.rsplit([' ', ':']).next()?.split('<').next()
}

fn starts_method(line: &str) -> bool {
    let is_qualifier =
        |word: &str| word.starts_with("pub") || word.ends_with(')') || ["const", "async"].contains(&word);
    line.strip_prefix("    ")
        .is_some_and(|item| item.split(' ').find(|word| !is_qualifier(word)) == Some("fn"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_inherent_methods_of_the_facade_count() {
        let body = " {\n    /// fn a\n    pub(crate) async fn a() {\n        fn inner() {}\n    }\n    fn b() {}\n}\n";
        for (path, header, expected) in [
            ("macula/src/a.rs", "impl crate::Node", [2, 0]),
            ("macula/src/a.rs", "impl<'a> Operator<'a>", [0, 2]),
            ("macula/src/a.rs", "impl Drop for Node", [0, 0]),
            ("macula/src/a.rs", "impl NodeBuilder", [0, 0]),
            ("macula-dht/src/a.rs", "impl Node", [0, 0]),
        ] {
            let mut counts = Sizes::default();
            counts.add(path, &format!("{header}{body}trait Other{body}"));
            assert_eq!(counts.methods[..2], expected, "{path}: {header}");
        }
    }

    #[test]
    fn one_more_method_or_line_is_refused() {
        for (excess, expected) in [(0, 0), (1, LIMITS.len() + 1)] {
            let mut sizes = Sizes { methods: LIMITS.map(|(_, _, limit)| limit + excess), ..Sizes::default() };
            sizes.add("macula-x/src/a.rs", &"\n".repeat(CRATE_LINES_MAX + excess));
            sizes.add("macula-x/src/a_test.rs", "\n");
            assert_eq!(sizes.check().len(), expected);
        }
    }
}
