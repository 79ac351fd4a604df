//! In-memory tail of the log: pending writes and a cache of recent entries.

use std::collections::VecDeque;
use std::sync::Arc;

use super::record::Entry;

/// Maximum size of the cache of written entries, in bytes.
const RECENT_BYTES_MAX: usize = 1024 * 1024;
/// Approximate size of an [`Entry`] in memory, excluding its message.
const ENTRY_BYTES: usize = 192;

#[derive(Default)]
pub(super) struct Buffer {
    pub(super) writes: Vec<Write>,
    /// The latest entries, including all unwritten ones. Their indexes are consecutive.
    recent: VecDeque<Arc<Entry>>,
    recent_bytes: usize,
    pub(super) logged: Mark,
    pub(super) written: Mark,
    pub(super) synced: Mark,
}

/// A pending write to the log's files.
pub(super) enum Write {
    /// Appends a record to the last log file.
    Record(Vec<u8>),
    /// Starts a new log file.
    LogFile { number: u64, checkpoint: Vec<u8> },
}

/// A position in the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mark {
    /// Number of bytes logged since the log was opened.
    pub(super) bytes: u64,
    /// Index of the last entry.
    pub(super) index: u64,
}

impl Buffer {
    pub(super) fn new(last_index: u64) -> Self {
        let mark = Mark { bytes: 0, index: last_index };
        Self { logged: mark, written: mark, synced: mark, ..Self::default() }
    }

    pub(super) fn push_write(&mut self, write: Write, bytes: u64) {
        self.logged.bytes += bytes;
        self.writes.push(write);
    }

    pub(super) fn push_entry(&mut self, entry: Arc<Entry>) {
        self.logged.index = entry.index;
        self.recent_bytes += ENTRY_BYTES + entry.message.len();
        self.recent.push_back(entry);
    }

    /// Returns the index of the last entry that is no longer in memory.
    pub(super) fn last_evicted(&self) -> u64 {
        self.logged.index - self.recent.len() as u64
    }

    /// Returns the entries after index `after`, which must be at least [`last_evicted`](Self::last_evicted).
    pub(super) fn entries_after(&self, after: u64) -> impl Iterator<Item = &Arc<Entry>> {
        let skipped = (after - self.last_evicted()).min(self.recent.len() as u64);
        self.recent.range(skipped as usize..)
    }

    /// Evicts written entries that exceed the cache size, or for whose timestamp `is_stale` returns `true`.
    pub(super) fn evict(&mut self, is_stale: impl Fn(u64) -> bool) {
        while let Some(oldest) = self.recent.front()
            && oldest.index <= self.written.index
            && (self.recent_bytes > RECENT_BYTES_MAX || is_stale(oldest.stored_at))
        {
            self.recent_bytes -= ENTRY_BYTES + oldest.message.len();
            self.recent.pop_front();
        }
    }

    pub(super) const fn unwritten_bytes(&self) -> u64 {
        self.logged.bytes - self.written.bytes
    }

    pub(super) const fn unsynced_bytes(&self) -> u64 {
        self.logged.bytes - self.synced.bytes
    }
}
