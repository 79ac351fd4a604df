//! Finds the files that a mosquitto configuration names.

use std::path::{Path, PathBuf};

use crate::cli::PathMapping;

/// The places where the files that a configuration names can be.
#[derive(Clone, Debug, Default)]
pub(super) struct PathLookup {
    /// The directory of the main configuration file.
    pub(super) base: PathBuf,
    pub(super) mappings: Vec<PathMapping>,
}

impl PathLookup {
    /// Returns the location of a path on this machine. The longest matching `--map-path` takes precedence.
    ///
    /// A relative path may also start at the main file's directory. Paths in the Docker image's `/mosquitto`
    /// are also looked up around that directory, which is mounted at `/mosquitto/config`.
    pub(super) fn locate(&self, written: &Path) -> PathBuf {
        let portable = with_slashes(written);
        let mapped = self
            .mappings
            .iter()
            .filter_map(|mapping| Some((mapping, portable.strip_prefix(with_slashes(&mapping.from)).ok()?)));
        if let Some((mapping, rest)) = mapped.min_by_key(|(_, rest)| rest.components().count()) {
            return mapping.to.components().chain(rest.components()).collect();
        }
        let base = &self.base;
        match (written.strip_prefix("/mosquitto/config"), written.strip_prefix("/mosquitto")) {
            _ if written.exists() => written.into(),
            (Ok(rest), _) => base.join(rest),
            (_, Ok(rest)) => base.parent().unwrap_or(base).join(rest),
            _ => base.join(written),
        }
    }
}

/// Makes the components of a Windows path visible on every system.
fn with_slashes(path: &Path) -> PathBuf {
    let windows_path = path.to_str().filter(|path| is_windows_path(path));
    windows_path.map_or_else(|| path.to_owned(), |path| path.replace('\\', "/").into())
}

/// Returns whether a path starts with a drive letter.
pub(super) fn is_windows_path(path: &str) -> bool {
    matches!(path.as_bytes(), [drive, b':', ..] if drive.is_ascii_alphabetic())
}
