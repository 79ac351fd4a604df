//! The on-disk store: a redb file behind a write-ahead journal, with one writer thread.
//!
//! The writer combines the queued batches of all groups into one journal record and one fsync (`writer.rs`,
//! `journal.rs`). Checkpoints later move the data into redb (`tables.rs`), which is copy-on-write, so a torn
//! write cannot damage existing data. Without the journal, one client would achieve 270 writes per second
//! instead of 960, and 64 clients 8,400 instead of 14,800 (`cargo xtask bench coordination`, two cores).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_storage::catch_corruption;
use macula_transport::tasks::spawn_blocking;
use parking_lot::Mutex;
use redb::StorageBackend;

use crate::catch_panic::catch_panic;
use crate::clock::now;
use crate::location::StoreLocation;
use crate::memtable::{LogKey, RAFT_LOG};
use crate::opened::{JournalLocation, OpenStore};
use crate::options::StoreOptions;
use crate::reserve::{self, Reserve};
use crate::tables::Tables;
use crate::{
    Batch, Entries, GroupId, LogStore, PackedReader, Slot, StoreError, StoreMetrics, Write, failure, file,
    replacement,
};

/// Time that a caller waits for the store to reopen before it gets an error and retries later. Reopening may
/// have to copy the file.
const REOPEN_TIMEOUT: Duration = Duration::from_millis(if cfg!(test) { 60_000 } else { 100 });

/// Polling interval while waiting for the store to become readable.
const READABLE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Minimum duration of a failed reopen attempt that triggers a backoff.
const SLOW_REOPEN: Duration = Duration::from_millis(100);

/// Delay before the next attempt to reopen the store, as a multiple of the failed attempt's duration.
const RETRY_DELAY_FACTOR: u32 = 20;

const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// Duration after which a slow open is logged.
const SLOW_START: Duration = Duration::from_secs(1);

/// A [`LogStore`] backed by a file.
///
/// Only one process can open the file, and others get [`StoreError::Open`]. A new file and its caches are not
/// created until the store is first used.
///
/// ```text
///                              ┌─────── reopened ───────┐
///                              ▼                        │
///   no file ── first use ──▶ open ── a write fails ──▶ failed until a group restarts
///                              ▲                        │ unreadable, and the group
///                              └─────── replaced ───────┘ continues without it
/// ```
pub struct RedbStore {
    state: Mutex<State>,
    /// Path and options, if the store is backed by a file.
    file: Option<(PathBuf, StoreOptions)>,
    /// Corruption found by reads, per group.
    damages: Mutex<BTreeMap<GroupId, StoreError>>,
    /// Creates the store on first use.
    make: Option<OpenFn>,
    /// Reopens the store after a failure. `None` if its data does not survive closing.
    reopen: Option<OpenFn>,
    reopen_timeout: Duration,
    checks_rollback: bool,
}

pub(crate) type OpenFn = Arc<dyn Fn() -> Result<OpenStore, StoreError> + Send + Sync>;

/// Result and duration of an attempt to reopen.
type Reopened = (Result<OpenStore, StoreError>, Duration);

#[derive(Debug)]
struct State {
    content: Content,
    /// Number of times the store was reopened or replaced.
    generation: u64,
    /// Generation in which each group last started. Groups that started in generation zero have no entry.
    begun: BTreeMap<GroupId, u64>,
    /// Earliest time for the next attempt to reopen the store.
    retry_at: Option<Instant>,
    /// Receives the result of the running attempt to reopen the store.
    reopening: Option<Receiver<Reopened>>,
}

#[derive(Debug)]
enum Content {
    Nothing,
    Open(Arc<OpenStore>),
    /// The store failed after it was opened, and has not been reopened yet.
    Lost(StoreError),
    /// The files exist but have never been opened successfully.
    Unopened(StoreError),
    Closed,
}

impl RedbStore {
    /// Opens the store at `path`. If there is no file, it is created on first use.
    ///
    /// # Errors
    /// [`StoreError::Open`] if the file cannot be opened, is not a store, or is in use by another process.
    pub fn open(path: &Path, options: StoreOptions, metrics: StoreMetrics) -> Result<Self, StoreError> {
        let store = Self::open_when_possible(path, options, metrics);
        store.failure().map_or(Ok(store), Err)
    }

    /// Like [`open`](Self::open), but lets the node start even if the file cannot be opened.
    ///
    /// Opening is retried whenever a group starts. Until it succeeds, [`failure`](LogStore::failure) returns
    /// the error.
    pub fn open_when_possible(path: &Path, options: StoreOptions, metrics: StoreMetrics) -> Self {
        Self::open_lazily(path, options, metrics, false)
    }

    /// Like [`open_when_possible`](Self::open_when_possible), but an existing store stays closed until it has been
    /// [marked as restored](crate::mark_restored).
    pub fn open_restored(path: &Path, options: StoreOptions, metrics: StoreMetrics) -> Self {
        Self::open_lazily(path, options, metrics, path.exists())
    }

    fn open_lazily(path: &Path, options: StoreOptions, metrics: StoreMetrics, needs_mark: bool) -> Self {
        let needs_mark = Arc::new(Mutex::new(needs_mark));
        let journal_bytes_max = options.journal_bytes_max.min(reserve::journal_bytes_max(path));
        let options = StoreOptions { journal_bytes_max, ..options };
        let location = StoreLocation::found(path, Reserve::beside(path, journal_bytes_max));
        let start = move |location: &StoreLocation, database| {
            OpenStore::start(database, JournalLocation::Beside(location.clone()), options, &metrics)
        };
        let there = location.clone();
        let start_found = start.clone();
        let found = move || {
            if *needs_mark.lock() {
                crate::mark_restored(&there.path)
                    .map_err(|error| StoreError::Failed(error.to_string().into()))?;
                *needs_mark.lock() = false;
            }
            let exists = file::exists(&there)?;
            let open =
                || guard_access(Some(&there.path), || start_found(&there, file::open(&there, options)?));
            exists.then(open).transpose()
        };
        let content = match log_if_slow(path, &found) {
            Ok(Some(opened)) => Content::Open(Arc::new(opened)),
            Ok(None) => Content::Nothing,
            Err(error) => Content::Unopened(error),
        };
        let new = location.clone().unnamed();
        let start_made = start.clone();
        let make = move || {
            // An earlier attempt may already have created the file.
            if let Some(opened) = found()? {
                return Ok(opened);
            }
            let made = file::make(&new, options, |database| start_made(&new, database));
            made.inspect(|opened| opened.is_named.store(true, Relaxed))
        };
        let reopen = move || {
            guard_access(Some(&location.path), || {
                let location = file::renew(location.clone(), options)?;
                start(&location, file::open(&location, options)?)
            })
        };
        let store = Self::with(content, Some(Arc::new(make)), Some(Arc::new(reopen)));
        Self { file: Some((path.to_owned(), options)), ..store }
    }

    fn with(content: Content, make: Option<OpenFn>, reopen: Option<OpenFn>) -> Self {
        let state = State { content, generation: 0, begun: BTreeMap::new(), retry_at: None, reopening: None };
        let state = Mutex::new(state);
        let damages = Mutex::default();
        let reopen_timeout = REOPEN_TIMEOUT;
        Self { state, file: None, damages, make, reopen, reopen_timeout, checks_rollback: true }
    }

    /// Flushes queued batches and rejects further ones. Blocks until the data is on disk.
    pub fn close(&self) {
        if let Some(opened) = self.to_close() {
            opened.close();
        }
    }

    /// Flushes pending writes and closes the files, so that another store can open them. Blocks until the
    /// data is on disk.
    ///
    /// Unlike after [`close`](Self::close), reads fail as well, with [`StoreError::Closed`].
    pub fn release(&self) {
        let mut state = self.state.lock();
        let content = std::mem::replace(&mut state.content, Content::Closed);
        let reopening = state.reopening.take();
        drop(state);
        if let Some(reopening) = reopening {
            // The thread that reopens the files holds them until it is done.
            drop(reopening.recv());
        }
        if let Content::Open(opened) = content {
            opened.close();
        }
    }

    /// Returns the open store for the caller to close. It stays available for reads.
    fn to_close(&self) -> Option<Arc<OpenStore>> {
        let mut state = self.state.lock();
        let opened = state.opened();
        if opened.is_none() {
            state.content = Content::Closed;
        }
        opened
    }

    /// Creates a store in memory, for nodes that persist nothing.
    pub fn in_memory(options: StoreOptions, metrics: StoreMetrics) -> Self {
        let make = move || {
            let memory = redb::backends::InMemoryBackend::new();
            OpenStore::on_backends(memory, JournalLocation::Nowhere, options, &metrics)
        };
        Self::with(Content::Nothing, Some(Arc::new(make)), None)
    }

    /// Opens a store on a custom backend, which holds the journal followed by the tables. It must always be
    /// opened with the same [`journal_bytes_max`](StoreOptions::journal_bytes_max).
    ///
    /// # Errors
    /// [`StoreError`] if the backend cannot be opened as a store.
    pub fn on_backend(
        backend: impl StorageBackend,
        options: StoreOptions,
        metrics: StoreMetrics,
    ) -> Result<Self, StoreError> {
        OpenStore::on_backend(backend, options, &metrics).map(Self::of_opened)
    }

    /// Makes the stores that this process opens from now on write on their callers' threads, for a deterministic simulation.
    #[cfg(feature = "testing")]
    pub fn disable_writer_threads() {
        super::inline::IS_ENABLED.store(true, Relaxed);
    }

    /// Stops members from checking their stored state against their peers, for tests whose disk loses
    /// acknowledged data.
    #[cfg(feature = "testing")]
    pub fn without_rollback_check(self) -> Self {
        Self { checks_rollback: false, ..self }
    }

    #[cfg(feature = "testing")]
    #[deprecated(since = "0.2.0", note = "use `without_rollback_check`")]
    #[doc(hidden)]
    pub fn unquestioned(self) -> Self {
        self.without_rollback_check()
    }

    /// Wraps an open store, which cannot be reopened.
    pub(crate) fn of_opened(opened: OpenStore) -> Self {
        Self::with(Content::Open(Arc::new(opened)), None, None)
    }

    /// Creates a store that calls `open` on first use and after each failure.
    #[cfg(test)]
    pub(crate) fn opened_by(
        open: impl Fn() -> Result<OpenStore, StoreError> + Clone + Send + Sync + 'static,
    ) -> Self {
        Self::with(Content::Nothing, Some(Arc::new(open.clone())), Some(Arc::new(open)))
    }

    /// Makes callers return immediately instead of waiting for the store to reopen.
    #[cfg(test)]
    pub(crate) fn without_reopen_timeout(self) -> Self {
        Self { reopen_timeout: Duration::ZERO, ..self }
    }

    fn read<R>(
        &self,
        group: GroupId,
        read: impl FnOnce(&Tables) -> Result<R, StoreError>,
    ) -> Result<R, StoreError> {
        let opened = self.of(group)?;
        let found = guard_access(self.path(), || read(&opened.tables));
        if let Err(error) = &found
            && error.is_damage()
            && self.damages.lock().insert(group, error.clone()).is_none()
        {
            tracing::error!(%group, %error, "part of the store is unreadable");
        }
        found
    }

    fn opened(&self) -> Option<Arc<OpenStore>> {
        self.state.lock().opened()
    }

    /// Returns the open store, creating it if necessary. Fails if the store was reopened since `group`
    /// started, because the group's earlier writes may be lost.
    fn of(&self, group: GroupId) -> Result<Arc<OpenStore>, StoreError> {
        let mut state = self.state.lock();
        if state.begun.get(&group).copied().unwrap_or(0) != state.generation {
            return Err(failure("it was reopened after a failure, and the group has not restarted yet"));
        }
        match &state.content {
            Content::Open(opened) => Ok(opened.clone()),
            Content::Lost(error) | Content::Unopened(error) => Err(error.clone()),
            Content::Closed => Err(StoreError::Closed),
            Content::Nothing => {
                let make = self.make.as_ref().ok_or(StoreError::Closed)?;
                let opened = Arc::new(make()?);
                state.content = Content::Open(opened.clone());
                Ok(opened)
            }
        }
    }
}

/// Runs `open`, and logs a message if it is slow, since it blocks the node's startup.
fn log_if_slow<R>(path: &Path, open: impl FnOnce() -> R) -> R {
    let (opening, is_over) = sync_channel::<()>(0);
    let path = path.display().to_string();
    let waiting = move || {
        if is_over.recv_timeout(SLOW_START) == Err(RecvTimeoutError::Timeout) {
            tracing::info!(
                path,
                "still opening the store for elections, locks and logs; the node will start once it is open"
            );
        }
    };
    // If the thread cannot be spawned, only the message is lost.
    let _ = std::thread::Builder::new().name("macula-timeout".into()).spawn(waiting);
    let opened = open();
    drop(opening);
    opened
}

/// Reopens the store on a background thread. The previous instance is closed first, because it holds the file
/// lock.
fn spawn_reopen(before: Option<Arc<OpenStore>>, open: OpenFn) -> Result<Receiver<Reopened>, StoreError> {
    let (opened, receiver) = sync_channel(1);
    let opening = move || {
        if let Some(before) = before {
            before.close();
        }
        let begun = now();
        let reopened = open();
        let _ = opened.send((reopened, begun.elapsed()));
    };
    std::thread::Builder::new().name("macula-reopen".into()).spawn(opening).map_err(failure)?;
    Ok(receiver)
}

/// Runs `read`, converting redb's panics on corrupt pages to errors, and adds the file's path to any error.
fn guard_access<R>(
    file: Option<&Path>,
    read: impl FnOnce() -> Result<R, StoreError>,
) -> Result<R, StoreError> {
    let found = catch_corruption(|| catch_panic(read));
    let found = found.unwrap_or_else(|cause| Err(StoreError::Damaged(cause.to_string().into())));
    let Some(name) = file.map(|file| file.display().to_string()) else { return found };
    let named = |why: Arc<str>| if why.contains(&name) { why } else { format!("{name}: {why}").into() };
    found.map_err(|error| match error {
        StoreError::Failed(why) => StoreError::Failed(named(why)),
        StoreError::Damaged(why) => StoreError::Damaged(named(why)),
        other => other,
    })
}

impl State {
    fn opened(&self) -> Option<Arc<OpenStore>> {
        if let Content::Open(opened) = &self.content { Some(opened.clone()) } else { None }
    }

    fn failure(&self) -> Option<StoreError> {
        match &self.content {
            Content::Open(opened) => opened.failed(),
            Content::Lost(error) | Content::Unopened(error) => Some(error.clone()),
            Content::Nothing | Content::Closed => None,
        }
    }

    /// Reopens the store if it has failed.
    ///
    /// As after a power loss, it then contains all acknowledged batches and possibly some later ones. A store
    /// that was open is never recreated, because a member that lost its vote could vote twice.
    fn renew(&mut self, store: &RedbStore) -> Result<(), StoreError> {
        // A store that was never opened may be a stale copy, and must not be rewritten before it has been
        // checked.
        let was_open = !matches!(self.content, Content::Unopened(_));
        let lost = |error| if was_open { Content::Lost(error) } else { Content::Unopened(error) };
        let reopen = if was_open { &store.reopen } else { &store.make };
        let (Some(failed), Some(reopen)) = (self.failure(), reopen) else { return Ok(()) };
        // The file at this path is no longer the one that this process wrote.
        if let StoreError::Displaced { .. } = &failed {
            return Err(failed);
        }
        if self.retry_at.is_some_and(|at| now() < at) {
            return Err(failed);
        }
        // A failed write does not prove that existing data is damaged. Reopening will show whether it is.
        let failed = match &self.content {
            Content::Open(_) if failed.is_damage() => failure("a write failed, and it is being reopened"),
            _ => failed,
        };
        let before = self.opened();
        self.content = lost(failed.clone());
        let reopening = match self.reopening.take() {
            Some(reopening) => reopening,
            None => spawn_reopen(before, reopen.clone())?,
        };
        let (reopened, took) = match reopening.recv_timeout(store.reopen_timeout) {
            Ok(reopened) => reopened,
            Err(RecvTimeoutError::Timeout) => {
                self.reopening = Some(reopening);
                return Err(failed);
            }
            Err(RecvTimeoutError::Disconnected) => {
                return Err(failure("the thread that reopens it panicked"));
            }
        };
        match reopened {
            Ok(opened) => self.content = Content::Open(Arc::new(opened)),
            Err(error) => {
                let pause = match error.is_damage() {
                    // Corruption persists until an operator restores a backup.
                    true => Some(RETRY_DELAY_MAX),
                    false => (took >= SLOW_REOPEN).then(|| (took * RETRY_DELAY_FACTOR).min(RETRY_DELAY_MAX)),
                };
                self.retry_at = pause.map(|pause| now() + pause);
                self.content = lost(error.clone());
                return Err(error);
            }
        }
        self.generation += 1;
        tracing::info!("reopened the store after a failure");
        Ok(())
    }
}

impl std::fmt::Debug for RedbStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RedbStore").field("state", &self.state).finish_non_exhaustive()
    }
}

impl LogStore for RedbStore {
    fn begin(&self, group: GroupId) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        state.renew(self)?;
        let generation = state.generation;
        if generation > 0 {
            state.begun.insert(group, generation);
        }
        Ok(())
    }

    fn failure(&self) -> Option<StoreError> {
        self.state.lock().failure()
    }

    fn doubt(&self, group: GroupId) -> Option<Arc<str>> {
        self.opened()?.suspect_groups.of(group)
    }

    fn is_questioned(&self) -> bool {
        self.checks_rollback
    }

    fn trust(&self, group: GroupId) -> Result<(), StoreError> {
        let opened = self.of(group)?;
        opened.suspect_groups.trust(&opened.tables, group)
    }

    fn free_bytes(&self) -> Option<u64> {
        self.opened()?.reserve.as_ref()?.free().ok()
    }

    fn is_disk_full(&self) -> bool {
        self.opened().and_then(|opened| opened.reserve.clone()).is_some_and(|reserve| reserve.is_depleted())
    }

    async fn readable(&self) {
        while self.opened().is_some_and(|opened| opened.tables.is_compacting()) {
            tokio::time::sleep(READABLE_POLL_INTERVAL).await;
        }
    }

    async fn room(&self) {
        if let Some(opened) = self.opened() {
            opened.queue.room().await;
        }
    }

    async fn end(&self) {
        if let Some(opened) = self.to_close() {
            // `close` logs a panic of the writer thread.
            let _ = spawn_blocking(move || opened.close()).await;
        }
    }

    fn write(&self, batch: Batch) -> Result<(), StoreError> {
        let opened = self.of(batch.group)?;
        if batch.writes.contains(&Write::Forget) {
            self.damages.lock().remove(&batch.group);
        }
        if batch.writes.iter().any(Write::changes_rules)
            && let Some(directory) = self.path().and_then(Path::parent)
            && let Err(error) = macula_files::upgrade::raise_format(directory)
        {
            tracing::warn!(%error, "could not record that earlier releases cannot read the logs");
        }
        opened.write(batch)
    }

    fn slot(&self, group: GroupId, slot: Slot) -> Result<Option<Bytes>, StoreError> {
        self.read(group, |tables| tables.slot(group, slot))
    }

    fn bounds(&self, group: GroupId) -> Result<Option<(u64, u64)>, StoreError> {
        self.read(group, |tables| tables.bounds(LogKey { group, log: RAFT_LOG }))
    }

    fn entries(&self, group: GroupId, from: u64, end: u64, bytes_max: usize) -> Entries {
        self.log_entries(group, RAFT_LOG, from, end, bytes_max)
    }

    fn log_entries(&self, group: GroupId, log: u128, from: u64, end: u64, bytes_max: usize) -> Entries {
        self.read(group, |tables| tables.entries(LogKey { group, log }, from..end.max(from), bytes_max))
    }

    fn packs_logs(&self) -> bool {
        true
    }

    fn with_packed(&self, group: GroupId, log: u128, read: PackedReader<'_>) -> Result<(), StoreError> {
        self.read(group, |tables| tables.with_packed(LogKey { group, log }, read))
    }

    fn logs(&self, group: GroupId) -> Result<Vec<u128>, StoreError> {
        self.read(group, |tables| tables.logs(group))
    }

    fn groups(&self) -> Result<Vec<(GroupId, Bytes)>, StoreError> {
        let opened = {
            let mut state = self.state.lock();
            state.renew(self)?;
            let Some(opened) = state.opened() else { return Ok(Vec::new()) };
            opened
        };
        guard_access(self.path(), || opened.tables.groups())
    }

    fn path(&self) -> Option<&Path> {
        self.file.as_ref().map(|(path, _)| &**path)
    }

    fn damage(&self, group: GroupId) -> Option<StoreError> {
        self.damages.lock().get(&group).cloned()
    }

    fn replace(&self, parts: Vec<(GroupId, Bytes)>) -> Result<String, StoreError> {
        let mut state = self.state.lock();
        if state.reopening.is_some() {
            return Err(failure("it is being reopened and may recover"));
        }
        let (Some((path, options)), Some(make)) = (&self.file, &self.make) else {
            return Err(StoreError::Closed);
        };
        replacement::check_quarantine_is_free(path)?;
        replacement::make(path, *options, parts)?;
        let replaced = Content::Unopened(failure("it is being replaced"));
        let before = state.opened();
        state.content = replaced;
        if let Some(before) = before {
            before.close();
        }
        // Force all groups to restart.
        state.generation += 1;
        state.retry_at = None;
        state.reopening = None;
        let replaced = replacement::exchange(path).and_then(|aside| Ok((aside, make()?)));
        let (aside, opened) =
            replaced.inspect_err(|error| state.content = Content::Unopened(error.clone()))?;
        state.content = Content::Open(Arc::new(opened));
        self.damages.lock().clear();
        Ok(aside.display().to_string())
    }
}
