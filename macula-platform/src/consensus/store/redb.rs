//! The store on disk: a redb file with a journal in front of it, and one thread that writes to them.
//!
//! Whatever waits when the thread gets to it goes into one record of the journal and one fsync, of whichever group it is
//! (`writer.rs`, `journal.rs`). redb gets it by and by (`tables.rs`): it writes copies of the pages it changes and then switches
//! over, so a torn write damages nothing that was there before. With redb alone a single client would write 270 times a second instead of 960,
//! and 64 of them 8,400 times instead of 14,800 (`cargo xtask bench coordination`, two cores).

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use redb::StorageBackend;

use super::file::{self, Home};
use super::memtable::RAFT_LOG;
use super::opened::{JournalPlace, Opened};
use super::quiet::quietly;
use super::reserve::{self, Reserve};
use super::runs::Place;
use super::tables::{Tables, failure};
use super::writer::now;
use super::{Batch, Entries, GroupId, LogStore, Slot, StoreError, StoreMetrics, Write, aside};

/// Who would have a store opened anew waits so long for it, and asks again later: perhaps it has to be copied.
const REOPENED_SOON: Duration = Duration::from_millis(if cfg!(test) { 60_000 } else { 100 });

/// Between two looks whether a store can be read.
const READABLE_PAUSE: Duration = Duration::from_millis(20);

/// After a try in vain that took so long the next one waits.
const COSTLY: Duration = Duration::from_millis(100);

/// So many times as long as the try took.
const RETRY_PAUSE: u32 = 20;

const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);

/// Operators are told of a start that takes so long.
const SLOW_START: Duration = Duration::from_secs(1);

/// How a store is opened.
#[derive(Clone, Copy, Debug)]
pub struct StoreOptions {
    /// Size of the page cache, in bytes. Default 4 MiB.
    pub cache_bytes: usize,
    /// How many bytes may wait to be written; beyond that, writers to a group block. Default 16 MiB.
    pub waiting_bytes_max: usize,
    /// Maximum size of the journal on disk, in bytes. A larger one is flushed to the tables less often, and
    /// takes longer to read after a crash. Default 8 MiB.
    pub journal_bytes_max: u64,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self { cache_bytes: 4 << 20, waiting_bytes_max: 16 << 20, journal_bytes_max: 8 << 20 }
    }
}

/// A store in a file.
///
/// See [`LogStore`] for what it guarantees. A second process that opens the same file gets [`StoreError::Open`]. A file that is
/// not there yet, and the memory that goes with it, is made when there is something to keep.
///
/// ```text
///                                           ┌──────── opened again ─────────┐
///                                           ▼                               │
///   nothing kept ── the first need ──▶ open ── a write fails ──▶ refuses all until a group begins again
///                                           ▲                               │ cannot be read any more, and the group goes on without it
///                                           └── another one in its place ───┘
/// ```
pub struct RedbStore {
    state: Mutex<State>,
    /// Its file, if it is in one.
    file: Option<(PathBuf, StoreOptions)>,
    /// What was found to be damaged, and is relied on no more than necessary.
    damages: Mutex<BTreeMap<GroupId, StoreError>>,
    /// Makes it, when there is something to keep.
    make: Option<Opening>,
    /// Opens what is there already; `None` for one that is gone once it is closed.
    reopen: Option<Opening>,
    reopened_soon: Duration,
    is_questioned: bool,
}

pub(super) type Opening = Arc<dyn Fn() -> Result<Opened, StoreError> + Send + Sync>;

/// What came of an opening, and how long it took.
type Reopened = (Result<Opened, StoreError>, Duration);

#[derive(Debug)]
struct State {
    content: Content,
    /// How often it was opened anew after a failure.
    life: u64,
    /// The life in which a group began, if it is not the first.
    begun: BTreeMap<GroupId, u64>,
    /// It is not opened anew before.
    retry_at: Option<Instant>,
    /// It is being opened anew.
    reopening: Option<Receiver<Reopened>>,
}

#[derive(Debug)]
enum Content {
    Nothing,
    Open(Arc<Opened>),
    /// It was open, failed, and could not be opened again yet.
    Lost(StoreError),
    /// What is there could not be opened yet, and nothing of it is known.
    Unopened(StoreError),
    Closed,
}

impl RedbStore {
    /// Opens the file, or makes it once there is something to keep.
    ///
    /// # Errors
    /// [`StoreError::Open`] if it cannot be opened, is no such file, or another process has it open.
    pub fn open(path: &Path, options: StoreOptions, metrics: StoreMetrics) -> Result<Self, StoreError> {
        let store = Self::open_when_possible(path, options, metrics);
        store.failure().map_or(Ok(store), Err)
    }

    /// The same, for a node that has more to do than to keep groups: a file that cannot be opened is tried again whenever a group begins,
    /// and until then [`failure`](LogStore::failure) says why.
    pub fn open_when_possible(path: &Path, options: StoreOptions, metrics: StoreMetrics) -> Self {
        let journal_bytes_max = options.journal_bytes_max.min(reserve::journal_bytes_max(path));
        let options = StoreOptions { journal_bytes_max, ..options };
        let home = Home::found(path, Reserve::beside(path, journal_bytes_max));
        let start = move |home: &Home, database| {
            Opened::start(database, JournalPlace::Beside(home.clone()), options, &metrics)
        };
        let there = home.clone();
        let start_found = start.clone();
        let found = move || {
            let is_there = file::is_there(&there)?;
            let open = || sound(Some(&there.path), || start_found(&there, file::open(&there, options)?));
            is_there.then(open).transpose()
        };
        let content = match telling_if_slow(path, &found) {
            Ok(Some(opened)) => Content::Open(Arc::new(opened)),
            Ok(None) => Content::Nothing,
            Err(error) => Content::Unopened(error),
        };
        let new = home.clone().unnamed();
        let start_made = start.clone();
        let make = move || {
            // An earlier try may have come as far as that.
            if let Some(opened) = found()? {
                return Ok(opened);
            }
            let made = file::make(&new, options, |database| start_made(&new, database));
            made.inspect(|opened| opened.is_named.store(true, Relaxed))
        };
        let reopen = move || {
            sound(Some(&home.path), || {
                let home = file::renew(home.clone(), options)?;
                start(&home, file::open(&home, options)?)
            })
        };
        let store = Self::with(content, Some(Arc::new(make)), Some(Arc::new(reopen)));
        Self { file: Some((path.to_owned(), options)), ..store }
    }

    fn with(content: Content, make: Option<Opening>, reopen: Option<Opening>) -> Self {
        let state = State { content, life: 0, begun: BTreeMap::new(), retry_at: None, reopening: None };
        let state = Mutex::new(state);
        let damages = Mutex::default();
        let reopened_soon = REOPENED_SOON;
        Self { state, file: None, damages, make, reopen, reopened_soon, is_questioned: true }
    }

    /// Writes what waits, and takes nothing more. Blocks until that is on the disk.
    pub fn close(&self) {
        if let Some(opened) = self.to_close() {
            opened.close();
        }
    }

    /// Flushes pending writes and closes the files, so that another store can open them. Blocks until the data is on disk.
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

    /// What has to be closed, while others read it.
    fn to_close(&self) -> Option<Arc<Opened>> {
        let mut state = self.state.lock();
        let opened = state.opened();
        if opened.is_none() {
            state.content = Content::Closed;
        }
        opened
    }

    /// One that is gone with the process: for nodes that keep nothing.
    pub fn in_memory(options: StoreOptions, metrics: StoreMetrics) -> Self {
        let make = move || {
            let memory = redb::backends::InMemoryBackend::new();
            Opened::on_backends(memory, JournalPlace::Nowhere, options, &metrics)
        };
        Self::with(Content::Nothing, Some(Arc::new(make)), None)
    }

    /// The same on something else than files: the journal at its front, and the tables behind it. To be opened again with the same
    /// [`journal_bytes_max`](StoreOptions::journal_bytes_max).
    ///
    /// # Errors
    /// [`StoreError`] if the backend cannot be opened as a store.
    pub fn on_backend(
        backend: impl StorageBackend,
        options: StoreOptions,
        metrics: StoreMetrics,
    ) -> Result<Self, StoreError> {
        Opened::on_backend(backend, options, &metrics).map(Self::of_opened)
    }

    /// The same, and its members believe that all is there that they acknowledged: for tests whose disk loses some of it.
    #[cfg(feature = "testing")]
    pub fn unquestioned(self) -> Self {
        Self { is_questioned: false, ..self }
    }

    /// Opened only once.
    pub(super) fn of_opened(opened: Opened) -> Self {
        Self::with(Content::Open(Arc::new(opened)), None, None)
    }

    /// On something that can be opened again.
    #[cfg(test)]
    pub(super) fn opened_by(
        open: impl Fn() -> Result<Opened, StoreError> + Clone + Send + Sync + 'static,
    ) -> Self {
        Self::with(Content::Nothing, Some(Arc::new(open.clone())), Some(Arc::new(open)))
    }

    /// Nobody waits until it is opened anew.
    #[cfg(test)]
    pub(super) fn impatient(self) -> Self {
        Self { reopened_soon: Duration::ZERO, ..self }
    }

    fn read<R>(
        &self,
        group: GroupId,
        read: impl FnOnce(&Tables) -> Result<R, StoreError>,
    ) -> Result<R, StoreError> {
        let opened = self.of(group)?;
        let found = sound(self.path(), || read(&opened.tables));
        if let Err(error) = &found
            && error.is_damage()
            && self.damages.lock().insert(group, error.clone()).is_none()
        {
            tracing::error!(%group, %error, "a part of the store cannot be read");
        }
        found
    }

    fn opened(&self) -> Option<Arc<Opened>> {
        self.state.lock().opened()
    }

    /// For the engine of a group, which relies on what it wrote before.
    fn of(&self, group: GroupId) -> Result<Arc<Opened>, StoreError> {
        let mut state = self.state.lock();
        if state.begun.get(&group).copied().unwrap_or(0) != state.life {
            return Err(failure("it was opened anew after a failure, and the group has not begun again"));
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

/// Says so if it takes long: the node does nothing else meanwhile.
fn telling_if_slow<R>(path: &Path, open: impl FnOnce() -> R) -> R {
    let (opening, is_over) = sync_channel::<()>(0);
    let path = path.display().to_string();
    let waiting = move || {
        if is_over.recv_timeout(SLOW_START) == Err(RecvTimeoutError::Timeout) {
            tracing::info!(
                path,
                "still opening the store of elections, locks and logs; the node starts after that"
            );
        }
    };
    // Without it, nothing is said.
    let _ = std::thread::Builder::new().name("macula-patience".into()).spawn(waiting);
    let opened = open();
    drop(opening);
    opened
}

/// Opens a store while others go on. The one before has to go first, as it has the file locked.
fn in_a_thread(before: Option<Arc<Opened>>, open: Opening) -> Result<Receiver<Reopened>, StoreError> {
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

/// Reads a file, whose name is in each error. What redb finds on damaged pages it takes for a mistake of its own, and panics.
fn sound<R>(file: Option<&Path>, read: impl FnOnce() -> Result<R, StoreError>) -> Result<R, StoreError> {
    let found = std::panic::catch_unwind(AssertUnwindSafe(|| quietly(read)));
    let found = found.unwrap_or_else(|_| Err(StoreError::Damaged("its tables do not fit together".into())));
    let Some(name) = file.map(|file| file.display().to_string()) else { return found };
    let named = |why: Arc<str>| if why.contains(&name) { why } else { format!("{name}: {why}").into() };
    found.map_err(|error| match error {
        StoreError::Failed(why) => StoreError::Failed(named(why)),
        StoreError::Damaged(why) => StoreError::Damaged(named(why)),
        other => other,
    })
}

impl State {
    fn opened(&self) -> Option<Arc<Opened>> {
        if let Content::Open(opened) = &self.content { Some(opened.clone()) } else { None }
    }

    fn failure(&self) -> Option<StoreError> {
        match &self.content {
            Content::Open(opened) => opened.failed(),
            Content::Lost(error) | Content::Unopened(error) => Some(error.clone()),
            Content::Nothing | Content::Closed => None,
        }
    }

    /// Opens it anew if it failed. What is found is what was acknowledged, and perhaps the last that was not: as after a loss of
    /// power. Never makes one: a member without its votes could vote twice.
    fn renew(&mut self, store: &RedbStore) -> Result<(), StoreError> {
        // What was never open may be an old copy, and nothing of it is to be written anew before that is known.
        let was_open = !matches!(self.content, Content::Unopened(_));
        let lost = |error| if was_open { Content::Lost(error) } else { Content::Unopened(error) };
        let reopen = if was_open { &store.reopen } else { &store.make };
        let (Some(failed), Some(reopen)) = (self.failure(), reopen) else { return Ok(()) };
        // Whatever is under its name now is not what this process wrote.
        if let StoreError::Displaced { .. } = &failed {
            return Err(failed);
        }
        if self.retry_at.is_some_and(|at| now() < at) {
            return Err(failed);
        }
        // A disk that refuses a write may have kept all that was there: that shows when it is opened anew.
        let failed = match &self.content {
            Content::Open(_) if failed.is_damage() => failure("a write failed, and it is being opened anew"),
            _ => failed,
        };
        let before = self.opened();
        self.content = lost(failed.clone());
        let reopening = match self.reopening.take() {
            Some(reopening) => reopening,
            None => in_a_thread(before, reopen.clone())?,
        };
        let (reopened, took) = match reopening.recv_timeout(store.reopened_soon) {
            Ok(reopened) => reopened,
            Err(RecvTimeoutError::Timeout) => {
                self.reopening = Some(reopening);
                return Err(failed);
            }
            Err(RecvTimeoutError::Disconnected) => return Err(failure("opening it anew panicked")),
        };
        match reopened {
            Ok(opened) => self.content = Content::Open(Arc::new(opened)),
            Err(error) => {
                let pause = match error.is_damage() {
                    // It stays so, unless somebody puts a backup there.
                    true => Some(RETRY_PAUSE_MAX),
                    false => (took >= COSTLY).then(|| (took * RETRY_PAUSE).min(RETRY_PAUSE_MAX)),
                };
                self.retry_at = pause.map(|pause| now() + pause);
                self.content = lost(error.clone());
                return Err(error);
            }
        }
        self.life += 1;
        tracing::info!("the store was opened again after a failure");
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
        let life = state.life;
        if life > 0 {
            state.begun.insert(group, life);
        }
        Ok(())
    }

    fn failure(&self) -> Option<StoreError> {
        self.state.lock().failure()
    }

    fn doubt(&self, group: GroupId) -> Option<Arc<str>> {
        self.opened()?.doubts.of(group)
    }

    fn is_questioned(&self) -> bool {
        self.is_questioned
    }

    fn trust(&self, group: GroupId) -> Result<(), StoreError> {
        let opened = self.of(group)?;
        opened.doubts.trust(&opened.tables, group)
    }

    fn is_disk_full(&self) -> bool {
        self.opened().and_then(|opened| opened.reserve.clone()).is_some_and(|reserve| reserve.is_short())
    }

    async fn readable(&self) {
        while self.opened().is_some_and(|opened| opened.tables.is_compacted_now()) {
            tokio::time::sleep(READABLE_PAUSE).await;
        }
    }

    async fn room(&self) {
        if let Some(opened) = self.opened() {
            opened.queue.room().await;
        }
    }

    async fn end(&self) {
        if let Some(opened) = self.to_close() {
            // A writer that panicked has said so.
            let _ = tokio::task::spawn_blocking(move || opened.close()).await;
        }
    }

    fn write(&self, batch: Batch) -> Result<(), StoreError> {
        let opened = self.of(batch.group)?;
        if batch.writes.contains(&Write::Forget) {
            self.damages.lock().remove(&batch.group);
        }
        opened.write(batch)
    }

    fn slot(&self, group: GroupId, slot: Slot) -> Result<Option<Bytes>, StoreError> {
        self.read(group, |tables| tables.slot(group, slot))
    }

    fn bounds(&self, group: GroupId) -> Result<Option<(u64, u64)>, StoreError> {
        self.read(group, |tables| tables.bounds(Place { group, log: RAFT_LOG }))
    }

    fn entries(&self, group: GroupId, from: u64, end: u64, bytes_max: usize) -> Entries {
        self.log_entries(group, RAFT_LOG, from, end, bytes_max)
    }

    fn log_entries(&self, group: GroupId, log: u128, from: u64, end: u64, bytes_max: usize) -> Entries {
        self.read(group, |tables| tables.entries(Place { group, log }, from..end.max(from), bytes_max))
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
        sound(self.path(), || opened.tables.groups())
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
            return Err(failure("it is being opened anew, and may work again"));
        }
        let (Some((path, options)), Some(make)) = (&self.file, &self.make) else {
            return Err(StoreError::Closed);
        };
        aside::has_place(path)?;
        aside::make(path, *options, parts)?;
        let replaced = Content::Unopened(failure("it is being replaced"));
        let before = state.opened();
        state.content = replaced;
        if let Some(before) = before {
            before.close();
        }
        // Whoever relied on the old one has to begin again.
        state.life += 1;
        (state.retry_at, state.reopening) = (None, None);
        let replaced = aside::exchange(path).and_then(|aside| Ok((aside, make()?)));
        let (aside, opened) =
            replaced.inspect_err(|error| state.content = Content::Unopened(error.clone()))?;
        state.content = Content::Open(Arc::new(opened));
        self.damages.lock().clear();
        Ok(aside.display().to_string())
    }
}
