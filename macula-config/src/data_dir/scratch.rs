//! Commits a restore, and cleans up after an interrupted backup or restore.

use std::path::Path;
use std::{fs, io};

use macula_files::layout::{BACKUP_SCRATCH, RESTORE_SCRATCH, RESTORE_VERIFIED};
use macula_files::sys::{rename, sync_directory};

/// Makes the synced content of [`RESTORE_SCRATCH`] the content of `directory`.
///
/// The directory may be a mount point, so it cannot be replaced by one rename. Instead, the first rename commits the
/// restore, and [`clean_up`] completes it even after a crash.
pub(super) fn commit_restore(directory: &Path) -> io::Result<()> {
    rename(&directory.join(RESTORE_SCRATCH), &directory.join(RESTORE_VERIFIED))?;
    sync_directory(directory)?;
    clean_up(directory)
}

/// Returns whether a restore was committed, and some of its files have yet to be moved into place.
pub(super) fn is_restore_unfinished(directory: &Path) -> bool {
    directory.join(RESTORE_VERIFIED).exists()
}

/// Removes the leftovers of an interrupted backup or restore, and completes a restore that was committed.
pub(super) fn clean_up(directory: &Path) -> io::Result<()> {
    for scratch in [BACKUP_SCRATCH, RESTORE_SCRATCH].map(|name| directory.join(name)) {
        if scratch.exists()
            && let Err(error) = fs::remove_dir_all(&scratch)
        {
            tracing::warn!(path = %scratch.display(), %error, "could not remove a temporary directory");
        }
    }
    let verified = directory.join(RESTORE_VERIFIED);
    if !verified.exists() {
        return Ok(());
    }
    for entry in fs::read_dir(&verified)?.collect::<io::Result<Vec<_>>>()? {
        rename(&entry.path(), &directory.join(entry.file_name()))?;
    }
    fs::remove_dir(&verified)?;
    sync_directory(directory)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data_dir::DataDir;

    #[test]
    fn an_interrupted_restore_is_undone_or_completed() {
        let temp = tempfile::tempdir().unwrap();
        for (scratch, name) in [(RESTORE_SCRATCH, "unverified"), (RESTORE_VERIFIED, "verified")] {
            fs::create_dir(temp.path().join(scratch)).unwrap();
            fs::write(temp.path().join(scratch).join(name), "").unwrap();
        }
        DataDir::open(temp.path()).unwrap();
        let mut names: Vec<_> =
            fs::read_dir(temp.path()).unwrap().map(|it| it.unwrap().file_name()).collect();
        names.sort();
        assert_eq!(names, ["lock", "verified"]);
    }
}
