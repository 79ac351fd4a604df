//! The temporary directory that holds the data directories of `dev`.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use tempfile::TempDir;

use crate::sys::file::{is_own_directory, open_directory_lock, private_temp_dir};

const PREFIX: &str = "macula-dev-";

/// A file that tells these directories from others with the same prefix. It is created once the directory is locked.
const MARKER: &str = ".temporary";

/// A private directory that is deleted on drop, or by the next `dev` if this process is killed.
pub(crate) struct ScratchDir {
    /// Marks the directory as in use. It is closed first, since an open file can keep Windows from deleting it.
    _lock: File,
    directory: TempDir,
}

impl ScratchDir {
    /// Creates a directory in `parent`, and deletes those that killed processes have left there.
    pub(crate) fn create(parent: &Path) -> io::Result<Self> {
        for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
            if entry.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes()) {
                // A directory that cannot be deleted only wastes space.
                let _ = delete_if_abandoned(&entry.path());
            }
        }
        let directory = private_temp_dir(parent, PREFIX)?;
        let lock = open_directory_lock(directory.path())?;
        lock.lock()?;
        fs::write(directory.path().join(MARKER), "")?;
        Ok(Self { _lock: lock, directory })
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }
}

fn delete_if_abandoned(path: &Path) -> io::Result<()> {
    if is_own_directory(path) && path.join(MARKER).exists() && open_directory_lock(path)?.try_lock().is_ok() {
        fs::remove_dir_all(path)?;
    }
    Ok(())
}

#[cfg(test)]
#[path = "scratch_dir_test.rs"]
mod tests;
