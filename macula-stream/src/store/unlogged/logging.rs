//! Holds entries back from the ledger's buffer, and releases them into it.

use std::collections::BTreeSet;
use std::mem;

use super::{ReaderPosition, UnloggedEntry};
use crate::store::ledger::Ledger;
use crate::store::record::{Change, Entry, Progress, ProgressChange, ReaderId, SkippedChange};

/// Maximum size of the unlogged entries, including the acknowledged ones.
const UNLOGGED_BYTES_MAX: u64 = 256 * 1024;

impl Ledger {
    /// Applies a change without queueing its record, if it is an entry that can wait. Returns whether it was.
    pub(in crate::store) fn hold(&mut self, change: &Change) -> bool {
        let Change::Entry(entry) = change else { return false };
        if !self.may_hold(entry) {
            return false;
        }
        self.state.apply(change);
        let mut positions = Vec::with_capacity(entry.tags.len());
        for tag in &entry.tags {
            let reader = &self.state.readers[&tag.reader];
            let progress = Progress { cursor: tag.offset, ..reader.progress };
            positions.push(ReaderPosition { reader: tag.reader, progress, tally: reader.tally(self.run) });
        }
        self.unlogged.bytes += entry.cost() as u64;
        self.unlogged.entries.push(UnloggedEntry {
            index: entry.index,
            record: change.to_record(),
            positions,
        });
        true
    }

    fn may_hold(&self, entry: &Entry) -> bool {
        // Recovery learns the ids of messages and the positions of other nodes only from their entries.
        let is_plain = entry.origin.is_none() && entry.id_hash.is_none() && entry.original_index.is_none();
        let bytes = self.unlogged.bytes + entry.cost() as u64;
        let is_prompt = |id: &ReaderId| {
            self.state.readers[id].destination.definition.is_proxy() || self.in_transit.contains(id)
        };
        is_plain
            && entry.has_message()
            && entry.tags.iter().all(|tag| is_prompt(&tag.reader))
            && bytes <= UNLOGGED_BYTES_MAX.min(self.log_file_room())
    }

    /// Queues the records of the unlogged entries, except for the leading ones that all their readers have acknowledged.
    pub(in crate::store) fn release_unlogged(&mut self) {
        let mut entries = mem::take(&mut self.unlogged).entries;
        let is_delivered = |entry: &&UnloggedEntry| entry.positions.iter().all(|it| self.has_reached(it));
        let waiting = entries.split_off(entries.iter().take_while(is_delivered).count());
        let mut written = BTreeSet::new();
        for &ReaderPosition { reader, progress, tally } in
            entries.iter().rev().flat_map(|entry| &entry.positions)
        {
            if !written.insert(reader) {
                continue;
            }
            self.push_progress(reader, progress);
            if tally.messages > 0 {
                let change = SkippedChange { reader, origin: tally.to_origin(), gap: 0 };
                self.push_record(Change::Skipped(change).to_record());
            }
        }
        let mut advanced = BTreeSet::new();
        for UnloggedEntry { record, positions, .. } in waiting {
            self.push_record(record);
            advanced.extend(positions.iter().filter(|it| self.has_reached(it)).map(|it| it.reader));
        }
        for reader in advanced {
            self.push_progress(reader, self.state.readers[&reader].progress);
        }
    }

    fn has_reached(&self, position: &ReaderPosition) -> bool {
        let cursor = self.state.readers[&position.reader].progress.cursor;
        // Dropping an entry does not advance the ordinal.
        cursor.index >= position.progress.cursor.index && cursor.ordinal >= position.progress.cursor.ordinal
    }

    fn push_progress(&mut self, reader: ReaderId, progress: Progress) {
        self.push_record(
            Change::Progress(ProgressChange { reader, progress, ..ProgressChange::default() }).to_record(),
        );
    }
}
