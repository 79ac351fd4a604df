//! The thread that writes.
//!
//! ```text
//!   batches ──▶ a record of all that wait ──▶ one sync ──▶ readable, told
//!                    │ no room in this half of the journal, or nothing came for a while, or the end
//!                    └──▶ checkpoint: another thread has redb take it all, while this one goes on in the other half
//! ```

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::file_watch::FileWatch;
use super::journal::{Journal, Start};
use super::memtable::Memtable;
use super::queue::{Next, Queue};
use super::reserve::Reserve;
use super::stamp::Stamper;
use super::tables::{Tables, failure};
use super::{Batch, Done, StoreError, StoreMetrics};

/// After so long without a batch there is a checkpoint: a store at rest needs no journal.
const REST: Duration = Duration::from_secs(1);

/// Between two looks after the files; tests do not wait for them.
const LOOK_PAUSE: Duration = Duration::from_millis(if cfg!(test) { 50 } else { 2_000 });

/// Operators are told of writes that take so long: a group may lose its leader over them. Many a memory card needs a second, which only
/// makes groups slower.
const SLOW: Duration = Duration::from_secs(2);

/// redb syncs what a commit consists of, and then that it is the last one.
const SYNCS_A_CHECKPOINT: u64 = 2;

pub(super) struct Writer {
    pub queue: Arc<Queue>,
    pub tables: Arc<Tables>,
    pub journal: Journal,
    pub metrics: StoreMetrics,
    /// The last checkpoint, unless it is known to be over.
    pub checkpoint: Option<JoinHandle<()>>,
    /// Of a store in files.
    pub watch: Option<FileWatch>,
    pub stamper: Option<Stamper>,
    pub reserve: Option<Arc<Reserve>>,
    pub looked_at: Instant,
}

impl Writer {
    /// Writes what comes until nothing can come any more.
    pub(super) fn run(mut self) {
        loop {
            match self.queue.next(self.patience()) {
                Next::Write(waiting) => self.write(waiting),
                Next::Rest => drop(self.unless_failed(Self::rest)),
                Next::End(waiting) => {
                    self.write(waiting);
                    return drop(self.unless_failed(Self::close));
                }
            }
        }
    }

    /// How long it waits for batches before it does something else.
    fn patience(&self) -> Option<Duration> {
        if self.tables.failed.get().is_some() {
            return None;
        }
        if let Some(due) = self.stamper.as_ref().and_then(Stamper::due_in) {
            return Some(due);
        }
        if self.journal.is_needed() { Some(REST) } else { self.reserve.as_ref().map(|_| LOOK_PAUSE) }
    }

    /// Nothing came for a while.
    fn rest(&mut self) -> Result<(), StoreError> {
        if let Some(stamper) = self.stamper.as_mut().filter(|stamper| stamper.due_in().is_some()) {
            // Nothing else is due so soon.
            stamper.catch_up(self.journal.end());
            return Ok(());
        }
        self.look()?;
        let is_needed = self.journal.is_needed() || is_to_compact(&self.tables, self.reserve.as_deref());
        if is_needed { self.begin_checkpoint() } else { Ok(()) }
    }

    /// Looks after the files, if it is time.
    fn look(&mut self) -> Result<(), StoreError> {
        if self.looked_at.elapsed() < LOOK_PAUSE {
            return Ok(());
        }
        self.looked_at = now();
        if let Some(reserve) = &self.reserve {
            reserve.fill();
        }
        self.watch.as_ref().map_or(Ok(()), FileWatch::look)
    }

    /// Writes batches together, and tells those who wait for them.
    fn write(&mut self, mut waiting: Vec<Batch>) {
        if waiting.is_empty() {
            return;
        }
        let bytes = waiting.iter().map(Batch::bytes).sum();
        let told: Vec<Done> = waiting.iter_mut().filter_map(|batch| batch.done.take()).collect();
        let result = self.unless_failed(|writer| writer.keep(waiting, bytes));
        self.queue.give_back(bytes);
        for done in told {
            done(result.clone());
        }
        if let Some(stamper) = self.stamper.as_mut().filter(|_| result.is_ok()) {
            stamper.on_batches(self.journal.end());
        }
    }

    /// After a write that failed none is tried: what a disk does then is anybody's guess.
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

    fn keep(&mut self, waiting: Vec<Batch>, bytes: usize) -> Result<(), StoreError> {
        self.look()?;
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

    /// Makes a record of what waits; `false` if it is longer than half a journal.
    fn prepare(&mut self, waiting: &[Batch]) -> Result<bool, StoreError> {
        if self.journal.prepare(waiting) {
            return Ok(true);
        }
        if self.journal.is_needed() {
            self.begin_checkpoint()?;
        }
        Ok(self.journal.prepare(waiting))
    }

    /// Has the tables take all that was written up to now, and goes on in the other half of the journal. That one is free once the
    /// checkpoint before is over.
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
        let settling = thread.spawn(move || {
            settle(&tables, &metrics, &frozen, Some(start));
            if is_to_compact(&tables, reserve.as_deref())
                && tables.compact(start)
                && let Some(reserve) = reserve
            {
                reserve.fill();
            }
        });
        self.checkpoint = Some(settling.map_err(failure)?);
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

    /// The tables have all then, and need no journal.
    fn close(&mut self) -> Result<(), StoreError> {
        self.end_checkpoint()?;
        settle(&self.tables, &self.metrics, &self.tables.freeze(), None);
        Ok(())
    }
}

/// Whether the disk is full, and could get something back.
fn is_to_compact(tables: &Tables, reserve: Option<&Reserve>) -> bool {
    reserve.is_some_and(Reserve::is_short) && tables.is_worth_compacting()
}

/// An error stays with the tables.
fn settle(tables: &Tables, metrics: &StoreMetrics, frozen: &Memtable, start: Option<Start>) {
    let started = now();
    if tables.settle(frozen, start).is_ok() {
        synced(metrics, SYNCS_A_CHECKPOINT, started);
    } else {
        metrics.failures.inc();
    }
}

fn synced(metrics: &StoreMetrics, times: u64, started: Instant) {
    metrics.syncs.inc_by(times);
    let took = started.elapsed();
    metrics.sync_seconds.observe(took.as_secs_f64());
    if took >= SLOW {
        tracing::warn!(?took, "the disk is slow: elections, locks and logs wait for it");
    }
}

impl Drop for Writer {
    /// However it ended: nobody may wait for it any more.
    fn drop(&mut self) {
        self.queue.abandon();
        // Nor may the files be in use any more: they may be opened again.
        if let Some(checkpoint) = self.checkpoint.take() {
            let _ = checkpoint.join();
        }
    }
}

/// The writer has a thread of its own, and nothing it decides depends on what time it is.
#[allow(clippy::disallowed_methods, reason = "it measures, and puts off writes that nobody waits for")]
pub(super) fn now() -> Instant {
    Instant::now()
}
