//! Keeps `Node` and `Operator` from gaining methods, so that new ones go on a handle for their subject.

use super::Finding;
use super::lines::is_test_file;

/// Each type with its maximum number of methods, including private ones. Lower a limit when methods move away.
const LIMITS: [(&str, usize); 2] = [("Node", 221), ("Operator", 165)];

/// The number of methods of each type in [`LIMITS`].
#[derive(Default)]
pub(super) struct MethodCounts([usize; LIMITS.len()]);

impl MethodCounts {
    /// Adds the inherent methods in a formatted source file.
    pub(super) fn add(&mut self, path: &str, text: &str) {
        if !path.starts_with("macula/src/") || is_test_file(path) {
            return;
        }
        let mut current = None;
        for line in text.lines() {
            if line.starts_with("impl") || line == "}" {
                current = LIMITS.iter().position(|(name, _)| implemented_type(line) == Some(name));
            } else if let Some(index) = current.filter(|_| starts_method(line)) {
                self.0[index] += 1;
            }
        }
    }

    pub(super) fn check(&self) -> Vec<Finding> {
        let exceeded = LIMITS.into_iter().zip(self.0).filter(|((_, limit), count)| count > limit);
        exceeded
            .map(|((name, limit), count)| {
                let advice = format!(
                    "`{name}` has {count} methods, and may have {limit}: put new ones on a handle for their subject, \
                     such as `Proxy`"
                );
                Finding::new("macula/src/node.rs", 1, "facade", advice)
            })
            .collect()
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
            let mut counts = MethodCounts::default();
            counts.add(path, &format!("{header}{body}trait Other{body}"));
            assert_eq!(counts.0, expected, "{path}: {header}");
        }
    }

    #[test]
    fn one_more_method_is_refused() {
        assert_eq!(MethodCounts(LIMITS.map(|(_, limit)| limit)).check(), []);
        assert_eq!(MethodCounts(LIMITS.map(|(_, limit)| limit + 1)).check().len(), 2);
    }
}
