//! The readable state of the store: the tables of a redb file, overlaid with the memtable.
//!
//! ```text
//!   journal ──▶ memtable ── checkpoint ──▶ redb file
//! ```
//!
//! Reads merge both layers, so they see every acknowledged batch without waiting for disk writes. A
//! checkpoint can take seconds on a slow disk, and the journal continues meanwhile. Batches that arrive
//! during a checkpoint are also collected in a second memtable, which replaces the first afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_storage::Compactor;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use redb::{
    Database, Durability, ReadTransaction, ReadableDatabase as _, ReadableTable as _, TableDefinition,
    TableHandle as _, Value, WriteTransaction,
};

use crate::blocks::{BlockCache, PackedLog, Packer, Progress};
use crate::clock::now;
use crate::frame::{open, seal};
use crate::journal::JournalPosition;
use crate::memtable::{LogKey, Memtable, RAFT_LOG};
use crate::record::Changes;
use crate::runs::RUNS;
use crate::{Entries, GroupId, PackedReader, Slot, StoreError, failure, fitting, found};

/// Suspect groups, each with the reason.
pub(crate) const SUSPECT_GROUPS: TableDefinition<'static, u128, &'static str> =
    TableDefinition::new("doubts");

const SLOTS: TableDefinition<'static, (u128, u8), &'static [u8]> = TableDefinition::new("slots");

/// Journal id and record number at which to start replaying. Empty if the tables are complete.
const START: TableDefinition<'static, (), (u64, u64)> = TableDefinition::new("journal_start");

/// A copy of [`START`] plus the journal's file size, to show that the record was already durable. Stores from
/// the first release lack this table.
const DURABLE_START: TableDefinition<'static, (), (u64, u64, u64)> =
    TableDefinition::new("journal_start_kept");

/// Name of a table that only exists in an older, unsupported format.
const OUTDATED: &str = "raft_log";

/// Maximum time that a read waits for compaction to finish.
const COMPACTION_TIMEOUT: Duration = Duration::from_millis(500);

/// Minimum interval between compactions, as a multiple of the last one's duration.
const COMPACTION_INTERVAL_FACTOR: u32 = if cfg!(test) { 1 } else { 4 };

/// Size of the deleted blocks from which a further deletion does not wait.
const LARGE_DELETION_BYTES: u64 = 16 << 20;

#[derive(Debug)]
pub(crate) struct Tables {
    /// Locked exclusively during compaction.
    database: RwLock<Database>,
    fragmentation: Mutex<Fragmentation>,
    /// Locked after `database`.
    compactor: Mutex<Compactor>,
    unflushed: Mutex<Unflushed>,
    /// The outcome of the last checkpoint's work on blocks.
    packing: Mutex<Progress>,
    /// The error that stopped all writes. A failed sync is never retried.
    pub failed: OnceLock<StoreError>,
}

/// Tracks whether compaction could reclaim any space, which on a full disk is reason enough.
#[derive(Debug)]
struct Fragmentation {
    /// Whether rows may have been deleted since the last compaction.
    exist: bool,
    /// Earliest time for the next compaction.
    next_compaction: Instant,
}

/// Changes that are in the journal but not yet in redb.
#[derive(Debug, Default)]
struct Unflushed {
    all: Memtable,
    /// The changes that arrived since the running checkpoint started.
    since: Option<Memtable>,
    /// Replaced together with `all`, so that it has no block whose changes have left the memtable.
    blocks: Arc<BlockCache>,
    /// Whether a log's rules have changed since the last checkpoint began.
    has_new_rules: bool,
}

/// Reads the value of a single-row table.
pub(crate) fn single<V>(
    transaction: &ReadTransaction,
    table: TableDefinition<'_, (), V>,
) -> Result<Option<V>, StoreError>
where
    V: for<'a> Value<SelfType<'a> = V> + 'static,
{
    let Some(table) = found(transaction.open_table(table))? else { return Ok(None) };
    Ok(table.get(()).map_err(failure)?.map(|row| row.value()))
}

/// Write path.
impl Tables {
    /// Wraps the database at `path`, which is empty if it is not a file.
    pub(crate) fn new(database: Database, path: &Path) -> Self {
        let compactor = Mutex::new(Compactor::new(path));
        let fragmentation = Fragmentation { exist: true, next_compaction: now() };
        let database = RwLock::new(database);
        let fragmentation = Mutex::new(fragmentation);
        let (unflushed, packing) = Default::default();
        Self { database, fragmentation, compactor, unflushed, packing, failed: OnceLock::new() }
    }

    /// Returns the database.
    ///
    /// # Errors
    /// [`StoreError::Failed`] if compaction blocks it for longer than [`COMPACTION_TIMEOUT`].
    pub(crate) fn database(&self) -> Result<RwLockReadGuard<'_, Database>, StoreError> {
        let database = self.database.try_read_for(COMPACTION_TIMEOUT);
        database.ok_or_else(|| failure("the file is being compacted: try again in a moment"))
    }

    pub(crate) fn is_compacting(&self) -> bool {
        self.database.is_locked_exclusive()
    }

    /// Returns the position from which the journal must be replayed before the store is used.
    pub(crate) fn start(&self) -> Result<Option<JournalPosition>, StoreError> {
        let transaction = self.database()?.begin_read().map_err(failure)?;
        if transaction.list_tables().map_err(failure)?.any(|table| table.name() == OUTDATED) {
            return Err(failure(
                "it was created by an earlier version in a format that is no longer supported",
            ));
        }
        let Some((journal, number)) = single(&transaction, START)? else { return Ok(None) };
        // An older release may have advanced `START` without updating `DURABLE_START`.
        let of_start =
            single(&transaction, DURABLE_START)?.filter(|stored| (stored.0, stored.1) == (journal, number));
        Ok(Some(JournalPosition { journal, number, file_bytes: of_start.map_or(0, |stored| stored.2) }))
    }

    /// Adds batches to the memtable, making them visible to reads. They must be durable before they are
    /// acknowledged.
    pub(crate) fn take(&self, batches: impl Iterator<Item = Changes>) {
        let Unflushed { all, since, has_new_rules, .. } = &mut *self.unflushed.lock();
        for changes in batches {
            *has_new_rules |= changes.1.iter().any(crate::Write::changes_rules);
            if let Some(since) = since {
                since.take(changes.clone());
            }
            all.take(changes);
        }
    }

    /// Returns a copy of the memtable for [`flush`](Self::flush), which must finish before the next call.
    pub(crate) fn freeze(&self) -> Memtable {
        let mut unflushed = self.unflushed.lock();
        unflushed.since = Some(Memtable::default());
        unflushed.has_new_rules = false;
        unflushed.all.clone()
    }

    /// Durably writes the frozen changes together with the journal's new replay position.
    pub(crate) fn flush(&self, frozen: &Memtable, start: Option<JournalPosition>) -> Result<(), StoreError> {
        self.put(frozen, start).inspect_err(|error| self.fail(error))?;
        let done = {
            let Unflushed { all, since, blocks, .. } = &mut *self.unflushed.lock();
            (std::mem::replace(all, since.take().unwrap_or_default()), std::mem::take(blocks))
        };
        // Free the old memtable outside the lock.
        drop(done);
        Ok(())
    }

    /// Returns whether a checkpoint would delete entries because their log's rules have changed.
    pub(crate) fn has_new_rules(&self) -> bool {
        self.unflushed.lock().has_new_rules
    }

    /// Returns whether the last checkpoint has done only a part of a large change to blocks.
    pub(crate) fn is_packing(&self) -> bool {
        let has_new_rules = self.has_new_rules();
        let packing = self.packing.lock();
        !packing.unfinished.is_empty() || (has_new_rules && packing.freed_bytes >= LARGE_DELETION_BYTES)
    }

    /// Records a failure, which stops all further writes.
    pub(crate) fn fail(&self, error: &StoreError) {
        if self.failed.set(error.clone()).is_ok() {
            tracing::error!(%error, "the store failed and accepts no more writes");
        }
    }

    pub(crate) fn is_worth_compacting(&self, is_disk_full: bool) -> bool {
        let is_urgent = {
            let fragmentation = self.fragmentation.lock();
            is_disk_full && fragmentation.exist && now() >= fragmentation.next_compaction
        };
        let is_due =
            || self.database.try_read().is_some_and(|database| self.compactor.lock().is_due(&database));
        self.failed.get().is_none() && (is_urgent || is_due())
    }

    /// Compacts the file to return the space of deleted rows to the disk.
    ///
    /// This reads all remaining rows and blocks other reads. Returns `false` if it failed or a read
    /// transaction was open.
    pub(crate) fn compact(&self, start: JournalPosition) -> bool {
        let begun = now();
        let mut database = self.database.write();
        let compacted = self.compactor.lock().compact(&mut database).map_err(failure);
        drop(database);
        if matches!(compacted, Ok(false)) {
            return false;
        }
        let took = begun.elapsed();
        *self.fragmentation.lock() =
            Fragmentation { exist: false, next_compaction: now() + took * COMPACTION_INTERVAL_FACTOR };
        // redb's quick repair after a crash only works if another commit follows the compaction.
        let recorded = compacted.and_then(|_| self.put(&Memtable::default(), Some(start)));
        recorded.inspect_err(|error| self.fail(error)).is_ok()
    }

    fn put(&self, changes: &Memtable, start: Option<JournalPosition>) -> Result<(), StoreError> {
        let database = self.database()?;
        let mut transaction = database.begin_write().map_err(failure)?;
        transaction.set_durability(Durability::Immediate).map_err(failure)?;
        // Avoids a scan of the whole file when it is opened after a crash.
        transaction.set_quick_repair(true);
        put_all(&transaction, changes)?;
        let unfinished = self.packing.lock().unfinished.clone();
        let progress = Packer::run(&transaction, changes, &unfinished)?;
        let removes = changes.removes() || changes.has_rules() || !unfinished.is_empty();
        *self.packing.lock() = progress;
        self.fragmentation.lock().exist |= removes;
        {
            let mut table = transaction.open_table(START).map_err(failure)?;
            let mut stored = transaction.open_table(DURABLE_START).map_err(failure)?;
            match start {
                Some(JournalPosition { journal, number, file_bytes }) => {
                    table.insert((), (journal, number)).map_err(failure)?;
                    stored.insert((), (journal, number, file_bytes)).map_err(failure)?;
                }
                None => drop(table.remove(()).map_err(failure)?),
            }
        }
        transaction.commit().map_err(failure)?;
        if removes {
            self.compactor.lock().changed();
        }
        Ok(())
    }
}

/// Read path.
impl Tables {
    /// Queries the memtable and starts a read transaction that is consistent with the result.
    fn now<R>(&self, found: impl FnOnce(&Memtable) -> R) -> Result<(R, ReadTransaction), StoreError> {
        self.with_unflushed(|unflushed| found(&unflushed.all))
    }

    fn with_unflushed<R>(
        &self,
        found: impl FnOnce(&Unflushed) -> R,
    ) -> Result<(R, ReadTransaction), StoreError> {
        let database = self.database()?;
        let unflushed = self.unflushed.lock();
        Ok((found(&unflushed), database.begin_read().map_err(failure)?))
    }

    pub(crate) fn with_packed(&self, key: LogKey, read: PackedReader<'_>) -> Result<(), StoreError> {
        let ((added, cache), below) = self.with_unflushed(|it| (it.all.bounds(key), it.blocks.clone()))?;
        let Some(mut packed) = PackedLog::open(&below, key, cache)? else { return Ok(()) };
        packed.is_outdated = added.is_some_and(|(first, _)| first < packed.end());
        read(&packed)
    }

    pub(crate) fn slot(&self, group: GroupId, slot: Slot) -> Result<Option<Bytes>, StoreError> {
        let (above, below) = self.now(|memtable| memtable.slot(group, slot))?;
        if let Some(value) = above {
            return Ok(value);
        }
        let table = below.open_table(SLOTS).map_err(failure)?;
        let value = table.get((group.0, slot as u8)).map_err(failure)?;
        value.map(|value| open(&slot_key(slot), value.value())).transpose()
    }

    /// Returns the first and last index of a log.
    pub(crate) fn bounds(&self, key: LogKey) -> Result<Option<(u64, u64)>, StoreError> {
        let Some((first, _)) = self.entries(key, 0..u64::MAX, 0)?.pop() else { return Ok(None) };
        let ((added, left), below) =
            self.now(|memtable| (memtable.bounds(key), memtable.page(key, 0..u64::MAX, 0).left))?;
        let below = key.last(&below.open_table(RUNS).map_err(failure)?, left)?;
        Ok(added.map(|(_, last)| last).max(below).map(|last| (first, last)))
    }

    /// Returns the entries in `range` that fit in `bytes_max`, always including the first.
    pub(crate) fn entries(&self, key: LogKey, range: Range<u64>, bytes_max: usize) -> Entries {
        let ((page, cache), below) =
            self.with_unflushed(|it| (it.all.page(key, range, bytes_max), it.blocks.clone()))?;
        let packed = if key.log == RAFT_LOG { None } else { PackedLog::open(&below, key, cache)? };
        let packed = packed.iter().flat_map(|packed| packed.entries(page.left.clone()));
        let table = below.open_table(RUNS).map_err(failure)?;
        let recent = key.entries(&table, page.left.clone())?;
        fitting(page.over(packed.chain(recent)), bytes_max)
    }

    /// Returns the ids of the group's application logs that have entries.
    pub(crate) fn logs(&self, group: GroupId) -> Result<Vec<u128>, StoreError> {
        let (above, below) = self.now(|memtable| memtable.logs(group))?;
        let mut logs: BTreeSet<u128> = above.into_iter().collect();
        let table = below.open_table(RUNS).map_err(failure)?;
        let mut next = Some(0);
        while let Some(from) = next {
            let mut rows = table.range((group.0, from, 0)..(group.0, RAFT_LOG, 0)).map_err(failure)?;
            let found = rows.next().transpose().map_err(failure)?.map(|(row, _)| row.value().1);
            logs.extend(found);
            next = found.map(|log| log + 1);
        }
        logs.remove(&RAFT_LOG);
        // The memtable may have trimmed all of a log's stored entries.
        let mut stored = Vec::new();
        for log in logs {
            if self.bounds(LogKey { group, log })?.is_some() {
                stored.push(log);
            }
        }
        Ok(stored)
    }

    pub(crate) fn groups(&self) -> Result<Vec<(GroupId, Bytes)>, StoreError> {
        let parts = |memtable: &Memtable| -> Vec<_> {
            memtable.groups().filter_map(|(group, delta)| Some((group, delta.slot(Slot::Part)?))).collect()
        };
        let (above, below) = self.now(parts)?;
        let table = below.open_table(SLOTS).map_err(failure)?;
        let mut groups = BTreeMap::new();
        for item in table.iter().map_err(failure)? {
            let (key, value) = item.map_err(failure)?;
            let (group, slot) = key.value();
            if slot == Slot::Part as u8 {
                groups.insert(GroupId(group), Some(open(&slot_key(Slot::Part), value.value())?));
            }
        }
        groups.extend(above);
        Ok(groups.into_iter().filter_map(|(group, part)| Some((group, part?))).collect())
    }
}

const fn slot_key(slot: Slot) -> [u64; 1] {
    [slot as u64]
}

/// Writes the changes. Always creates both tables, so that reads can rely on their existence.
fn put_all(transaction: &WriteTransaction, changes: &Memtable) -> Result<(), StoreError> {
    let mut slots = transaction.open_table(SLOTS).map_err(failure)?;
    let mut runs = transaction.open_table(RUNS).map_err(failure)?;
    for (group, delta) in changes.groups() {
        if delta.is_cleared {
            slots.retain_in((group.0, 0)..=(group.0, u8::MAX), |_, _| false).map_err(failure)?;
            let all = (group.0, 0, 0)..=(group.0, u128::MAX, u64::MAX);
            runs.retain_in(all, |_, _| false).map_err(failure)?;
            clear_suspicion(transaction, group)?;
        }
        for (slot, value) in delta.slots() {
            let sealed = seal(&[slot.into()], value);
            slots.insert((group.0, slot), sealed.as_slice()).map_err(failure)?;
        }
        for (log, span) in &delta.logs {
            LogKey { group, log: *log }.change(&mut runs, span)?;
        }
    }
    Ok(())
}

/// Removes a group from the stored set of suspect groups.
pub(crate) fn clear_suspicion(transaction: &WriteTransaction, group: GroupId) -> Result<(), StoreError> {
    transaction.open_table(SUSPECT_GROUPS).map_err(failure)?.remove(group.0).map(drop).map_err(failure)
}
#[cfg(test)]
#[path = "tables_test.rs"]
mod tests;
