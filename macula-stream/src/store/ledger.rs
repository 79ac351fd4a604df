//! The queues in the log, as a state machine without I/O: admission, acknowledgement and dropping.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use macula_proto::UnixMillis;

use super::buffer::{Buffer, Mark, Write};
use super::frame::FRAME_HEADER_BYTES;
use super::ids::{IdHash, RecentIds};
use super::record::{
    Barrier, Change, Destination, DestinationChange, ENTRY_OVERHEAD_BYTES, Entry, FORMAT_VERSION,
    MetadataChange, Offset, Origin, ProgressChange, Reader, ReaderId, Segment, SkippedChange, State, Tag,
};
use crate::config::{Limits, WhenFull};
use crate::metrics::{DropReason, DurableMetrics};

/// Backlog size that each reader is allowed even when the log is full, so that offline subscribers cannot
/// starve online ones.
const RESERVED_BYTES: u64 = 64 * 1024;
/// Number of unwritten bytes at which backpressure is applied to publishers and peers.
const UNWRITTEN_BYTES_HIGH: u64 = 4 * 1024 * 1024;
/// Number of unwritten bytes at which messages are refused.
const UNWRITTEN_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Upper bound on a single gap reported by a peer, which keeps ordinals from overflowing.
const GAP_MESSAGES_MAX: u64 = u32::MAX as u64;
/// Maximum number of barriers per reader. Further ones are ignored.
const BARRIERS_MAX: usize = 4_096;
/// Size of the unit in which disks lose data.
const BLOCK_BYTES: u64 = 4_096;
/// Segment size for each message id in a checkpoint. Ids then take up 3 % of a segment, and the default limits allow
/// 16,384 of them.
const SEGMENT_BYTES_PER_ID: u64 = 512;
/// Number of message ids that a checkpoint can hold however small the segments are.
const CHECKPOINT_IDS_MIN: u64 = 1_024;
/// Interval at which a reader's idle time is persisted.
pub(crate) const IDLE_SAVE_SECS: u64 = 60 * 60;

pub(crate) struct Ledger {
    pub(super) state: State,
    pub(super) buffer: Buffer,
    pub(super) limits: Limits,
    pub(crate) run: u64,
    /// Total size of all segments.
    pub(super) disk_bytes: u64,
    /// Size at which to roll over to a new segment, or zero to roll over before the next record.
    segment_end: u64,
    /// Readers whose progress has not been logged.
    pub(super) changed: BTreeSet<ReaderId>,
    pub(super) wants_sync: bool,
    pub(super) wants_compaction: bool,
    /// The error of the last write, if it failed.
    pub(super) failure: Option<String>,
    recent_ids: RecentIds,
    metrics: DurableMetrics,
}

/// The reason why a reader cannot queue a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The reader's backlog is at its limit.
    Backlog,
    /// The log is at its limit.
    Log,
    /// The disk has failed or cannot keep up.
    Disk(String),
}

impl Ledger {
    /// Creates a ledger from a recovered `state`. Unless `can_append` is set, the first record starts a new
    /// segment.
    pub(super) fn new(
        mut state: State,
        can_append: bool,
        limits: Limits,
        run: u64,
        metrics: DurableMetrics,
    ) -> Self {
        let mut recent_ids = RecentIds::default();
        recent_ids.remember(mem::take(&mut state.recent_ids));
        Self {
            buffer: Buffer::new(state.last_index),
            disk_bytes: state.segments.values().map(|segment| segment.bytes).sum(),
            segment_end: if can_append { limits.segment_bytes() } else { 0 },
            state,
            limits,
            run,
            changed: BTreeSet::new(),
            wants_sync: false,
            wants_compaction: false,
            failure: None,
            recent_ids,
            metrics,
        }
    }

    pub(crate) fn reader(&self, id: ReaderId) -> Option<&Reader> {
        self.state.readers.get(&id)
    }

    pub(crate) fn readers(&self) -> impl ExactSizeIterator<Item = (ReaderId, &Reader)> {
        self.state.readers.iter().map(|(id, reader)| (*id, reader))
    }

    pub(crate) fn add_reader(&mut self, destination: Destination) -> ReaderId {
        let id = self.state.last_reader + 1;
        self.set_destination(id, destination);
        id
    }

    /// Returns the [base ordinal](Destination::base_ordinal) for a new local subscription. It is above all ordinals of
    /// deleted subscriptions with this name, so that their consumers' positions cannot acknowledge its messages.
    pub(crate) fn base_ordinal(&self, name: &str) -> u64 {
        let highest = self.state.deleted.get(name).copied().unwrap_or(0).max(self.state.deleted_floor);
        if highest == 0 { 0 } else { highest.saturating_add(1) }
    }

    pub(crate) fn set_destination(&mut self, reader: ReaderId, destination: Destination) {
        if self.reader(reader).is_none_or(|known| known.destination != destination) {
            self.log(&Change::Destination(DestinationChange { reader, destination }));
        }
    }

    /// Removes a reader and drops its queue.
    pub(crate) fn remove_reader(&mut self, id: ReaderId, reason: DropReason) {
        self.drop_all(id, reason);
        self.log(&Change::Removed(id));
    }

    pub(crate) fn metadata(&self) -> impl Iterator<Item = &[u8]> {
        self.state.metadata.values().map(Vec::as_slice)
    }

    /// Stores a value, or deletes it if `value` is empty.
    pub(crate) fn set_metadata(&mut self, key: u64, value: Vec<u8>) {
        self.log(&Change::Metadata(MetadataChange { key, value }));
    }

    /// Returns the reason why `reader` cannot queue another message right now, if there is one.
    pub(crate) fn refusal(&self, reader: &Reader) -> Option<Refusal> {
        if let Some(failure) = &self.failure {
            return Some(Refusal::Disk(failure.clone()));
        }
        if self.buffer.unwritten_bytes() >= UNWRITTEN_BYTES_MAX {
            return Some(Refusal::Disk("the disk cannot keep up".into()));
        }
        if self.limits.when_full == WhenFull::DropOldest {
            return None;
        }
        if reader.queued_bytes() >= self.limits.backlog_bytes_max {
            return Some(Refusal::Backlog);
        }
        (reader.queued_bytes() >= RESERVED_BYTES && self.is_full()).then_some(Refusal::Log)
    }

    fn is_full(&self) -> bool {
        // Exclude unreferenced segments, which are about to be deleted.
        let needed = || self.state.segments.values().filter(|segment| !segment.ends.is_empty());
        self.disk_bytes >= self.limits.bytes_max
            && needed().map(|segment| segment.bytes).sum::<u64>() >= self.limits.bytes_max
    }

    /// Returns whether a message with this id was recently queued for a local reader. The original may not be on
    /// disk yet.
    pub(crate) fn is_duplicate(&self, reader: ReaderId, id_hash: Option<IdHash>) -> bool {
        id_hash.is_some_and(|id_hash| self.recent_ids.contains(reader, id_hash))
    }

    /// Queues a message for `readers`, which must be sorted. Readers that have expired or have a
    /// [`refusal`](Self::refusal) count the message as dropped. Returns the new entry, or `None` if no reader
    /// queued it.
    pub(crate) fn publish(
        &mut self,
        readers: &[ReaderId],
        message: Bytes,
        id_hash: Option<IdHash>,
        now: UnixMillis,
    ) -> Option<Arc<Entry>> {
        let mut tags = Vec::with_capacity(readers.len());
        for &id in readers {
            let Some(reader) = self.reader(id) else { continue };
            let reason = match self.refusal(reader) {
                _ if reader.is_expired() => DropReason::Expired,
                Some(Refusal::Backlog | Refusal::Log) => DropReason::Full,
                Some(Refusal::Disk(_)) => DropReason::Disk,
                None => {
                    tags.push(self.next_tag(id, 0, &message));
                    continue;
                }
            };
            if let Some(reader) = self.state.readers.get_mut(&id) {
                reader.progress.ordinal += 1;
                self.count_dropped(id, 1, reason);
            }
        }
        (!tags.is_empty()).then(|| self.append(tags, None, message, id_hash, now))
    }

    /// Queues an entry from another node for a local reader, which must not have
    /// [received](Reader::has_received) it. Returns the size of the gap that precedes it.
    ///
    /// `counts` is `true` if the entry carried a message on the publisher, and therefore consumed an ordinal.
    /// `message` is empty for gap-only entries and for messages that should be skipped.
    pub(crate) fn receive(
        &mut self,
        id: ReaderId,
        origin: Origin,
        counts: bool,
        message: Bytes,
        id_hash: Option<IdHash>,
        now: UnixMillis,
    ) -> u64 {
        let Some(reader) = self.reader(id) else { return 0 };
        let expected = reader.ordinal_before(&origin).saturating_add(u64::from(counts));
        let gap = origin.ordinal.saturating_sub(expected).min(GAP_MESSAGES_MAX);
        if message.is_empty() {
            // This must not take up room in the queue, or a peer could fill it without the right to publish.
            self.log(&Change::Skipped(SkippedChange { reader: id, origin, gap }));
        } else {
            let tag = self.next_tag(id, gap, &message);
            self.append(vec![tag], Some(origin), message, id_hash, now);
        }
        gap
    }

    /// Queues an empty entry for each drained reader whose most recent messages were dropped, so that the
    /// subscriber is notified of the gap. Returns the affected readers.
    pub(crate) fn report_gaps(&mut self, now: UnixMillis) -> Vec<ReaderId> {
        let has_gap = |reader: &Reader| {
            let is_unreported = reader.progress.cursor.ordinal < reader.progress.ordinal;
            is_unreported && reader.is_drained() && !reader.is_expired() && self.refusal(reader).is_none()
        };
        let readers: Vec<ReaderId> =
            self.readers().filter(|(_, reader)| has_gap(reader)).map(|(id, _)| id).collect();
        if !readers.is_empty() {
            let tags = readers.iter().map(|id| self.next_tag(*id, 0, &Bytes::new())).collect();
            self.append(tags, None, Bytes::new(), None, now);
        }
        readers
    }

    /// Returns the position of a reader's next entry, which follows a gap of `gap` messages.
    fn next_tag(&self, id: ReaderId, gap: u64, message: &Bytes) -> Tag {
        let reader = &self.state.readers[&id];
        let messages = u64::from(!message.is_empty());
        let offset = Offset {
            index: self.state.last_index + 1,
            ordinal: reader.progress.ordinal.saturating_add(gap + messages),
            messages: reader.tail.messages + messages,
            bytes: reader.tail.bytes + (message.len() + ENTRY_OVERHEAD_BYTES) as u64,
        };
        Tag { reader: id, offset }
    }

    fn append(
        &mut self,
        tags: Vec<Tag>,
        origin: Option<Origin>,
        message: Bytes,
        id_hash: Option<IdHash>,
        now: UnixMillis,
    ) -> Arc<Entry> {
        let index = self.state.last_index + 1;
        let change =
            Change::Entry(Entry { index, run: self.run, stored_at: now.0, tags, origin, message, id_hash });
        self.log(&change);
        let Change::Entry(entry) = change else { unreachable!("it was just created") };
        // Logging may start a segment, whose checkpoint can reach the disk without the entry and must not have its id.
        self.recent_ids.remember(self.state.id_keys(&entry));
        let entry = Arc::new(entry);
        self.buffer.push_entry(entry.clone());
        for tag in &entry.tags {
            self.wants_sync |=
                entry.origin.is_some() || self.state.readers[&tag.reader].destination.awaits_sync();
            if self.limits.when_full == WhenFull::DropOldest {
                self.drop_oldest(tag.reader);
            }
        }
        entry
    }

    /// Drops the oldest messages one segment at a time: from reader `id` while its backlog is over the limit,
    /// and from all readers while the log is over the limit.
    fn drop_oldest(&mut self, id: ReaderId) {
        let last = self.state.segments.keys().next_back().copied();
        while self.state.readers[&id].queued_bytes() > self.limits.backlog_bytes_max
            && let Some((number, _)) =
                self.state.next_segment(id, 0).filter(|(first, _)| Some(*first) != last)
        {
            self.drop_segment(id, number);
        }
        while self.is_full()
            && let Some((&number, segment)) = self.state.segments.iter().find(|(_, of)| !of.ends.is_empty())
            && Some(number) != last
        {
            let readers: Vec<ReaderId> = segment.ends.keys().copied().collect();
            readers.into_iter().for_each(|reader| self.drop_segment(reader, number));
        }
    }

    fn drop_segment(&mut self, id: ReaderId, number: u64) {
        let Some(segment) = self.state.segments.get_mut(&number) else { return };
        let stored_at = segment.last_stored_at;
        if let Some(end) = segment.ends.remove(&id) {
            let dropped = self.advance(id, Offset { ordinal: 0, ..end }, stored_at);
            self.count_dropped(id, dropped, DropReason::Full);
        }
    }

    /// Empties a reader's queue.
    pub(crate) fn drop_all(&mut self, id: ReaderId, reason: DropReason) {
        if let Some(tail) = self.reader(id).map(|reader| reader.tail) {
            let dropped = self.advance(id, Offset { ordinal: 0, ..tail }, 0);
            self.count_dropped(id, dropped, reason);
        }
    }

    fn count_dropped(&mut self, id: ReaderId, messages: u64, reason: DropReason) {
        if let Some(reader) = self.state.readers.get_mut(&id).filter(|_| messages > 0) {
            reader.progress.dropped += messages;
            self.changed.insert(id);
            self.metrics.count_dropped(reason, messages);
        }
    }

    /// Removes the entries up to `offset` from a reader's queue, and returns the number of messages removed.
    /// `next_stored_at` is the timestamp of the following entry, or a lower bound on it.
    pub(crate) fn advance(&mut self, id: ReaderId, offset: Offset, next_stored_at: u64) -> u64 {
        let Some(reader) = self.state.readers.get_mut(&id) else { return 0 };
        let before = reader.progress.cursor;
        let ordinal = before.ordinal.max(offset.ordinal);
        if offset.index > before.index {
            reader.progress.cursor = offset;
            reader.progress.oldest_stored_at = next_stored_at;
        }
        reader.progress.cursor.ordinal = ordinal;
        let cursor = reader.progress.cursor;
        if cursor != before {
            self.changed.insert(id);
            self.state.release(id);
        }
        cursor.messages.saturating_sub(before.messages)
    }

    /// Adds a barrier to a reader, unless one of its barriers implies it.
    pub(crate) fn add_barrier(&mut self, id: ReaderId, barrier: Barrier) {
        let Some(reader) = self.reader(id) else { return };
        if reader.barriers.len() < BARRIERS_MAX && !reader.barriers.iter().any(|known| known.covers(&barrier))
        {
            let change = ProgressChange {
                reader: id,
                progress: reader.progress,
                barrier: Some(barrier),
                confirmed_messages: 0,
            };
            self.log(&Change::Progress(change));
        }
    }

    /// Removes the barriers that precede the reader's message number `messages`.
    pub(crate) fn confirm_barriers(&mut self, id: ReaderId, messages: u64) {
        let Some(reader) = self.reader(id) else { return };
        if reader.barriers.iter().any(|barrier| barrier.messages < messages) {
            let change = ProgressChange {
                reader: id,
                progress: reader.progress,
                barrier: None,
                confirmed_messages: messages,
            };
            self.log(&Change::Progress(change));
        }
    }

    /// Pins the reader's highest ordinal unless one is pinned already, and returns the pinned ordinal.
    pub(crate) fn pin_ordinal(&mut self, id: ReaderId) -> Option<u64> {
        let progress = &mut self.state.readers.get_mut(&id)?.progress;
        let pinned = *progress.pinned_ordinal.get_or_insert(progress.ordinal);
        self.changed.insert(id);
        // Log the pin now, so that no later entry reaches the disk without it.
        self.log_progress();
        Some(pinned)
    }

    pub(crate) fn unpin_ordinal(&mut self, id: ReaderId) {
        if self.state.readers.get_mut(&id).and_then(|reader| reader.progress.pinned_ordinal.take()).is_some()
        {
            self.changed.insert(id);
        }
    }

    pub(crate) fn set_idle(&mut self, id: ReaderId, idle_secs: u64) {
        let Some(reader) = self.state.readers.get_mut(&id) else { return };
        let saved = |reader: &Reader| (reader.progress.idle_secs / IDLE_SAVE_SECS, reader.is_expired());
        let before = saved(reader);
        // Persist a reset, or the value saved at the last shutdown could return after a crash.
        let is_reset = idle_secs == 0 && reader.progress.idle_secs > 0;
        reader.progress.idle_secs = idle_secs;
        if is_reset || saved(reader) != before {
            self.changed.insert(id);
        }
    }

    /// Requests a sync of all logged changes, and returns the mark to pass to [`is_synced`](Self::is_synced).
    pub(crate) fn request_sync(&mut self) -> Mark {
        self.log_progress();
        self.wants_sync |= self.buffer.unsynced_bytes() > 0;
        self.buffer.logged
    }

    /// Returns the end of the log.
    pub(crate) const fn logged(&self) -> Mark {
        self.buffer.logged
    }

    pub(crate) const fn is_synced(&self, mark: Mark) -> bool {
        self.buffer.synced.bytes >= mark.bytes
    }

    /// Returns the index of the last entry that is on disk.
    pub(crate) const fn synced_index(&self) -> u64 {
        self.buffer.synced.index
    }

    /// Returns whether producers should wait for the disk to catch up.
    pub(crate) const fn is_congested(&self) -> bool {
        self.failure.is_none() && self.buffer.unwritten_bytes() >= UNWRITTEN_BYTES_HIGH
    }

    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    pub(crate) const fn disk_bytes(&self) -> u64 {
        self.disk_bytes
    }

    /// Applies a change and queues its record for writing.
    pub(super) fn log(&mut self, change: &Change) {
        if self.state.segments.values().next_back().is_none_or(|last| last.bytes >= self.segment_end) {
            self.start_segment();
        }
        self.state.apply(change);
        self.push_record(change.to_record());
    }

    fn start_segment(&mut self) {
        let number = self.state.segments.keys().next_back().map_or(1, |last| last + 1);
        self.state.version = FORMAT_VERSION;
        self.state.segments.insert(number, Segment::default());
        let ids_max = (self.limits.segment_bytes() / SEGMENT_BYTES_PER_ID).max(CHECKPOINT_IDS_MIN);
        let recent_ids = self.recent_ids.newest(ids_max as usize);
        let checkpoint = Change::Checkpoint(State { recent_ids, ..self.state.clone() }).to_record();
        // Losing the checkpoint would lose all subscriptions, so write it twice, in different disk blocks.
        let padding_bytes = BLOCK_BYTES.min(self.limits.segment_bytes() / 64);
        let padding = Change::Padding(vec![0; padding_bytes as usize]).to_record();
        let bytes = (FRAME_HEADER_BYTES + checkpoint.len()) as u64;
        // Limit the checkpoint overhead when there are many subscriptions or publishers.
        self.segment_end = self.limits.segment_bytes().max(8 * bytes);
        self.wants_sync = true;
        self.push(Write::Segment { number, checkpoint: checkpoint.clone() }, bytes);
        self.push_record(padding);
        self.push_record(checkpoint);
    }

    fn push_record(&mut self, record: Vec<u8>) {
        let bytes = (FRAME_HEADER_BYTES + record.len()) as u64;
        self.push(Write::Record(record), bytes);
    }

    fn push(&mut self, write: Write, bytes: u64) {
        if let Some(last) = self.state.segments.values_mut().next_back() {
            last.bytes += bytes;
        }
        self.disk_bytes += bytes;
        self.buffer.push_write(write, bytes);
    }
}
