//! Rule `layers`: dependencies between the crates point downwards only. See ARCHITECTURE.md.

use super::Finding;
use super::metadata::{Dependency, Package};

const RULE: &str = "layers";

/// Each crate with its level and the workspace crates that it may depend on, where `None` allows all lower ones.
/// A crate's tests may use all lower crates and the crate itself.
const LAYERS: [(&str, u8, Option<&[&str]>); 24] = [
    // These two are used by openraft alone.
    ("base2histogram", 0, Some(&[])),
    ("display-more", 0, Some(&[])),
    ("macula-testkit", 0, Some(&[])),
    ("macula-proto", 0, Some(&[])),
    ("macula-transport", 1, Some(&["macula-proto"])),
    ("macula-membership", 2, Some(&["macula-proto", "macula-transport"])),
    ("macula-dht", 2, Some(&["macula-proto", "macula-transport"])),
    ("macula-discovery", 2, Some(&["macula-proto", "macula-transport"])),
    ("macula-trust", 2, Some(&["macula-proto", "macula-transport"])),
    ("macula-pubsub", 3, Some(&["macula-proto", "macula-transport", "macula-dht"])),
    ("macula-rpc", 3, Some(&["macula-proto", "macula-transport", "macula-dht"])),
    ("macula-platform", 3, Some(&["macula-proto", "macula-transport"])),
    ("macula-config", 4, None),
    ("macula-diagnostics", 4, None),
    ("macula", 5, None),
    ("macula-http", 6, Some(&["macula-proto", "macula"])),
    ("macula-console", 7, Some(&["macula-proto", "macula", "macula-http"])),
    ("macula-gateway", 7, Some(&["macula-proto", "macula-platform", "macula", "macula-http"])),
    ("macula-ctl", 8, Some(&["macula-proto", "macula", "macula-console", "macula-gateway"])),
    ("macula-sim", 8, None),
    ("macula-bench", 8, None),
    ("macula-torture", 8, None),
    ("macula-fuzz", 8, None),
    ("xtask", 9, Some(&["macula-testkit"])),
];

pub(crate) fn check(packages: &[Package]) -> Vec<Finding> {
    packages.iter().flat_map(check_package).collect()
}

fn check_package(package: &Package) -> Vec<Finding> {
    let manifest = format!("{}/Cargo.toml", package.name);
    let layer = |name: &str| LAYERS.into_iter().find(|(layer, ..)| *layer == name);
    let Some((_, height, uses)) = layer(&package.name) else {
        let advice = "this crate has no layer: add it to xtask/src/tidy/layers.rs and ARCHITECTURE.md";
        return vec![Finding::new(&manifest, 1, RULE, advice)];
    };
    let is_allowed = |dep: &Dependency| {
        let is_lower = layer(&dep.name).is_some_and(|(_, below, _)| below < height);
        match dep.dev {
            true => is_lower || dep.name == package.name,
            false => is_lower && uses.is_none_or(|uses| uses.contains(&dep.name.as_str())),
        }
    };
    let advice = |dep: &Dependency| {
        let who = if dep.dev { "the tests of this crate" } else { "this crate" };
        format!("{who} must not use `{}`: let the facade wire the two", dep.name)
    };
    let wrong = package.dependencies.iter().filter(|dep| dep.local && !is_allowed(dep));
    wrong.map(|dep| Finding::new(&manifest, 1, RULE, advice(dep))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(name: &str, uses: &str, dev: bool) -> usize {
        let dependency = Dependency { name: uses.into(), dev, local: true };
        check(&[Package {
            name: name.into(),
            dependencies: vec![dependency],
            has_default_features: false,
            is_published: true,
        }])
        .len()
    }

    #[test]
    fn dependencies_run_one_way() {
        for (name, uses) in [
            ("macula-transport", "macula-proto"),
            ("macula-dht", "macula-transport"),
            ("macula-rpc", "macula-dht"),
            ("macula", "macula-membership"),
            ("macula-ctl", "macula-console"),
        ] {
            assert_eq!(findings(name, uses, false), 0, "{name} -> {uses}");
            assert_eq!(findings(uses, name, false), 1, "{uses} -> {name}");
            assert_eq!(findings(uses, name, true), 1, "tests of {uses} -> {name}");
        }
    }

    #[test]
    fn siblings_and_tools_are_never_used() {
        for (name, uses) in [
            ("macula-dht", "macula-membership"),
            ("macula-membership", "macula-dht"),
            ("macula-pubsub", "macula-rpc"),
            ("macula-rpc", "macula-membership"),
            ("macula-platform", "macula-pubsub"),
            ("macula-ctl", "macula-sim"),
            ("macula-extra", "macula-proto"),
        ] {
            assert_eq!(findings(name, uses, false), 1, "{name} -> {uses}");
        }
    }

    #[test]
    fn tests_may_use_what_is_lower_and_the_crate_itself() {
        assert_eq!(findings("macula-pubsub", "macula-membership", true), 0);
        assert_eq!(findings("macula-pubsub", "macula-pubsub", true), 0);
        assert_eq!(findings("macula-pubsub", "macula-rpc", true), 1);
    }
}
