//! The paths of a store's files.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use macula_storage::{staging_path, with_suffix};

use crate::reserve::Reserve;

pub(crate) const JOURNAL: &str = ".journal";

/// Location of a store's files.
#[derive(Clone, Debug)]
pub(crate) struct StoreLocation {
    /// Final path of the database file.
    pub path: PathBuf,
    /// Current path of the database file, which is the staging path until it is complete.
    pub file: PathBuf,
    /// Whether this process wrote the entire file.
    pub is_own: bool,
    /// Space to fall back on when the disk is full.
    pub reserve: Arc<Reserve>,
}

impl StoreLocation {
    /// Describes an existing file.
    pub(crate) fn found(path: &Path, reserve: Arc<Reserve>) -> Self {
        Self { path: path.to_owned(), file: path.to_owned(), is_own: false, reserve }
    }

    /// Returns the location to use while [`make`](crate::file::make) creates the file under its staging name.
    pub(crate) fn unnamed(self) -> Self {
        Self { file: staging_path(&self.path), is_own: true, ..self }
    }

    pub(crate) fn journal(&self) -> PathBuf {
        with_suffix(&self.path, JOURNAL)
    }
}
