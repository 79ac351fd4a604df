//! Applies records to the [`State`]. The same code is used during normal operation and recovery.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::UnixMillis;
use macula_proto::sort::CollectTree as _;

use super::record::{Change, Entry, Offset, Origin, Reader, ReaderId, Run, Source, State, Step, Tally};
use crate::config::own_bytes_max;

/// How long an entry waits for its subscribers to acknowledge it before the log is synced for it.
pub(crate) const PROMPT: Duration = Duration::from_millis(150);
/// Number of runs that are remembered per publisher. A restored backup causes duplicates only if the
/// publisher has since delivered messages in more runs than this.
pub(crate) const RUNS_MAX: usize = 64;
/// Maximum number of publishers per subscription.
const SOURCES_MAX: usize = 65_536;
/// Number of tracked publishers above which a subscription starts evicting publishers with in-memory outboxes.
const VOLATILE_SOURCES_MAX: usize = 4_096;
/// Number of deleted subscriptions whose highest ordinal is remembered by name.
const DELETED_MAX: usize = 256;
/// Number of [steps](Reader::steps) into which a backlog at its limit is divided.
const STEPS: u64 = 16;

impl State {
    pub(super) fn apply(&mut self, change: &Change) {
        match change {
            Change::Checkpoint(state) => self.clone_from(state),
            Change::Entry(entry) => self.add_entry(entry),
            Change::Destination(change) => {
                self.last_reader = self.last_reader.max(change.reader);
                if let Some(closed) =
                    self.readers.get(&change.reader).filter(|_| change.destination.is_closed)
                {
                    self.remember_deleted(closed.clone());
                }
                let reader = self.readers.entry(change.reader).or_insert_with(|| {
                    let mut reader = Reader::default();
                    reader.progress.ordinal = change.destination.base_ordinal;
                    reader.progress.cursor.ordinal = change.destination.base_ordinal;
                    reader.tail.ordinal = change.destination.base_ordinal;
                    reader
                });
                reader.destination.clone_from(&change.destination);
                if let Some(source) = change.source {
                    self.copy_queue(source, change.reader);
                }
            }
            Change::Progress(change) => {
                let Some(reader) = self.readers.get_mut(&change.reader) else { return };
                reader.progress = change.progress;
                reader.barriers.retain(|known| known.messages >= change.confirmed_messages);
                if let Some(barrier) = &change.barrier {
                    reader
                        .barriers
                        .retain(|known| known.messages < barrier.messages || !barrier.covers(known));
                    reader.barriers.push(barrier.clone());
                }
                // If the last entries were corrupt, new ones must still be numbered above the cursor.
                let cursor = change.progress.cursor;
                if cursor.index > reader.tail.index {
                    reader.tail = cursor;
                    self.last_index = self.last_index.max(cursor.index);
                }
                self.release(change.reader);
            }
            Change::Removed(reader) => {
                if let Some(removed) = self.readers.remove(reader) {
                    self.remember_deleted(removed);
                }
                self.release(*reader);
            }
            Change::Metadata(change) if change.value.is_empty() => _ = self.metadata.remove(&change.key),
            Change::Metadata(change) => _ = self.metadata.insert(change.key, change.value.clone()),
            Change::Skipped(change) => {
                let Some(reader) = self.readers.get_mut(&change.reader) else { return };
                reader.progress.ordinal = reader.progress.ordinal.saturating_add(change.gap);
                reader.record_origin(&change.origin, self.last_index);
            }
            Change::Synced(_) | Change::Padding(_) => {}
        }
    }

    /// Applies a record from the disk, including its effect on the window of message ids.
    pub(super) fn replay(&mut self, change: &Change) {
        self.apply(change);
        if let Change::Entry(entry) = change {
            let keys = self.id_keys(entry);
            self.recent_ids.extend(keys);
        }
    }

    /// Gives the new reader `id` the entries that `source` has queued.
    fn copy_queue(&mut self, source: ReaderId, id: ReaderId) {
        let Some(Reader { progress, tail, .. }) = self.readers.get(&source).cloned() else { return };
        let Some(reader) = self.readers.get_mut(&id) else { return };
        reader.tail = tail;
        reader.progress.cursor = progress.cursor;
        reader.progress.oldest_stored_at = progress.oldest_stored_at;
        for log_file in self.log_files.values_mut() {
            let end = log_file.ends.get(&source).copied();
            log_file.ends.extend(end.map(|end| (id, end)));
        }
    }

    fn remember_deleted(&mut self, reader: Reader) {
        let Reader { destination, progress, .. } = reader;
        if !destination.is_local() || !destination.group.is_empty() || progress.ordinal == 0 {
            return;
        }
        let highest = self.deleted.entry(destination.definition.name).or_default();
        *highest = progress.ordinal.max(*highest);
        if self.deleted.len() > DELETED_MAX
            && let Some((_, evicted)) = self.deleted.pop_first()
        {
            self.deleted_floor = self.deleted_floor.max(evicted);
        }
    }

    fn add_entry(&mut self, entry: &Entry) {
        self.last_index = entry.index;
        let Some(log_file) = self.log_files.values_mut().next_back() else { return };
        log_file.last_stored_at = entry.stored_at;
        log_file.last_run = Some(entry.run);
        for tag in &entry.tags {
            let Some(reader) = self.readers.get_mut(&tag.reader) else { continue };
            if reader.is_drained() {
                // Advance the cursor so that the reader does not have to scan other readers' entries.
                reader.progress.cursor.index = entry.index.saturating_sub(1);
                reader.progress.oldest_stored_at = entry.stored_at;
            }
            if let Some(step_bytes) = own_bytes_max(&reader.destination.definition).map(|bytes| bytes / STEPS)
                && reader.tail.bytes / step_bytes != tag.offset.bytes / step_bytes
            {
                let cursor = reader.progress.cursor.index;
                reader.steps.retain(|step| step.offset.index > cursor);
                reader.steps.push(Step { offset: tag.offset, stored_at: entry.stored_at });
            }
            reader.tail = tag.offset;
            reader.progress.ordinal = reader.progress.ordinal.max(tag.offset.ordinal);
            if let Some(origin) = &entry.origin {
                reader.record_origin(origin, entry.index);
                reader.charge(origin, entry.message.len());
            } else if entry.has_message()
                && reader.destination.is_local()
                && !reader.destination.is_unannounced
            {
                let mut tally = reader.tally(entry.run);
                tally.messages = tally.messages.saturating_add(1);
                reader.record_origin(&tally.to_origin(), entry.index);
            }
            log_file.ends.insert(tag.reader, tag.offset);
        }
    }

    /// Removes a reader from the log files that its cursor has passed.
    pub(super) fn release(&mut self, id: ReaderId) {
        let cursor = self.readers.get(&id).map_or(u64::MAX, |reader| reader.progress.cursor.index);
        for log_file in self.log_files.values_mut() {
            match log_file.ends.get(&id) {
                Some(end) if end.index <= cursor => _ = log_file.ends.remove(&id),
                Some(_) => return,
                None => {}
            }
        }
    }

    /// Returns the first log file with an entry for `reader` after index `after`, along with the offset of the
    /// reader's last entry in that log file.
    pub(super) fn next_log_file(&self, reader: ReaderId, after: u64) -> Option<(u64, Offset)> {
        let ends = self.log_files.iter().filter_map(|(number, of)| Some((*number, *of.ends.get(&reader)?)));
        ends.into_iter().find(|(_, end)| end.index > after)
    }

    /// Records that the entries of log file `from` have moved to the end of the log file before it.
    pub(super) fn merge_into_previous(&mut self, from: u64) {
        let Some((&into, _)) = self.log_files.range(..from).next_back() else { return };
        if let Some((from, into)) = self.log_files.remove(&from).zip(self.log_files.get_mut(&into)) {
            into.ends.extend(from.ends);
            into.last_stored_at = from.last_stored_at;
            into.last_run = from.last_run;
        }
    }

    /// Returns the number of queued bytes in each log file. An entry counts once for each reader that `includes`
    /// selects.
    pub(super) fn queued_bytes_by_log_file(&self, includes: impl Fn(&Reader) -> bool) -> BTreeMap<u64, u64> {
        let included = self.readers.iter().filter(|(_, reader)| includes(reader));
        let mut counted: BTreeMap<ReaderId, u64> =
            included.map(|(id, reader)| (*id, reader.progress.cursor.bytes)).collect_tree();
        let mut queued = BTreeMap::new();
        for (number, log_file) in &self.log_files {
            let bytes = log_file.ends.iter().filter_map(|(reader, end)| {
                Some(end.bytes.saturating_sub(std::mem::replace(counted.get_mut(reader)?, end.bytes)))
            });
            queued.insert(*number, bytes.sum());
        }
        queued
    }
}

impl Reader {
    /// Returns whether the queue is empty.
    pub(crate) const fn is_drained(&self) -> bool {
        self.progress.cursor.index >= self.tail.index
    }

    /// Returns whether the oldest queued entry has waited for [`PROMPT`], or the clock has stepped back since.
    pub(crate) fn is_overdue(&self, now: UnixMillis) -> bool {
        Duration::from_millis(now.0.abs_diff(self.progress.oldest_stored_at)) >= PROMPT
    }

    /// Returns whether the subscriber has had all messages and gaps.
    pub(crate) const fn is_finished(&self) -> bool {
        self.is_drained() && self.progress.cursor.ordinal >= self.progress.ordinal
    }

    /// Returns whether the reader gets no new entries and has no further use.
    ///
    /// A reader whose subscription has vanished without a directive stays parked even if it is empty, because nothing else
    /// tells the operator that this node's messages are no longer stored.
    pub(crate) const fn is_obsolete(&self) -> bool {
        if self.destination.is_inherited() {
            return self.is_drained();
        }
        let super::Destination { is_closed, is_stopped, is_discarded, successor, definition, .. } =
            &self.destination;
        let has_vanished = !*is_stopped && !*is_discarded && successor.is_none() && !definition.is_proxy();
        *is_closed && self.is_finished() && !(has_vanished && self.progress.ordinal > 0)
    }

    pub(crate) const fn is_expired(&self) -> bool {
        self.progress.idle_secs >= self.destination.expiry_secs
    }

    pub(crate) const fn queued_messages(&self) -> u64 {
        self.tail.messages.saturating_sub(self.progress.cursor.messages)
    }

    pub(crate) const fn queued_bytes(&self) -> u64 {
        self.tail.bytes.saturating_sub(self.progress.cursor.bytes)
    }

    /// Returns whether the subscription can track the source of `origin`.
    pub(crate) fn accepts_source(&self, origin: &Origin) -> bool {
        self.sources.len() < SOURCES_MAX || self.sources.contains_key(&origin.source_key())
    }

    /// Returns whether the entry at `origin` has already been received.
    pub(crate) fn has_received(&self, origin: &Origin) -> bool {
        self.sources.get(&origin.source_key()).is_some_and(|source| {
            source.runs.iter().rev().any(|run| run.id == origin.run && run.sequence >= origin.sequence)
        })
    }

    /// Returns whether this reader has received any entry of the run of `origin`.
    pub(crate) fn has_run(&self, origin: &Origin) -> bool {
        self.has_received(&Origin { sequence: 0, ..origin.clone() })
    }

    /// Returns how many of the messages in a tally that a peer has kept are unknown to this reader.
    pub(crate) fn shortfall(&self, kept: Tally) -> u64 {
        let known = self.tally(kept.run).messages;
        let may_be_forgotten = known == 0 && self.own_runs().len() >= RUNS_MAX;
        if may_be_forgotten { 0 } else { kept.messages.saturating_sub(known) }
    }

    /// Returns the ordinal of the last entry received from the publisher of `origin`.
    pub(crate) fn ordinal_before(&self, origin: &Origin) -> u64 {
        // An in-memory outbox counts from zero in each run.
        let is_continued = |source: &&Source| {
            !origin.is_volatile || source.runs.last().is_some_and(|run| run.id == origin.run)
        };
        self.sources.get(&origin.source_key()).filter(is_continued).map_or(0, |source| source.ordinal)
    }

    fn record_origin(&mut self, origin: &Origin, index: u64) {
        let key = origin.source_key();
        if self.sources.len() >= VOLATILE_SOURCES_MAX && !self.sources.contains_key(&key) {
            let volatile = self.sources.iter().filter(|(_, source)| source.is_volatile);
            if let Some((&oldest, _)) = volatile.min_by_key(|(_, source)| source.index) {
                self.sources.remove(&oldest);
            }
        }
        let source = self.sources.entry(key).or_default();
        source.runs.retain(|run| run.id != origin.run);
        if source.runs.len() >= RUNS_MAX {
            source.runs.remove(0);
        }
        source.runs.push(Run { id: origin.run, sequence: origin.sequence });
        source.ordinal = origin.ordinal;
        source.index = index;
        source.is_volatile = origin.is_volatile;
    }
}
