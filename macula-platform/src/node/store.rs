//! The store of a node's groups.

use std::path::Path;
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use tokio::runtime::Handle;

use crate::consensus::{Batch, GroupId, LogStore, PackedReader, RedbStore, Slot, StoreError};

type Entries = Result<Vec<(u64, Bytes)>, StoreError>;

/// A [`RedbStore`] that also works while tokio's clock is paused.
///
/// A paused clock skips ahead whenever the runtime is idle, and the runtime cannot see that the store's writer
/// thread is busy. Every write would then appear to take until the next timeout.
#[derive(Debug)]
pub struct NodeStore {
    store: Arc<RedbStore>,
    holds_clock: bool,
}

impl NodeStore {
    /// Wraps `store`. With `holds_clock`, a paused clock does not advance while a caller waits for a write.
    pub const fn new(store: Arc<RedbStore>, holds_clock: bool) -> Self {
        Self { store, holds_clock }
    }
}

impl LogStore for NodeStore {
    fn write(&self, mut batch: Batch) -> Result<(), StoreError> {
        if self.holds_clock
            && let Ok(runtime) = Handle::try_current()
            && let Some(done) = batch.done.take()
        {
            // Tokio does not advance the clock while a blocking task runs. This one ends with the callback.
            let (pending, finished) = mpsc::sync_channel::<()>(0);
            runtime.spawn_blocking(move || finished.recv());
            // The store would otherwise delay the batch, and so the clock, in real time.
            batch.urgent = true;
            batch.done = Some(Box::new(move |result| {
                done(result);
                drop(pending);
            }));
        }
        self.store.write(batch)
    }

    fn begin(&self, group: GroupId) -> Result<(), StoreError> {
        self.store.begin(group)
    }

    fn failure(&self) -> Option<StoreError> {
        self.store.failure()
    }

    fn doubt(&self, group: GroupId) -> Option<Arc<str>> {
        self.store.doubt(group)
    }

    fn is_questioned(&self) -> bool {
        self.store.is_questioned()
    }

    fn trust(&self, group: GroupId) -> Result<(), StoreError> {
        self.store.trust(group)
    }

    fn path(&self) -> Option<&Path> {
        self.store.path()
    }

    fn damage(&self, group: GroupId) -> Option<StoreError> {
        self.store.damage(group)
    }

    fn replace(&self, parts: Vec<(GroupId, Bytes)>) -> Result<String, StoreError> {
        self.store.replace(parts)
    }

    fn free_bytes(&self) -> Option<u64> {
        self.store.free_bytes()
    }

    fn is_disk_full(&self) -> bool {
        self.store.is_disk_full()
    }

    fn readable(&self) -> impl Future<Output = ()> + Send {
        self.store.readable()
    }

    fn room(&self) -> impl Future<Output = ()> + Send {
        self.store.room()
    }

    fn end(&self) -> impl Future<Output = ()> + Send {
        self.store.end()
    }

    fn slot(&self, group: GroupId, slot: Slot) -> Result<Option<Bytes>, StoreError> {
        self.store.slot(group, slot)
    }

    fn bounds(&self, group: GroupId) -> Result<Option<(u64, u64)>, StoreError> {
        self.store.bounds(group)
    }

    fn entries(&self, group: GroupId, from: u64, end: u64, bytes_max: usize) -> Entries {
        self.store.entries(group, from, end, bytes_max)
    }

    fn log_entries(&self, group: GroupId, log: u128, from: u64, end: u64, bytes_max: usize) -> Entries {
        self.store.log_entries(group, log, from, end, bytes_max)
    }

    fn packs_logs(&self) -> bool {
        self.store.packs_logs()
    }

    fn with_packed(&self, group: GroupId, log: u128, read: PackedReader<'_>) -> Result<(), StoreError> {
        self.store.with_packed(group, log, read)
    }

    fn logs(&self, group: GroupId) -> Result<Vec<u128>, StoreError> {
        self.store.logs(group)
    }

    fn groups(&self) -> Result<Vec<(GroupId, Bytes)>, StoreError> {
        self.store.groups()
    }
}
