//! Detects that a file has changed.

use std::path::{Path, PathBuf};

/// File metadata for detecting changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileStamp {
    pub(super) path: PathBuf,
    file: Option<crate::sys::FileVersion>,
}

impl FileStamp {
    pub fn of(path: &Path) -> Self {
        Self { path: path.into(), file: crate::sys::file_version(path) }
    }
}
