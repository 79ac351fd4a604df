//! Requires new public structs to be `#[non_exhaustive]`, so that they can gain fields after their release.
//!
//! A hidden struct is shared only among our crates, and is not part of the API.

use std::collections::HashSet;
use std::path::Path;

use super::Finding;
use super::lines::{is_test_file, is_waived};
use crate::command::{git, output};
use crate::compat::LATEST_RELEASE;

const RULE: &str = "exhaustive";

/// Returns the names of the latest release's public structs, for which the attribute would be a breaking change. Fails
/// in a clone that lacks the release's commit.
pub(super) fn released_structs(root: &Path) -> Result<HashSet<String>, String> {
    let search = ["grep", "-h", "pub struct ", LATEST_RELEASE, "--", "macula*.rs"];
    Ok(output(git(root, &search))?.lines().filter_map(struct_name).map(str::to_owned).collect())
}

/// Finds the unreleased structs of a library that other crates could build with a literal.
pub(super) fn check(path: &str, text: &str, released: &HashSet<String>) -> Vec<Finding> {
    let is_product = path.starts_with("macula") && path.contains("/src/") && path.ends_with(".rs");
    if !is_product || is_test_file(path) {
        return Vec::new();
    }
    let lines: Vec<&str> = text.lines().map(str::trim).collect();
    let mut findings = Vec::new();
    for (at, line) in lines.iter().enumerate() {
        let Some(name) = struct_name(line).filter(|name| !released.contains(*name)) else { continue };
        let mut attributes = lines[..at].iter().rev().take_while(|line| !line.is_empty() && **line != "}");
        let is_exhaustive = !attributes.any(|line| ["#[non_exhaustive]", "#[doc(hidden)]"].contains(line));
        if is_exhaustive && has_only_public_fields(&lines[at..]) && !is_waived(&lines, at, RULE) {
            let advice = format!("`{name}` could never gain a field: mark it `#[non_exhaustive]`");
            findings.push(Finding::new(path, at + 1, RULE, advice));
        }
    }
    findings
}

fn struct_name(line: &str) -> Option<&str> {
    let rest = line.trim_start().strip_prefix("pub struct ")?;
    rest.split(|c: char| !c.is_alphanumeric() && c != '_').next().filter(|name| !name.is_empty())
}

/// Returns whether the struct that starts at the first line has named fields, all of which are public.
fn has_only_public_fields(lines: &[&str]) -> bool {
    let end_of_header = lines.iter().position(|line| line.ends_with(['{', '}', ';']));
    let Some(opening) = end_of_header.filter(|at| lines[*at].ends_with('{')) else { return false };
    let is_private_field = |line: &&str| {
        let name = line.split_once(": ").map_or("", |(name, _)| name);
        line.starts_with("pub(") || !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || c == '_')
    };
    !lines[opening + 1..].iter().take_while(|line| **line != "}").any(is_private_field)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(path: &str, text: &str) -> usize {
        check(path, text, &HashSet::from(["Old".to_owned()])).len()
    }

    #[test]
    fn only_new_structs_that_allow_a_literal_are_found() {
        let open =
            "/// Doc.\n#[derive(Clone)]\npub struct New<T> {\n    /// Note: a size.\n    pub size: T,\n}";
        assert_eq!(count("macula/src/x.rs", open), 1);
        assert_eq!(count("macula/src/x.rs", &format!("#[non_exhaustive]\npub struct A {{\n}}\n\n{open}")), 1);
        for fine in [
            open.replace("New", "Old"),
            open.replace("#[derive", "#[non_exhaustive]\n#[derive"),
            open.replace("pub size", "size"),
            open.replace("pub size", "pub(crate) size"),
            open.replace("pub struct", "pub(crate) struct"),
            open.replace("pub struct", "// tidy: allow(exhaustive): a pair stays a pair\npub struct"),
            "pub struct Id(pub u64);\n\nimpl Id {\n}".to_owned(),
        ] {
            assert_eq!(count("macula/src/x.rs", &fine), 0, "{fine}");
        }
        for exempt in ["xtask/src/x.rs", "macula/src/x_test.rs", "macula/examples/x.rs"] {
            assert_eq!(count(exempt, open), 0, "{exempt}");
        }
    }
}
