//! The records of the log. These types define the format on disk, so their field numbers must not change.

use std::collections::BTreeMap;

use bytes::Bytes;
use macula_proto::{NodeId, wire};
use prost::{Message, Oneof};

use crate::DropReason;

/// On-disk format version, stored in every checkpoint.
pub(super) const FORMAT_VERSION: u32 = 1;
/// Per-entry overhead in bytes, added to the message size when enforcing limits.
pub(super) const ENTRY_OVERHEAD_BYTES: usize = 64;

/// Identifies a [`Reader`] within one log. Never reused.
pub(crate) type ReaderId = u64;

#[derive(Clone, PartialEq, Message)]
pub(super) struct Record {
    #[prost(oneof = "Change", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9")]
    pub(super) change: Option<Change>,
}

#[derive(Clone, PartialEq, Oneof)]
#[allow(clippy::large_enum_variant, reason = "records are encoded and applied one at a time")]
pub(super) enum Change {
    /// Replaces the whole state. Each log file starts with one.
    #[prost(message, tag = "1")]
    Checkpoint(State),
    #[prost(message, tag = "2")]
    Entry(Entry),
    /// Adds a reader or changes its destination.
    #[prost(message, tag = "3")]
    Destination(DestinationChange),
    #[prost(message, tag = "4")]
    Progress(ProgressChange),
    /// Removes a reader.
    #[prost(uint64, tag = "5")]
    Removed(ReaderId),
    #[prost(message, tag = "6")]
    Metadata(MetadataChange),
    /// Marks all preceding records as synced at the time this record was written.
    #[prost(bool, tag = "7")]
    Synced(bool),
    /// Separates the two copies of a checkpoint.
    #[prost(bytes = "vec", tag = "8")]
    Padding(Vec<u8>),
    #[prost(message, tag = "9")]
    Skipped(SkippedChange),
}

/// The state of the log, excluding the entries themselves.
#[derive(Clone, PartialEq, Message)]
pub(super) struct State {
    #[prost(uint32, tag = "1")]
    pub(super) version: u32,
    #[prost(uint64, tag = "2")]
    pub(super) last_index: u64,
    #[prost(uint64, tag = "3")]
    pub(super) last_reader: ReaderId,
    #[prost(btree_map = "uint64, message", tag = "4")]
    pub(super) readers: BTreeMap<ReaderId, Reader>,
    /// Log files, keyed by number. The last is the active log file.
    #[prost(btree_map = "uint64, message", tag = "5")]
    pub(super) log_files: BTreeMap<u64, LogFile>,
    /// Opaque key-value metadata.
    #[prost(btree_map = "fixed64, bytes", tag = "6")]
    pub(super) metadata: BTreeMap<u64, Vec<u8>>,
    /// The highest ordinal of each deleted local subscription, by name.
    #[prost(btree_map = "string, uint64", tag = "7")]
    pub(super) deleted: BTreeMap<String, u64>,
    /// The highest ordinal among the names that were evicted from `deleted`.
    #[prost(uint64, tag = "8")]
    pub(super) deleted_floor: u64,
    /// The newest keys of the [window of message ids](super::ids::RecentIds), oldest first. Empty while the log is
    /// open, because the ledger then holds the window.
    #[prost(fixed64, repeated, tag = "9")]
    pub(super) recent_ids: Vec<u64>,
}

/// Metadata for one log file.
#[derive(Clone, PartialEq, Message)]
pub(super) struct LogFile {
    /// The last entry of each reader that still needs this log file.
    #[prost(btree_map = "uint64, message", tag = "1")]
    pub(super) ends: BTreeMap<ReaderId, Offset>,
    #[prost(uint64, tag = "2")]
    pub(super) bytes: u64,
    /// Time at which the last entry was stored, in Unix milliseconds.
    #[prost(uint64, tag = "3")]
    pub(super) last_stored_at: u64,
    /// The [run](Entry::run) of the last entry. Releases before 0.5.0 do not record it.
    #[prost(uint64, optional, tag = "4")]
    pub(super) last_run: Option<u64>,
}

/// The queue of one durable subscription, which consists of the entries that are tagged with its id.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Reader {
    #[prost(message, required, tag = "1")]
    pub(crate) destination: Destination,
    #[prost(message, required, tag = "2")]
    pub(crate) progress: Progress,
    /// The last entry in the queue.
    #[prost(message, required, tag = "3")]
    pub(crate) tail: Offset,
    /// Deduplication state for each publisher, keyed by [`Origin::source_key`]. Only used for local subscriptions.
    #[prost(btree_map = "fixed64, message", tag = "4")]
    pub(super) sources: BTreeMap<u64, Source>,
    /// The barriers that the subscriber has yet to confirm, oldest first.
    #[prost(message, repeated, tag = "5")]
    pub(crate) barriers: Vec<Barrier>,
    /// The points up to which entries can be dropped, oldest first. Only used for a subscription with its own size limit,
    /// which may be smaller than a log file.
    #[prost(message, repeated, tag = "6")]
    pub(super) steps: Vec<Step>,
}

/// An entry up to which a reader's oldest entries can be dropped without reading them.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct Step {
    #[prost(message, required, tag = "1")]
    pub(super) offset: Offset,
    #[prost(uint64, tag = "2")]
    pub(super) stored_at: u64,
}

/// The end of another publisher's backlog, which a reader's later entries must follow.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Barrier {
    /// Number of messages that were queued for the reader before the barrier.
    #[prost(uint64, tag = "1")]
    pub(crate) messages: u64,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) publisher: Bytes,
    /// The publisher's run if its outbox is in memory. Otherwise zero.
    #[prost(fixed64, tag = "3")]
    pub(crate) volatile_run: u64,
    /// Ordinal of the last entry in the publisher's backlog.
    #[prost(uint64, tag = "4")]
    pub(crate) ordinal: u64,
}

/// The durable subscription that a reader serves.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Destination {
    /// Id of the subscribing node, or empty for this node.
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) owner: Bytes,
    /// Random subscription id, assigned by the owner.
    #[prost(fixed64, tag = "2")]
    pub(crate) subscription: u64,
    #[prost(string, tag = "3")]
    pub(crate) realm: String,
    #[prost(message, required, tag = "4")]
    pub(crate) definition: wire::DurableDefinition,
    #[prost(uint64, tag = "5")]
    pub(crate) expiry_secs: u64,
    /// Recent earlier patterns of a local subscription, for which publishers may still have messages.
    #[prost(string, repeated, tag = "6")]
    pub(crate) former_patterns: Vec<String>,
    /// The queue group whose undelivered messages this local reader holds, or empty for a subscription.
    #[prost(string, tag = "7")]
    pub(crate) group: String,
    /// The ordinal that precedes a local subscription's first message.
    #[prost(uint64, tag = "8")]
    pub(crate) base_ordinal: u64,
    /// Whether this local subscription is withheld from other nodes.
    #[prost(bool, tag = "9")]
    pub(crate) is_unannounced: bool,
    /// The user on whose behalf a local subscription exists, or empty.
    #[prost(string, tag = "10")]
    pub(crate) user: String,
    /// Whether the subscription has ended, moved or disappeared, so that the reader gets no new entries. Such a reader is
    /// never local: if the subscription was, `owner` is this node's id.
    #[prost(bool, tag = "11")]
    pub(crate) is_closed: bool,
    /// Whether an operator has stopped the subscription.
    #[prost(bool, tag = "12")]
    pub(crate) is_stopped: bool,
    /// Whether an operator has ordered that nothing is stored while the owner is absent.
    #[prost(bool, tag = "13")]
    pub(crate) is_discarded: bool,
    /// The subscription that inherits the entries of a closed reader.
    #[prost(message, optional, tag = "14")]
    pub(crate) successor: Option<Successor>,
    // Field 15 is reserved.
    /// The readers that hold the backlogs which this proxy has inherited from others.
    #[prost(uint64, repeated, tag = "16")]
    pub(crate) inherited: Vec<ReaderId>,
    /// Set for an inherited backlog: the reader with whose id its entries are tagged. It gets no new entries, and its
    /// other fields describe the heir.
    #[prost(uint64, optional, tag = "17")]
    pub(crate) tag: Option<ReaderId>,
    /// The highest number among this proxy's ADOPT directives that have been applied.
    #[prost(uint64, tag = "18")]
    pub(crate) adopted_through: u64,
    /// Whether an operator has ordered that a full backlog refuses no publisher while the owner is absent.
    #[prost(bool, tag = "19")]
    pub(crate) is_released: bool,
    /// Set if this local reader holds the [unclaimed](crate::unclaimed) messages of a subscription.
    #[prost(message, optional, tag = "20")]
    pub(crate) claims: Option<Claims>,
}

/// The claims on a queue of [unclaimed](crate::unclaimed) messages.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Claims {
    /// The patterns whose messages have yet to be copied.
    #[prost(string, repeated, tag = "1")]
    pub(crate) requested: Vec<String>,
    /// The patterns whose messages have been copied.
    #[prost(string, repeated, tag = "2")]
    pub(crate) granted: Vec<String>,
    /// Number of those messages.
    #[prost(uint64, tag = "3")]
    pub(crate) messages: u64,
    /// The patterns of a replaced board, for whose clients the queue collects all messages until it expires.
    #[prost(string, repeated, tag = "4")]
    pub(crate) collected: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Successor {
    /// Id of the subscribing node, which may be this node.
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) owner: Bytes,
    #[prost(fixed64, tag = "2")]
    pub(crate) subscription: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Progress {
    /// Offset of the last entry removed from the queue. Dropping an entry does not advance the cursor's ordinal.
    #[prost(message, required, tag = "1")]
    pub(crate) cursor: Offset,
    /// The highest ordinal assigned so far.
    #[prost(uint64, tag = "2")]
    pub(crate) ordinal: u64,
    /// Number of messages that this node has dropped.
    #[prost(uint64, tag = "3")]
    pub(crate) dropped: u64,
    /// Time at which the oldest queued entry was stored, or a lower bound, in Unix milliseconds.
    #[prost(uint64, tag = "4")]
    pub(crate) oldest_stored_at: u64,
    /// Seconds of uptime during which the subscription had no consumer (if local) or its owner was offline (if
    /// remote).
    #[prost(uint64, tag = "5")]
    pub(crate) idle_secs: u64,
    /// The [pinned](crate::Durable::pin_sequence) ordinal of a local subscription.
    #[prost(uint64, optional, tag = "6")]
    pub(crate) pinned_ordinal: Option<u64>,
    /// The highest ordinal that a local subscription's consumer can have seen. A consumer that claims a higher one has it
    /// from before the disk was restored.
    #[prost(uint64, tag = "7")]
    pub(crate) delivered_ordinal: u64,
    /// Whether no consumer has attached since `delivered_ordinal` was set at startup. Otherwise the stored value may lag.
    #[prost(bool, tag = "8")]
    pub(super) is_delivered_final: bool,
    /// The latest tally that the node of a remote subscription has reported.
    #[prost(message, optional, tag = "9")]
    pub(crate) tally: Option<Tally>,
}

/// The [number of messages](super::tally) that a node has published to one of its own subscriptions in one run.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Tally {
    #[prost(fixed64, tag = "1")]
    pub(crate) run: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) messages: u64,
}

/// A position in a reader's queue.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Offset {
    /// The entry's index in the log.
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    /// Number of messages that have matched the subscription so far. Dropped messages count too, so a jump
    /// reveals a gap.
    #[prost(uint64, tag = "2")]
    pub(crate) ordinal: u64,
    /// Number of messages queued so far.
    #[prost(uint64, tag = "3")]
    pub(crate) messages: u64,
    /// Number of bytes queued so far.
    #[prost(uint64, tag = "4")]
    pub(crate) bytes: u64,
}

/// A message, stored once for all its readers.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Entry {
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    /// Random id of the process that stored the entry. Indexes are unique within a run, but may be reused after
    /// a power failure or a restore from backup.
    #[prost(fixed64, tag = "2")]
    pub(crate) run: u64,
    /// Time at which the entry was stored, in Unix milliseconds.
    #[prost(uint64, tag = "3")]
    pub(crate) stored_at: u64,
    /// The entry's position in each reader's queue, sorted by reader.
    #[prost(message, repeated, tag = "4")]
    pub(crate) tags: Vec<Tag>,
    /// Set if another node published the message.
    #[prost(message, optional, tag = "5")]
    pub(crate) origin: Option<Origin>,
    /// An encoded [`wire::DurableMessage`], or empty if the entry only reports a gap.
    #[prost(bytes = "bytes", tag = "6")]
    pub(crate) message: Bytes,
    /// The [hash](super::hash_id) of the message's topic and id, if it has an id.
    #[prost(fixed64, optional, tag = "7")]
    pub(crate) id_hash: Option<u64>,
    /// The index of the [unrouted](crate::unrouted) entry of which this is a copy. Peers know the message by that index.
    #[prost(uint64, optional, tag = "8")]
    pub(crate) original_index: Option<u64>,
}

/// An entry's position in one reader's queue.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Tag {
    #[prost(uint64, tag = "1")]
    pub(crate) reader: ReaderId,
    #[prost(message, required, tag = "2")]
    pub(crate) offset: Offset,
}

/// An entry's position in its publisher's outbox.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Origin {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) node: Bytes,
    #[prost(fixed64, tag = "2")]
    pub(crate) run: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) sequence: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) ordinal: u64,
    /// Whether the publisher has an in-memory outbox, in which case it cannot resend entries after a restart.
    #[prost(bool, tag = "5")]
    pub(crate) is_volatile: bool,
    /// The subscription for which the entry was stored, if it is inherited. Each has its own sequence of entries.
    #[prost(fixed64, tag = "6")]
    pub(crate) predecessor: u64,
    /// The node that published the message, if that is not `node`.
    #[prost(bytes = "bytes", tag = "7")]
    pub(crate) relayed_for: Bytes,
    /// Whether the publisher has stored the entry both for this proxy and for one that it has adopted.
    #[prost(bool, tag = "8")]
    pub(crate) is_shared: bool,
    /// For an entry from an adopted backlog, the number of the ADOPT directive under whose patterns it was selected.
    #[prost(uint64, tag = "9")]
    pub(crate) adoption: u64,
}

/// Deduplication state for the entries that a subscription has received from one publisher.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Source {
    /// The last entry of each recent run, oldest first.
    #[prost(message, repeated, tag = "1")]
    pub(super) runs: Vec<Run>,
    /// Ordinal of the last entry.
    #[prost(uint64, tag = "2")]
    pub(super) ordinal: u64,
    /// Index of the last entry in this node's log.
    #[prost(uint64, tag = "3")]
    pub(super) index: u64,
    #[prost(bool, tag = "4")]
    pub(super) is_volatile: bool,
    /// For a capture, the publisher's approximate part of the log and the backlog.
    #[prost(uint64, tag = "5")]
    pub(super) captured_bytes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct Run {
    #[prost(fixed64, tag = "1")]
    pub(super) id: u64,
    #[prost(uint64, tag = "2")]
    pub(super) sequence: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct DestinationChange {
    #[prost(uint64, tag = "1")]
    pub(super) reader: ReaderId,
    #[prost(message, required, tag = "2")]
    pub(super) destination: Destination,
    /// The reader with a copy of whose queue a new reader starts.
    #[prost(uint64, optional, tag = "3")]
    pub(super) source: Option<ReaderId>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct ProgressChange {
    #[prost(uint64, tag = "1")]
    pub(super) reader: ReaderId,
    #[prost(message, required, tag = "2")]
    pub(super) progress: Progress,
    /// A barrier to add.
    #[prost(message, optional, tag = "3")]
    pub(super) barrier: Option<Barrier>,
    /// Removes the barriers that precede the message with this number.
    #[prost(uint64, tag = "4")]
    pub(super) confirmed_messages: u64,
}

/// Records a publisher's entry that has no message for the consumer.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct SkippedChange {
    #[prost(uint64, tag = "1")]
    pub(super) reader: ReaderId,
    #[prost(message, required, tag = "2")]
    pub(super) origin: Origin,
    /// Number of messages that are missing before the entry.
    #[prost(uint64, tag = "3")]
    pub(super) gap: u64,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct MetadataChange {
    #[prost(fixed64, tag = "1")]
    pub(super) key: u64,
    /// The new value. An empty value deletes the key.
    #[prost(bytes = "vec", tag = "2")]
    pub(super) value: Vec<u8>,
}

impl Change {
    /// Encodes the change as a [`Record`].
    pub(super) fn to_record(&self) -> Vec<u8> {
        let mut record = Vec::with_capacity(self.encoded_len());
        self.encode(&mut record);
        record
    }
}

impl LogFile {
    /// Returns whether `queued` bytes are so small a part of the log file that compaction pays off.
    pub(super) const fn is_sparse(&self, queued: u64) -> bool {
        4 * queued < self.bytes
    }
}

impl Entry {
    /// Returns the entry's position in the queue of `reader`, if it is in that queue.
    pub(crate) fn offset(&self, reader: ReaderId) -> Option<Offset> {
        let found = self.tags.binary_search_by_key(&reader, |tag| tag.reader).ok()?;
        Some(self.tags[found].offset)
    }

    /// Returns the number by which peers know the entry within its run.
    pub(crate) fn sequence(&self) -> u64 {
        self.original_index.unwrap_or(self.index)
    }

    pub(crate) fn has_message(&self) -> bool {
        !self.message.is_empty()
    }

    /// Returns the size of the entry for the purpose of read limits, in bytes.
    pub(crate) fn cost(&self) -> usize {
        self.message.len() + ENTRY_OVERHEAD_BYTES
    }
}

impl Origin {
    /// The `predecessor` of the entries that were stored for other proxies. They form no sequence.
    pub(crate) const INHERITED: u64 = 1;

    /// Returns the id of the node that published the message.
    pub(crate) const fn publisher(&self) -> &Bytes {
        if self.relayed_for.is_empty() { &self.node } else { &self.relayed_for }
    }

    /// Returns the key of the entry's [`Source`].
    pub(super) fn source_key(&self) -> u64 {
        node_key(&self.node) ^ self.predecessor
    }
}

impl Barrier {
    /// Returns whether a subscriber that has passed this barrier has also passed `other`.
    pub(super) fn covers(&self, other: &Self) -> bool {
        self.publisher == other.publisher
            && self.volatile_run == other.volatile_run
            && self.ordinal >= other.ordinal
    }
}

impl Destination {
    pub(crate) fn is_local(&self) -> bool {
        self.owner.is_empty()
    }

    /// Returns whether the reader holds a backlog that a proxy has [inherited](Self::inherited).
    pub(crate) const fn is_inherited(&self) -> bool {
        self.tag.is_some()
    }

    /// Returns whether the consumer may see an entry only once it is on disk. After a power failure, the entry could
    /// otherwise return with another sequence number. Peers, the proxy and groups detect duplicates by outbox position.
    pub(crate) fn awaits_sync(&self) -> bool {
        self.is_local() && !self.definition.is_proxy() && self.group.is_empty()
    }

    pub(crate) fn is_capture(&self) -> bool {
        self.definition.name.starts_with(crate::CAPTURE_PREFIX)
    }

    /// Returns the subscribing node, or `None` for a local subscription.
    pub(crate) fn remote_owner(&self) -> Option<NodeId> {
        NodeId::try_from(self.owner.as_ref()).ok()
    }

    /// Returns the node and the subscription to which a forwarder sends the entries, if there is one.
    pub(crate) fn target(&self) -> Option<(NodeId, u64)> {
        match &self.successor {
            Some(Successor { owner, subscription }) => {
                Some((NodeId::try_from(owner.as_ref()).ok()?, *subscription))
            }
            None if self.is_closed => None,
            None => Some((self.remote_owner()?, self.subscription)),
        }
    }

    /// Returns the reason under which an expired backlog is counted. It is no loss if an operator has given it up.
    pub(crate) const fn expiry_reason(&self) -> DropReason {
        let is_given_up = self.successor.is_none() && (self.is_stopped || self.is_discarded);
        if is_given_up { DropReason::Deleted } else { DropReason::Expired }
    }
}

/// Returns the first 64 bits of a node id, as a map key.
pub(crate) fn node_key(id: &[u8]) -> u64 {
    id.first_chunk().map_or(0, |prefix| u64::from_be_bytes(*prefix))
}
