//! Detection of a store that may be a stale copy of itself, such as a backup or a machine image.
//!
//! Each time the store is opened, it records the file's [generation](file_generation) and the current stamp (see
//! `stamp.rs`). If either does not match on the next open, every group in the store is marked as suspect until it is
//! forgotten or [trusted](super::LogStore::trust).
//!
//! A copy into a new file has a different generation, and a copy over an existing file is revealed by the
//! stamp. Renaming or moving a file within its file system changes neither. On file systems that report no
//! generation, only the stamp is checked.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use macula_files::sys::file_generation;
use parking_lot::Mutex;
use redb::{
    Database, Durability, ReadableDatabase as _, ReadableTable as _, TableDefinition, WriteTransaction,
};

use crate::journal::JournalPosition;
use crate::location::StoreLocation;
use crate::stamp::{self, AcceptedStamps, Stamp, Stamper};
use crate::tables::{SUSPECT_GROUPS, Tables, clear_suspicion, single};
use crate::{GroupId, StoreError, failure, found};

/// The [generation](file_generation) of the file.
const GENERATION: TableDefinition<'static, (), u64> = TableDefinition::new("birth");

/// The [`Stamp`]s that this file accepts, as encoded by [`AcceptedStamps::numbers`].
const STAMPS: TableDefinition<'static, (), [u64; 5]> = TableDefinition::new("stamps");

/// The groups whose stored data may lack acknowledged writes.
#[derive(Debug, Default)]
pub(crate) struct SuspectGroups(Mutex<BTreeMap<GroupId, Arc<str>>>);

impl SuspectGroups {
    /// Checks a newly opened store whose journal ends at `end`, and records any new suspect groups. The
    /// writer must use the returned [`Stamper`].
    #[allow(clippy::disallowed_methods, reason = "the random number is only an identifier")]
    pub(crate) fn find(
        tables: &Tables,
        location: &StoreLocation,
        end: JournalPosition,
    ) -> Result<(Self, Stamper), StoreError> {
        let database = tables.database()?;
        let metadata = read(&database)?;
        let actual = file_generation(&location.file);
        let stamp = stamp::find(&location.path);
        // Stores from the first release have no recorded generation.
        let is_other_file =
            actual.is_some() && metadata.generation.is_some() && actual != metadata.generation;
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
            note(transaction, actual)
        })?;
        Ok((Self(Mutex::new(suspect_groups)), Stamper::new(&location.path, stamps.opening)))
    }

    pub(crate) fn of(&self, group: GroupId) -> Option<Arc<str>> {
        self.0.lock().get(&group).cloned()
    }

    /// Removes a group from the in-memory set of suspect groups.
    pub(crate) fn forget(&self, group: GroupId) {
        self.0.lock().remove(&group);
    }

    pub(crate) fn trust(&self, tables: &Tables, group: GroupId) -> Result<(), StoreError> {
        let database = tables.database()?;
        write(&database, |transaction| clear_suspicion(transaction, group))?;
        self.forget(group);
        Ok(())
    }
}

/// Records the generation in a file that this process wrote. This must precede the final rename, or the
/// file would look like a copy after a crash.
pub(crate) fn record_generation(file: &Path, database: &Database) -> Result<(), StoreError> {
    write(database, |transaction| note(transaction, file_generation(file)))
}

fn note(transaction: &WriteTransaction, generation: Option<u64>) -> Result<(), StoreError> {
    let Some(generation) = generation else { return Ok(()) };
    transaction.open_table(GENERATION).map_err(failure)?.insert((), generation).map(drop).map_err(failure)
}

/// The metadata recorded in a store.
struct StoreMetadata {
    generation: Option<u64>,
    stamps: AcceptedStamps,
    suspect_groups: BTreeMap<GroupId, Arc<str>>,
}

fn read(database: &Database) -> Result<StoreMetadata, StoreError> {
    let transaction = database.begin_read().map_err(failure)?;
    let generation = single(&transaction, GENERATION)?;
    let stamps = single(&transaction, STAMPS)?.map(AcceptedStamps::of);
    let mut suspect_groups = BTreeMap::new();
    if let Some(table) = found(transaction.open_table(SUSPECT_GROUPS))? {
        for row in table.iter().map_err(failure)? {
            let (group, why) = row.map_err(failure)?;
            suspect_groups.insert(GroupId(group.value()), why.value().into());
        }
    }
    Ok(StoreMetadata { generation, stamps: stamps.unwrap_or_default(), suspect_groups })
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
