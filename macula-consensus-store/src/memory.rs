//! An in-memory store for tests, which can simulate power loss and disk faults.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::erase::boxed;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::memtable::{LogKey, Memtable, RAFT_LOG};
use crate::{Batch, Done, Entries, GroupId, LogStore, Slot, StoreError, StoreMetrics, Write, fitting};

/// Faults to inject into a [`MemoryStore`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryFaults {
    /// Every write fails.
    pub fails: bool,
    /// Batches are acknowledged without becoming durable, as if fsync were skipped. Tests use this to check
    /// that they would detect such a bug.
    pub lies: bool,
    /// The disk stalls: writes do not complete and [`LogStore::room`] waits until this is cleared.
    pub stalls: bool,
}

/// An in-memory [`LogStore`]. Clones share their data, so the store can outlive a node as a disk does.
///
/// Batches are applied on the caller's thread, which keeps tests with paused time deterministic.
#[derive(Clone, Debug, Default)]
pub struct MemoryStore {
    inner: Arc<Mutex<Inner>>,
    metrics: StoreMetrics,
    /// Notified when a stall or compaction ends.
    works: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Inner {
    /// State including all written batches.
    now: Memtable,
    /// State including only synced batches.
    synced: Memtable,
    /// Batches that are in `now` but not in `synced`.
    unsynced: Vec<Batch>,
    faults: MemoryFaults,
    /// Groups whose data may be stale.
    suspect_groups: BTreeMap<GroupId, Arc<str>>,
    damage: Damage,
    /// Duration of each sync. Syncs do not overlap.
    sync_time: Duration,
    is_syncing: bool,
    is_full: bool,
    free_bytes: Option<u64>,
    /// Whether a simulated compaction is blocking reads.
    is_compacted: bool,
}

/// Simulated corruption.
#[derive(Debug, Default)]
struct Damage {
    /// The whole store is unreadable.
    is_total: bool,
    /// Application log entries are unreadable.
    is_in_logs: bool,
    /// Groups for which a read has hit the corruption.
    noticed: BTreeMap<GroupId, StoreError>,
    /// The store has already been replaced once.
    is_aside: bool,
}

impl Damage {
    fn error() -> StoreError {
        StoreError::Damaged("a bit flipped (simulated)".into())
    }
}

impl MemoryStore {
    /// Simulates a power loss, discarding all unsynced batches.
    pub fn power_cut(&self) {
        let mut inner = self.inner.lock();
        inner.now = inner.synced.clone();
        inner.unsynced.clear();
    }

    /// Returns a copy of the synced data that is detected as stale, like a restored backup.
    #[cfg(feature = "testing")]
    #[doc(hidden)]
    pub fn copy(&self) -> Self {
        let synced = self.inner.lock().synced.clone();
        let suspect_groups = synced.groups().map(|(group, _)| (group, "a copy".into())).collect();
        let inner = Inner { now: synced.clone(), synced, suspect_groups, ..Inner::default() };
        Self { inner: Arc::new(Mutex::new(inner)), ..Self::default() }
    }

    /// Returns a copy of the synced data that is not detected as stale, like a virtual machine snapshot.
    #[cfg(feature = "testing")]
    #[doc(hidden)]
    pub fn snapshot(&self) -> Self {
        let copy = self.copy();
        copy.inner.lock().suspect_groups.clear();
        copy
    }

    /// Makes the whole store unreadable.
    #[cfg(feature = "testing")]
    #[doc(hidden)]
    pub fn spoil(&self) {
        self.inner.lock().damage.is_total = true;
    }

    /// Makes the entries of application logs unreadable.
    #[cfg(feature = "testing")]
    #[doc(hidden)]
    pub fn spoil_logs(&self) {
        self.inner.lock().damage.is_in_logs = true;
    }

    /// Returns whether the store has been replaced.
    #[cfg(feature = "testing")]
    #[doc(hidden)]
    pub fn has_aside(&self) -> bool {
        self.inner.lock().damage.is_aside
    }

    /// Starts or ends a simulated compaction, during which reads fail.
    #[cfg(feature = "testing")]
    #[doc(hidden)]
    pub fn set_compacted(&self, is_compacted: bool) {
        self.inner.lock().is_compacted = is_compacted;
        self.works.notify_waiters();
    }

    /// Locks the store for writing, unless it is corrupt.
    fn whole(&self) -> Result<MutexGuard<'_, Inner>, StoreError> {
        let inner = self.inner.lock();
        if inner.damage.is_total { Err(Damage::error()) } else { Ok(inner) }
    }

    /// Locks the store for reading, unless it is corrupt or being compacted.
    fn read(&self) -> Result<MutexGuard<'_, Inner>, StoreError> {
        let inner = self.whole()?;
        if inner.is_compacted { Err(StoreError::Failed("it is being compacted".into())) } else { Ok(inner) }
    }

    /// Sets the faults to inject from now on.
    pub fn set_faults(&self, faults: MemoryFaults) {
        let late = {
            let mut inner = self.inner.lock();
            let is_over = inner.faults.stalls && !faults.stalls;
            inner.faults = faults;
            if is_over { inner.sync(&self.metrics) } else { Vec::new() }
        };
        late.into_iter().for_each(|done| done(Ok(())));
        self.works.notify_waiters();
    }

    /// Sets the duration of each sync, to simulate a slow disk. A nonzero duration requires a Tokio runtime.
    pub fn set_sync_time(&self, sync_time: Duration) {
        self.inner.lock().sync_time = sync_time;
    }

    /// Sets the free space that the store reports.
    pub fn set_free_bytes(&self, bytes: u64) {
        self.inner.lock().free_bytes = Some(bytes);
    }

    /// Sets whether the store reports a full disk. It accepts writes either way.
    pub fn set_full(&self, is_full: bool) {
        self.inner.lock().is_full = is_full;
    }

    /// Syncs until no urgent batch remains. Batches that arrive during a sync belong to the next one.
    async fn sync_slowly(self) {
        loop {
            let (sync_time, begun) = {
                let mut inner = self.inner.lock();
                let begun = inner.unsynced.len();
                inner.is_syncing = inner.unsynced.iter().any(|batch| batch.urgent);
                if !inner.is_syncing {
                    return;
                }
                (inner.sync_time, begun)
            };
            tokio::time::sleep(sync_time).await;
            let done = {
                let mut inner = self.inner.lock();
                // A power cut may have discarded batches during the sleep.
                let begun = begun.min(inner.unsynced.len());
                let later = inner.unsynced.split_off(begun);
                let done = inner.sync(&self.metrics);
                inner.unsynced = later;
                done
            };
            done.into_iter().for_each(|done| done(Ok(())));
        }
    }

    /// Returns the store's metrics.
    pub const fn metrics(&self) -> &StoreMetrics {
        &self.metrics
    }
}

impl Inner {
    /// Makes the written batches durable, unless [`MemoryFaults::lies`] is set, and returns their callbacks.
    fn sync(&mut self, metrics: &StoreMetrics) -> Vec<Done> {
        let batches = std::mem::take(&mut self.unsynced);
        if !self.faults.lies {
            batches.iter().for_each(|batch| self.synced.take((batch.group, batch.writes.clone())));
            metrics.syncs.inc();
        }
        batches.into_iter().filter_map(|batch| batch.done).collect()
    }

    fn entries(&self, key: LogKey, range: Range<u64>, bytes_max: usize) -> Entries {
        fitting(self.now.page(key, range, bytes_max).over(std::iter::empty()), bytes_max)
    }
}

impl LogStore for MemoryStore {
    /// Does nothing, since the store recovers as soon as its faults are cleared.
    fn begin(&self, _group: GroupId) -> Result<(), StoreError> {
        Ok(())
    }

    fn doubt(&self, group: GroupId) -> Option<Arc<str>> {
        self.inner.lock().suspect_groups.get(&group).cloned()
    }

    fn trust(&self, group: GroupId) -> Result<(), StoreError> {
        self.inner.lock().suspect_groups.remove(&group);
        Ok(())
    }

    fn free_bytes(&self) -> Option<u64> {
        self.inner.lock().free_bytes
    }

    fn is_disk_full(&self) -> bool {
        self.inner.lock().is_full
    }

    async fn readable(&self) {
        loop {
            let works = self.works.notified();
            if !self.inner.lock().is_compacted {
                return;
            }
            works.await;
        }
    }

    async fn room(&self) {
        loop {
            let works = self.works.notified();
            if !self.inner.lock().faults.stalls {
                return;
            }
            works.await;
        }
    }

    fn damage(&self, group: GroupId) -> Option<StoreError> {
        self.inner.lock().damage.noticed.get(&group).cloned()
    }

    fn replace(&self, parts: Vec<(GroupId, Bytes)>) -> Result<String, StoreError> {
        let mut inner = self.inner.lock();
        if inner.damage.is_aside {
            return Err(StoreError::Lost("an earlier store was set aside already".into()));
        }
        let mut new = Memtable::default();
        parts.into_iter().for_each(|(group, part)| new.take((group, vec![Write::Set(Slot::Part, part)])));
        let damage = Damage { is_aside: true, ..Damage::default() };
        *inner = Inner { now: new.clone(), synced: new, damage, ..Inner::default() };
        Ok("another place".into())
    }

    fn write(&self, batch: Batch) -> Result<(), StoreError> {
        let synced = {
            let mut inner = self.whole()?;
            if inner.faults.fails {
                self.metrics.failures.inc();
                return Err(StoreError::Failed("fault injected by the test".into()));
            }
            let urgent = batch.urgent;
            if batch.writes.contains(&Write::Forget) {
                inner.suspect_groups.remove(&batch.group);
            }
            inner.now.take((batch.group, batch.writes.clone()));
            self.metrics.batches.inc();
            self.metrics.bytes.inc_by(batch.bytes() as u64);
            inner.unsynced.push(batch);
            if !urgent || inner.faults.stalls {
                Vec::new()
            } else if inner.sync_time.is_zero() {
                inner.sync(&self.metrics)
            } else {
                if !std::mem::replace(&mut inner.is_syncing, true) {
                    tokio::spawn(boxed(self.clone().sync_slowly()));
                }
                Vec::new()
            }
        };
        synced.into_iter().for_each(|done| done(Ok(())));
        Ok(())
    }

    fn slot(&self, group: GroupId, slot: Slot) -> Result<Option<Bytes>, StoreError> {
        Ok(self.read()?.now.slot(group, slot).flatten())
    }

    fn bounds(&self, group: GroupId) -> Result<Option<(u64, u64)>, StoreError> {
        Ok(self.read()?.now.bounds(LogKey { group, log: RAFT_LOG }))
    }

    fn entries(&self, group: GroupId, from: u64, end: u64, bytes_max: usize) -> Entries {
        self.read()?.entries(LogKey { group, log: RAFT_LOG }, from..end.max(from), bytes_max)
    }

    fn log_entries(&self, group: GroupId, log: u128, from: u64, end: u64, bytes_max: usize) -> Entries {
        let mut inner = self.read()?;
        if inner.damage.is_in_logs {
            inner.damage.noticed.insert(group, Damage::error());
            return Err(Damage::error());
        }
        inner.entries(LogKey { group, log }, from..end.max(from), bytes_max)
    }

    fn logs(&self, group: GroupId) -> Result<Vec<u128>, StoreError> {
        let inner = self.read()?;
        let now = &inner.now;
        let has_entries = |log: &u128| *log != RAFT_LOG && now.bounds(LogKey { group, log: *log }).is_some();
        Ok(now.logs(group).into_iter().filter(has_entries).collect())
    }

    fn groups(&self) -> Result<Vec<(GroupId, Bytes)>, StoreError> {
        let inner = self.read()?;
        let parts = inner.now.groups().filter_map(|(group, delta)| Some((group, delta.slot(Slot::Part)??)));
        Ok(parts.collect())
    }
}
