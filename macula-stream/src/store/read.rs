//! Reads a reader's queue: from memory while the reader keeps up, and from disk otherwise.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::Store;
use super::files::{Bookmark, Query};
use super::ledger::Ledger;
use super::record::{Entry, ReaderId, Tag};
use crate::DurableError;

/// A read position in one reader's queue. Reading does not remove entries; see [`Ledger::advance`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position {
    reader: ReaderId,
    /// Index of the last entry that was examined.
    after: u64,
    bookmark: Bookmark,
}

enum Step {
    Entries(Vec<Arc<Entry>>),
    Disk(Query),
}

impl Position {
    /// Returns the position at the front of a reader's queue.
    pub(crate) fn front(reader: ReaderId) -> Self {
        Self::after(reader, 0)
    }

    /// Returns the position after the entry at `index`, or the front if that entry has left the queue.
    pub(crate) fn after(reader: ReaderId, index: u64) -> Self {
        Self { reader, after: index, bookmark: Bookmark::default() }
    }
}

impl Store {
    /// Reads the next entries, exceeding `bytes_max` by at most one entry. The result is empty if the reader
    /// has caught up. Topics have the [current names](super::renames) of their sites. Cancel-safe.
    pub(crate) async fn read(
        self: &Arc<Self>,
        position: &mut Position,
        bytes_max: usize,
    ) -> Result<Vec<Arc<Entry>>, DurableError> {
        let mut entries = self.read_stored(position, bytes_max).await?;
        let ledger = self.ledger();
        if let Some(reader) = ledger.reader(position.reader).filter(|_| !ledger.renames.is_empty()) {
            for entry in &mut entries {
                if let Some(converted) = ledger.renames.convert(&reader.destination, entry) {
                    *entry = Arc::new(converted);
                }
            }
        }
        Ok(entries)
    }

    async fn read_stored(
        self: &Arc<Self>,
        position: &mut Position,
        bytes_max: usize,
    ) -> Result<Vec<Arc<Entry>>, DurableError> {
        if let Step::Entries(entries) = self.ledger().next_step(position, bytes_max) {
            return Ok(entries);
        }
        let mut next = *position;
        let (entries, next) =
            self.blocking(move |store| Ok((store.read_blocking(&mut next, bytes_max)?, next))).await?;
        *position = next;
        Ok(entries)
    }

    pub(super) fn read_blocking(
        &self,
        position: &mut Position,
        bytes_max: usize,
    ) -> io::Result<Vec<Arc<Entry>>> {
        // Locking the files first keeps a compaction from moving entries between the lookup and the read.
        let mut files = self.files.lock();
        loop {
            let query = match self.ledger().next_step(position, bytes_max) {
                Step::Entries(entries) => return Ok(entries),
                Step::Disk(query) => query,
            };
            let mut entries = files.read(&query, &mut position.bookmark)?;
            if entries.is_empty() {
                entries.extend(self.ledger().stand_in_for_lost(&query));
            }
            position.after = entries.last().map_or(query.through, |last| last.index);
            if !entries.is_empty() {
                return Ok(entries);
            }
        }
    }
}

impl Ledger {
    /// Returns the entry at `index`, if it is still in memory.
    pub(crate) fn recent_entry(&self, index: u64) -> Option<&Entry> {
        let after = index.checked_sub(1).filter(|after| *after >= self.buffer.last_evicted())?;
        self.buffer.entries_after(after).next().map(|entry| &**entry).filter(|entry| entry.index == index)
    }

    fn next_step(&self, position: &mut Position, bytes_max: usize) -> Step {
        let id = position.reader;
        let Some(reader) = self.reader(id) else { return Step::Entries(Vec::new()) };
        position.after = position.after.max(reader.progress.cursor.index);
        let visible = match reader.destination.awaits_sync() {
            true => reader.tail.index.min(self.synced_index()),
            false => reader.tail.index,
        };
        let after = position.after;
        let tag = self.tag(id);
        if after >= visible {
            return Step::Entries(Vec::new());
        }
        let evicted = self.buffer.last_evicted();
        if after < evicted {
            return match self.state.next_log_file(id, after) {
                Some((log_file, end)) => {
                    let through = visible.min(evicted).min(end.index);
                    Step::Disk(Query { reader: id, tag, log_file, after, through, bytes_max })
                }
                None => Step::Entries(Vec::new()),
            };
        }
        let mut entries = Vec::new();
        let mut bytes = 0;
        for entry in self.buffer.entries_after(after) {
            if entry.index > visible || bytes >= bytes_max {
                break;
            }
            position.after = entry.index;
            if entry.offset(tag).is_some() {
                bytes += entry.cost();
                entries.push(entry.clone());
            }
        }
        Step::Entries(entries)
    }

    /// Returns a placeholder entry that reports a gap, if `query` covers the reader's last entry in the log file
    /// but failed to find it.
    fn stand_in_for_lost(&self, query: &Query) -> Option<Arc<Entry>> {
        let log_file = self.state.log_files.get(&query.log_file)?;
        let offset = *log_file.ends.get(&query.reader).filter(|end| end.index <= query.through)?;
        tracing::error!(log_file = query.log_file, "messages are missing from the log of durable messages");
        Some(Arc::new(Entry {
            index: offset.index,
            // A full disk frees delivered entries before it can save the cursors. Their subscriber knows this run.
            run: log_file.last_run.unwrap_or(self.run),
            stored_at: log_file.last_stored_at,
            tags: vec![Tag { reader: query.tag, offset }],
            origin: None,
            message: Bytes::new(),
            id_hash: None,
            original_index: None,
        }))
    }
}
