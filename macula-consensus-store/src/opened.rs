//! An open store: crash recovery, and ownership of the writer thread.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::thread::JoinHandle;

use parking_lot::Mutex;
use redb::{Database, StorageBackend};

use crate::clock::now;
use crate::file_watch::FileWatch;
use crate::journal::{self, Journal, JournalFile, JournalPosition};
use crate::location::StoreLocation;
use crate::memtable::Memtable;
use crate::options::builder;
use crate::queue::Queue;
use crate::region::split;
use crate::reserve::Reserve;
use crate::staleness::SuspectGroups;
use crate::tables::Tables;
use crate::upkeep::UpkeepBudget;
use crate::writer::Writer;
use crate::{Batch, StoreError, StoreMetrics, StoreOptions, Write, failure, file};

#[cfg(feature = "testing")]
use crate::inline::InlineWriter;

#[derive(Debug)]
pub(crate) struct OpenStore {
    pub tables: Arc<Tables>,
    pub queue: Arc<Queue>,
    writer: Mutex<Option<JoinHandle<()>>>,
    /// Replaces the thread in a simulation.
    #[cfg(feature = "testing")]
    inline: Option<InlineWriter>,
    /// `None` if the backend has no reserved space.
    pub reserve: Option<Arc<Reserve>>,
    pub suspect_groups: SuspectGroups,
    /// Whether the database file has its final name.
    pub is_named: Arc<AtomicBool>,
}

/// Location of the journal.
pub(crate) enum JournalLocation {
    /// A file next to the database file.
    Beside(StoreLocation),
    /// A custom backend, optionally with reserved space.
    At(Box<dyn StorageBackend>, Option<Arc<Reserve>>),
    /// No journal, because the store is in memory.
    Nowhere,
}

impl OpenStore {
    /// Opens a store on a single backend that holds the journal followed by the tables.
    pub(crate) fn on_backend(
        backend: impl StorageBackend,
        options: StoreOptions,
        metrics: &StoreMetrics,
    ) -> Result<Self, StoreError> {
        let (journal, tables) = split(backend, options.journal_bytes_max);
        Self::on_backends(tables, JournalLocation::At(Box::new(journal), None), options, metrics)
    }

    pub(crate) fn on_backends(
        tables: impl StorageBackend,
        journal: JournalLocation,
        options: StoreOptions,
        metrics: &StoreMetrics,
    ) -> Result<Self, StoreError> {
        let open_error = |cause: redb::DatabaseError| StoreError::Open {
            path: "the backend".into(),
            cause: cause.to_string(),
        };
        let database = builder(options).create_with_backend(tables).map_err(open_error)?;
        Self::start(database, journal, options, metrics)
    }

    pub(crate) fn start(
        database: Database,
        journal: JournalLocation,
        options: StoreOptions,
        metrics: &StoreMetrics,
    ) -> Result<Self, StoreError> {
        let (location, reserve) = match &journal {
            JournalLocation::Beside(location) => (Some(location.clone()), Some(location.reserve.clone())),
            JournalLocation::At(_, reserve) => (None, reserve.clone()),
            JournalLocation::Nowhere => (None, None),
        };
        let path = location.as_ref().map(|location| location.path.clone()).unwrap_or_default();
        let tables = Arc::new(Tables::new(database, &path));
        let (journal, end) = recover(&tables, journal, options)?;
        if let Some(reserve) = &reserve {
            reserve.fill();
        }
        let is_named = Arc::new(AtomicBool::new(
            location.as_ref().is_none_or(|location| location.file == location.path),
        ));
        let watch = location.as_ref().map(|location| FileWatch::new(location, is_named.clone()));
        let watch = watch.transpose().map_err(failure)?;
        let found = location.map(|location| SuspectGroups::find(&tables, &location, end)).transpose()?;
        let (suspect_groups, stamper) =
            found.map(|(suspect_groups, stamper)| (suspect_groups, Some(stamper))).unwrap_or_default();
        let queue = Arc::new(Queue::new(options.waiting_bytes_max));
        let writer = Writer {
            queue: queue.clone(),
            tables: tables.clone(),
            journal,
            metrics: metrics.clone(),
            checkpoint: None,
            watch,
            stamper,
            upkeep: UpkeepBudget::new(now()),
            reserve: reserve.clone(),
            checked_at: now(),
        };
        let mut store = Self {
            tables,
            queue,
            writer: Mutex::default(),
            #[cfg(feature = "testing")]
            inline: None,
            reserve,
            suspect_groups,
            is_named,
        };
        #[cfg(feature = "testing")]
        if InlineWriter::is_enabled() {
            store.inline = Some(InlineWriter::new(writer));
            return Ok(store);
        }
        let thread = std::thread::Builder::new().name("macula-store".into());
        *store.writer.get_mut() = Some(thread.spawn(move || writer.run()).map_err(failure)?);
        Ok(store)
    }

    /// Returns the error that stopped writes, unless the store was closed.
    pub(crate) fn failed(&self) -> Option<StoreError> {
        if self.queue.is_closed() { None } else { self.tables.failed.get().cloned() }
    }

    pub(crate) fn write(&self, batch: Batch) -> Result<(), StoreError> {
        if let Some(error) = self.tables.failed.get() {
            return Err(error.clone());
        }
        if batch.writes.iter().any(|write| matches!(write, Write::Forget)) {
            self.suspect_groups.forget(batch.group);
        }
        self.queue.push(batch)?;
        #[cfg(feature = "testing")]
        self.inline.iter().for_each(InlineWriter::write_queued);
        Ok(())
    }

    /// Flushes queued batches and rejects further ones. Reads still work afterwards.
    pub(crate) fn close(&self) {
        self.queue.close();
        #[cfg(feature = "testing")]
        self.inline.iter().for_each(InlineWriter::close);
        if let Some(writer) = self.writer.lock().take()
            && writer.join().is_err()
        {
            tracing::error!("the store's writer panicked");
        }
    }
}

impl Drop for OpenStore {
    fn drop(&mut self) {
        self.close();
    }
}

/// Replays the journal into the tables and starts a new journal section. Also returns the position at which
/// the replayed journal ended.
fn recover(
    tables: &Tables,
    journal_location: JournalLocation,
    options: StoreOptions,
) -> Result<(Journal, JournalPosition), StoreError> {
    let replay_from = tables.start()?;
    let file = match journal_location {
        JournalLocation::Beside(location) => Some(file::journal(&location, replay_from.is_some())?),
        JournalLocation::At(backend, _) => {
            Some(JournalFile { name: "the journal".into(), backend, handle: None })
        }
        JournalLocation::Nowhere => None,
    };
    let (missing, next) = match (replay_from, &file) {
        (Some(start), Some(file)) => journal::read(file, start)?,
        _ => (Vec::new(), JournalPosition::first()),
    };
    if !missing.is_empty() {
        tracing::info!(batches = missing.len(), "the store was not closed cleanly; replaying its journal");
    }
    if replay_from.is_some() {
        // The journal must not be overwritten until its records are in the tables.
        tables.take(missing.into_iter());
        tables.flush(&tables.freeze(), Some(next))?;
    }
    let mut journal = Journal::begin(file, options.journal_bytes_max, next);
    let start = journal.begin_half().map_err(failure)?;
    tables.flush(&Memtable::default(), Some(start))?;
    Ok((journal, next))
}
