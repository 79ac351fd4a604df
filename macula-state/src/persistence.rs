//! The task that writes changes to the disk.
//!
//! ```text
//!   unsaved changes, oldest first ──▶ one transaction ──▶ waiters are notified
//!        ▲                                  │ the write fails
//!        └──── requeued ◀───────────────────┘ waiters get the error, and the write is retried
//! ```
//!
//! A write is synced at once if a caller or a peer waits for that. Otherwise, the writes of `SYNC_DELAY` share a
//! sync, since each one costs at least a page. A steady stream of such changes also shares one write, because a file system
//! that sees a file change commits its own journal every few seconds.
//!
//! The handle of the write in progress is stored in the service rather than in the task, so that a restarted
//! task can resume waiting for it.
//!
//! If the file may have lost data, all objects are written to a new file, which then replaces it. Changes
//! made in the meantime are written afterwards as usual.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use macula_proto::{Backoff, Realm, report};
use macula_storage::Compactor;
use macula_transport::tasks::{Task, spawn_blocking};
use macula_transport::{Transport, disk_writes};
use tokio::time::{Instant, sleep, timeout};

use super::object::ObjectId;
use super::replica::Replica;
use super::service::{RealmState, SharedState};
use super::store::{Loaded, StateStoreError};
use crate::error::StateError;
use crate::outbox::Durability;
use crate::saved::{SaveNumber, Saved};

/// Delays before a failed write is retried. Retained values are refused until one succeeds.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(4));

/// Time after which a write is synced although nothing waits for it.
const SYNC_DELAY: Duration = Duration::from_secs(15);

/// Number of writes that nothing waits for, after which changes are collected until the next sync. One is regained in each
/// [`SYNC_DELAY`].
const BURST_WRITES_MAX: u32 = 256;

/// How long a caller waits for its change to reach the disk.
const SAVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The shorter timeout that applies while the disk is known to be failing.
const FAILING_SAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The persistence status of one realm.
#[derive(Clone, Debug, Default)]
pub(super) struct Progress {
    /// All changes up to this number are on disk.
    saved: SaveNumber,
    /// Writing has failed for the unsaved changes up to this number.
    refused: SaveNumber,
    /// The error that is currently preventing writes.
    pub(super) disk_error: Option<Arc<str>>,
}

/// The content of a write batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BatchKind {
    Changes(Durability),
    /// Changes that only remove data.
    Removals,
    /// One part of a full rewrite into a new file.
    Everything {
        is_last: bool,
    },
}

impl BatchKind {
    /// Returns whether this batch and all earlier ones are synced once it has been written.
    const fn syncs(self) -> bool {
        matches!(
            self,
            Self::Changes(Durability::Synced) | Self::Removals | Self::Everything { is_last: true }
        )
    }
}

type Changes = Vec<(Realm, Vec<Saved>)>;

/// One realm's write batch, with the sequence number up to which it makes changes durable.
type RealmBatch = Option<(SaveNumber, Vec<Saved>)>;

/// For each realm, the sequence number up to which a batch makes changes durable.
type SavedUpTo = Vec<(Realm, SaveNumber)>;

/// The state of the persistence task.
#[derive(Default)]
pub(super) struct Saving {
    in_flight: Option<PendingWrite>,
    rewrite: Option<Rewrite>,
    /// When the oldest write that has not been synced was completed.
    unsynced_since: Option<Instant>,
    /// The time at which all writes of a [burst](BURST_WRITES_MAX) have been regained.
    rested_at: Option<Instant>,
}

impl Saving {
    /// Accounts for changes that nothing waits for, and returns whether they should wait for the next sync.
    fn collects(&mut self) -> bool {
        let now = Instant::now();
        let rested_at = self.rested_at.map_or(now, |at| at.max(now));
        let is_steady = rested_at - now >= SYNC_DELAY * BURST_WRITES_MAX;
        // Even collected changes count, so that only a pause ends the collection.
        self.rested_at = Some((rested_at + SYNC_DELAY).min(now + SYNC_DELAY * (BURST_WRITES_MAX + 2)));
        is_steady && self.unsynced_since.get_or_insert(now).elapsed() < SYNC_DELAY
    }
}

/// A write in progress.
struct PendingWrite {
    changes: Arc<Changes>,
    until: SavedUpTo,
    kind: BatchKind,
    task: Task<Result<(), StateStoreError>>,
}

/// The progress of a full rewrite.
struct Rewrite {
    /// The realms that remain to be written, each with the last object written so far.
    missing: VecDeque<(Realm, Option<ObjectId>)>,
    until: SavedUpTo,
}

impl Rewrite {
    fn begin(realms: &BTreeMap<Realm, RealmState>) -> Self {
        let skip = |(realm, realm_state): (&Realm, &RealmState)| {
            (realm.clone(), realm_state.replica.lock().table.skip_unsaved())
        };
        // The new file must have the packed tombstones too.
        realms.values().for_each(|realm_state| realm_state.replica.lock().stop_packing());
        let missing = realms.keys().map(|realm| (realm.clone(), None)).collect();
        Self { missing, until: realms.iter().map(skip).collect() }
    }

    /// Returns the next batch, which is empty once all objects have been written.
    fn next(&mut self, realms: &BTreeMap<Realm, RealmState>) -> Changes {
        while let Some((realm, last)) = self.missing.front_mut() {
            let objects = realms
                .get(realm)
                .map(|realm_state| realm_state.replica.lock().table.copy_after(last.as_ref()));
            let objects = objects.unwrap_or_default();
            if let Some(object) = objects.last() {
                *last = Some(object.id.clone());
                return vec![(realm.clone(), objects)];
            }
            self.missing.pop_front();
        }
        Vec::new()
    }
}

impl RealmState {
    /// Waits until a change is on the disk.
    pub(super) async fn until_saved(&self, change: SaveNumber) -> Result<(), StateError> {
        self.replica.lock().saves.want_sync(change);
        self.to_save.notify_one();
        let mut progress = self.saved.subscribe();
        let is_over = |progress: &Progress| progress.saved >= change || progress.refused >= change;
        let wait_max =
            if self.saved.borrow().disk_error.is_some() { FAILING_SAVE_TIMEOUT } else { SAVE_TIMEOUT };
        if let Ok(Ok(progress)) = timeout(wait_max, progress.wait_for(is_over)).await
            && progress.saved >= change
        {
            return Ok(());
        }
        let slow = || format!("the disk write did not finish within {wait_max:?}").into();
        Err(StateError::Unsaved(self.saved.borrow().disk_error.clone().unwrap_or_else(slow)))
    }

    fn refuse(&self, until: SaveNumber, disk_error: &str) {
        self.saved.send_modify(|progress| {
            progress.refused = until;
            progress.disk_error = Some(disk_error.into());
        });
    }
}

impl<T: Transport> SharedState<T> {
    /// Writes changes as they occur, retrying with backoff. Never returns.
    pub(super) async fn save(&self) {
        loop {
            self.inner.to_save.notified().await;
            if self.may_collect() && self.inner.saving.lock().await.collects() {
                continue;
            }
            let mut pause = BACKOFF.min;
            while !self.save_all().await {
                sleep(pause).await;
                pause = BACKOFF.after(pause);
            }
        }
    }

    /// Returns whether there are unsaved changes, and nothing waits for them.
    fn may_collect(&self) -> bool {
        let replicas = || self.inner.realms.values().map(|realm_state| realm_state.replica.lock());
        self.inner.store.is_durable()
            && replicas().any(|replica| replica.table.has_unsaved())
            && !replicas().any(|replica| replica.saves.is_awaited())
    }

    /// Returns the space of deleted objects to the disk from time to time.
    pub(super) async fn shrink_file(&self) {
        while self.inner.store.is_durable() {
            sleep(Compactor::INTERVAL).await;
            if self.inner.store.may_shrink() {
                let store = self.inner.store.clone();
                let _ = spawn_blocking(move || disk_writes::attribute("state", || store.shrink())).await;
            }
        }
    }

    /// Writes all unsaved changes. Returns `false` if the disk fails.
    pub(super) async fn save_all(&self) -> bool {
        let inner = &self.inner;
        if !inner.store.is_durable() {
            inner.realms.values().for_each(RealmState::skip_disk);
            inner.to_send.notify_one();
            return true;
        }
        let mut saving = inner.saving.lock().await;
        let Saving { in_flight, rewrite, unsynced_since, .. } = &mut *saving;
        if !self.retry_load().await {
            return false;
        }
        loop {
            if in_flight.is_none() {
                *in_flight = self.begin_writing(rewrite, *unsynced_since);
            }
            let Some(writing) = in_flight else { break };
            let outcome = (&mut writing.task).await.map_err(|cause| cause.to_string());
            let outcome = outcome.and_then(|written| written.map_err(|cause| cause.to_string()));
            if outcome.is_err() || writing.kind == (BatchKind::Everything { is_last: true }) {
                *rewrite = None;
            }
            if outcome.is_ok() {
                *unsynced_since =
                    (!writing.kind.syncs()).then(|| unsynced_since.unwrap_or_else(Instant::now));
            }
            if let Some(done) = in_flight.take()
                && !self.on_written(&done, outcome)
            {
                return false;
            }
        }
        for realm_state in inner.realms.values() {
            let has_recovered = |progress: &mut Progress| progress.disk_error.take().is_some();
            if realm_state.saved.send_if_modified(has_recovered) {
                report!(inner.events, Info, "state_saved_again", "shared state is being saved to disk again");
            }
        }
        true
    }

    fn begin_writing(
        &self,
        rewrite: &mut Option<Rewrite>,
        unsynced_since: Option<Instant>,
    ) -> Option<PendingWrite> {
        let store = self.inner.store.clone();
        let realms = &self.inner.realms;
        let (kind, until, changes) = if store.is_lost() {
            let rewrite = rewrite.get_or_insert_with(|| Rewrite::begin(realms));
            let changes = rewrite.next(realms);
            let is_last = changes.is_empty();
            let until = if is_last { std::mem::take(&mut rewrite.until) } else { Vec::new() };
            (BatchKind::Everything { is_last }, until, changes)
        } else {
            // Write removals first, since they may free space for the other changes.
            let removals =
                store.is_full().then(|| self.take_changes(BatchKind::Removals, Replica::take_removals));
            let removals = removals.filter(|(.., changes)| !changes.is_empty());
            removals.unwrap_or_else(|| {
                let kind = BatchKind::Changes(self.durability_due(unsynced_since));
                self.take_changes(kind, |replica| replica.table.take_unsaved())
            })
        };
        if changes.is_empty() && until.is_empty() && !(kind.syncs() && unsynced_since.is_some()) {
            return None;
        }
        let changes = Arc::new(changes);
        let written = changes.clone();
        let is_awaited = self.is_sync_wanted();
        let write = move || match kind {
            BatchKind::Changes(durability) if is_awaited => store.put(&written, durability),
            BatchKind::Changes(durability) => store.put_unawaited(&written, durability),
            BatchKind::Removals => store.save_removals(&written),
            BatchKind::Everything { is_last } => store.replace(&written, is_last),
        };
        Some(PendingWrite {
            changes,
            until,
            kind,
            task: spawn_blocking(|| disk_writes::attribute("state", write)),
        })
    }

    /// Returns the durability that the next write needs.
    fn durability_due(&self, unsynced_since: Option<Instant>) -> Durability {
        let is_overdue = unsynced_since.is_some_and(|since| since.elapsed() >= SYNC_DELAY);
        if is_overdue || self.is_sync_wanted() { Durability::Synced } else { Durability::Written }
    }

    fn is_sync_wanted(&self) -> bool {
        self.inner.realms.values().any(|realm_state| realm_state.replica.lock().saves.is_sync_wanted())
    }

    /// Takes one batch from each realm.
    fn take_changes(
        &self,
        kind: BatchKind,
        take: fn(&mut Replica) -> RealmBatch,
    ) -> (BatchKind, SavedUpTo, Changes) {
        let taken = self.inner.realms.iter().filter_map(|(realm, realm_state)| {
            let (until, saved) = take(&mut realm_state.replica.lock())?;
            Some(((realm.clone(), until), (realm.clone(), saved)))
        });
        let (until, changes) = taken.unzip();
        (kind, until, changes)
    }

    /// Handles the outcome of a write. Returns whether to continue with the next batch.
    fn on_written(&self, done: &PendingWrite, outcome: Result<(), String>) -> bool {
        let of = |realm: &Realm| self.inner.realms.get(realm).expect("batches only contain known realms");
        let Err(cause) = outcome else {
            self.inner.metrics.saves.inc();
            for (realm, until) in &done.until {
                of(realm).replica.lock().mark_written(*until);
            }
            if done.kind.syncs() {
                self.inner.realms.values().for_each(RealmState::mark_synced);
            }
            self.inner.to_send.notify_one();
            return true;
        };
        self.inner.metrics.failures.inc();
        // A failed rewrite starts over, so its batch need not be requeued.
        if !matches!(done.kind, BatchKind::Everything { .. }) {
            for (realm, saved) in done.changes.iter() {
                of(realm).replica.lock().table.put_back(saved);
            }
            if self.inner.store.is_lost() {
                report!(
                    self.inner.events,
                    Warn,
                    "state_written_anew",
                    "the shared state file may have lost data; rewriting it",
                    cause = cause
                );
                return true;
            }
        }
        self.on_disk_error(&cause);
        false
    }

    /// Fails all waiting callers with `cause`. The error is logged only for the first of consecutive
    /// failures.
    fn on_disk_error(&self, cause: &str) {
        let is_first_failure = |realm_state: &RealmState| realm_state.saved.borrow().disk_error.is_none();
        if self.inner.realms.values().any(is_first_failure) {
            report!(
                self.inner.events,
                Error,
                "state_not_saved",
                "failed to save shared state to disk; will keep retrying silently",
                cause = cause
            );
        }
        for realm_state in self.inner.realms.values() {
            let last = realm_state.replica.lock().table.last_save();
            realm_state.refuse(last, cause);
        }
    }

    /// Loads the realms that could not be read at startup. Returns `false` if reading still fails.
    async fn retry_load(&self) -> bool {
        for (realm, realm_state) in &self.inner.realms {
            if realm_state.is_loaded.load(Relaxed) {
                continue;
            }
            let store = self.inner.store.clone();
            let of = realm.clone();
            let read = spawn_blocking(move || store.load(&of)).await.map_err(|cause| cause.to_string());
            match read.and_then(|objects| objects.map_err(|cause| cause.to_string())) {
                Ok(loaded) => realm_state.restore(loaded),
                Err(cause) => {
                    self.on_disk_error(&cause);
                    return false;
                }
            }
        }
        true
    }

    /// Waits until all changes so far are on the disk, including those that no caller waits for.
    ///
    /// # Errors
    /// [`StateError::Unsaved`] if the disk fails or is too slow.
    pub async fn flush(&self) -> Result<(), StateError> {
        for realm_state in self.inner.realms.values() {
            let last = realm_state.replica.lock().table.last_save();
            realm_state.until_saved(last).await?;
        }
        Ok(())
    }

    /// Closes the file, so that another node can open it. [`run`](Self::run) does this itself unless it is
    /// aborted or times out.
    pub async fn close_store(&self) {
        let store = self.inner.store.clone();
        // If closing fails, the file is repaired when it is next opened.
        let _ = spawn_blocking(move || store.close()).await;
    }

    /// Fails all callers that are waiting for a disk write, now or in the future.
    pub(super) fn end_saving(&self) {
        for realm_state in self.inner.realms.values() {
            realm_state.refuse(SaveNumber::MAX, "this node is shut down");
        }
    }
}

impl RealmState {
    /// Marks all written changes as synced, and notifies their waiters.
    fn mark_synced(&self) {
        let Some(until) = self.replica.lock().saves.unsynced() else { return };
        self.replica.lock().saved(until);
        self.saved.send_modify(|progress| progress.saved = progress.saved.max(until));
    }

    /// Marks all changes as saved, for a node without a disk.
    fn skip_disk(&self) {
        let mut replica = self.replica.lock();
        let last = replica.table.skip_unsaved();
        replica.saved(last);
    }

    /// Adds the objects loaded from the disk, and notifies all watchers.
    pub(super) fn restore(&self, loaded: Loaded) {
        let mut replica = self.replica.lock();
        loaded.objects.into_iter().for_each(|(id, object)| replica.restore(id, object));
        loaded.damaged.keys().for_each(|id| replica.table.replace_saved(id));
        drop(replica);
        self.is_loaded.store(true, Relaxed);
        for watcher in self.watched.lock().values() {
            watcher.send_replace(());
        }
    }
}
