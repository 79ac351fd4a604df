//! Where a project gets Macula's crates from.

use std::path::{Path, PathBuf};

/// Where they are.
pub(crate) enum Source {
    /// A checkout of the repository.
    Directory(PathBuf),
    /// The package registry has them in this command's own version.
    Registry,
}

impl Source {
    /// What was asked for, or where this command's own code is from.
    pub(crate) fn find(asked: Option<PathBuf>) -> Result<Self, String> {
        let Some(directory) = asked else { return Self::of(Path::new(env!("CARGO_MANIFEST_DIR"))) };
        let absolute =
            directory.canonicalize().map_err(|cause| format!("{}: {cause}", directory.display()))?;
        if !has_crates(&absolute) {
            return Err(format!(
                "{} has no macula/Cargo.toml: name a checkout of Macula",
                directory.display()
            ));
        }
        Ok(Self::Directory(absolute))
    }

    /// For a command that was built from this crate. A registry that it is not from may have somebody else's `macula`.
    fn of(built_from: &Path) -> Result<Self, String> {
        let around = built_from.parent().unwrap_or(built_from);
        if has_crates(around) {
            Ok(Self::Directory(around.into()))
        } else if around.parent().is_some_and(|sources| sources.ends_with("registry/src")) {
            Ok(Self::Registry)
        } else {
            Err("a project needs Macula's source code: name a checkout with `--source DIR`".to_owned())
        }
    }

    /// One line of a `Cargo.toml`.
    pub(crate) fn dependency(&self, name: &str, features: &[&str]) -> String {
        let place = match self {
            Self::Directory(directory) => format!("path = {}", quoted(&directory.join(name))),
            Self::Registry => format!("version = {:?}", env!("CARGO_PKG_VERSION")),
        };
        let features = if features.is_empty() { String::new() } else { format!(", features = {features:?}") };
        format!("{name} = {{ {place}{features} }}\n")
    }

    /// A `Cargo.lock` with the versions that Macula was tested with. Cargo drops those that a project does not use.
    pub(crate) fn versions(&self) -> Option<String> {
        let Self::Directory(directory) = self else { return None };
        std::fs::read_to_string(directory.join("Cargo.lock")).ok()
    }

    /// The settings of Macula's own workspace that programs do well to have, too: see docs/LIBRARY.md.
    pub(crate) fn patches(&self) -> String {
        let Self::Directory(directory) = self else { return String::new() };
        let patched = ["base2histogram", "display-more"].map(|name| {
            format!("{name} = {{ path = {} }}\n", quoted(&directory.join("macula-platform").join(name)))
        });
        format!("\n[patch.crates-io]\n{}", patched.concat())
    }
}

fn has_crates(directory: &Path) -> bool {
    directory.join("macula/Cargo.toml").is_file()
}

/// A path as a string of TOML, whose basic strings escape as Rust's do, but for `\'` and `\u{…}`.
fn quoted(path: &Path) -> String {
    let text = path.display().to_string();
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_command_from_a_registry_sends_projects_there() {
        let installed = Source::of(Path::new("/nowhere/registry/src/index-1/macula-ctl-0.1.0")).unwrap();
        assert!(installed.dependency("macula", &[]).starts_with("macula = { version = "));
        let packaged = Source::of(Path::new("/nowhere/macula/macula-ctl"));
        assert!(packaged.is_err_and(|why| why.contains("--source")));
    }
}
