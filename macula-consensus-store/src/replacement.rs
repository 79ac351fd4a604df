//! Replacement of an unreadable store with a new one. The old files are retained under other names.
//!
//! ```text
//!   groups.redb          ──▶ groups.redb.damaged          only once: repeated damage needs an operator
//!   groups.redb.journal  ──▶ groups.redb.damaged.journal
//!   groups.redb.new      ──▶ groups.redb                  complete before anything is moved
//! ```
//!
//! A crash between the renames leaves `groups.redb.made` without `groups.redb`. The store then still counts
//! as lost, and the replacement is repeated.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use macula_storage::{
    UNREADABLE_CODES, commit_staged, discard_staged, quarantine_path, staging_path, with_suffix,
};

use crate::file::{NO_JOURNAL, NO_STORE, create_marker, open_error};
use crate::location::JOURNAL;
use crate::options::builder;
use crate::staleness::record_generation;
use crate::tables::Tables;
use crate::{GroupId, Slot, StoreError, StoreOptions, Write, stamp};

/// Message fragments that indicate permanent damage. They match the two hints defined in this module, redb's
/// corruption error and a truncated file.
const DAMAGE_PATTERNS: [&str; 4] = [NO_STORE, NO_JOURNAL, "DB corrupted", "failed to fill whole buffer"];

pub(crate) fn indicates_damage(cause: &str) -> bool {
    DAMAGE_PATTERNS.iter().any(|damage| cause.contains(damage))
        || UNREADABLE_CODES.iter().any(|code| cause.contains(&format!("(os error {code})")))
}

/// Returns the source and destination of each file to quarantine.
fn moves(path: &Path) -> [(PathBuf, PathBuf); 2] {
    let aside = quarantine_path(path);
    // The journal moves last, because its presence shows that a missing store was lost and is not new.
    let journals = (with_suffix(path, JOURNAL), with_suffix(&aside, JOURNAL));
    [(path.to_owned(), aside), journals]
}

/// Checks that the quarantine file names are unused.
///
/// # Errors
/// [`StoreError::Lost`] if an earlier quarantine still occupies them.
pub(crate) fn check_quarantine_is_free(path: &Path) -> Result<(), StoreError> {
    let is_taken = moves(path).iter().any(|(from, to)| from.exists() && to.exists());
    if !is_taken {
        return Ok(());
    }
    let aside = quarantine_path(path);
    let aside = aside.display();
    let text = format!(
        "the store was damaged before and its old files still exist: check the disk, then remove them with `rm {aside}*`"
    );
    Err(StoreError::Lost(text.into()))
}

/// Creates a complete store with the given membership records under the staging name. The new store needs no
/// journal yet. If the disk is full, nothing changes.
pub(crate) fn make(
    path: &Path,
    options: StoreOptions,
    parts: Vec<(GroupId, Bytes)>,
) -> Result<(), StoreError> {
    let new = staging_path(path);
    // Remove leftovers of an earlier attempt.
    discard_staged(path);
    let made = || {
        let database = builder(options).create(&new).map_err(|cause| open_error(&new, &cause))?;
        let tables = Tables::new(database, &new);
        tables.take(parts.into_iter().map(|(group, part)| (group, vec![Write::Set(Slot::Part, part)])));
        tables.flush(&tables.freeze(), None)?;
        let database = tables.database()?;
        record_generation(&new, &database)
    };
    made().inspect_err(|_| discard_staged(path))
}

/// Quarantines the current files, which must be closed, and installs the store that [`make`] created. Returns
/// the quarantine path.
pub(crate) fn exchange(path: &Path) -> Result<PathBuf, StoreError> {
    let exchanged = create_marker(path).and_then(|()| {
        for (from, to) in moves(path).iter().filter(|(from, _)| from.exists()) {
            macula_files::sys::rename(from, to)?;
        }
        stamp::remove(path)?;
        commit_staged(path)
    });
    exchanged.map_err(|cause| open_error(path, &cause))?;
    Ok(quarantine_path(path))
}
