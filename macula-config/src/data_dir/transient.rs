//! The entries of a data directory that are no part of the node's data, and their cleanup.

use std::path::Path;
use std::{fs, io};

use macula_transport::sys::{rename, sync_directory};

use super::upgrade::{HOLD_FILE, TRIAL_FILE};

/// The scratch directory of a backup in progress.
pub const BACKUP_SCRATCH: &str = "backup.tmp";

/// An empty file, which is rewritten after each backup that includes Raft groups.
pub const GROUPS_BACKUP_MARKER: &str = "groups.backed-up";

/// The directory into which a restore extracts files that it has not verified yet.
pub const RESTORE_SCRATCH: &str = "restore.tmp";

/// The name of that directory once it is complete, while its entries are moved up.
const RESTORE_VERIFIED: &str = "restore.verified";

const NAMES: [&str; 10] = [
    "lock",
    "lost+found",
    BACKUP_SCRATCH,
    GROUPS_BACKUP_MARKER,
    RESTORE_SCRATCH,
    RESTORE_VERIFIED,
    HOLD_FILE,
    TRIAL_FILE,
    "durable/reserve",
    "durable/compacted.tmp",
];

/// Suffixes of the databases' staging and reserve files.
const SUFFIXES: [&str; 3] = [".redb.new", ".redb.stamp.new", ".redb.reserve"];

/// Returns whether a path, relative to the data directory, is a lock, a temporary file or reserved space. A backup
/// includes everything else.
pub fn is_transient(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_top_level = path.parent() == Some(Path::new(""));
    NAMES.iter().any(|transient| path == Path::new(transient))
        || is_top_level && SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
        || name.starts_with(".macula-") && name.ends_with(".tmp")
}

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
    fn names_that_users_choose_are_not_mistaken_for_temporary_files() {
        for path in ["lock", "state.redb.reserve", "groups.redb.stamp.new", "mesh/.macula-01.tmp"] {
            assert!(is_transient(Path::new(path)), "{path}");
        }
        for path in ["links/lock", "links/a.redb.new", "state.blobs/com.tmp", "users.new", "state.redb"] {
            assert!(!is_transient(Path::new(path)), "{path}");
        }
    }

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
