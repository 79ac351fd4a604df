//! Rule `slim`: limits the number of crates that an application compiles without default features.

use std::collections::BTreeSet;
use std::path::Path;

use super::Finding;
use crate::command::{cargo, output};

/// Maximum size of the dependency tree, including the application itself.
const CRATES_MAX: usize = 132;

/// Returns the output of `cargo tree` for `macula` without default features.
pub(crate) fn tree(root: &Path) -> Result<String, String> {
    let few_features = ["tree", "--locked", "--package", "macula", "--no-default-features"];
    let as_a_list = ["--edges", "normal,build", "--prefix", "none"];
    output(cargo(root, &[&few_features[..], &as_a_list].concat()))
}

pub(crate) fn check(tree: &str) -> Vec<Finding> {
    let crates = 1 + tree.lines().filter_map(name_and_version).collect::<BTreeSet<_>>().len();
    if crates <= CRATES_MAX {
        return Vec::new();
    }
    let advice = format!(
        "a program with `default-features = false` compiles {crates} crates, but the limit is {CRATES_MAX}: remove a dependency or put \
        it behind a feature"
    );
    vec![Finding::new("macula/Cargo.toml", 1, "slim", advice)]
}

/// Returns the first two words of a `cargo tree` line, ignoring annotations such as `(*)`.
fn name_and_version(line: &str) -> Option<(&str, &str)> {
    let mut words = line.split(' ');
    Some((words.next()?, words.next()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_crate_version_counts_once() {
        let tree = |crates: usize| -> String {
            let line = |n| format!("a v{n}.0.0\na v{n}.0.0 (*)\n");
            (0..crates).map(line).collect()
        };
        assert_eq!(check(&tree(CRATES_MAX - 1)), []);
        let findings = check(&tree(CRATES_MAX));
        assert!(
            findings.len() == 1 && findings[0].advice.contains(&format!("{} crates", CRATES_MAX + 1)),
            "{findings:?}"
        );
    }
}
