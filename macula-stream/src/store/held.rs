//! Keeps the newest entries for gateways out of the files, since most are acknowledged within a moment.
//!
//! The publisher of such an entry waits until it is acknowledged or synced, so a crash may lose it until then. Once all its
//! readers have passed it, the log needs only their positions, and only the latest. Any other record, and any sync, first
//! writes those positions and the remaining entries. Every prefix of the log thus stays a consistent state.

use std::collections::BTreeSet;
use std::mem;

use super::ledger::Ledger;
use super::record::{Change, Entry, Progress, ProgressChange, ReaderId, SkippedChange, Tally};

/// Maximum size of the held entries, including the acknowledged ones.
const HELD_BYTES_MAX: u64 = 256 * 1024;

/// The entries that are part of the state, but have no record in the buffer.
#[derive(Default)]
pub(super) struct HeldEntries {
    /// Oldest first. Their indexes are consecutive, and end with the log's last one.
    entries: Vec<HeldEntry>,
    bytes: u64,
}

struct HeldEntry {
    index: u64,
    record: Vec<u8>,
    positions: Vec<ReaderPosition>,
}

/// The state of a reader that has acknowledged an entry, and has no later one.
struct ReaderPosition {
    reader: ReaderId,
    progress: Progress,
    tally: Tally,
}

impl HeldEntries {
    /// Returns whether all entries after `index` are held.
    pub(super) fn has_all_after(&self, index: u64) -> bool {
        self.entries.first().is_some_and(|first| index + 1 >= first.index)
    }
}

impl Ledger {
    /// Applies a change without queueing its record, if it is an entry that can wait. Returns whether it was.
    pub(super) fn hold(&mut self, change: &Change) -> bool {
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
        self.held.bytes += entry.cost() as u64;
        self.held.entries.push(HeldEntry { index: entry.index, record: change.to_record(), positions });
        true
    }

    fn may_hold(&self, entry: &Entry) -> bool {
        // Recovery learns the ids of messages and the positions of other nodes only from their entries.
        let is_plain = entry.origin.is_none() && entry.id_hash.is_none() && entry.original_index.is_none();
        let bytes = self.held.bytes + entry.cost() as u64;
        is_plain
            && entry.has_message()
            && entry.tags.iter().all(|tag| self.state.readers[&tag.reader].destination.definition.is_proxy())
            && bytes <= HELD_BYTES_MAX.min(self.segment_room())
    }

    /// Queues the records of the held entries, except for the leading ones that all their readers have acknowledged.
    pub(super) fn release_held(&mut self) {
        let mut entries = mem::take(&mut self.held).entries;
        let is_delivered = |entry: &&HeldEntry| entry.positions.iter().all(|it| self.has_reached(it));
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
        for HeldEntry { record, positions, .. } in waiting {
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
