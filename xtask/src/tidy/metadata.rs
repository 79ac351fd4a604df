//! Workspace crates and their dependencies, read from `cargo metadata`.

use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::command::{cargo, output};

/// A crate of the workspace.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Package {
    pub(crate) name: String,
    /// The package's directory, relative to the workspace root.
    pub(crate) directory: PathBuf,
    pub(crate) dependencies: Vec<Dependency>,
    pub(crate) has_default_features: bool,
    /// Whether the crate is published to the registry.
    pub(crate) is_published: bool,
    /// Whether `cargo test` builds any of its targets.
    pub(crate) has_tests: bool,
}

/// A dependency declared in a crate's `Cargo.toml`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Dependency {
    pub(crate) name: String,
    /// Whether this is a dev-dependency.
    pub(crate) dev: bool,
    /// Whether this is a path dependency within the workspace.
    pub(crate) local: bool,
}

/// Returns all crates of the workspace.
pub(crate) fn packages(root: &Path) -> Result<Vec<Package>, String> {
    let json = output(cargo(root, &["metadata", "--format-version", "1", "--no-deps"]))?;
    parse(&json).ok_or_else(|| "cannot parse the output of `cargo metadata`".into())
}

fn parse(json: &str) -> Option<Vec<Package>> {
    let metadata: Value = serde_json::from_str(json).ok()?;
    let root = Path::new(metadata["workspace_root"].as_str()?);
    metadata["packages"].as_array()?.iter().map(|value| package(root, value)).collect()
}

fn package(root: &Path, value: &Value) -> Option<Package> {
    let dependencies = value["dependencies"].as_array()?.iter().map(dependency).collect::<Option<_>>()?;
    let default = value["features"]["default"].as_array();
    let has_default_features = default.is_some_and(|features| !features.is_empty());
    let manifest = Path::new(value["manifest_path"].as_str()?);
    Some(Package {
        name: value["name"].as_str()?.into(),
        directory: manifest.parent()?.strip_prefix(root).ok()?.into(),
        dependencies,
        has_default_features,
        is_published: value["publish"].is_null(),
        has_tests: value["targets"].as_array()?.iter().any(|target| target["test"] == true),
    })
}

fn dependency(value: &Value) -> Option<Dependency> {
    Some(Dependency {
        name: value["name"].as_str()?.into(),
        dev: value["kind"].as_str() == Some("dev"),
        local: value["path"].is_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_kinds_and_paths_are_read() {
        let json = r#"{"workspace_root": "/w", "packages": [{"name": "a", "manifest_path": "/w/x/a/Cargo.toml",
            "targets": [{"test": true}], "features": {"default": ["x"], "x": []}, "dependencies": [
            {"name": "b", "kind": null, "path": "somewhere/b"}, {"name": "c", "kind": "dev"}]}]}"#;
        let b = Dependency { name: "b".into(), dev: false, local: true };
        let c = Dependency { name: "c".into(), dev: true, local: false };
        let dependencies = vec![b, c];
        let a = Package {
            name: "a".into(),
            directory: "x/a".into(),
            dependencies,
            has_default_features: true,
            is_published: true,
            has_tests: true,
        };
        assert_eq!(parse(json), Some(vec![a]));
        assert_eq!(parse("{}"), None);
    }
}
