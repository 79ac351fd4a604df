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
    /// What was asked for; or the code that this command was built from, if it is still there.
    pub(crate) fn find(asked: Option<PathBuf>) -> Result<Self, String> {
        let built_from = Path::new(env!("CARGO_MANIFEST_DIR")).parent();
        let Some(directory) = asked else {
            return Ok(built_from
                .filter(|it| has_crates(it))
                .map_or(Self::Registry, |it| Self::Directory(it.into())));
        };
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
