//! Detection of store files that are deleted or replaced while they are open.
//!
//! Writes to a deleted file still succeed, so a voter would otherwise acknowledge entries that are gone after
//! a restart.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use macula_files::sys::FileId;

use crate::StoreError;
use crate::location::StoreLocation;

/// The paths and identities of the store's files when they were opened.
#[derive(Debug)]
pub(crate) struct FileWatch {
    files: [(PathBuf, FileId); 2],
    /// False until a new database file has been renamed to its final path.
    is_named: Arc<AtomicBool>,
}

impl FileWatch {
    /// Records the files of a newly opened store.
    pub(crate) fn new(location: &StoreLocation, is_named: Arc<AtomicBool>) -> io::Result<Self> {
        let store = FileId::at(&location.file)?;
        let journal = location.journal();
        let journal_id = FileId::at(&journal)?;
        Ok(Self { files: [(location.path.clone(), store), (journal, journal_id)], is_named })
    }

    /// Checks that the paths still refer to the open files.
    ///
    /// # Errors
    /// [`StoreError::Displaced`] if they do not, in which case further writes would be lost on exit.
    pub(crate) fn check_files(&self) -> Result<(), StoreError> {
        if !self.is_named.load(Relaxed) {
            return Ok(());
        }
        match self.files.iter().find(|(path, id)| is_displaced(path, *id)) {
            Some((path, _)) => Err(StoreError::Displaced { path: path.display().to_string() }),
            None => Ok(()),
        }
    }
}

/// Returns whether the file at `path` is missing or is no longer the file `opened`. Other errors are ignored,
/// since they may be transient.
fn is_displaced(path: &Path, opened: FileId) -> bool {
    match FileId::at(path) {
        Ok(found) => found != opened,
        // Outside NTFS, Windows keeps the name of a deleted file until it is closed, and denies access to it.
        Err(cause) if cfg!(windows) && cause.kind() == io::ErrorKind::PermissionDenied => true,
        Err(cause) => matches!(cause.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory),
    }
}
