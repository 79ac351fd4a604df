//! A new store in the place of one that cannot be read. What was there stays beside it.
//!
//! ```text
//!   groups.redb          ──▶ groups.redb.damaged             one at a time: a disk that does it twice is for people to look at
//!   groups.redb.journal  ──▶ groups.redb.damaged.journal
//!   groups.redb.new      ──▶ groups.redb                     whole before anything was moved
//! ```
//!
//! After a crash in the middle there is no `groups.redb`, while `groups.redb.made` says that there was one: it is as lost as before, and the
//! same is done again.

use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::doubt::note_birth;
use super::file::{JOURNAL, NEW, note_made, refused};
use super::tables::{Tables, builder};
use super::{GroupId, Slot, StoreError, StoreOptions, Write, stamp};
use crate::storage::{beside, sync_folder};

/// Where the damaged store goes.
const ASIDE: &str = ".damaged";

/// Behind the reason why a file cannot be opened: it is none that a store has written.
pub(super) const NO_STORE: &str = "; it is damaged, or something else than a store";

/// The same of a journal that is missing.
pub(super) const NO_JOURNAL: &str = "; it has the end of what was acknowledged";

/// What reasons say if something cannot be read again: those of this store, of redb, of a file that is cut short, and of the system if a disk
/// has lost a sector (EIO).
const DAMAGES: [&str; 5] =
    [NO_STORE, NO_JOURNAL, "DB corrupted", "failed to fill whole buffer", "(os error 5)"];

pub(super) fn tells_damage(cause: &str) -> bool {
    DAMAGES.iter().any(|damage| cause.contains(damage))
}

/// Where the files of a store go, and from where.
fn moves(path: &Path) -> [(PathBuf, PathBuf); 2] {
    let aside = beside(path, ASIDE);
    // The journal last: while it is there without the store, nobody takes the store for a new one.
    let journals = (beside(path, JOURNAL), beside(&aside, JOURNAL));
    [(path.to_owned(), aside), journals]
}

/// Whether there is a place for the files.
///
/// # Errors
/// [`StoreError::Lost`] if something is there already.
pub(super) fn has_place(path: &Path) -> Result<(), StoreError> {
    let is_taken = moves(path).iter().any(|(from, to)| from.exists() && to.exists());
    if !is_taken {
        return Ok(());
    }
    let aside = beside(path, ASIDE);
    let aside = aside.display();
    let text = format!(
        "its files were damaged before, and the old ones are still there: check the disk, then remove them with `rm {aside}*`"
    );
    Err(StoreError::Lost(text.into()))
}

/// Makes a whole store with these parts, which needs no journal yet, under another name. On a full disk nothing has changed then.
pub(super) fn make(
    path: &Path,
    options: StoreOptions,
    parts: Vec<(GroupId, Bytes)>,
) -> Result<(), StoreError> {
    let new = beside(path, NEW);
    // An earlier try may have left something.
    let _ = fs::remove_file(&new);
    let made = || {
        let tables = Tables::new(builder(options).create(&new).map_err(|cause| refused(&new, &cause))?);
        tables.take(parts.into_iter().map(|(group, part)| (group, vec![Write::Set(Slot::Part, part)])));
        tables.settle(&tables.freeze(), None)?;
        let database = tables.database()?;
        note_birth(&new, &database)
    };
    made().inspect_err(|_| {
        // It takes room that others need.
        let _ = fs::remove_file(&new);
    })
}

/// Puts the store that was [made](make) in the place of what is there, which nobody uses, and returns where that is.
pub(super) fn exchange(path: &Path) -> Result<PathBuf, StoreError> {
    let exchanged = note_made(path).and_then(|()| {
        for (from, to) in moves(path).iter().filter(|(from, _)| from.exists()) {
            fs::rename(from, to)?;
        }
        stamp::remove(path)?;
        fs::rename(beside(path, NEW), path)?;
        sync_folder(path)
    });
    exchanged.map_err(|cause| refused(path, &cause))?;
    Ok(beside(path, ASIDE))
}
