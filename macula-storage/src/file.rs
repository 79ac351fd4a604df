//! Atomic replacement and quarantine of database files.
//!
//! A new file is written under a staging name and renamed once it is complete, so a crash or a full disk
//! never leaves a partial database at the final path.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use macula_files::sys;

/// Renames a damaged file by appending `.damaged`, and returns its new path.
///
/// This overwrites any file that was quarantined earlier.
///
/// # Errors
/// The system's error if the file cannot be renamed.
pub fn quarantine(path: &Path) -> io::Result<PathBuf> {
    let target = quarantine_path(path);
    sys::rename(path, &target)?;
    Ok(target)
}

/// Returns the path to which [`quarantine`] moves a file.
pub fn quarantine_path(path: &Path) -> PathBuf {
    with_suffix(path, ".damaged")
}

/// Returns the path at which the replacement for `path` is written.
pub fn staging_path(path: &Path) -> PathBuf {
    with_suffix(path, ".new")
}

/// Durably renames the staged file to `path`. Its content must already be synced.
pub fn commit_staged(path: &Path) -> io::Result<()> {
    sys::rename(&staging_path(path), path)?;
    sync_directory(path)
}

/// Removes the staged file of `path`, if possible, so that it does not occupy a disk that may be full.
pub fn discard_staged(path: &Path) {
    let _ = fs::remove_file(staging_path(path));
}

/// Appends `suffix` to the file name, keeping any extension.
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Syncs the directory that contains `path`, so that a new file name survives a power loss.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    sys::sync_directory(parent_directory(path))
}

pub(super) fn parent_directory(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
