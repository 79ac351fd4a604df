//! Rule `layers`: dependencies between the crates, and between the modules of the facade and of the gateway,
//! point downwards only. See ARCHITECTURE.md.

use std::fs;

use super::Finding;
use super::metadata::{Dependency, Package};
use crate::command::workspace_root;

const RULE: &str = "layers";

/// Each crate with its level and the workspace crates that it may depend on, where `None` allows all lower ones.
/// A crate's tests may use all lower crates and the crate itself.
const LAYERS: [(&str, u8, Option<&[&str]>); 40] = [
    ("macula-testkit", 0, Some(&[])),
    ("macula-proto", 0, Some(&[])),
    ("macula-files", 0, Some(&[])),
    ("macula-checker", 0, Some(&[])),
    ("macula-transport", 1, Some(&["macula-proto", "macula-files"])),
    ("macula-membership", 2, Some(&["macula-proto", "macula-transport"])),
    ("macula-dht", 2, Some(&["macula-proto", "macula-transport"])),
    ("macula-discovery", 2, Some(&["macula-files", "macula-proto", "macula-transport"])),
    ("macula-trust", 2, Some(&["macula-files", "macula-proto", "macula-transport"])),
    ("macula-storage", 1, Some(&["macula-files"])),
    ("macula-pubsub", 4, Some(&["macula-proto", "macula-transport", "macula-dht"])),
    ("macula-rpc", 4, Some(&["macula-proto", "macula-transport", "macula-dht"])),
    (
        "macula-consensus-store",
        3,
        Some(&["macula-checker", "macula-files", "macula-proto", "macula-transport", "macula-storage"]),
    ),
    (
        "macula-consensus",
        4,
        Some(&[
            "macula-files",
            "macula-proto",
            "macula-transport",
            "macula-consensus-store",
            "macula-checker",
        ]),
    ),
    ("macula-state", 4, Some(&["macula-files", "macula-proto", "macula-transport", "macula-storage"])),
    (
        "macula-platform",
        5,
        Some(&["macula-proto", "macula-transport", "macula-storage", "macula-consensus", "macula-state"]),
    ),
    ("macula-stream", 6, Some(&["macula-files", "macula-proto", "macula-transport", "macula-pubsub"])),
    ("macula-mqtt", 6, Some(&["macula-proto", "macula-pubsub"])),
    ("macula-diagnostics", 6, None),
    ("macula-config", 7, None),
    ("macula-backup", 8, None),
    ("macula", 9, None),
    ("macula-fleet", 10, Some(&["macula-proto", "macula"])),
    ("macula-http", 10, Some(&["macula-proto", "macula"])),
    ("macula-history", 11, Some(&["macula-proto", "macula", "macula-http"])),
    (
        "macula-console",
        12,
        Some(&["macula-proto", "macula", "macula-http", "macula-fleet", "macula-history"]),
    ),
    (
        "macula-gateway-clients",
        11,
        Some(&["macula-proto", "macula-mqtt", "macula", "macula-http", "macula-storage"]),
    ),
    (
        "macula-gateway-sessions",
        12,
        Some(&[
            "macula-proto",
            "macula-mqtt",
            "macula",
            "macula-http",
            "macula-storage",
            "macula-gateway-clients",
        ]),
    ),
    (
        "macula-gateway-core",
        13,
        Some(&[
            "macula-proto",
            "macula-mqtt",
            "macula",
            "macula-http",
            "macula-gateway-clients",
            "macula-gateway-sessions",
        ]),
    ),
    (
        "macula-links",
        14,
        Some(&["macula-proto", "macula-mqtt", "macula", "macula-http", "macula-gateway-core"]),
    ),
    (
        "macula-gateway",
        15,
        Some(&[
            "macula-proto",
            "macula-mqtt",
            "macula",
            "macula-http",
            "macula-gateway-core",
            "macula-links",
        ]),
    ),
    ("macula-plugin", 11, Some(&["macula-proto", "macula"])),
    (
        "macula-ctl",
        16,
        Some(&["macula-proto", "macula", "macula-console", "macula-gateway", "macula-plugin"]),
    ),
    ("macula-simulated-os", 15, Some(&[])),
    ("macula-sim", 16, None),
    ("macula-bench", 16, None),
    ("macula-torture", 16, None),
    ("macula-fuzz", 16, None),
    ("macula-features-all", 17, None),
    ("xtask", 17, Some(&["macula-testkit"])),
];

/// The modules of `macula/src` from the bottom up, each followed by the names that the crate root re-exports
/// from it. A module may import only those before it.
const FACADE: [&str; 31] = [
    "sys",
    "data_dir",
    "descriptors",
    "directory",
    "telemetry",
    "bootstrap",
    "plugin",
    "supervisor",
    "testing",
    "payload Decode Json MsgPack Protobuf reply",
    "config Config",
    "layers",
    "error Error StartError",
    "gateway",
    "node Answer Node NodeBuilder Operator WeakNode",
    "tunnel",
    "authorization",
    "membership Member",
    "network",
    "mesh",
    "admin",
    "forward",
    "pubsub Message Publish Subscription",
    "rpc Call CallRequest HandlerError Registration Reply",
    "state State",
    "coordination Election Lock Log",
    "backup",
    "trace",
    "diagnostics",
    "sites",
    "deprecated",
];

/// The modules of `macula-gateway-clients/src`, in the form of [`FACADE`].
const CLIENTS: [&str; 23] = [
    "sys",
    "clock",
    "pace",
    "hash",
    "lazy_box",
    "own_messages",
    "namespace",
    "fuzzing",
    "quota",
    "state_usage",
    "error GatewayError",
    "metrics",
    "users UsersError UsersFile",
    "client",
    "client_log",
    "client_requests",
    "connection",
    "offers",
    "message",
    "resent",
    "publish",
    "properties",
    "failures",
];

/// The modules of `macula-gateway-sessions/src`.
const SESSIONS: [&str; 11] = [
    "fuzzing",
    "bugs",
    "drops",
    "protocol",
    "legacy",
    "exchanges",
    "delivery",
    "store",
    "router",
    "session",
    "failures",
];

/// The modules of `macula-gateway-core/src`.
const GATEWAY_CORE: [&str; 4] = ["websocket", "hub", "statistics", "client_admin"];

/// The modules of `macula-gateway/src`.
const GATEWAY: [&str; 8] = ["fuzzing", "mqtt", "http", "listen", "control", "check", "gateway", "testing"];

/// The source directories whose modules are ordered.
const ORDERED: [(&str, &[&str]); 5] = [
    ("macula/src/", &FACADE),
    ("macula-gateway-clients/src/", &CLIENTS),
    ("macula-gateway-sessions/src/", &SESSIONS),
    ("macula-gateway-core/src/", &GATEWAY_CORE),
    ("macula-gateway/src/", &GATEWAY),
];

pub(crate) fn check(packages: &[Package]) -> Vec<Finding> {
    let root = workspace_root();
    // The caller has already listed these files, and fails if it cannot.
    let files = super::tracked(&root).unwrap_or_default();
    let sources =
        files.iter().filter(|path| ORDERED.iter().any(|(directory, _)| path.starts_with(directory)));
    let modules =
        sources.filter_map(|path| Some(check_module(path, &fs::read_to_string(root.join(path)).ok()?)));
    packages.iter().map(check_package).chain(modules).flatten().collect()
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
    // `macula-features` has no code.
    let local = package.dependencies.iter().filter(|dep| dep.local && dep.name != "macula-features");
    let wrong = local.filter(|dep| !is_allowed(dep));
    wrong.map(|dep| Finding::new(&manifest, 1, RULE, advice(dep))).collect()
}

/// Checks the `crate::` paths in a file of an [ordered](ORDERED) crate, except those in comments and tests.
fn check_module(path: &str, text: &str) -> Vec<Finding> {
    let found = ORDERED.iter().find_map(|(directory, order)| Some((path.strip_prefix(directory)?, order)));
    let is_checked =
        |file: &str| file != "lib.rs" && !file.ends_with("_test.rs") && !file.ends_with("tests.rs");
    let Some((file, order)) = found.filter(|(file, _)| is_checked(file)) else { return Vec::new() };
    let module = file.split(['/', '.']).next().unwrap_or(file);
    let level = |name: &str| order.iter().position(|names| names.split(' ').any(|listed| listed == name));
    let Some(own) = level(module) else {
        let advice = "this module has no layer: add it to xtask/src/tidy/layers.rs and ARCHITECTURE.md";
        return vec![Finding::new(path, 1, RULE, advice)];
    };
    let mut findings = Vec::new();
    let lines = text.lines().take_while(|line| *line != "mod tests {").zip(1..);
    for (line, number) in lines.filter(|(line, _)| !line.trim_start().starts_with("//")) {
        for name in root_names(line).filter(|name| level(name) > Some(own)) {
            let advice = format!("`{module}` must not use `crate::{name}`, which is above it");
            findings.push(Finding::new(path, number, RULE, advice));
        }
    }
    findings
}

/// Returns the names that follow `crate::` in a line, including all names in `crate::{…}`.
fn root_names(line: &str) -> impl Iterator<Item = &str> {
    let items = line
        .split("crate::")
        .skip(1)
        .flat_map(|rest| rest.split(", ").take(if rest.starts_with('{') { usize::MAX } else { 1 }));
    items.filter_map(|item| {
        item.trim_start_matches('{').split(|c: char| !c.is_alphanumeric() && c != '_').next()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(name: &str, uses: &str, dev: bool) -> usize {
        let dependency = Dependency { name: uses.into(), dev, local: true };
        check_package(&Package { name: name.into(), dependencies: vec![dependency], ..Package::default() })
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
    fn modules_have_no_upward_imports() {
        assert_eq!(check(&[]), []);
    }

    #[test]
    fn facade_modules_import_only_lower_ones() {
        let count = |file: &str, text| check_module(&format!("macula/src/{file}"), text).len();
        assert_eq!(count("rpc.rs", "use crate::{Answer, Error, Node};"), 0);
        assert_eq!(count("layers.rs", "use crate::{Config, Node};"), 1);
        assert_eq!(count("node/core.rs", "use crate::mesh::Ticket;\n/// See [`crate::mesh`]."), 1);
        assert_eq!(count("error.rs", "mod tests {\n    use crate::Node;"), 0);
        assert_eq!(count("unlisted.rs", ""), 1);
        assert_eq!(check_module("macula-gateway-core/src/websocket.rs", "use crate::hub::Hub;").len(), 1);
        assert_eq!(
            check_module("macula-gateway-sessions/src/store.rs", "use crate::session::Session;").len(),
            1
        );
    }

    #[test]
    fn siblings_and_tools_are_never_used() {
        for (name, uses) in [
            ("macula-dht", "macula-membership"),
            ("macula-membership", "macula-dht"),
            ("macula-pubsub", "macula-rpc"),
            ("macula-rpc", "macula-membership"),
            ("macula-platform", "macula-pubsub"),
            ("macula-state", "macula-consensus"),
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
