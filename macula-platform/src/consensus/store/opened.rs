//! A store that is open: what a crash left is put together, and the writer runs.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::thread::JoinHandle;

use parking_lot::Mutex;
use redb::{Database, StorageBackend};

use super::doubt::Doubts;
use super::file::Home;
use super::file_watch::FileWatch;
use super::journal::{self, Journal, JournalFile, Start};
use super::memtable::Memtable;
use super::queue::Queue;
use super::region::halves;
use super::reserve::Reserve;
use super::tables::{Tables, builder, failure};
use super::writer::{Writer, now};
use super::{Batch, StoreError, StoreMetrics, StoreOptions, Write, file};

#[derive(Debug)]
pub(super) struct Opened {
    pub tables: Arc<Tables>,
    pub queue: Arc<Queue>,
    writer: Mutex<Option<JoinHandle<()>>>,
    /// Of a disk that may be full.
    pub reserve: Option<Arc<Reserve>>,
    pub doubts: Doubts,
    /// Its file has its name.
    pub is_named: Arc<AtomicBool>,
}

/// Where the journal is.
pub(super) enum JournalPlace {
    /// Beside the store's file.
    Beside(Home),
    /// On something that may have a reserve.
    At(Box<dyn StorageBackend>, Option<Arc<Reserve>>),
    /// The store is gone with its process, and needs none.
    Nowhere,
}

impl Opened {
    /// With the journal in front of the tables, on something that is both of them.
    pub(super) fn on_backend(
        backend: impl StorageBackend,
        options: StoreOptions,
        metrics: &StoreMetrics,
    ) -> Result<Self, StoreError> {
        let (journal, tables) = halves(backend, options.journal_bytes_max);
        Self::on_backends(tables, JournalPlace::At(Box::new(journal), None), options, metrics)
    }

    pub(super) fn on_backends(
        tables: impl StorageBackend,
        journal: JournalPlace,
        options: StoreOptions,
        metrics: &StoreMetrics,
    ) -> Result<Self, StoreError> {
        let refused = |cause: redb::DatabaseError| StoreError::Open {
            path: "the backend".into(),
            cause: cause.to_string(),
        };
        let database = builder(options).create_with_backend(tables).map_err(refused)?;
        Self::start(database, journal, options, metrics)
    }

    pub(super) fn start(
        database: Database,
        journal: JournalPlace,
        options: StoreOptions,
        metrics: &StoreMetrics,
    ) -> Result<Self, StoreError> {
        let tables = Arc::new(Tables::new(database));
        let (home, reserve) = match &journal {
            JournalPlace::Beside(home) => (Some(home.clone()), Some(home.reserve.clone())),
            JournalPlace::At(_, reserve) => (None, reserve.clone()),
            JournalPlace::Nowhere => (None, None),
        };
        let (journal, end) = recover(&tables, journal, options)?;
        if let Some(reserve) = &reserve {
            reserve.fill();
        }
        let is_named = Arc::new(AtomicBool::new(home.as_ref().is_none_or(|home| home.file == home.path)));
        let watch = home.as_ref().map(|home| FileWatch::new(home, is_named.clone()));
        let watch = watch.transpose().map_err(failure)?;
        let found = home.map(|home| Doubts::find(&tables, &home, end)).transpose()?;
        let (doubts, stamper) = found.map(|(doubts, stamper)| (doubts, Some(stamper))).unwrap_or_default();
        let queue = Arc::new(Queue::new(options.waiting_bytes_max));
        let writer = Writer {
            queue: queue.clone(),
            tables: tables.clone(),
            journal,
            metrics: metrics.clone(),
            checkpoint: None,
            watch,
            stamper,
            reserve: reserve.clone(),
            looked_at: now(),
        };
        let thread = std::thread::Builder::new().name("macula-store".into());
        let writer = thread.spawn(move || writer.run()).map_err(failure)?;
        Ok(Self { tables, queue, writer: Mutex::new(Some(writer)), reserve, doubts, is_named })
    }

    /// Why it takes no more, if it should.
    pub(super) fn failed(&self) -> Option<StoreError> {
        if self.queue.is_closed() { None } else { self.tables.failed.get().cloned() }
    }

    pub(super) fn write(&self, batch: Batch) -> Result<(), StoreError> {
        if let Some(error) = self.tables.failed.get() {
            return Err(error.clone());
        }
        if batch.writes.iter().any(|write| matches!(write, Write::Forget)) {
            self.doubts.forget(batch.group);
        }
        self.queue.push(batch)
    }

    /// Writes what waits, and takes nothing more. What is there can still be read.
    pub(super) fn close(&self) {
        self.queue.close();
        if let Some(writer) = self.writer.lock().take()
            && writer.join().is_err()
        {
            tracing::error!("the store's writer panicked");
        }
    }
}

impl Drop for Opened {
    fn drop(&mut self) {
        self.close();
    }
}

/// Has the tables take what only the journal has, and begins it anew. Returns where it ended, too.
fn recover(
    tables: &Tables,
    place: JournalPlace,
    options: StoreOptions,
) -> Result<(Journal, Start), StoreError> {
    let kept = tables.start()?;
    let file = match place {
        JournalPlace::Beside(home) => Some(file::journal(&home, kept.is_some())?),
        JournalPlace::At(backend, _) => Some(JournalFile { name: "the journal".into(), backend }),
        JournalPlace::Nowhere => None,
    };
    let (missing, next) = match (kept, &file) {
        (Some(start), Some(file)) => journal::read(file, start)?,
        _ => (Vec::new(), Start::first()),
    };
    if !missing.is_empty() {
        tracing::info!(batches = missing.len(), "the store was not closed in order; reading its journal");
    }
    if kept.is_some() {
        // The journal has what the tables miss, and may only be written to once they have it.
        tables.take(missing.into_iter());
        tables.settle(&tables.freeze(), Some(next))?;
    }
    let mut journal = Journal::begin(file, options.journal_bytes_max, next);
    let start = journal.begin_half().map_err(failure)?;
    tables.settle(&Memtable::default(), Some(start))?;
    Ok((journal, next))
}
