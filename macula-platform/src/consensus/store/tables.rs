//! What is kept, as it is read: tables of one redb file, and what they do not have yet.
//!
//! ```text
//!   in the journal ──▶ memtable ── a checkpoint, of all that was there when it began ──▶ redb's file
//! ```
//!
//! Whoever reads looks at both, and so sees all that was acknowledged, and waits for no disk that is written to. What comes while a checkpoint is
//! under way is noted twice, and all else forgotten after it: checkpoints take seconds on a slow disk, and the journal goes on meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use redb::{
    Builder, CompactionError, Database, Durability, ReadTransaction, ReadableDatabase as _,
    ReadableTable as _, TableDefinition, TableError, TableHandle as _, Value, WriteTransaction,
};

use super::frame::{open, seal};
use super::journal::Start;
use super::memtable::{Memtable, RAFT_LOG};
use super::record::Changes;
use super::runs::{Place, RUNS};
use super::writer::now;
use super::{Entries, GroupId, Slot, StoreError, StoreOptions, doubt, fitting};

const SLOTS: TableDefinition<'static, (u128, u8), &'static [u8]> = TableDefinition::new("slots");

/// From where on the journal has what is missing here; empty if nothing is missing.
const START: TableDefinition<'static, (), (u64, u64)> = TableDefinition::new("journal_start");

/// Of the record that [`START`] names, if it was on the disk before it was named: the same two numbers, and how long the journal's file is.
/// Stores of the first release have no such table.
const START_KEPT: TableDefinition<'static, (), (u64, u64, u64)> = TableDefinition::new("journal_start_kept");

/// A table that stores had before, with rows that are not read any more.
const OUTDATED: &str = "raft_log";

/// Who reads waits so long while the file is compacted.
const COMPACTED_SOON: Duration = Duration::from_millis(500);

/// So many times as long as compacting took, there is none again.
const COMPACTION_PAUSE: u32 = if cfg!(test) { 1 } else { 4 };

#[derive(Debug)]
pub(super) struct Tables {
    /// Nobody has it while it is compacted.
    database: RwLock<Database>,
    gaps: Mutex<Gaps>,
    unsettled: Mutex<Unsettled>,
    /// Why nothing may be written any more. A sync that failed is never tried again.
    pub failed: OnceLock<StoreError>,
}

/// Room in the file that redb keeps for itself once rows are removed.
#[derive(Debug)]
struct Gaps {
    /// There may be some.
    are_there: bool,
    /// The file is not compacted before.
    left_until: Instant,
}

/// What is on the disk, and not in redb yet.
#[derive(Debug, Default)]
struct Unsettled {
    all: Memtable,
    /// Of that, what came since the last checkpoint began, while it is under way.
    since: Option<Memtable>,
}

pub(super) fn builder(options: StoreOptions) -> Builder {
    let mut builder = Builder::new();
    builder.set_cache_size(options.cache_bytes);
    builder
}

pub(super) fn failure(cause: impl std::fmt::Display) -> StoreError {
    StoreError::Failed(cause.to_string().into())
}

/// A table, unless the store is of an earlier version, or new, and does not have it.
pub(super) fn found<T>(table: Result<T, TableError>) -> Result<Option<T>, StoreError> {
    match table {
        Err(TableError::TableDoesNotExist(_)) => Ok(None),
        table => table.map(Some).map_err(failure),
    }
}

/// The value of a table that has only one.
pub(super) fn single<V>(
    transaction: &ReadTransaction,
    table: TableDefinition<'_, (), V>,
) -> Result<Option<V>, StoreError>
where
    V: for<'a> Value<SelfType<'a> = V> + 'static,
{
    let Some(table) = found(transaction.open_table(table))? else { return Ok(None) };
    Ok(table.get(()).map_err(failure)?.map(|row| row.value()))
}

/// Writing.
impl Tables {
    pub(super) fn new(database: Database) -> Self {
        let gaps = Gaps { are_there: true, left_until: now() };
        let database = RwLock::new(database);
        let gaps = Mutex::new(gaps);
        Self { database, gaps, unsettled: Mutex::default(), failed: OnceLock::new() }
    }

    /// The file.
    ///
    /// # Errors
    /// [`StoreError::Failed`] while it is compacted for long.
    pub(super) fn database(&self) -> Result<RwLockReadGuard<'_, Database>, StoreError> {
        let database = self.database.try_read_for(COMPACTED_SOON);
        database.ok_or_else(|| {
            failure("the disk is full, and the file is being compacted: ask again in a moment")
        })
    }

    pub(super) fn is_compacted_now(&self) -> bool {
        self.database.is_locked_exclusive()
    }

    /// From where on the journal has to be read before anything else is done.
    pub(super) fn start(&self) -> Result<Option<Start>, StoreError> {
        let transaction = self.database()?.begin_read().map_err(failure)?;
        if transaction.list_tables().map_err(failure)?.any(|table| table.name() == OUTDATED) {
            return Err(failure("it was made by an earlier version, whose stores this one does not read"));
        }
        let Some((journal, number)) = single(&transaction, START)? else { return Ok(None) };
        // Another version may have gone on from there, and left what it does not know as it was.
        let of_start = single(&transaction, START_KEPT)?.filter(|kept| (kept.0, kept.1) == (journal, number));
        Ok(Some(Start { journal, number, file_bytes: of_start.map_or(0, |kept| kept.2) }))
    }

    /// Takes batches that are on the disk, or will be before anybody is told. Whoever reads from now on sees them.
    pub(super) fn take(&self, batches: impl Iterator<Item = Changes>) {
        let Unsettled { all, since } = &mut *self.unsettled.lock();
        for changes in batches {
            if let Some(since) = since {
                since.take(changes.clone());
            }
            all.take(changes);
        }
    }

    /// All that was taken up to now, for [`settle`](Self::settle), which has to be over before this is asked for again.
    pub(super) fn freeze(&self) -> Memtable {
        let mut unsettled = self.unsettled.lock();
        unsettled.since = Some(Memtable::default());
        unsettled.all.clone()
    }

    /// Puts on the disk what is frozen, and from where on the journal has more.
    pub(super) fn settle(&self, frozen: &Memtable, start: Option<Start>) -> Result<(), StoreError> {
        self.put(frozen, start).inspect_err(|error| self.fail(error))?;
        let done = {
            let Unsettled { all, since } = &mut *self.unsettled.lock();
            std::mem::replace(all, since.take().unwrap_or_default())
        };
        // Nobody has to wait until its memory is given back.
        drop(done);
        Ok(())
    }

    /// From now on nothing is written.
    pub(super) fn fail(&self, error: &StoreError) {
        if self.failed.set(error.clone()).is_ok() {
            tracing::error!(%error, "the store failed, and accepts no more writes");
        }
    }

    pub(super) fn is_worth_compacting(&self) -> bool {
        let gaps = self.gaps.lock();
        gaps.are_there && now() >= gaps.left_until && self.failed.get().is_none()
    }

    /// Gives back to the disk what removed rows have left. It takes as long as to read all others, and nobody reads meanwhile. Returns
    /// whether it could: somebody may be reading.
    pub(super) fn compact(&self, start: Start) -> bool {
        let begun = now();
        let compacted = match self.database.write().compact() {
            Err(CompactionError::TransactionInProgress) => return false,
            compacted => compacted.map_err(failure),
        };
        let took = begun.elapsed();
        tracing::debug!(?took, "the store's file was compacted, as the disk is full");
        *self.gaps.lock() = Gaps { are_there: false, left_until: now() + took * COMPACTION_PAUSE };
        // That the file is opened quickly after a crash needs another transaction.
        let recorded = compacted.and_then(|_| self.put(&Memtable::default(), Some(start)));
        recorded.inspect_err(|error| self.fail(error)).is_ok()
    }

    fn put(&self, changes: &Memtable, start: Option<Start>) -> Result<(), StoreError> {
        if changes.removes() {
            self.gaps.lock().are_there = true;
        }
        let database = self.database()?;
        let mut transaction = database.begin_write().map_err(failure)?;
        transaction.set_durability(Durability::Immediate).map_err(failure)?;
        // Opens after a crash without reading the whole file.
        transaction.set_quick_repair(true);
        put_all(&transaction, changes)?;
        {
            let mut table = transaction.open_table(START).map_err(failure)?;
            let mut kept = transaction.open_table(START_KEPT).map_err(failure)?;
            match start {
                Some(Start { journal, number, file_bytes }) => {
                    table.insert((), (journal, number)).map_err(failure)?;
                    kept.insert((), (journal, number, file_bytes)).map_err(failure)?;
                }
                None => drop(table.remove(()).map_err(failure)?),
            }
        }
        transaction.commit().map_err(failure)
    }
}

/// Reading.
impl Tables {
    /// What `found` says of the memtable, and the tables below it as they are at that moment.
    fn now<R>(&self, found: impl FnOnce(&Memtable) -> R) -> Result<(R, ReadTransaction), StoreError> {
        let database = self.database()?;
        let unsettled = self.unsettled.lock();
        Ok((found(&unsettled.all), database.begin_read().map_err(failure)?))
    }

    pub(super) fn slot(&self, group: GroupId, slot: Slot) -> Result<Option<Bytes>, StoreError> {
        let (above, below) = self.now(|memtable| memtable.slot(group, slot))?;
        if let Some(value) = above {
            return Ok(value);
        }
        let table = below.open_table(SLOTS).map_err(failure)?;
        let value = table.get((group.0, slot as u8)).map_err(failure)?;
        value.map(|value| open(&slot_place(slot), value.value())).transpose()
    }

    /// The first and the last entry of a log.
    pub(super) fn bounds(&self, place: Place) -> Result<Option<(u64, u64)>, StoreError> {
        let Some((first, _)) = self.entries(place, 0..u64::MAX, 0)?.pop() else { return Ok(None) };
        let ((added, left), below) =
            self.now(|memtable| (memtable.bounds(place), memtable.page(place, 0..u64::MAX, 0).left))?;
        let below = place.last(&below.open_table(RUNS).map_err(failure)?, left)?;
        Ok(added.map(|(_, last)| last).max(below).map(|last| (first, last)))
    }

    /// Entries of a log, as many as fit, but one at least.
    pub(super) fn entries(&self, place: Place, asked: Range<u64>, bytes_max: usize) -> Entries {
        let (page, below) = self.now(|memtable| memtable.page(place, asked, bytes_max))?;
        let table = below.open_table(RUNS).map_err(failure)?;
        let below = place.entries(&table, page.left.clone())?;
        fitting(page.over(below), bytes_max)
    }

    /// The applications' logs of a group that have entries.
    pub(super) fn logs(&self, group: GroupId) -> Result<Vec<u128>, StoreError> {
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
        // Perhaps all that is below was trimmed.
        let mut kept = Vec::new();
        for log in logs {
            if self.bounds(Place { group, log })?.is_some() {
                kept.push(log);
            }
        }
        Ok(kept)
    }

    pub(super) fn groups(&self) -> Result<Vec<(GroupId, Bytes)>, StoreError> {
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
                groups.insert(GroupId(group), Some(open(&slot_place(Slot::Part), value.value())?));
            }
        }
        groups.extend(above);
        Ok(groups.into_iter().filter_map(|(group, part)| Some((group, part?))).collect())
    }
}

const fn slot_place(slot: Slot) -> [u64; 1] {
    [slot as u64]
}

/// Opens every table, so that nobody who reads has to expect that one is missing.
fn put_all(transaction: &WriteTransaction, changes: &Memtable) -> Result<(), StoreError> {
    let mut slots = transaction.open_table(SLOTS).map_err(failure)?;
    let mut runs = transaction.open_table(RUNS).map_err(failure)?;
    for (group, delta) in changes.groups() {
        if delta.forgets {
            slots.retain_in((group.0, 0)..=(group.0, u8::MAX), |_, _| false).map_err(failure)?;
            let all = (group.0, 0, 0)..=(group.0, u128::MAX, u64::MAX);
            runs.retain_in(all, |_, _| false).map_err(failure)?;
            doubt::remove(transaction, group)?;
        }
        for (slot, value) in delta.slots() {
            let sealed = seal(&[slot.into()], value);
            slots.insert((group.0, slot), sealed.as_slice()).map_err(failure)?;
        }
        for (log, span) in &delta.logs {
            Place { group, log: *log }.change(&mut runs, span)?;
        }
    }
    Ok(())
}

#[cfg(test)]
#[path = "tables_test.rs"]
mod tests;
