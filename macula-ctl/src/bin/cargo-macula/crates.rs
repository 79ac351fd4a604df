//! Locates the Macula crates that a generated project depends on.

use std::path::{Path, PathBuf};

/// Origin of the Macula crates.
pub(crate) enum Source {
    /// A checkout of the repository.
    Directory(PathBuf),
    /// The package registry, at the version of this program.
    Registry,
}

impl Source {
    /// Returns the directory given with `--source`, or else the origin of this program's own code.
    pub(crate) fn find(requested: Option<PathBuf>) -> Result<Self, String> {
        let Some(directory) = requested else { return Self::of(Path::new(env!("CARGO_MANIFEST_DIR"))) };
        let absolute = crate::sys::canonicalize(&directory)
            .map_err(|cause| format!("{}: {cause}", directory.display()))?;
        if !has_crates(&absolute) {
            return Err(format!(
                "{} has no macula/Cargo.toml: pass a checkout of Macula",
                directory.display()
            ));
        }
        Ok(Self::Directory(absolute))
    }

    /// Derives the source from the directory this program was built in. The registry is only used if this
    /// program came from it, since its `macula` crate could otherwise be an unrelated one.
    fn of(built_from: &Path) -> Result<Self, String> {
        let around = built_from.parent().unwrap_or(built_from);
        if has_crates(around) {
            Ok(Self::Directory(around.into()))
        } else if around.parent().is_some_and(|sources| sources.ends_with("registry/src")) {
            Ok(Self::Registry)
        } else {
            Err("cannot find Macula's source code: pass a checkout with `--source DIR`".to_owned())
        }
    }

    /// Formats a dependency line for `Cargo.toml`.
    pub(crate) fn dependency(&self, name: &str, features: &[&str]) -> String {
        let location = match self {
            Self::Directory(directory) => format!("path = {}", quoted(&directory.join(name))),
            Self::Registry => format!("version = {:?}", env!("CARGO_PKG_VERSION")),
        };
        let features = if features.is_empty() { String::new() } else { format!(", features = {features:?}") };
        format!("{name} = {{ {location}{features} }}\n")
    }

    /// Returns the checkout's `Cargo.lock`, which pins the tested versions. Cargo prunes unused entries.
    pub(crate) fn versions(&self) -> Option<String> {
        let Self::Directory(directory) = self else { return None };
        std::fs::read_to_string(directory.join("Cargo.lock")).ok()
    }
}

fn has_crates(directory: &Path) -> bool {
    directory.join("macula/Cargo.toml").is_file()
}

/// Formats a path as a TOML basic string.
fn quoted(path: &Path) -> String {
    let text = path.display().to_string();
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registry_is_used_only_when_installed_from_it() {
        let installed = Source::of(Path::new("/nowhere/registry/src/index-1/macula-ctl-0.1.0")).unwrap();
        assert!(installed.dependency("macula", &[]).starts_with("macula = { version = "));
        let packaged = Source::of(Path::new("/nowhere/macula/macula-ctl"));
        assert!(packaged.is_err_and(|why| why.contains("--source")));
    }
}
