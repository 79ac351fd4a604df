//! Keeps this node's records announced across failures and directory restarts.
//!
//! ```text
//!   with(change the table) ─┬▶ sync(name) ──────────────────────▶ announce or withdraw
//!                           └▶ sync_later(name) ─▶ maintain() ─▶   ▲    │
//!                                                   └── back-off ──┴────┘ failed
//! ```
//!
//! Changes to a record must reach the directory in order, so each record has a lock that is held during
//! directory calls. The task that acquires the lock announces the latest value, which leaves no work for the
//! tasks queued behind it. A burst of changes to one record therefore costs only one or two announcements.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::erase::boxed;
use macula_proto::{Backoff, Key};
use macula_transport::tasks::TaskSet;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::{Notify, OwnedMutexGuard};
use tokio::time::Instant;

use crate::{Announced, Directory, DirectoryError};

/// Maximum number of concurrent announcements and withdrawals.
const SYNCS_MAX: usize = 32;

/// Bounds of the exponential backoff for failed announcements.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// The set of records that an `Announcer` keeps in the directory.
pub trait Records: Send + 'static {
    /// Identifier of a record, from which its key is derived.
    type Name: Clone + Into<Key> + Ord + Send + Sync + 'static;

    /// Whether the records are persistent, meaning that they outlive this node. See
    /// [`Directory::announce_lasting`].
    const LASTING: bool = false;

    /// Returns the value to announce, or `None` if the record should be withdrawn.
    fn value(&self, name: &Self::Name) -> Option<Bytes>;
}

/// Announces and withdraws records so that the directory matches a table of [`Records`].
///
/// Modify the table through [`with`](Self::with), then call [`sync`](Self::sync) for each affected record.
/// One task must run [`maintain`](Self::maintain) to retry failures.
pub struct Announcer<D, R: Records> {
    directory: D,
    table: Mutex<Table<R>>,
    changed: Notify,
    failures: Counter,
}

macula_proto::opaque_debug!(Announcer<D, R: Records>);

struct Table<R: Records> {
    records: R,
    /// The state and lock of each record that may exist in the directory.
    slots: BTreeMap<R::Name, Slot>,
    /// Records for [`Announcer::maintain`] to reconcile.
    changed: BTreeSet<R::Name>,
    /// Number of times the directory has restarted and lost its records.
    restarts: u64,
    /// Whether [`Announcer::withdraw_all`] has been called.
    is_closed: bool,
}

type Slot = Arc<tokio::sync::Mutex<RecordState>>;

/// The last known state of one of this node's records in the directory.
#[derive(Default)]
enum RecordState {
    #[default]
    Absent,
    /// A call failed or was cancelled, so the record may or may not exist.
    Unknown,
    /// The record was announced before this node restarted.
    Inherited,
    Announced {
        value: Bytes,
        restarts: u64,
        announced: Announced,
    },
}

impl<D, R: Records> Announcer<D, R> {
    /// Creates an announcer for `records`. Failed directory calls increment `failures`.
    pub fn new(directory: D, records: R, failures: Counter) -> Self {
        let table = Table {
            records,
            slots: BTreeMap::new(),
            changed: BTreeSet::new(),
            restarts: 0,
            is_closed: false,
        };
        Self { directory, table: Mutex::new(table), changed: Notify::new(), failures }
    }

    /// Runs `access` on the table. After a change, call [`sync`](Self::sync) or
    /// [`sync_later`](Self::sync_later) to update the directory.
    pub fn with<X>(&self, access: impl FnOnce(&mut R) -> X) -> X {
        access(&mut self.table.lock().records)
    }

    /// Queues the named records for [`maintain`](Self::maintain) to update.
    pub fn sync_later(&self, names: impl IntoIterator<Item = R::Name>) {
        self.table.lock().changed.extend(names);
        self.changed.notify_one();
    }

    /// Queues all tracked records for [`maintain`](Self::maintain), in case their values have changed.
    pub fn review(&self) {
        self.sync_later(self.names());
    }

    /// Adopts records that this node announced before a restart. They remain in the directory until
    /// [`maintain`](Self::maintain) replaces or withdraws them.
    pub fn inherit(&self, names: impl IntoIterator<Item = R::Name>) {
        let mut table = self.table.lock();
        for name in names {
            table.slots.entry(name.clone()).or_insert_with(|| Arc::new(RecordState::Inherited.into()));
            table.changed.insert(name);
        }
        drop(table);
        self.changed.notify_one();
    }

    fn names(&self) -> Vec<R::Name> {
        self.table.lock().slots.keys().cloned().collect()
    }
}

impl<D: Directory, R: Records> Announcer<D, R> {
    /// Announces or withdraws a record to match the table. If the call fails or is cancelled,
    /// [`maintain`](Self::maintain) retries it.
    ///
    /// # Errors
    /// Any error returned by the directory.
    pub async fn sync(&self, name: &R::Name) -> Result<Announced, DirectoryError> {
        let retry = RetryOnDrop { announcer: self, name };
        let announced = self.lock_and_reconcile(name).await?;
        std::mem::forget(retry);
        Ok(announced)
    }

    /// Runs [`sync`](Self::sync) concurrently for several records and returns the result for the first one.
    ///
    /// # Errors
    /// The first error that occurred. The remaining records are still updated.
    pub async fn sync_all(self: &Arc<Self>, names: Vec<R::Name>) -> Result<Announced, DirectoryError> {
        let mut running = TaskSet::default();
        let mut outcome = Ok(Announced::default());
        let mut rest = names.into_iter().enumerate();
        loop {
            while running.len() < SYNCS_MAX
                && let Some((nth, name)) = rest.next()
            {
                let announcer = self.clone();
                running.spawn(boxed(async move { (nth, announcer.sync(&name).await) }));
            }
            match running.join_next().await {
                Some(Ok((0, Ok(first)))) => outcome = outcome.map(|_| first),
                Some(Ok((_, Err(error)))) => outcome = outcome.and(Err(error)),
                Some(_) => {}
                None => return outcome,
            }
        }
    }

    /// Announces all records again after the directory has restarted and lost them.
    ///
    /// # Errors
    /// The first error that occurred. [`maintain`](Self::maintain) retries the failed records.
    pub async fn replay(self: &Arc<Self>) -> Result<(), DirectoryError> {
        self.table.lock().restarts += 1;
        self.sync_all(self.names()).await.map(drop)
    }

    /// Withdraws all records and prevents further announcements.
    ///
    /// # Errors
    /// The first error that occurred. Records that could not be withdrawn eventually expire.
    pub async fn withdraw_all(self: &Arc<Self>) -> Result<(), DirectoryError> {
        self.table.lock().is_closed = true;
        self.sync_all(self.names()).await.map(drop)
    }

    /// Announces `value` as a persistent record and stops tracking the record, so that it is never withdrawn.
    /// If the table has a value for `name`, the table's value is announced afterwards and replaces `value`.
    ///
    /// # Errors
    /// Any error returned by the directory.
    pub async fn leave(&self, name: &R::Name, value: Bytes) -> Result<(), DirectoryError> {
        let mut state = self.lock_slot(name).await;
        // Mark the record as absent so that it is never withdrawn.
        *state = RecordState::Absent;
        self.directory.announce_lasting(name.clone().into(), value).await?;
        self.reconcile(name, &mut state).await.map(drop)
    }

    /// Updates queued records and retries failed ones. Never returns, and must run in only one task.
    ///
    /// On startup, this checks every record, in case a previous task was cancelled in the middle of a
    /// directory call. Records that are up to date cause no directory calls.
    pub async fn maintain(self: &Arc<Self>) {
        self.sync_later(self.names());
        let mut running = TaskSet::default();
        let mut failed = BTreeSet::new();
        let mut pause = BACKOFF.min;
        let mut retry_at = Instant::now();
        loop {
            while running.len() < SYNCS_MAX
                && let Some(name) = self.next_changed()
            {
                let announcer = self.clone();
                running.spawn(boxed(async move { (announcer.lock_and_reconcile(&name).await, name) }));
            }
            tokio::select! {
                biased;
                Some(done) = running.join_next() => match done {
                    Ok((Ok(_), _)) => pause = BACKOFF.min,
                    Ok((Err(error), name)) => {
                        // Log only the first failure, since thousands of records may fail together.
                        if failed.is_empty() {
                            let key: Key = name.clone().into();
                            tracing::warn!(key = %key.short(), %error, retry_in = ?pause, "could not announce all records; retrying");
                            retry_at = Instant::now() + pause;
                            pause = BACKOFF.after(pause);
                        }
                        failed.insert(name);
                    }
                    Err(panicked) => tracing::error!(%panicked, "announcing a record panicked"),
                },
                () = self.changed.notified() => {}
                () = tokio::time::sleep_until(retry_at), if !failed.is_empty() => {
                    self.table.lock().changed.append(&mut failed);
                }
            }
        }
    }

    fn next_changed(&self) -> Option<R::Name> {
        self.table.lock().changed.pop_first()
    }

    async fn lock_and_reconcile(&self, name: &R::Name) -> Result<Announced, DirectoryError> {
        let mut state = self.lock_slot(name).await;
        self.reconcile(name, &mut state).await
    }

    /// Acquires the lock for a record, creating its slot if necessary.
    async fn lock_slot(&self, name: &R::Name) -> OwnedMutexGuard<RecordState> {
        loop {
            let slot = self.table.lock().slots.entry(name.clone()).or_default().clone();
            let state = slot.clone().lock_owned().await;
            // Retry if the slot was removed while this task was waiting for its lock.
            if self.table.lock().slots.get(name).is_some_and(|current| Arc::ptr_eq(current, &slot)) {
                return state;
            }
        }
    }

    async fn reconcile(&self, name: &R::Name, state: &mut RecordState) -> Result<Announced, DirectoryError> {
        let (wanted, restarts) = {
            let table = self.table.lock();
            (table.value(name), table.restarts)
        };
        let result = match wanted {
            Some(value) => self.announce(name, value, restarts, state).await,
            None => self.withdraw(name, state).await,
        };
        result.inspect_err(|_| {
            self.failures.inc();
        })
    }

    async fn announce(
        &self,
        name: &R::Name,
        value: Bytes,
        restarts: u64,
        state: &mut RecordState,
    ) -> Result<Announced, DirectoryError> {
        if let RecordState::Announced { value: current, restarts: since, announced } = state
            && *current == value
            && *since == restarts
        {
            return Ok(*announced);
        }
        // The state stays unknown if the call is cancelled.
        *state = RecordState::Unknown;
        let announced = self.put(name, value.clone()).await?;
        *state = RecordState::Announced { value, restarts, announced };
        Ok(announced)
    }

    async fn withdraw(&self, name: &R::Name, state: &mut RecordState) -> Result<Announced, DirectoryError> {
        if matches!(state, RecordState::Inherited) {
            // The directory can only withdraw records that were announced since this node started, so
            // announce an empty value first.
            self.put(name, Bytes::new()).await?;
        }
        if !matches!(state, RecordState::Absent) {
            *state = RecordState::Unknown;
            self.directory.withdraw(name.clone().into()).await?;
            *state = RecordState::Absent;
        }
        let mut table = self.table.lock();
        // Keep the slot if the record was added again, because another task may be waiting for it.
        if table.value(name).is_none() {
            table.slots.remove(name);
            table.changed.remove(name);
        }
        Ok(Announced::default())
    }

    async fn put(&self, name: &R::Name, value: Bytes) -> Result<Announced, DirectoryError> {
        let key = name.clone().into();
        if R::LASTING {
            self.directory.announce_lasting(key, value).await
        } else {
            self.directory.announce(key, value).await
        }
    }
}

impl<R: Records> Table<R> {
    fn value(&self, name: &R::Name) -> Option<Bytes> {
        if self.is_closed { None } else { self.records.value(name) }
    }
}

/// Guard that queues a record for [`Announcer::maintain`] if its update fails or is cancelled.
struct RetryOnDrop<'a, D, R: Records> {
    announcer: &'a Announcer<D, R>,
    name: &'a R::Name,
}

impl<D, R: Records> Drop for RetryOnDrop<'_, D, R> {
    fn drop(&mut self) {
        self.announcer.sync_later([self.name.clone()]);
    }
}

#[cfg(test)]
#[path = "announcer_test.rs"]
mod tests;
