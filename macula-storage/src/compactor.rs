//! Returns the space of deleted rows to the disk.
//!
//! redb reuses free pages, but only truncates those at the end of its file. Compaction moves the other pages to the
//! front. It reads all rows and blocks the database meanwhile, so a store first measures on another thread whether
//! that is worthwhile.
//!
//! Compaction consists of ordinary transactions, so a crash or a full disk interrupts it without damage. It mostly
//! writes to pages that already occupy disk space. But the file is sparse, so it can need a few new blocks.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};
use std::{fs, thread};

use redb::{
    CompactionError, Database, Error, ReadTransaction, ReadableDatabase as _, ReadableTableMetadata as _,
};

use super::database::catch_corruption;
use super::reserve::free_bytes;
use super::sys::allocated_bytes;

/// Minimum interval between two looks at the file and the disk.
const POLL_INTERVAL: Duration = Duration::from_millis(if cfg!(test) { 1 } else { 500 });

/// Time for which the store waits for a measurement. It picks up a slower one later.
const MEASUREMENT_WAIT: Duration = Duration::from_millis(20);

/// Free space below which a disk counts as nearly full.
const NEARLY_FULL_BYTES: u64 = 16 << 20;

/// Minimum gain of a compaction, on a nearly full disk and on any other.
const URGENT_GAIN_BYTES: u64 = 128 << 10;
const GAIN_BYTES: u64 = 1 << 20;

/// Maximum size of the rows for which a store is blocked while its disk has plenty of space.
const QUICK_BYTES: u64 = 32 << 20;

/// Decides when a redb file is compacted, and compacts it.
#[derive(Debug)]
pub struct Compactor {
    path: PathBuf,
    /// Whether rows may have been deleted since the last measurement began.
    has_changed: bool,
    measuring: Option<Receiver<Usage>>,
    usage: Option<Usage>,
    /// Unused bytes that the last compaction could not return.
    residue: u64,
    /// The end and the duration of the last measurement or compaction.
    last_work: Option<(Instant, Duration)>,
    polled_at: Option<Instant>,
    is_due: bool,
}

/// A measurement of a file.
#[derive(Clone, Copy, Debug)]
struct Usage {
    /// Size of the pages that hold rows.
    used_bytes: u64,
    /// Further disk space that the file occupies.
    unused_bytes: u64,
    took: Duration,
}

impl Compactor {
    /// Interval at which an idle store should call [`is_due`](Self::is_due).
    pub const INTERVAL: Duration = Duration::from_secs(2);

    /// Creates the compactor of the database at `path`.
    pub fn new(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            has_changed: true,
            measuring: None,
            usage: None,
            residue: 0,
            last_work: None,
            polled_at: None,
            is_due: false,
        }
    }

    /// Records a write that may have deleted rows.
    pub const fn changed(&mut self) {
        self.has_changed = true;
    }

    /// Returns whether [`is_due`](Self::is_due) stays false until the next change.
    pub fn is_settled(&self) -> bool {
        let has_gain = self.usage.is_some_and(|usage| usage.is_wasteful(self.residue, 0));
        !self.has_changed && self.measuring.is_none() && !has_gain
    }

    /// Returns whether [`compact`](Self::compact) is worthwhile. Cheap enough to call after every write.
    pub fn is_due(&mut self, database: &Database) -> bool {
        if self.polled_at.is_some_and(|at| at.elapsed() < POLL_INTERVAL) {
            return self.is_due;
        }
        self.polled_at = Some(now());
        let free_bytes = free_bytes(&self.path).unwrap_or(u64::MAX);
        if self.has_changed && !self.is_due && self.measuring.is_none() && self.has_rested(free_bytes) {
            self.start_measurement(database);
        }
        self.finish_measurement();
        self.is_due = self.usage.is_some_and(|usage| usage.is_wasteful(self.residue, free_bytes));
        self.is_due
    }

    /// Compacts the file, and returns `false` if an open read transaction has prevented that.
    ///
    /// # Errors
    /// redb's error, after which the database must be reopened.
    pub fn compact(&mut self, database: &mut Database) -> Result<bool, Error> {
        let started = now();
        let compacted = database.compact();
        if matches!(compacted, Err(CompactionError::TransactionInProgress)) {
            return Ok(false);
        }
        self.last_work = Some((now(), started.elapsed()));
        self.is_due = false;
        let usage = self.usage.take();
        compacted.inspect_err(|_| self.has_changed = true)?;
        self.residue = usage.map_or(0, |usage| occupied_bytes(&self.path).saturating_sub(usage.used_bytes));
        tracing::debug!(file = %self.path.display(), took = ?started.elapsed(), "compacted a database");
        Ok(true)
    }

    /// Returns whether the next measurement may begin. They take a hundredth of the time, or a fifth in an emergency.
    fn has_rested(&self, free_bytes: u64) -> bool {
        let (polls, factor) = if free_bytes < NEARLY_FULL_BYTES { (1, 4) } else { (10, 100) };
        self.last_work
            .is_none_or(|(ended, took)| ended.elapsed() >= (POLL_INTERVAL * polls).max(took * factor))
    }

    fn start_measurement(&mut self, database: &Database) {
        self.has_changed = false;
        self.usage = None;
        let occupied_bytes = occupied_bytes(&self.path);
        if occupied_bytes < URGENT_GAIN_BYTES {
            return;
        }
        let Ok(transaction) = database.begin_read() else { return };
        let (sender, receiver) = sync_channel(1);
        let measure = move || {
            let started = now();
            // The store itself reports a damaged or closed file.
            if let Ok(Ok(used_bytes)) = catch_corruption(move || used_bytes(transaction)) {
                let unused_bytes = occupied_bytes.saturating_sub(used_bytes);
                let _ = sender.send(Usage { used_bytes, unused_bytes, took: started.elapsed() });
            }
        };
        // Without a thread, the receiver is disconnected as after any other failure.
        let _ = thread::Builder::new().name("macula-measure".into()).spawn(measure);
        self.measuring = Some(receiver);
    }

    fn finish_measurement(&mut self) {
        let Some(measuring) = &self.measuring else { return };
        match measuring.recv_timeout(MEASUREMENT_WAIT) {
            Err(RecvTimeoutError::Timeout) => return,
            Err(RecvTimeoutError::Disconnected) => {
                self.has_changed = true;
                self.last_work = Some((now(), Self::INTERVAL));
            }
            Ok(usage) => {
                self.residue = self.residue.min(usage.unused_bytes);
                self.last_work = Some((now(), usage.took));
                self.usage = Some(usage);
            }
        }
        self.measuring = None;
    }
}

impl Usage {
    /// Returns whether the gain of a compaction justifies its cost, which grows with the used pages.
    fn is_wasteful(self, residue: u64, free_bytes: u64) -> bool {
        let gain = self.unused_bytes.saturating_sub(residue);
        if free_bytes < NEARLY_FULL_BYTES.max(gain) {
            return gain >= URGENT_GAIN_BYTES.max(self.used_bytes / 16);
        }
        gain >= GAIN_BYTES.max(self.used_bytes) && self.used_bytes <= QUICK_BYTES
    }
}

/// Reads all tables, and returns the size of their pages. Ends the transaction, which would prevent a compaction.
fn used_bytes(transaction: ReadTransaction) -> Result<u64, Error> {
    let mut bytes = 0;
    for table in transaction.list_tables()? {
        let stats = transaction.open_untyped_table(table)?.stats()?;
        bytes += stats.stored_bytes() + stats.metadata_bytes() + stats.fragmented_bytes();
    }
    drop(transaction);
    Ok(bytes)
}

/// Returns the disk space of a file, which is less than its length if it is sparse.
fn occupied_bytes(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |file| file.len().min(allocated_bytes(&file)))
}

#[allow(clippy::disallowed_methods, reason = "only schedules background work on a real disk")]
fn now() -> Instant {
    Instant::now()
}

#[cfg(test)]
mod tests {
    use macula_testkit::blocking::wait_until;
    use redb::TableDefinition;

    use super::*;

    const ROWS: TableDefinition<'static, u64, &[u8]> = TableDefinition::new("rows");
    const MIB: u64 = 1 << 20;

    #[test]
    fn a_file_shrinks_although_its_last_rows_remain() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("rows.redb");
        let mut database = Database::create(&path).unwrap();
        let transaction = database.begin_write().unwrap();
        for row in 0..2_000 {
            transaction.open_table(ROWS).unwrap().insert(row, [1; 3_000].as_slice()).unwrap();
        }
        transaction.commit().unwrap();
        let mut compactor = Compactor::new(&path);
        wait_until("the first measurement", || compactor.is_due(&database) || compactor.usage.is_some());
        assert!(!compactor.is_due(&database));

        let transaction = database.begin_write().unwrap();
        transaction.open_table(ROWS).unwrap().retain(|row, _| row % 100 == 99).unwrap();
        transaction.commit().unwrap();
        compactor.changed();
        wait_until("compaction is due", || compactor.is_due(&database));
        let reader = database.begin_read().unwrap();
        assert!(!compactor.compact(&mut database).unwrap());
        drop(reader);
        assert!(compactor.compact(&mut database).unwrap());
        assert!(fs::metadata(&path).unwrap().len() < MIB);
        assert_eq!(database.begin_read().unwrap().open_table(ROWS).unwrap().len().unwrap(), 20);
        assert!(!compactor.is_due(&database));
    }

    #[test]
    fn a_large_store_is_blocked_only_if_its_disk_needs_the_space() {
        let is_wasteful = |used, unused, residue, free| {
            let usage = Usage { used_bytes: used * MIB, unused_bytes: unused * MIB, took: Duration::ZERO };
            usage.is_wasteful(residue * MIB, free * MIB)
        };
        assert!(is_wasteful(10, 20, 0, 10_000));
        assert!(!is_wasteful(10, 5, 0, 10_000));
        assert!(is_wasteful(10, 5, 0, 1));
        assert!(!is_wasteful(10, 5, 5, 1), "the last compaction has left as much");
        assert!(!is_wasteful(500, 1_000, 0, 10_000));
        assert!(is_wasteful(500, 1_000, 0, 900));
    }
}
