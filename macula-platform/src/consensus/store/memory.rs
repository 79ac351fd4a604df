//! The store without a disk, for tests: it writes at once, and forgets what was not synced when the power goes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::memtable::{Memtable, RAFT_LOG};
use super::runs::Place;
use super::{Batch, Done, Entries, GroupId, LogStore, Slot, StoreError, StoreMetrics, Write, fitting};

/// What goes wrong with a [`MemoryStore`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryFaults {
    /// Every write from now on fails.
    pub fails: bool,
    /// Batches are said to be on the disk, and are not: what a store that skips the fsync does. Planted by tests, to see that
    /// they would notice.
    pub lies: bool,
    /// Writes take until this is over, and there is room for nothing more meanwhile: a disk that stalls.
    pub stalls: bool,
}

/// A store in memory, whose clones are the same store: it outlives the node that uses it, as a disk does.
///
/// Batches take effect as they are given, without a thread, so that a test under paused time goes on in order.
#[derive(Clone, Debug, Default)]
pub struct MemoryStore {
    inner: Arc<Mutex<Inner>>,
    metrics: StoreMetrics,
    /// A stall is over.
    works: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Inner {
    /// With everything that was written.
    now: Memtable,
    /// With what was synced.
    synced: Memtable,
    /// What `now` has and `synced` has not.
    unsynced: Vec<Batch>,
    faults: MemoryFaults,
    /// Groups that may be old copies.
    doubts: BTreeMap<GroupId, Arc<str>>,
    damage: Damage,
    /// How long a sync takes, one after the other.
    sync_time: Duration,
    is_syncing: bool,
    is_full: bool,
    /// Nothing can be read for a while.
    is_compacted: bool,
}

/// What bits that flipped have done.
#[derive(Debug, Default)]
struct Damage {
    /// Nothing can be read.
    is_total: bool,
    /// Entries of applications' logs cannot be read.
    is_in_logs: bool,
    /// The groups of which that was noticed.
    noticed: BTreeMap<GroupId, StoreError>,
    /// Where what was there before went: there is something.
    is_aside: bool,
}

impl Damage {
    fn error() -> StoreError {
        StoreError::Damaged("a bit flipped, as was asked for".into())
    }
}

impl MemoryStore {
    /// The power goes: what was not synced is gone.
    pub fn power_cut(&self) {
        let mut inner = self.inner.lock();
        inner.now = inner.synced.clone();
        inner.unsynced.clear();
    }

    /// Another store with what is on the disk at this moment: a backup, which is noticed to be one when it is used.
    #[cfg(test)]
    pub(crate) fn copy(&self) -> Self {
        let synced = self.inner.lock().synced.clone();
        let doubts = synced.groups().map(|(group, _)| (group, "a copy".into())).collect();
        let inner = Inner { now: synced.clone(), synced, doubts, ..Inner::default() };
        Self { inner: Arc::new(Mutex::new(inner)), ..Self::default() }
    }

    /// The same, as a machine's snapshot is: the store notices nothing.
    #[cfg(test)]
    pub(crate) fn snapshot(&self) -> Self {
        let copy = self.copy();
        copy.inner.lock().doubts.clear();
        copy
    }

    /// From now on nothing that is there can be read.
    #[cfg(test)]
    pub(crate) fn spoil(&self) {
        self.inner.lock().damage.is_total = true;
    }

    /// The same of entries of applications' logs alone.
    #[cfg(test)]
    pub(crate) fn spoil_logs(&self) {
        self.inner.lock().damage.is_in_logs = true;
    }

    /// Whether something was put aside.
    #[cfg(test)]
    pub(crate) fn has_aside(&self) -> bool {
        self.inner.lock().damage.is_aside
    }

    /// Nothing can be read until this is over.
    #[cfg(test)]
    pub(crate) fn set_compacted(&self, is_compacted: bool) {
        self.inner.lock().is_compacted = is_compacted;
        self.works.notify_waiters();
    }

    /// What is there, if it can be written to.
    fn whole(&self) -> Result<MutexGuard<'_, Inner>, StoreError> {
        let inner = self.inner.lock();
        if inner.damage.is_total { Err(Damage::error()) } else { Ok(inner) }
    }

    /// The same, if it can be read.
    fn read(&self) -> Result<MutexGuard<'_, Inner>, StoreError> {
        let inner = self.whole()?;
        if inner.is_compacted { Err(StoreError::Failed("it is being compacted".into())) } else { Ok(inner) }
    }

    /// From now on these things go wrong.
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

    /// From now on each sync takes so long, as on a memory card. Needs a tokio runtime then.
    pub fn set_sync_time(&self, sync_time: Duration) {
        self.inner.lock().sync_time = sync_time;
    }

    /// From now on the disk says that it is full, and takes all the same what it gets.
    pub fn set_full(&self, is_full: bool) {
        self.inner.lock().is_full = is_full;
    }

    /// Syncs until nobody waits for it. What comes meanwhile is part of the next sync.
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
                // The power may have gone meanwhile.
                let begun = begun.min(inner.unsynced.len());
                let later = inner.unsynced.split_off(begun);
                let done = inner.sync(&self.metrics);
                inner.unsynced = later;
                done
            };
            done.into_iter().for_each(|done| done(Ok(())));
        }
    }

    /// What was counted.
    pub const fn metrics(&self) -> &StoreMetrics {
        &self.metrics
    }
}

impl Inner {
    /// Makes durable what was written, or says so. Returns who is to be told.
    fn sync(&mut self, metrics: &StoreMetrics) -> Vec<Done> {
        let batches = std::mem::take(&mut self.unsynced);
        if !self.faults.lies {
            batches.iter().for_each(|batch| self.synced.take((batch.group, batch.writes.clone())));
            metrics.syncs.inc();
        }
        batches.into_iter().filter_map(|batch| batch.done).collect()
    }

    fn entries(&self, place: Place, asked: Range<u64>, bytes_max: usize) -> Entries {
        fitting(self.now.page(place, asked, bytes_max).over(std::iter::empty()), bytes_max)
    }
}

impl LogStore for MemoryStore {
    /// Nothing to open: it works again when its faults are over.
    fn begin(&self, _group: GroupId) -> Result<(), StoreError> {
        Ok(())
    }

    fn doubt(&self, group: GroupId) -> Option<Arc<str>> {
        self.inner.lock().doubts.get(&group).cloned()
    }

    fn trust(&self, group: GroupId) -> Result<(), StoreError> {
        self.inner.lock().doubts.remove(&group);
        Ok(())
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
            return Err(StoreError::Lost("something is aside already".into()));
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
                return Err(StoreError::Failed("a fault that was asked for".into()));
            }
            let urgent = batch.urgent;
            if batch.writes.contains(&Write::Forget) {
                inner.doubts.remove(&batch.group);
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
                    tokio::spawn(self.clone().sync_slowly());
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
        Ok(self.read()?.now.bounds(Place { group, log: RAFT_LOG }))
    }

    fn entries(&self, group: GroupId, from: u64, end: u64, bytes_max: usize) -> Entries {
        self.read()?.entries(Place { group, log: RAFT_LOG }, from..end.max(from), bytes_max)
    }

    fn log_entries(&self, group: GroupId, log: u128, from: u64, end: u64, bytes_max: usize) -> Entries {
        let mut inner = self.read()?;
        if inner.damage.is_in_logs {
            inner.damage.noticed.insert(group, Damage::error());
            return Err(Damage::error());
        }
        inner.entries(Place { group, log }, from..end.max(from), bytes_max)
    }

    fn logs(&self, group: GroupId) -> Result<Vec<u128>, StoreError> {
        let inner = self.read()?;
        let now = &inner.now;
        let has_entries = |log: &u128| *log != RAFT_LOG && now.bounds(Place { group, log: *log }).is_some();
        Ok(now.logs(group).into_iter().filter(has_entries).collect())
    }

    fn groups(&self) -> Result<Vec<(GroupId, Bytes)>, StoreError> {
        let inner = self.read()?;
        let parts = inner.now.groups().filter_map(|(group, delta)| Some((group, delta.slot(Slot::Part)??)));
        Ok(parts.collect())
    }
}
