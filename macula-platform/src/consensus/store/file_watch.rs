//! Whether the files of an open store are still the ones under their names.
//!
//! A process goes on writing to a file that was deleted, and so would a voter acknowledge what no restart finds again.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use super::StoreError;
use super::file::Home;

/// The files, as they were when they were opened.
#[derive(Debug)]
pub(super) struct FileWatch {
    files: [(PathBuf, FileId); 2],
    /// A new file gets its name later.
    is_named: Arc<AtomicBool>,
}

/// Which file it is, as long as somebody has it open: its device and its number there.
type FileId = (u64, u64);

fn id(file: &Path) -> io::Result<FileId> {
    fs::metadata(file).map(|found| (found.dev(), found.ino()))
}

impl FileWatch {
    /// Of a store that was opened just now.
    pub(super) fn new(home: &Home, is_named: Arc<AtomicBool>) -> io::Result<Self> {
        let store = id(&home.file)?;
        let journal = home.journal();
        let journal_id = id(&journal)?;
        Ok(Self { files: [(home.path.clone(), store), (journal, journal_id)], is_named })
    }

    /// # Errors
    /// [`StoreError::Displaced`]: what is written from now on is lost with this process.
    pub(super) fn look(&self) -> Result<(), StoreError> {
        if !self.is_named.load(Relaxed) {
            return Ok(());
        }
        match self.files.iter().find(|(path, id)| is_displaced(path, *id)) {
            Some((path, _)) => Err(StoreError::Displaced { path: path.display().to_string() }),
            None => Ok(()),
        }
    }
}

/// An error other than that there is no such file says nothing: the disk may be away for a moment.
fn is_displaced(path: &Path, opened: FileId) -> bool {
    match id(path) {
        Ok(found) => found != opened,
        Err(cause) => matches!(cause.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory),
    }
}
