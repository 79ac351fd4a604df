//! Detection of a store that may be a stale copy of itself, such as a backup or a machine image.
//!
//! Each time the store is opened, it records the file's creation time and the current stamp (see `stamp.rs`).
//! If either does not match on the next open, every group in the store is marked as suspect until it is
//! forgotten or [trusted](super::LogStore::trust).
//!
//! A copy into a new file has a different creation time, and a copy over an existing file is revealed by the
//! stamp. Renaming or moving a file within its file system changes neither. On file systems without creation
//! times, only the stamp is checked.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use redb::{
    Database, Durability, ReadableDatabase as _, ReadableTable as _, TableDefinition, WriteTransaction,
};

use super::file::StoreLocation;
use super::journal::JournalPosition;
use super::stamp::{self, AcceptedStamps, Stamp, Stamper};
use super::tables::{Tables, failure, found, single};
use super::{GroupId, StoreError};

/// Creation time of the file, in nanoseconds since the Unix epoch.
const BIRTH: TableDefinition<'static, (), u64> = TableDefinition::new("birth");

/// The [`Stamp`]s that this file accepts, as encoded by [`AcceptedStamps::numbers`].
const STAMPS: TableDefinition<'static, (), [u64; 5]> = TableDefinition::new("stamps");

/// Suspect groups, each with the reason.
const SUSPECT_GROUPS: TableDefinition<'static, u128, &'static str> = TableDefinition::new("doubts");

/// The groups whose stored data may lack acknowledged writes.
#[derive(Debug, Default)]
pub(super) struct SuspectGroups(Mutex<BTreeMap<GroupId, Arc<str>>>);

impl SuspectGroups {
    /// Checks a newly opened store whose journal ends at `end`, and records any new suspect groups. The
    /// writer must use the returned [`Stamper`].
    #[allow(clippy::disallowed_methods, reason = "the random number is only an identifier")]
    pub(super) fn find(
        tables: &Tables,
        location: &StoreLocation,
        end: JournalPosition,
    ) -> Result<(Self, Stamper), StoreError> {
        let database = tables.database()?;
        let metadata = read(&database)?;
        let birth = birth(&location.file);
        let stamp = stamp::find(&location.path);
        // Stores from the first release have no recorded creation time.
        let is_other_file = birth.is_some() && metadata.birth.is_some() && birth != metadata.birth;
        let is_behind = stamp.is_some_and(|stamp| !metadata.stamps.covers(&stamp, end));
        let mut suspect_groups = metadata.suspect_groups;
        if (is_other_file || is_behind) && !location.is_own {
            let copied = if is_other_file { "is a copy" } else { "was copied over newer files" };
            let path = location.path.display();
            let why: Arc<str> =
                format!("{path} {copied}, and may lack entries that this node acknowledged").into();
            suspect_groups.extend(tables.groups()?.into_iter().map(|(group, _)| (group, why.clone())));
        }
        let before = stamp.map_or_else(Stamp::default, |found| found.stamp);
        let stamps = AcceptedStamps { before, opening: rand::random(), journal: end.journal };
        write(&database, |transaction| {
            let mut table = transaction.open_table(SUSPECT_GROUPS).map_err(failure)?;
            for (group, why) in &suspect_groups {
                table.insert(group.0, &**why).map_err(failure)?;
            }
            transaction.open_table(STAMPS).map_err(failure)?.insert((), stamps.numbers()).map_err(failure)?;
            note(transaction, birth)
        })?;
        Ok((Self(Mutex::new(suspect_groups)), Stamper::new(&location.path, stamps.opening)))
    }

    pub(super) fn of(&self, group: GroupId) -> Option<Arc<str>> {
        self.0.lock().get(&group).cloned()
    }

    /// Removes a group from the in-memory set of suspect groups.
    pub(super) fn forget(&self, group: GroupId) {
        self.0.lock().remove(&group);
    }

    pub(super) fn trust(&self, tables: &Tables, group: GroupId) -> Result<(), StoreError> {
        let database = tables.database()?;
        write(&database, |transaction| remove(transaction, group))?;
        self.forget(group);
        Ok(())
    }
}

/// Removes a group from the stored set of suspect groups.
pub(super) fn remove(transaction: &WriteTransaction, group: GroupId) -> Result<(), StoreError> {
    transaction.open_table(SUSPECT_GROUPS).map_err(failure)?.remove(group.0).map(drop).map_err(failure)
}

/// Records the creation time in a file that this process wrote. This must precede the final rename, or the
/// file would look like a copy after a crash.
pub(super) fn record_birth(file: &Path, database: &Database) -> Result<(), StoreError> {
    write(database, |transaction| note(transaction, birth(file)))
}

fn note(transaction: &WriteTransaction, birth: Option<u64>) -> Result<(), StoreError> {
    let Some(birth) = birth else { return Ok(()) };
    transaction.open_table(BIRTH).map_err(failure)?.insert((), birth).map(drop).map_err(failure)
}

fn birth(file: &Path) -> Option<u64> {
    stamp::birth(&fs::metadata(file).ok()?)
}

/// The metadata recorded in a store.
struct StoreMetadata {
    birth: Option<u64>,
    stamps: AcceptedStamps,
    suspect_groups: BTreeMap<GroupId, Arc<str>>,
}

fn read(database: &Database) -> Result<StoreMetadata, StoreError> {
    let transaction = database.begin_read().map_err(failure)?;
    let birth = single(&transaction, BIRTH)?;
    let stamps = single(&transaction, STAMPS)?.map(AcceptedStamps::of);
    let mut suspect_groups = BTreeMap::new();
    if let Some(table) = found(transaction.open_table(SUSPECT_GROUPS))? {
        for row in table.iter().map_err(failure)? {
            let (group, why) = row.map_err(failure)?;
            suspect_groups.insert(GroupId(group.value()), why.value().into());
        }
    }
    Ok(StoreMetadata { birth, stamps: stamps.unwrap_or_default(), suspect_groups })
}

fn write(
    database: &Database,
    change: impl FnOnce(&WriteTransaction) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let mut transaction = database.begin_write().map_err(failure)?;
    transaction.set_durability(Durability::Immediate).map_err(failure)?;
    transaction.set_quick_repair(true);
    change(&transaction)?;
    transaction.commit().map_err(failure)
}
