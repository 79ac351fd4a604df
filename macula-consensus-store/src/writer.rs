//! The writer thread.
//!
//! It writes all queued batches as one journal record, syncs once, makes them readable and runs their
//! callbacks. When the active half of the journal is full or the store is idle, it starts a checkpoint:
//! another thread writes the memtable to redb while this one continues in the other half. A last checkpoint
//! is written on close.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use macula_transport::disk_writes;

use crate::clock::now;
use crate::file_watch::FileWatch;
use crate::journal::{Journal, JournalPosition};
use crate::memtable::Memtable;
use crate::queue::{Next, Queue};
use crate::reserve::Reserve;
use crate::stamp::Stamper;
use crate::tables::Tables;
use crate::upkeep::UpkeepBudget;
use crate::{Batch, Done, StoreError, StoreMetrics, failure};

/// Interval between checks of the store's files and reserve.
const CHECK_INTERVAL: Duration = Duration::from_millis(if cfg!(test) { 50 } else { 2_000 });

/// A warning is logged if a write takes at least this long, because the group may lose its leader. Many
/// memory cards take a second, which only slows groups down.
const SLOW: Duration = Duration::from_secs(2);

/// redb syncs a commit's pages, and then the header that activates them.
const SYNCS_PER_CHECKPOINT: u64 = 2;

pub(crate) struct Writer {
    pub queue: Arc<Queue>,
    pub tables: Arc<Tables>,
    pub journal: Journal,
    pub metrics: StoreMetrics,
    /// The latest checkpoint thread, until it has been joined.
    pub checkpoint: Option<JoinHandle<()>>,
    /// `None` unless the store is backed by files.
    pub watch: Option<FileWatch>,
    pub stamper: Option<Stamper>,
    pub upkeep: UpkeepBudget,
    pub reserve: Option<Arc<Reserve>>,
    pub checked_at: Instant,
}

impl Writer {
    /// Writes batches until the queue is closed.
    pub(crate) fn run(mut self) {
        loop {
            attributed(|| drop(self.unless_failed(Self::update_blocks)));
            match self.queue.next() {
                Next::Write(waiting) => attributed(|| self.write(waiting)),
                Next::Idle(waiting) => attributed(|| {
                    self.write(waiting);
                    drop(self.unless_failed(Self::on_idle));
                }),
                Next::End(waiting) => {
                    self.write(waiting);
                    return drop(self.unless_failed(Self::close));
                }
            }
        }
    }

    /// Checks the files, stamps the store, and starts a checkpoint so that it does not depend on its journal.
    fn on_idle(&mut self) -> Result<(), StoreError> {
        self.check_files()?;
        let is_behind = self.journal.is_needed() || self.stamper.as_ref().is_some_and(Stamper::is_behind);
        // Deleted entries free their space only in a checkpoint.
        let needs_space = self.reserve.as_deref().is_some_and(Reserve::is_depleted);
        let is_due = is_behind && (needs_space || self.upkeep.try_spend(now()));
        if is_due || should_compact(&self.tables, self.reserve.as_deref()) {
            self.stamp();
            self.begin_checkpoint()?;
        }
        Ok(())
    }

    /// Starts a checkpoint that compresses or deletes the entries of a shared log, even if the store is never idle.
    fn update_blocks(&mut self) -> Result<(), StoreError> {
        let is_due = self.checkpoint.as_ref().is_none_or(JoinHandle::is_finished)
            && (self.tables.is_packing() || (self.tables.has_new_rules() && self.upkeep.try_spend(now())));
        if is_due { self.begin_checkpoint() } else { Ok(()) }
    }

    /// Brings the stamp up to date.
    pub(crate) fn stamp(&mut self) {
        if let Some(stamper) = &mut self.stamper {
            stamper.catch_up(self.journal.end());
        }
    }

    /// Refills the reserve and checks the files, at most once per [`CHECK_INTERVAL`].
    fn check_files(&mut self) -> Result<(), StoreError> {
        if self.checked_at.elapsed() < CHECK_INTERVAL {
            return Ok(());
        }
        self.checked_at = now();
        if let Some(reserve) = &self.reserve {
            reserve.fill();
        }
        self.watch.as_ref().map_or(Ok(()), FileWatch::check_files)
    }

    /// Writes batches as one record and runs their callbacks.
    pub(crate) fn write(&mut self, mut waiting: Vec<Batch>) {
        if waiting.is_empty() {
            return;
        }
        let bytes = waiting.iter().map(Batch::bytes).sum();
        let callbacks: Vec<Done> = waiting.iter_mut().filter_map(|batch| batch.done.take()).collect();
        let result = self.unless_failed(|writer| writer.persist(waiting, bytes));
        self.queue.release(bytes);
        for done in callbacks {
            done(result.clone());
        }
        if let Some(stamper) = self.stamper.as_mut().filter(|_| result.is_ok()) {
            stamper.on_batches(self.journal.end());
        }
    }

    /// Runs `act` unless a write has failed, after which the state of the files is undefined.
    fn unless_failed(
        &mut self,
        act: impl FnOnce(&mut Self) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        if let Some(error) = self.tables.failed.get() {
            return Err(error.clone());
        }
        act(self).inspect_err(|error| {
            self.metrics.failures.inc();
            self.tables.fail(error);
        })
    }

    fn persist(&mut self, waiting: Vec<Batch>, bytes: usize) -> Result<(), StoreError> {
        self.check_files()?;
        let count = waiting.len();
        let has_room = self.prepare(&waiting)?;
        if has_room {
            let started = now();
            self.journal.write().map_err(failure)?;
            synced(&self.metrics, 1, started);
        }
        self.tables.take(waiting.into_iter().map(|batch| (batch.group, batch.writes)));
        if !has_room {
            self.begin_checkpoint()?;
            self.end_checkpoint()?;
        }
        self.metrics.batches.inc_by(count as u64);
        self.metrics.bytes.inc_by(bytes as u64);
        Ok(())
    }

    /// Encodes the batches as a journal record, switching to the other half of the journal if necessary.
    /// Returns `false` if the record is larger than one half.
    fn prepare(&mut self, waiting: &[Batch]) -> Result<bool, StoreError> {
        if self.journal.prepare(waiting) {
            return Ok(true);
        }
        if self.journal.is_needed() {
            self.begin_checkpoint()?;
        }
        Ok(self.journal.prepare(waiting))
    }

    /// Starts a checkpoint of everything written so far, and switches to the other half of the journal. Waits
    /// for the previous checkpoint first, which frees that half.
    fn begin_checkpoint(&mut self) -> Result<(), StoreError> {
        self.end_checkpoint()?;
        let frozen = self.tables.freeze();
        let started = now();
        let start = self.journal.turn().map_err(failure)?;
        synced(&self.metrics, 1, started);
        let tables = self.tables.clone();
        let metrics = self.metrics.clone();
        let reserve = self.reserve.clone();
        let thread = std::thread::Builder::new().name("macula-settle".into());
        let flushing = thread.spawn(move || {
            attributed(|| flush(&tables, &metrics, &frozen, Some(start)));
            if should_compact(&tables, reserve.as_deref())
                && attributed(|| tables.compact(start))
                && let Some(reserve) = reserve
            {
                reserve.fill();
            }
        });
        self.checkpoint = Some(flushing.map_err(failure)?);
        Ok(())
    }

    fn end_checkpoint(&mut self) -> Result<(), StoreError> {
        if let Some(checkpoint) = self.checkpoint.take()
            && checkpoint.join().is_err()
        {
            return Err(failure("a checkpoint panicked"));
        }
        self.tables.failed.get().map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Writes a final checkpoint, after which the journal is no longer needed.
    fn close(&mut self) -> Result<(), StoreError> {
        self.stamp();
        self.end_checkpoint()?;
        flush(&self.tables, &self.metrics, &self.tables.freeze(), None);
        Ok(())
    }
}

fn should_compact(tables: &Tables, reserve: Option<&Reserve>) -> bool {
    tables.is_worth_compacting(reserve.is_some_and(Reserve::is_depleted))
}

/// Writes a checkpoint. An error is recorded in [`Tables::failed`].
fn flush(tables: &Tables, metrics: &StoreMetrics, frozen: &Memtable, start: Option<JournalPosition>) {
    let started = now();
    if tables.flush(frozen, start).is_ok() {
        synced(metrics, SYNCS_PER_CHECKPOINT, started);
    } else {
        metrics.failures.inc();
    }
}

fn synced(metrics: &StoreMetrics, times: u64, started: Instant) {
    metrics.syncs.inc_by(times);
    let took = started.elapsed();
    metrics.sync_seconds.observe(took.as_secs_f64());
    if took >= SLOW {
        tracing::warn!(?took, "the disk is slow, which delays elections, locks and logs");
    }
}

impl Drop for Writer {
    /// Releases waiting callers, even if the thread panicked.
    fn drop(&mut self) {
        self.queue.abandon();
        // Wait for the checkpoint to release the files, since they may be reopened next.
        if let Some(checkpoint) = self.checkpoint.take() {
            let _ = checkpoint.join();
        }
    }
}

fn attributed<T>(work: impl FnOnce() -> T) -> T {
    disk_writes::attribute("groups", work)
}
