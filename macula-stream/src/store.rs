//! A node's log of durable messages.
//!
//! One append-only log holds the outbox and the queues of local subscriptions. Each entry is written once and
//! tagged with its *readers*, one per durable subscription that it matches. A reader for a remote subscription
//! is drained by a forwarder, and one for a local subscription by its consumer.
//!
//! ```text
//!   publish, receive ─▶ Ledger ── Commit ──▶ Files ─▶ Disk
//!                         ▲ acknowledge        │
//!                         └──── readers ◀──────┘ entries that have left memory
//! ```
//!
//! The log also records subscriptions and cursors, so a single sync covers both a message and its deduplication
//! state. Changes made while a sync is in progress are batched into the next one (group commit).
//!
//! The log is synced only when a publisher or a peer waits for that, or when a backlog is a second old. If the
//! subscribers answer promptly, the kernel decides when a write reaches the disk, and a message that is only for
//! gateways, or for the servers of a site, is [not written at all](unlogged).
//!
//! The log is not a redb table, because a B-tree rewrites several pages per commit, which wears out an SD
//! card. Here a message costs its own size in writes.

mod admission;
mod buffer;
mod commit;
mod disk;
mod files;
mod frame;
mod ids;
mod ledger;
mod losses;
mod memory;
mod read;
mod record;
mod recover;
mod renames;
mod repeats;
mod rescue;
mod shares;
mod space;
mod state;
mod tally;
mod unlogged;

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use macula_proto::UnixMillis;
use macula_transport::disk_writes;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::sync::Notify;

pub(crate) use self::disk::{Directory, Disk};
use self::files::Files;
pub(crate) use self::ids::{IdHash, hash_id};
pub(crate) use self::ledger::{CAUGHT_UP_KEY, COMPARED_KEY, IDLE_SAVE_SECS, Ledger, TIMELINE_KEY};
pub use self::losses::LossJournal;
pub(crate) use self::losses::StoredLoss;
pub use self::memory::MemoryDisk;
pub(crate) use self::read::Position;
pub(crate) use self::record::{
    Barrier, Claims, Destination, Entry, Offset, Origin, Reader, ReaderId, Successor, Tally, node_key,
};
pub use self::renames::RenamedSite;
pub(crate) use self::renames::Renames;
pub(crate) use self::space::Refusal;
pub(crate) use self::state::{PROMPT, RUNS_MAX};
use crate::config::Limits;
use crate::{DurableError, DurableMetrics};

/// Delay before a failed write is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(crate) struct Store {
    /// Must be locked before `ledger`, and only on a blocking thread.
    files: Mutex<Files>,
    ledger: Mutex<Ledger>,
    /// Wakes the writer.
    work: Notify,
    /// Notifies all waiters after each commit and acknowledgement.
    progress: Notify,
    /// Wakeup signal for each reader with an attached forwarder or consumer.
    signals: Mutex<BTreeMap<ReaderId, Arc<Notify>>>,
    /// Whether a consumer has acknowledged messages since the last tick.
    has_acknowledgements: AtomicBool,
    is_closed: AtomicBool,
    runtime: Handle,
}

impl Store {
    /// Recovers the log. Blocks on the disk, and must be called within a runtime.
    pub(crate) fn open(disk: Box<dyn Disk>, limits: Limits, metrics: DurableMetrics) -> io::Result<Self> {
        let free_bytes = disk.free_bytes();
        let recovered = recover::recover(disk)?;
        let mut ledger = Ledger::new(recovered.state, recovered.can_append, limits, rand::random(), metrics);
        ledger.set_free_bytes(free_bytes);
        Ok(Self {
            files: Mutex::new(recovered.files),
            ledger: Mutex::new(ledger),
            work: Notify::new(),
            progress: Notify::new(),
            signals: Mutex::default(),
            has_acknowledgements: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            runtime: Handle::current(),
        })
    }

    /// Locks the ledger. Call [`wake_writer`](Self::wake_writer) after changing it.
    pub(crate) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock()
    }

    pub(crate) fn wake_writer(&self) {
        self.work.notify_one();
    }

    /// Removes the entries up to `offset` from a reader's queue; see [`Ledger::advance`].
    pub(crate) fn acknowledge(&self, reader: ReaderId, offset: Offset, next_stored_at: u64) -> u64 {
        let mut ledger = self.ledger();
        // An unlogged entry is mostly on disk because it was in flight during a sync. Another sync would catch the next one.
        let was_unlogged =
            ledger.reader(reader).is_some_and(|it| it.progress.cursor.index >= ledger.last_unheld);
        let messages = ledger.advance(reader, offset, next_stored_at);
        // A forwarder's cursor need not be persisted immediately, because the peer discards duplicates.
        if let Some(local) = ledger.reader(reader).map(|it| &it.destination).filter(|it| it.is_local())
            && ledger.changed.contains(&reader)
        {
            match local.definition.is_proxy() {
                true if was_unlogged => {}
                true => ledger.sync_soon(),
                // The log skips the messages that it gets again.
                false if local.is_capture() => ledger.sync_soon(),
                false => self.has_acknowledgements.store(true, Relaxed),
            }
            self.wake_writer();
        }
        drop(ledger);
        self.progress.notify_waiters();
        messages
    }

    /// Waits until `check` returns a value, re-evaluating it after each commit and acknowledgement.
    pub(crate) async fn wait_for<T>(
        &self,
        mut check: impl FnMut(&Ledger) -> Option<T>,
    ) -> Result<T, DurableError> {
        loop {
            let progress = pin!(self.progress.notified());
            if let Some(value) = check(&self.ledger()) {
                return Ok(value);
            }
            if self.is_closed() {
                return Err(DurableError::Closed);
            }
            progress.await;
        }
    }

    /// Waits until all previous changes have been synced to disk.
    pub(crate) async fn sync(&self) -> Result<(), DurableError> {
        let mark = self.request_sync()?;
        self.wait_for_disk(|ledger| ledger.is_synced(mark)).await
    }

    /// Waits until the entry at `index` is on disk.
    pub(crate) async fn sync_entry(&self, index: u64) -> Result<(), DurableError> {
        if self.ledger().synced_index() < index {
            self.request_sync()?;
        }
        self.wait_for_disk(|ledger| ledger.synced_index() >= index).await
    }

    fn request_sync(&self) -> Result<buffer::Mark, DurableError> {
        let mut ledger = self.ledger();
        if let Some(failure) = ledger.failure() {
            return Err(DurableError::Storage(failure.into()));
        }
        self.wake_writer();
        Ok(ledger.request_sync())
    }

    async fn wait_for_disk(&self, is_synced: impl Fn(&Ledger) -> bool) -> Result<(), DurableError> {
        let outcome = |ledger: &Ledger| match ledger.failure() {
            _ if is_synced(ledger) => Some(Ok(())),
            Some(failure) => Some(Err(DurableError::Storage(failure.into()))),
            None => None,
        };
        self.wait_for(outcome).await?
    }

    pub(crate) fn set_limits(&self, limits: Limits) {
        self.ledger().limits = limits;
        self.progress.notify_waiters();
    }

    /// Registers `signal` to be notified of new entries for `reader`, replacing and waking any previous signal.
    pub(crate) fn attach(&self, reader: ReaderId, signal: &Arc<Notify>) {
        if let Some(previous) = self.signals.lock().insert(reader, signal.clone()) {
            previous.notify_one();
        }
    }

    pub(crate) fn detach(&self, reader: ReaderId, signal: &Arc<Notify>) {
        let mut signals = self.signals.lock();
        if signals.get(&reader).is_some_and(|attached| Arc::ptr_eq(attached, signal)) {
            signals.remove(&reader);
        }
    }

    /// Returns the signal that is attached to `reader`.
    pub(crate) fn signal(&self, reader: ReaderId) -> Option<Arc<Notify>> {
        self.signals.lock().get(&reader).cloned()
    }

    /// Wakes the forwarder or consumer attached to `reader`. Returns `false` if nothing is attached.
    pub(crate) fn wake_reader(&self, reader: ReaderId) -> bool {
        self.signals.lock().get(&reader).inspect(|signal| signal.notify_one()).is_some()
    }

    /// Runs maintenance tasks, and should be called once per second. If `is_sync_due` is set, any unsynced data
    /// is synced.
    pub(crate) fn tick(&self, now: UnixMillis, is_sync_due: bool) {
        let is_sync_due = self.has_acknowledgements.swap(false, Relaxed) || is_sync_due;
        self.ledger().tick(now, is_sync_due);
        self.wake_writer();
    }

    /// Runs the writer loop, which commits changes as they are logged. Never returns.
    pub(crate) async fn write_continuously(self: &Arc<Self>) {
        loop {
            self.work.notified().await;
            if !self.ledger().has_work() {
                continue;
            }
            if self.blocking(Self::commit).await.is_err() {
                tokio::time::sleep(RETRY_DELAY).await;
                self.wake_writer();
            }
        }
    }

    /// Syncs all changes and closes the store. Subsequent operations fail.
    pub(crate) async fn close(self: &Arc<Self>, now: UnixMillis) {
        let closed = self.blocking(move |store| {
            let mut ledger = store.ledger();
            ledger.save_losses(now);
            ledger.save_idle_times();
            ledger.request_sync();
            let has_changed = ledger.has_changed();
            drop(ledger);
            store.commit()?;
            if has_changed { store.files.lock().seal() } else { Ok(()) }
        });
        if let Err(error) = closed.await {
            tracing::warn!(%error, "could not save the last durable messages and acknowledgements");
        }
        self.abort();
    }

    /// Refuses further work and wakes all waiters, without writing anything.
    pub(crate) fn abort(&self) {
        self.is_closed.store(true, Relaxed);
        self.progress.notify_waiters();
        self.signals.lock().values().for_each(|signal| signal.notify_one());
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Relaxed)
    }

    /// Runs `work` while the files do not change. Blocks until the current write has finished.
    pub(crate) fn without_writes<R>(&self, work: impl FnOnce() -> R) -> R {
        let mut files = self.files.lock();
        // The caller relies on the files being only appended to.
        files.release_preallocation();
        work()
    }

    /// Performs the pending writes, deletions and compaction. Blocks on disk I/O.
    fn commit(&self) -> io::Result<()> {
        let mut files = self.files.lock();
        if std::mem::take(&mut self.ledger().space.wants_check) {
            let free_bytes = files.check_disk();
            self.ledger().set_free_bytes(free_bytes);
            self.progress.notify_waiters();
        }
        let Some(commit) = self.ledger().next_commit() else { return Ok(()) };
        let appended = files.append(commit.writes, commit.is_synced);
        // Delete even if the write failed, since this may free the space needed for the retry.
        self.ledger().space.wants_check |= !commit.obsolete.is_empty();
        files.delete(commit.obsolete);
        self.finish_commit(&appended, commit.mark, commit.is_synced);
        if appended.as_ref().is_err_and(is_out_of_space) {
            self.make_room(&mut files);
        }
        appended?;
        if let Some(compaction) = commit.compaction {
            match files.compact(&compaction) {
                Ok(Some(bytes)) => self.ledger().compacted(&compaction, bytes),
                Ok(None) => {}
                Err(error) => tracing::warn!(%error, "could not compact the log of durable messages"),
            }
        }
        Ok(())
    }

    /// Frees space on a full disk for the next attempt.
    fn make_room(&self, files: &mut Files) {
        let mut ledger = self.ledger();
        ledger.shrink_for_full_disk();
        let cursors = ledger.cursors();
        drop(ledger);
        match files.rescue(cursors) {
            Ok(Some((log_file, bytes))) => self.ledger().shrunk(log_file, bytes),
            Ok(None) => {}
            Err(error) => tracing::debug!(%error, "could not free delivered messages on a full disk"),
        }
    }

    fn finish_commit(&self, appended: &io::Result<()>, mark: buffer::Mark, is_synced: bool) {
        let mut ledger = self.ledger();
        let was_synced = ledger.synced_index();
        match appended {
            Ok(()) => {
                if ledger.failure.is_some() {
                    tracing::info!("durable messages are being stored again");
                }
                ledger.committed(mark, is_synced);
            }
            Err(error) => {
                if ledger.failure.replace(error.to_string()).is_none() {
                    tracing::warn!(%error, "cannot store durable messages; refusing them until the disk recovers");
                }
            }
        }
        let has_new_entries =
            |reader: &Reader| reader.destination.is_local() && reader.tail.index > was_synced;
        for (id, signal) in &*self.signals.lock() {
            if is_synced && ledger.reader(*id).is_some_and(has_new_entries) {
                signal.notify_one();
            }
        }
        drop(ledger);
        self.progress.notify_waiters();
    }

    /// Runs `work` on a blocking thread.
    pub(crate) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> Result<T, DurableError> {
        if self.is_closed() {
            return Err(DurableError::Closed);
        }
        let store = self.clone();
        match self.runtime.spawn_blocking(move || disk_writes::attribute("durable", || work(&store))).await {
            Ok(result) => result.map_err(|error| DurableError::Storage(error.to_string())),
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => Err(DurableError::Closed),
        }
    }
}

fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

#[cfg(test)]
#[path = "store/store_test.rs"]
mod tests;
