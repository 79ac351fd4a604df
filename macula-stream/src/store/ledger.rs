//! The queues in the log, as a state machine without I/O: admission, acknowledgement and dropping.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use macula_proto::{NodeId, UnixMillis};
use macula_pubsub::Scope;

use super::buffer::{Buffer, Mark, Write};
use super::frame::FRAME_HEADER_BYTES;
use super::ids::{IdHash, RecentIds};
use super::losses::{LOSSES_KEY, Losses};
use super::record::{
    Barrier, Change, Destination, DestinationChange, ENTRY_OVERHEAD_BYTES, Entry, FORMAT_VERSION, LogFile,
    MetadataChange, Offset, Origin, ProgressChange, Reader, ReaderId, SkippedChange, State, Tag, Tally,
};
use super::renames::Renames;
use super::repeats::SyncedQueues;
use super::space::{Refusal, Space};
use super::unlogged::UnloggedEntries;
use crate::config::Limits;
use crate::drop_reason::DropReason;
use crate::metrics::DurableMetrics;
use crate::visibility::{AllVisible, Visibility};

/// Number of unwritten bytes at which backpressure is applied to publishers and peers.
const UNWRITTEN_BYTES_HIGH: u64 = 4 * 1024 * 1024;
/// Upper bound on a single gap reported by a peer, which keeps ordinals from overflowing.
const GAP_MESSAGES_MAX: u64 = u32::MAX as u64;
/// Maximum number of barriers per reader. Further ones are ignored.
const BARRIERS_MAX: usize = 4_096;
/// Size of the unit in which disks lose data.
const BLOCK_BYTES: u64 = 4_096;
/// Log file size for each message id in a checkpoint. Ids then take up 3 % of a log file, and the default limits allow
/// 16,384 of them.
const LOG_FILE_BYTES_PER_ID: u64 = 512;
/// Number of message ids that a checkpoint can hold however small the log files are.
const CHECKPOINT_IDS_MIN: u64 = 1_024;
/// Interval at which a reader's idle time is persisted.
pub(crate) const IDLE_SAVE_SECS: u64 = 60 * 60;
/// The metadata key under which the [timeline](crate::timeline) is stored.
pub(crate) const TIMELINE_KEY: u64 = u64::from_be_bytes(*b"timeline");
/// The metadata key that is set once a new node has compared its table of subscriptions with a peer's.
pub(crate) const COMPARED_KEY: u64 = u64::from_be_bytes(*b"compared");
/// The metadata key of the nodes that have [caught up](crate::unrouted) with a new node's messages.
pub(crate) const CAUGHT_UP_KEY: u64 = u64::from_be_bytes(*b"caughtup");
/// The metadata key of the [prefixes](super::renames) that the node's scope has had.
const PREFIXES_KEY: u64 = u64::from_be_bytes(*b"prefixes");

pub(crate) struct Ledger {
    pub(super) state: State,
    pub(super) buffer: Buffer,
    pub(super) unlogged: UnloggedEntries,
    /// Index of the last entry that was logged at once.
    pub(super) last_unheld: u64,
    pub(super) synced_queues: SyncedQueues,
    pub(super) limits: Limits,
    pub(crate) visibility: Arc<dyn Visibility>,
    pub(crate) run: u64,
    /// Total size of all log files.
    pub(super) disk_bytes: u64,
    pub(super) space: Space,
    pub(crate) losses: Losses,
    pub(crate) renames: Arc<Renames>,
    /// Minimum size at which to roll over to a new log file, or `None` to roll over before the next record.
    pub(super) log_file_bytes_min: Option<u64>,
    /// Local readers whose [final](super::record::Progress::is_delivered_final) ordinal must be logged before the next entry.
    unlogged_finals: Vec<ReaderId>,
    /// Readers whose progress has not been logged.
    pub(super) changed: BTreeSet<ReaderId>,
    /// Readers whose node took longer than [`PROMPT`](super::PROMPT) for its last acknowledgement.
    pub(crate) slow: BTreeSet<ReaderId>,
    /// Readers whose entries were [on their way](crate::attached) to a responsive node at the last tick.
    pub(crate) in_transit: BTreeSet<ReaderId>,
    /// Each reader's ordinal before its first entry of this run.
    pub(crate) run_ordinals: BTreeMap<ReaderId, u64>,
    /// Peers that were restored from a backup, until their gaps have been [reported](Self::report_gaps).
    pub(crate) restored_peers: BTreeSet<NodeId>,
    pub(super) wants_sync: bool,
    /// Number of ticks after which the log is synced, unless that happens earlier for another reason.
    pub(super) ticks_until_sync: Option<u8>,
    pub(super) wants_compaction: bool,
    /// The error of the last write, if it failed.
    pub(super) failure: Option<String>,
    /// The readers that were added since the last [query](Self::take_additions), or `None` if others have changed too.
    additions: Option<Vec<ReaderId>>,
    recent_ids: RecentIds,
    metrics: DurableMetrics,
}

impl Ledger {
    /// Creates a ledger from a recovered `state`. Unless `can_append` is set, the first record starts a new
    /// log file.
    pub(super) fn new(
        mut state: State,
        can_append: bool,
        limits: Limits,
        run: u64,
        metrics: DurableMetrics,
    ) -> Self {
        let mut recent_ids = RecentIds::default();
        recent_ids.remember(mem::take(&mut state.recent_ids));
        // A consumer may have seen anything that is on this disk, but none of the entries that follow.
        let mut unlogged_finals = Vec::new();
        for (id, Reader { destination, progress, .. }) in &mut state.readers {
            if destination.awaits_sync() && !mem::replace(&mut progress.is_delivered_final, true) {
                progress.delivered_ordinal = progress.ordinal;
                unlogged_finals.push(*id);
            }
        }
        Self {
            buffer: Buffer::new(state.last_index),
            synced_queues: SyncedQueues::recovered(&state),
            unlogged: UnloggedEntries::default(),
            last_unheld: state.last_index,
            disk_bytes: state.log_files.values().map(|log_file| log_file.bytes).sum(),
            space: Space::default(),
            renames: Arc::default(),
            losses: Losses::load(state.metadata.get(&LOSSES_KEY).map_or(&[], Vec::as_slice)),
            log_file_bytes_min: can_append.then_some(0),
            unlogged_finals,
            state,
            limits,
            visibility: Arc::new(AllVisible),
            run,
            changed: BTreeSet::new(),
            slow: BTreeSet::new(),
            in_transit: BTreeSet::new(),
            run_ordinals: BTreeMap::new(),
            restored_peers: BTreeSet::new(),
            wants_sync: false,
            ticks_until_sync: None,
            wants_compaction: false,
            failure: None,
            additions: None,
            recent_ids,
            metrics,
        }
    }

    pub(crate) fn reader(&self, id: ReaderId) -> Option<&Reader> {
        self.state.readers.get(&id)
    }

    /// Returns `None` for a local reader.
    pub(crate) fn remote_owner(&self, id: ReaderId) -> Option<NodeId> {
        self.reader(id)?.destination.remote_owner()
    }

    pub(crate) fn readers(&self) -> impl ExactSizeIterator<Item = (ReaderId, &Reader)> {
        self.state.readers.iter().map(|(id, reader)| (*id, reader))
    }

    pub(crate) fn add_reader(&mut self, destination: Destination) -> ReaderId {
        let id = self.state.last_reader + 1;
        self.set_destination(id, destination);
        id
    }

    /// Returns the readers that were added since the last call, unless a destination has also changed or gone.
    pub(crate) fn take_additions(&mut self) -> Option<Vec<ReaderId>> {
        self.additions.replace(Vec::new())
    }

    /// Returns the [base ordinal](Destination::base_ordinal) for a new local subscription. It is above all ordinals of
    /// deleted subscriptions with this name, so that their consumers' positions cannot acknowledge its messages.
    pub(crate) fn base_ordinal(&self, name: &str) -> u64 {
        let highest = self.state.deleted.get(name).copied().unwrap_or(0).max(self.state.deleted_floor);
        if highest == 0 { 0 } else { highest.saturating_add(1) }
    }

    pub(crate) fn set_destination(&mut self, reader: ReaderId, destination: Destination) {
        if self.reader(reader).is_none_or(|known| known.destination != destination) {
            self.log(&Change::Destination(DestinationChange { reader, destination, source: None }));
        }
    }

    pub(crate) fn change_destination(&mut self, id: ReaderId, change: impl FnOnce(&mut Destination)) {
        if let Some(mut destination) = self.reader(id).map(|reader| reader.destination.clone()) {
            change(&mut destination);
            self.set_destination(id, destination);
        }
    }

    /// Adds a copy of the queue of `source` to the [inherited](Destination::inherited) backlogs of `heir`. The two
    /// queues share their entries, and are consumed independently. The copy is part of the outbox for `owner`, even if
    /// `heir` is local.
    pub(crate) fn inherit(&mut self, heir: ReaderId, owner: Bytes, source: ReaderId) {
        let Some(destination) = self.reader(heir).map(|reader| reader.destination.clone()) else { return };
        let destination =
            Destination { owner, inherited: Vec::new(), tag: Some(self.tag(source)), ..destination };
        let reader = self.state.last_reader + 1;
        // Recovery must start the copy at the same cursor.
        self.log_progress();
        self.log(&Change::Destination(DestinationChange { reader, destination, source: Some(source) }));
        self.change_destination(heir, |destination| destination.inherited.push(reader));
    }

    /// Forgets the inherited backlogs of `heir` that are empty.
    pub(crate) fn prune_inherited(&mut self, heir: ReaderId) {
        let Some(all) = self.reader(heir).map(|reader| &reader.destination.inherited) else { return };
        let has_entries = |id: &ReaderId| self.reader(*id).is_some_and(|reader| !reader.is_drained());
        let left: Vec<ReaderId> = all.iter().copied().filter(has_entries).collect();
        if left.len() < all.len() {
            self.change_destination(heir, |destination| destination.inherited = left);
        }
    }

    /// Returns the id with which the entries of a reader are tagged.
    pub(crate) fn tag(&self, id: ReaderId) -> ReaderId {
        self.reader(id).and_then(|reader| reader.destination.tag).unwrap_or(id)
    }

    /// Returns the [run](Entry::run) of new entries.
    pub(crate) const fn run(&self) -> u64 {
        self.run
    }

    pub(crate) fn timeline(&self) -> &[u8] {
        self.metadata_at(TIMELINE_KEY)
    }

    pub(crate) fn metadata_at(&self, key: u64) -> &[u8] {
        self.state.metadata.get(&key).map_or(&[], Vec::as_slice)
    }

    /// Records a change of the scope's prefix. Must precede the first entry of a run.
    pub(crate) fn follow_prefix(&mut self, me: NodeId, scope: Option<&Scope>) {
        let renames = Renames::load(me, scope, self.metadata_at(PREFIXES_KEY), self.state.last_index);
        let encoded = renames.encode();
        if encoded != self.metadata_at(PREFIXES_KEY) {
            self.set_metadata(PREFIXES_KEY, encoded);
            self.request_sync();
        }
        self.renames = Arc::new(renames);
    }

    pub(crate) const fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Removes a reader and drops its queue.
    pub(crate) fn remove_reader(&mut self, id: ReaderId, reason: DropReason) {
        self.drop_all(id, reason);
        self.slow.remove(&id);
        self.run_ordinals.remove(&id);
        self.log(&Change::Removed(id));
    }

    pub(crate) fn metadata(&self) -> impl Iterator<Item = &[u8]> {
        self.state
            .metadata
            .iter()
            .filter(|(key, _)| {
                ![LOSSES_KEY, TIMELINE_KEY, COMPARED_KEY, CAUGHT_UP_KEY, PREFIXES_KEY].contains(key)
            })
            .map(|(_, value)| value.as_slice())
    }

    pub(crate) fn has_metadata(&self, key: u64) -> bool {
        self.state.metadata.contains_key(&key)
    }

    /// Stores a value, or deletes it if `value` is empty.
    pub(crate) fn set_metadata(&mut self, key: u64, value: Vec<u8>) {
        if !value.is_empty() || self.state.metadata.contains_key(&key) {
            self.log(&Change::Metadata(MetadataChange { key, value }));
        }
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
        let tags = self.admit(readers, &message);
        (!tags.is_empty()).then(|| self.append(tags, None, message, id_hash, now))
    }

    /// Like [`publish`](Self::publish), for a copy of an entry that keeps its identity and its time.
    pub(crate) fn republish(&mut self, readers: &[ReaderId], original: &Entry) {
        let tags = self.admit(readers, &original.message);
        if !tags.is_empty() {
            let original_index = Some(original.index);
            self.append_entry(Entry { index: self.next_index(), tags, original_index, ..original.clone() });
        }
    }

    /// Returns a tag for each reader that can queue a message, and counts it as dropped for the others.
    fn admit(&mut self, readers: &[ReaderId], message: &Bytes) -> Vec<Tag> {
        let mut tags = Vec::with_capacity(readers.len());
        for &id in readers {
            let Some(reader) = self.reader(id) else { continue };
            let is_expired = reader.is_expired();
            let reason = match self.refusal_of(reader, message.len()) {
                _ if is_expired => DropReason::Expired,
                Some(Refusal::Backlog | Refusal::Log | Refusal::Displaced) => DropReason::Full,
                Some(Refusal::Disk(_)) => DropReason::Disk,
                None => {
                    tags.push(self.next_tag(id, 0, message));
                    continue;
                }
            };
            self.state.readers.entry(id).and_modify(|reader| reader.progress.ordinal += 1);
            // An expired subscription was promised nothing, and would keep the list of losses from ever being empty.
            if is_expired { self.count(id, 1, reason) } else { self.count_dropped(id, 1, reason) }
        }
        tags
    }

    /// Queues an entry from another node for a local reader, which must not have
    /// [received](Reader::has_received) it. Returns the size of the gap that precedes it, which is
    /// `gap` unless that is absurd.
    ///
    /// `message` is empty for gap-only entries and for messages that should be skipped.
    pub(crate) fn receive(
        &mut self,
        id: ReaderId,
        origin: Origin,
        gap: u64,
        message: Bytes,
        id_hash: Option<IdHash>,
        now: UnixMillis,
    ) -> u64 {
        let Some(Reader { destination, .. }) = self.state.readers.get(&id) else { return 0 };
        let gap = gap.min(GAP_MESSAGES_MAX);
        self.losses.add(&destination.definition.name, &destination.owner, DropReason::Missed, gap);
        if message.is_empty() {
            // This must not take up room in the queue, or a peer could fill it without the right to publish.
            self.log(&Change::Skipped(SkippedChange { reader: id, origin, gap }));
        } else {
            let tag = self.next_tag(id, gap, &message);
            self.append(vec![tag], Some(origin), message, id_hash, now);
        }
        gap
    }

    /// Queues an empty entry for each drained reader whose most recent messages were dropped, here or by a restore of its
    /// node, so that the subscriber is notified of the gap. Returns the affected readers.
    pub(crate) fn report_gaps(&mut self, now: UnixMillis) -> Vec<ReaderId> {
        let restored =
            if self.failure.is_none() { mem::take(&mut self.restored_peers) } else { BTreeSet::new() };
        let has_gap = |reader: &Reader| {
            let is_restored = reader.destination.remote_owner().is_some_and(|it| restored.contains(&it));
            let reported = if is_restored { 0 } else { reader.progress.cursor.ordinal };
            let is_unreported = reported < reader.progress.ordinal;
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

    /// Returns the index that the next entry gets.
    pub(crate) const fn next_index(&self) -> u64 {
        self.state.last_index + 1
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
        self.append_entry(Entry {
            index: self.next_index(),
            run: self.run,
            stored_at: now.0,
            tags,
            origin,
            message,
            id_hash,
            original_index: None,
        })
    }

    fn append_entry(&mut self, entry: Entry) -> Arc<Entry> {
        if !self.unlogged_finals.is_empty() {
            self.changed.extend(mem::take(&mut self.unlogged_finals));
            self.log_progress();
        }
        let change = Change::Entry(entry);
        if !self.hold(&change) {
            self.log(&change);
            self.last_unheld = self.state.last_index;
        }
        let Change::Entry(entry) = change else { unreachable!("it was just created") };
        // Logging may start a log file, whose checkpoint can reach the disk without the entry and must not have its id.
        self.recent_ids.remember(self.state.id_keys(&entry));
        let entry = Arc::new(entry);
        self.buffer.push_entry(entry.clone());
        for tag in &entry.tags {
            if entry.run == self.run {
                let before = tag.offset.ordinal.saturating_sub(entry.has_message().into());
                self.run_ordinals.entry(tag.reader).or_insert(before);
            }
            let destination = &self.state.readers[&tag.reader].destination;
            // A capture collects its entries anyway, and the next tick syncs them.
            self.wants_sync |=
                (entry.origin.is_some() || destination.awaits_sync()) && !destination.is_capture();
            self.shrink_backlog(tag.reader);
        }
        if let Some(closed_bytes) = self.space.closed_bytes.take() {
            self.shrink_log(closed_bytes);
        }
        entry
    }

    /// Empties a reader's queue, and returns the number of messages that it had.
    pub(crate) fn drop_all(&mut self, id: ReaderId, reason: DropReason) -> u64 {
        let Some(tail) = self.reader(id).map(|reader| reader.tail) else { return 0 };
        let dropped = self.advance(id, Offset { ordinal: 0, ..tail }, 0);
        self.count_dropped(id, dropped, reason);
        dropped
    }

    /// Counts dropped messages, and records them as a loss unless an operator has deleted them.
    pub(crate) fn count_dropped(&mut self, id: ReaderId, messages: u64, reason: DropReason) {
        self.count(id, messages, reason);
        if let Some(Reader { destination, .. }) =
            self.state.readers.get(&id).filter(|_| reason != DropReason::Deleted)
        {
            self.losses.add(&destination.definition.name, &destination.owner, reason, messages);
        }
    }

    fn count(&mut self, id: ReaderId, messages: u64, reason: DropReason) {
        if let Some(reader) = self.state.readers.get_mut(&id).filter(|_| messages > 0) {
            reader.progress.dropped += messages;
            self.changed.insert(id);
            self.metrics.count_dropped(reason, messages);
        }
    }

    /// Records that a consumer has attached. Returns `true` if that must be synced before it gets a message.
    pub(crate) fn begin_delivery(&mut self, id: ReaderId) -> bool {
        let reader = self.state.readers.get_mut(&id);
        let was_final = reader.is_some_and(|reader| mem::take(&mut reader.progress.is_delivered_final));
        self.changed.extend(was_final.then_some(id));
        was_final
    }

    /// Records that the consumer has seen the messages and gaps up to `ordinal`. This causes no write.
    pub(crate) fn set_delivered(&mut self, id: ReaderId, ordinal: u64) {
        if let Some(Reader { progress, .. }) = self.state.readers.get_mut(&id) {
            progress.delivered_ordinal = progress.delivered_ordinal.max(ordinal);
        }
    }

    /// Keeps the tally of a remote subscription. It is written together with the next cursor.
    pub(crate) fn set_tally(&mut self, id: ReaderId, tally: Tally) {
        if let Some(reader) = self.state.readers.get_mut(&id) {
            reader.progress.tally = Some(tally);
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
            if !self.unlogged.has_all_after(before.index) || offset.index <= before.index {
                self.changed.insert(id);
            }
            self.state.release(id);
        }
        cursor.messages.saturating_sub(before.messages)
    }

    /// Records how long a reader's node has taken to acknowledge an entry.
    pub(crate) fn record_latency(&mut self, id: ReaderId, latency: std::time::Duration) {
        match latency >= super::state::PROMPT {
            true => self.slow.insert(id),
            false => self.slow.remove(&id),
        };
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
        self.release_unlogged();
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

    /// Returns the ordinal of the last entry that the proxy would get after a power cut, or 0.
    pub(crate) fn repeatable_for_proxy(&self) -> u64 {
        self.synced_queues.proxy_tail()
    }

    pub(crate) fn runs_received_by_proxy(&self, publisher: &NodeId) -> Vec<(u64, u64)> {
        let key = super::node_key(publisher.as_bytes());
        let is_proxy = |it: &&Reader| it.destination.is_local() && it.destination.definition.is_proxy();
        let source = self.readers().map(|(_, it)| it).filter(is_proxy).find_map(|it| it.sources.get(&key));
        source.iter().flat_map(|source| &source.runs).map(|run| (run.id, run.sequence)).collect()
    }

    /// Returns whether a power cut would undo acknowledgements of a group.
    pub(crate) fn may_repeat(&self, id: ReaderId) -> bool {
        self.reader(id).is_some_and(|reader| self.synced_queues.is_behind(id, reader.progress.cursor.ordinal))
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
        self.release_unlogged();
        if self.log_file_room() == 0 {
            self.start_log_file();
        }
        match change {
            Change::Destination(change) if self.reader(change.reader).is_none() => {
                self.additions.iter_mut().for_each(|additions| additions.push(change.reader));
            }
            Change::Destination(_) | Change::Removed(_) => self.additions = None,
            _ => {}
        }
        self.state.apply(change);
        self.push_record(change.to_record());
    }

    /// Returns the number of bytes after which the log rolls over to a new log file.
    pub(super) fn log_file_room(&self) -> u64 {
        let end = self.log_file_bytes_min.map_or(0, |bytes| bytes.max(self.log_file_bytes()));
        self.state.log_files.values().next_back().map_or(0, |last| end.saturating_sub(last.bytes))
    }

    pub(super) fn start_log_file(&mut self) {
        self.release_unlogged();
        self.space.closed_bytes = self.state.log_files.values().next_back().map(|last| last.bytes);
        self.space.wants_check = true;
        let number = self.state.log_files.keys().next_back().map_or(1, |last| last + 1);
        self.state.version = FORMAT_VERSION;
        self.state.log_files.insert(number, LogFile::default());
        let ids_max = (self.log_file_bytes() / LOG_FILE_BYTES_PER_ID).max(CHECKPOINT_IDS_MIN);
        let recent_ids = self.recent_ids.newest(ids_max as usize);
        let checkpoint = Change::Checkpoint(State { recent_ids, ..self.state.clone() }).to_record();
        // Losing the checkpoint would lose all subscriptions, so write it twice, in different disk blocks.
        let padding_bytes = BLOCK_BYTES.min(self.log_file_bytes() / 64);
        let padding = Change::Padding(vec![0; padding_bytes as usize]).to_record();
        let bytes = (FRAME_HEADER_BYTES + checkpoint.len()) as u64;
        // Limit the checkpoint overhead when there are many subscriptions or publishers.
        self.log_file_bytes_min = Some(8 * bytes);
        self.wants_sync = true;
        self.push(Write::LogFile { number, checkpoint: checkpoint.clone() }, bytes);
        self.push_record(padding);
        self.push_record(checkpoint);
    }

    pub(super) fn push_record(&mut self, record: Vec<u8>) {
        let bytes = (FRAME_HEADER_BYTES + record.len()) as u64;
        self.push(Write::Record(record), bytes);
    }

    fn push(&mut self, write: Write, bytes: u64) {
        if let Some(last) = self.state.log_files.values_mut().next_back() {
            last.bytes += bytes;
        }
        self.disk_bytes += bytes;
        self.buffer.push_write(write, bytes);
    }
}
