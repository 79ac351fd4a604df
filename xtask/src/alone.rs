//! `cargo xtask alone`: builds each crate separately, to catch features that only another crate enables.

use std::path::Path;

use crate::command::{cargo, watch};
use crate::tidy::metadata::{Package, packages};

/// Checks each crate with its default features and, if it has any, with a minimal feature set.
pub(crate) fn run(root: &Path) -> Result<(), String> {
    let mut failed = Vec::new();
    for package in packages(root)? {
        for features in feature_sets(&package) {
            let mut args = vec!["check", "--locked", "--package", &package.name];
            args.extend(features);
            let shown = format!("cargo {}", args.join(" "));
            println!("==> {shown}");
            if watch(cargo(root, &args), |_| ()).is_err() {
                failed.push(shown);
            }
        }
    }
    if failed.is_empty() {
        Ok(())
    } else {
        Err(format!("standalone builds failed:\n  {}", failed.join("\n  ")))
    }
}

fn feature_sets(package: &Package) -> Vec<&'static [&'static str]> {
    let default: &[&str] = &[];
    match package.name.as_str() {
        // QUIC requires a TLS provider.
        "macula-transport" => vec![default, &["--no-default-features", "--features", "ring"]],
        _ if package.has_default_features => vec![default, &["--no-default-features"]],
        _ => vec![default],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::workspace_root;

    fn package(name: &str, has_default_features: bool) -> Package {
        Package { name: name.into(), has_default_features, ..Package::default() }
    }

    #[test]
    fn minimal_features_are_checked_if_defaults_exist() {
        assert_eq!(feature_sets(&package("macula-rpc", false)).len(), 1);
        assert_eq!(feature_sets(&package("macula-dht", true)), [&[][..], &["--no-default-features"]]);
        assert!(feature_sets(&package("macula-transport", true))[1].contains(&"ring"));
    }

    #[test]
    fn the_library_is_built_without_its_default_features() {
        let packages = packages(&workspace_root()).unwrap();
        let library = packages.iter().find(|package| package.name == "macula").unwrap();
        assert!(feature_sets(library).contains(&&["--no-default-features"][..]));
    }
}
