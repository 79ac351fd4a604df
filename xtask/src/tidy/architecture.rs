//! Rule `architecture`: ARCHITECTURE.md must mention every external dependency.

use std::collections::BTreeSet;

use super::Finding;
use super::metadata::Package;

pub(crate) const PAGE: &str = "ARCHITECTURE.md";
const RULE: &str = "architecture";

/// Checks the text of [`PAGE`], which is `None` if the file is missing.
pub(crate) fn check(page: Option<&str>, packages: &[Package]) -> Vec<Finding> {
    let Some(page) = page else { return vec![Finding::new(PAGE, 1, RULE, "the page is missing: write it")] };
    let dependencies = packages.iter().flat_map(|package| &package.dependencies).filter(|dep| !dep.local);
    let names: BTreeSet<&str> = dependencies.map(|dep| dep.name.as_str()).collect();
    let unnamed = names.into_iter().filter(|name| !names_word(page, name));
    let advice = |name| format!("the dependency `{name}` is not documented: add it here with its purpose");
    unnamed.map(|name| Finding::new(PAGE, 1, RULE, advice(name))).collect()
}

fn names_word(page: &str, name: &str) -> bool {
    let part_of_name = |c: char| c.is_alphanumeric() || matches!(c, '_' | '-');
    page.split(|c: char| !part_of_name(c)).any(|word| word == name)
}

#[cfg(test)]
mod tests {
    use super::super::metadata::Dependency;
    use super::*;

    fn package(dependencies: &[(&str, bool)]) -> Package {
        let of =
            |(name, local): &(&str, bool)| Dependency { name: (*name).into(), dev: false, local: *local };
        Package {
            name: "a".into(),
            dependencies: dependencies.iter().map(of).collect(),
            ..Package::default()
        }
    }

    #[test]
    fn undocumented_dependency_is_reported() {
        let packages = [package(&[("tokio", false), ("tokio-util", false), ("macula-proto", true)])];
        assert_eq!(check(Some("We use tokio, and `tokio-util` for its tokens."), &packages), []);
        let findings = check(Some("We use tokio-util."), &packages);
        assert_eq!(findings.len(), 1);
        assert!(findings[0].advice.contains("`tokio`"), "{}", findings[0]);
    }

    #[test]
    fn a_missing_page_is_one_finding() {
        assert_eq!(check(None, &[package(&[("a", false), ("b", false)])]).len(), 1);
    }
}
