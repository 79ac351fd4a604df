//! Keeps this node's records in the directory, through failures and restarts.
//!
//! ```text
//!   with(change the table) ─┬▶ sync(name) ──────────────────────▶ announce or withdraw
//!                           └▶ sync_later(name) ─▶ maintain() ─▶   ▲    │
//!                                                   └── back-off ──┴────┘ failed
//! ```
//!
//! Changes of one record must reach the directory in order. So each record has a slot, whose lock is held during a call
//! to the directory. The task that gets the lock announces the record's value at that moment, and tasks that waited for
//! the lock find it done: a thousand changes of one record at once cost one or two announcements.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::Key;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::{Notify, OwnedMutexGuard};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::{Announced, Directory, DirectoryError};

/// Most records that are announced or withdrawn at the same time.
const SYNCS_MAX: usize = 32;

/// The first and the longest pause before a failed announcement is tried again; it doubles each time.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(30);

/// The records that a layer wants to have in the directory.
pub trait Records: Send + 'static {
    /// Identifies a record in the table, and determines its key.
    type Name: Clone + Into<Key> + Ord + Send + Sync + 'static;

    /// Whether the records outlive this node: see [`Directory::announce_lasting`].
    const LASTING: bool = false;

    /// The value to announce; `None` if there must be no record.
    fn value(&self, name: &Self::Name) -> Option<Bytes>;
}

/// Announces and withdraws records so that the directory matches a table of [`Records`].
///
/// Change the table by [`with`](Self::with), then call [`sync`](Self::sync) for the records that may have changed. One
/// task must run [`maintain`](Self::maintain), which retries what failed.
pub struct Announcer<D, R: Records> {
    directory: D,
    table: Mutex<Table<R>>,
    changed: Notify,
    failures: Counter,
}

struct Table<R: Records> {
    records: R,
    /// One for each record that the directory has, or may have.
    slots: BTreeMap<R::Name, Slot>,
    /// Records that may differ from the directory, for [`Announcer::maintain`].
    changed: BTreeSet<R::Name>,
    /// How often the directory was restarted without its records.
    restarts: u64,
    /// All records must be withdrawn, and none announced.
    is_closed: bool,
}

type Slot = Arc<tokio::sync::Mutex<Standing>>;

/// The record that the directory has from this node at a key, as far as this node knows.
#[derive(Default)]
enum Standing {
    #[default]
    Absent,
    /// A call failed or was cancelled, so that the directory may have either.
    Unknown,
    /// A record from before this node was restarted.
    Inherited,
    Stands {
        value: Bytes,
        restarts: u64,
        announced: Announced,
    },
}

impl<D, R: Records> Announcer<D, R> {
    /// Announces `records` in `directory`. `failures` counts failed calls.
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

    /// Reads or changes the table. Call [`sync`](Self::sync) or [`sync_later`](Self::sync_later) afterwards to update
    /// the directory.
    pub fn with<X>(&self, access: impl FnOnce(&mut R) -> X) -> X {
        access(&mut self.table.lock().records)
    }

    /// Has [`maintain`](Self::maintain) update these records in the directory.
    pub fn sync_later(&self, names: impl IntoIterator<Item = R::Name>) {
        self.table.lock().changed.extend(names);
        self.changed.notify_one();
    }

    /// Has [`maintain`](Self::maintain) look at all records again, whose values may have changed.
    pub fn review(&self) {
        self.sync_later(self.names());
    }

    /// Takes over records that this node announced before it was restarted. They stay until
    /// [`maintain`](Self::maintain) announces them again or withdraws them.
    pub fn inherit(&self, names: impl IntoIterator<Item = R::Name>) {
        let mut table = self.table.lock();
        for name in names {
            table.slots.entry(name.clone()).or_insert_with(|| Arc::new(Standing::Inherited.into()));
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
    /// Announces or withdraws a record, as the table says by then. If that fails, or the future is dropped,
    /// [`maintain`](Self::maintain) retries it.
    ///
    /// # Errors
    /// The error of the directory.
    pub async fn sync(&self, name: &R::Name) -> Result<Announced, DirectoryError> {
        let unfinished = Unfinished { announcer: self, name };
        let announced = self.tell_in_turn(name).await?;
        std::mem::forget(unfinished);
        Ok(announced)
    }

    /// As [`sync`](Self::sync) for several records, some of them at the same time. Returns the result of the first.
    ///
    /// # Errors
    /// The first failure; the other records are updated even so.
    pub async fn sync_all(self: &Arc<Self>, names: Vec<R::Name>) -> Result<Announced, DirectoryError> {
        let mut running = JoinSet::new();
        let mut outcome = Ok(Announced::default());
        let mut rest = names.into_iter().enumerate();
        loop {
            while running.len() < SYNCS_MAX
                && let Some((nth, name)) = rest.next()
            {
                let announcer = self.clone();
                running.spawn(async move { (nth, announcer.sync(&name).await) });
            }
            match running.join_next().await {
                Some(Ok((0, Ok(first)))) => outcome = outcome.map(|_| first),
                Some(Ok((_, Err(error)))) => outcome = outcome.and(Err(error)),
                Some(_) => {}
                None => return outcome,
            }
        }
    }

    /// Announces all records again, after the directory was restarted without them.
    ///
    /// # Errors
    /// The first failure; [`maintain`](Self::maintain) retries what failed.
    pub async fn replay(self: &Arc<Self>) -> Result<(), DirectoryError> {
        self.table.lock().restarts += 1;
        self.sync_all(self.names()).await.map(drop)
    }

    /// Withdraws all records, and announces none from now on.
    ///
    /// # Errors
    /// The first failure. Records that could not be withdrawn expire.
    pub async fn withdraw_all(self: &Arc<Self>) -> Result<(), DirectoryError> {
        self.table.lock().is_closed = true;
        self.sync_all(self.names()).await.map(drop)
    }

    /// Announces a lasting record that is not withdrawn later, and stops tracking it. If the table has a record there,
    /// that one replaces it.
    ///
    /// # Errors
    /// The error of the directory.
    pub async fn leave(&self, name: &R::Name, value: Bytes) -> Result<(), DirectoryError> {
        let mut standing = self.turn(name).await;
        // So that it is not withdrawn later.
        *standing = Standing::Absent;
        self.directory.announce_lasting(name.clone().into(), value).await?;
        self.tell(name, &mut standing).await.map(drop)
    }

    /// Updates records that [`sync_later`](Self::sync_later) named or that failed, for ever. Run it in one task. A
    /// restarted one checks every record once, because the previous task may have ended in the middle of a call; that
    /// costs nothing for records that are up to date.
    pub async fn maintain(self: &Arc<Self>) {
        self.sync_later(self.names());
        let mut running = JoinSet::new();
        let mut failed = BTreeSet::new();
        let mut pause = RETRY_MIN;
        let mut retry_at = Instant::now();
        loop {
            while running.len() < SYNCS_MAX
                && let Some(name) = self.next_changed()
            {
                let announcer = self.clone();
                running.spawn(async move { (announcer.tell_in_turn(&name).await, name) });
            }
            tokio::select! {
                biased;
                Some(done) = running.join_next() => match done {
                    Ok((Ok(_), _)) => pause = RETRY_MIN,
                    Ok((Err(error), name)) => {
                        // Thousands may fail together: one log line is enough.
                        if failed.is_empty() {
                            let key: Key = name.clone().into();
                            tracing::warn!(key = %key.short(), %error, retry_in = ?pause, "could not announce all records; retrying");
                            retry_at = Instant::now() + pause;
                            pause = (pause * 2).min(RETRY_MAX);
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

    async fn tell_in_turn(&self, name: &R::Name) -> Result<Announced, DirectoryError> {
        let mut standing = self.turn(name).await;
        self.tell(name, &mut standing).await
    }

    /// Waits until no other task updates this record.
    async fn turn(&self, name: &R::Name) -> OwnedMutexGuard<Standing> {
        loop {
            let slot = self.table.lock().slots.entry(name.clone()).or_default().clone();
            let standing = slot.clone().lock_owned().await;
            // The slot may have been removed while this task waited for it: then its lock protects nothing.
            if self.table.lock().slots.get(name).is_some_and(|current| Arc::ptr_eq(current, &slot)) {
                return standing;
            }
        }
    }

    async fn tell(&self, name: &R::Name, standing: &mut Standing) -> Result<Announced, DirectoryError> {
        let (wanted, restarts) = {
            let table = self.table.lock();
            (table.value(name), table.restarts)
        };
        let told = match wanted {
            Some(value) => self.announce(name, value, restarts, standing).await,
            None => self.withdraw(name, standing).await,
        };
        told.inspect_err(|_| {
            self.failures.inc();
        })
    }

    async fn announce(
        &self,
        name: &R::Name,
        value: Bytes,
        restarts: u64,
        standing: &mut Standing,
    ) -> Result<Announced, DirectoryError> {
        if let Standing::Stands { value: current, restarts: since, announced } = standing
            && *current == value
            && *since == restarts
        {
            return Ok(*announced);
        }
        // If the call is cancelled, the directory may have either.
        *standing = Standing::Unknown;
        let announced = self.put(name, value.clone()).await?;
        *standing = Standing::Stands { value, restarts, announced };
        Ok(announced)
    }

    async fn withdraw(&self, name: &R::Name, standing: &mut Standing) -> Result<Announced, DirectoryError> {
        if matches!(standing, Standing::Inherited) {
            // The directory withdraws only records that were announced since this node's start.
            self.put(name, Bytes::new()).await?;
        }
        if !matches!(standing, Standing::Absent) {
            *standing = Standing::Unknown;
            self.directory.withdraw(name.clone().into()).await?;
            *standing = Standing::Absent;
        }
        let mut table = self.table.lock();
        // If the record is wanted again in the meantime, the other task waits for this slot.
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

/// A record that is being updated. Dropped before it is done, it leaves the record to [`Announcer::maintain`].
struct Unfinished<'a, D, R: Records> {
    announcer: &'a Announcer<D, R>,
    name: &'a R::Name,
}

impl<D, R: Records> Drop for Unfinished<'_, D, R> {
    fn drop(&mut self) {
        self.announcer.sync_later([self.name.clone()]);
    }
}

#[cfg(test)]
#[path = "announcer_test.rs"]
mod tests;
