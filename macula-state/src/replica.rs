//! The replication state machine of one node in one realm. It performs no I/O.
//!
//! ```text
//!   local application ── edit ───┐                  ┌──▶ other replicas of the object
//!                                ├──▶ ObjectTable ──┤
//!   peers ── on_message ─────────┘                  └──▶ followers of the object
//! ```
//!
//! Outgoing messages are queued in an [`Outbox`] per peer and unsaved changes in the [`ObjectTable`], where
//! the driver collects them. A delta is only forwarded if it changed the local state, which prevents loops.
//! Lost deltas are repaired by comparing digests: see `anti_entropy.rs` for replicas, `follow.rs` for
//! followers and `pull.rs` for large objects.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_proto::{NodeId, Realm, Timestamp, UnixMillis};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::anti_entropy::ShardSync;
use super::author::Author;
use super::blob_index::BlobIndex;
use super::cache::OfflineCache;
use super::edit::{Edit, EditError};
use super::expiries::Expiries;
use super::follow::Following;
use super::handover::Handover;
use super::message::Message;
use super::metrics::MetricDeltas;
use super::object::{Content, Delta, DeltaPayload, Kind, Object, ObjectId};
use super::object_table::{ObjectEntry, ObjectTable, SaveNumber};
use super::outbox::Outbox;
use super::outdated::has_long_name;
use super::placement::{Placement, ReplicaNode, Shard};
use super::pull::Pull;
use super::register::SUPERSEDES_ALL;
use super::resync::ResyncNotices;
use super::sealed::Sealed;
use super::search::Search;
use super::stamp::Stamp;
use super::store::Saved;
use super::wall_clock::{WallClock, horizon};
use super::write_acks::{Durability, WriteAcks, WriteId};

/// A reading of the monotonic clock and the wall clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Now {
    pub(crate) clock: Timestamp,
    pub(crate) unix: UnixMillis,
}

/// Handles for waiting until a local update is durable.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LocalWrite {
    /// The update is on the local disk once this number has been saved.
    pub(crate) save: SaveNumber,
    /// Tracks acknowledgements from replicas, if the caller requested them.
    pub(crate) copies: Option<WriteId>,
}

/// Maximum number of deltas that are deferred because their timestamps are in the future.
const HELD_MAX: usize = 1_000;
/// Maximum total size of the deferred deltas, in bytes.
const HELD_BYTES_MAX: usize = 4 << 20;

/// Returns the maximum delta size that is exempt from the memory limit. Counters and sealed values carry more
/// metadata than other kinds.
const fn small_delta_bytes(kind: Kind) -> usize {
    match kind {
        Kind::Sealed | Kind::Counter => 1_024,
        _ => 256,
    }
}

/// Total size of all outboxes at which further deltas are dropped and their receivers are told to
/// resynchronize.
const QUEUED_BYTES_MAX: usize = 64 << 20;

/// Maximum number of nodes for which a clock skew warning is logged.
const AHEAD_MAX: usize = 100;

/// Maximum number of acknowledgements waiting for a disk write.
const SAVES_MAX: usize = 10_000;

#[derive(Debug)]
pub(crate) struct Replica {
    pub(super) me: NodeId,
    pub(super) author: Author,
    pub(super) random: StdRng,
    pub(super) table: ObjectTable,
    pub(super) placement: Placement,
    /// The anti-entropy state of each shard.
    pub(super) shard_sync: Vec<ShardSync>,
    pub(super) peers: BTreeMap<NodeId, Peer>,
    /// Peers with queued messages.
    ready: BTreeSet<NodeId>,
    /// Total size of all queued and in-flight messages, in bytes.
    queued: usize,
    /// The peers that follow each object through this node.
    pub(super) followers: BTreeMap<ObjectId, BTreeSet<NodeId>>,
    /// The objects that this node subscribes to because it is not one of their replicas, by shard.
    pub(super) following: Vec<BTreeMap<ObjectId, Following>>,
    /// Followed objects with an outstanding request.
    pub(super) unanswered: BTreeSet<ObjectId>,
    pub(super) cache: OfflineCache,
    /// The replica nodes that are behind the uplinks of other sites.
    pub(super) in_other_sites: BTreeSet<NodeId>,
    /// The spare nodes in this node's site that receive its writes.
    pub(super) site_spares: Vec<NodeId>,
    pub(super) pulls: BTreeMap<(ObjectId, NodeId), Pull>,
    pub(super) copies: WriteAcks,
    pub(super) sealed: Sealed,
    pub(super) blobs: BlobIndex,
    /// Peers that run a release without blobs and long names.
    pub(super) outdated: BTreeSet<NodeId>,
    /// Whether this node has had an object whose name is too long for those peers.
    pub(super) has_long_names: bool,
    /// Peers' `Save` requests, each waiting for a local change to reach the disk before it is acknowledged.
    saves: Vec<SaveRequest>,
    /// All changes up to this number have been written to the store.
    written: SaveNumber,
    /// All changes up to this number have also been synced.
    saved: SaveNumber,
    /// The latest change for whose sync a caller or a peer waits.
    sync_wanted: SaveNumber,
    pub(super) resync: ResyncNotices,
    /// Deferred register deltas with future timestamps, ordered by time, each with its sender.
    pub(super) deferred: BTreeMap<(UnixMillis, ObjectId), (NodeId, Delta)>,
    pub(super) wall_clock: WallClock,
    /// Set while this node is departing.
    pub(super) handover: Option<Handover>,
    /// Shards for which a peer sent digests, for example in a handover, although this node was not one of
    /// their replicas.
    pub(super) offered_shards: BTreeSet<Shard>,
    expiries: Expiries,
    /// Objects whose watchers have not been notified yet.
    changed: BTreeSet<ObjectId>,
    /// Nodes for which a clock skew warning has already been logged.
    ahead: BTreeSet<u64>,
    pub(super) tally: MetricDeltas,
    /// Memory limit for objects, in bytes.
    pub(super) bytes_max: usize,
    pub(super) now: Now,
    /// The next shard to sweep.
    pub(super) sweep: Shard,
}

#[derive(Debug)]
struct SaveRequest {
    from: NodeId,
    number: u64,
    /// The latest local change when the request arrived.
    change: SaveNumber,
    durability: Durability,
}

/// The protocol state for one peer.
#[derive(Debug)]
pub(crate) struct Peer {
    pub(super) outbox: Outbox,
    /// The highest `Save` number that the peer has acknowledged.
    pub(super) saved: u64,
    /// Whether a message from the peer was rejected, in which case its next `Save` is not acknowledged.
    is_refused: bool,
    /// Whether the peer's last message was `SkipSync`.
    skips_sync: bool,
    pub(super) last_heard: Timestamp,
    /// Size of the last batch taken from the outbox, which may still be in flight.
    taken: usize,
    /// Objects that the peer follows through this node.
    pub(super) follows: BTreeSet<ObjectId>,
    /// Objects that this node follows through the peer.
    pub(super) followed: BTreeSet<ObjectId>,
}

impl Replica {
    /// Creates an empty replica. Each start of a node needs a different `seed`.
    pub(crate) fn new(me: NodeId, realm: Realm, bytes_max: usize, seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        Self {
            me,
            author: Author::new(me, random.random()),
            random,
            table: ObjectTable::new(),
            placement: Placement::new(me, &realm),
            shard_sync: Shard::all().map(|_| ShardSync::default()).collect(),
            peers: BTreeMap::new(),
            ready: BTreeSet::new(),
            queued: 0,
            followers: BTreeMap::new(),
            following: Shard::all().map(|_| BTreeMap::new()).collect(),
            unanswered: BTreeSet::new(),
            cache: OfflineCache::default(),
            in_other_sites: BTreeSet::new(),
            site_spares: Vec::new(),
            pulls: BTreeMap::new(),
            copies: WriteAcks::default(),
            sealed: Sealed::default(),
            blobs: BlobIndex::default(),
            outdated: BTreeSet::new(),
            has_long_names: false,
            saves: Vec::new(),
            written: 0,
            saved: 0,
            sync_wanted: 0,
            resync: ResyncNotices::default(),
            deferred: BTreeMap::new(),
            wall_clock: WallClock::default(),
            handover: None,
            offered_shards: BTreeSet::new(),
            expiries: Expiries::default(),
            changed: BTreeSet::new(),
            ahead: BTreeSet::new(),
            tally: MetricDeltas::default(),
            bytes_max,
            now: Now { clock: Timestamp::ZERO, unix: UnixMillis::default() },
            sweep: Shard(0),
        }
    }

    /// Adds an object from the disk, either at startup or once the disk has become readable.
    pub(crate) fn restore(&mut self, id: ObjectId, object: Object) {
        self.wall_clock.has_old_data = true;
        self.wall_clock.note_stamp(object.stamp().unwrap_or(object.epoch()));
        self.table.restore(id.clone(), object);
        self.mark_restored(&id);
        self.index_blob(&id);
        self.has_long_names |= has_long_name(&id);
        if !self.placement.of(id.shard()).is_empty() {
            self.mark_unreplicated(&id);
            self.keep_track(self.now, &id);
        }
    }

    pub(crate) fn get(&self, id: &ObjectId) -> Option<&ObjectEntry> {
        self.table.get(id)
    }

    pub(crate) const fn table(&self) -> &ObjectTable {
        &self.table
    }

    /// Applies a local edit and replicates it.
    pub(crate) fn edit(
        &mut self,
        now: Now,
        id: &ObjectId,
        edit: Edit,
        wants_copies: bool,
    ) -> Result<LocalWrite, EditError> {
        let freed = self.table.get(id).map_or(0, |entry| entry.object.value_bytes());
        if edit.adds() && self.table.bytes() + edit.bytes() > self.bytes_max.saturating_add(freed) {
            return Err(EditError::Full { bytes_max: self.bytes_max });
        }
        let actor = self.author.for_change(id, self.table.get(id).map(|entry| &entry.object));
        let actor = if self.is_caught_up(id) { actor.within(SUPERSEDES_ALL) } else { actor };
        if id.kind == Kind::Lww && self.has_disputed_stamp(now, id) {
            // An invalid edit must not delete anything.
            Object::new(id.kind).edit(id.kind, now.unix, actor, edit.clone())?;
            self.discard_disputed_value(now, id, actor);
        }
        let time = if id.kind == Kind::Lww { now.unix } else { self.wall_clock.plausible(now.unix) };
        let change = self.table.edit(id, time, actor, edit)?;
        Ok(self.on_local_write(now, id, &change, wants_copies.then_some(Durability::Synced)))
    }

    /// Deletes an object. The deletion wins over concurrent updates.
    pub(crate) fn delete(&mut self, now: Now, id: &ObjectId, wants_copies: bool) -> LocalWrite {
        let actor = self.author.for_change(id, self.table.get(id).map(|entry| &entry.object));
        let change = self.table.delete(id, self.wall_clock.plausible(now.unix), actor);
        self.on_local_write(now, id, &change, wants_copies.then_some(Durability::Synced))
    }

    /// Applies a local delta that already has a stamp, and requests acknowledgements from the replicas. If
    /// the register has a newer value, that value is kept.
    pub(crate) fn put(
        &mut self,
        now: Now,
        id: &ObjectId,
        change: &Delta,
        copies: Durability,
    ) -> Result<LocalWrite, EditError> {
        if !self.has_room(now, id, change) {
            return Err(EditError::Full { bytes_max: self.bytes_max });
        }
        self.table.discard_future_value(id, horizon(id.kind, now.unix), change);
        if let Err(cause) = self.table.join(id, change) {
            tracing::error!(object = %id, %cause, "failed to apply a local update");
        }
        Ok(self.on_local_write(now, id, change, Some(copies)))
    }

    /// Returns whether the memory limit permits a delta. Deltas that shrink an object or barely grow it are
    /// always permitted.
    fn has_room(&self, now: Now, id: &ObjectId, change: &Delta) -> bool {
        let bytes = change.bytes();
        let small_delta_bytes = small_delta_bytes(id.kind);
        if self.table.bytes() + bytes <= self.bytes_max {
            return true;
        }
        match self.table.get(id) {
            Some(entry) => {
                entry.object.growth(change) <= small_delta_bytes as i64 || change.removes(now.unix)
            }
            None => bytes <= small_delta_bytes && change.removes(now.unix),
        }
    }

    pub(super) fn on_local_write(
        &mut self,
        now: Now,
        id: &ObjectId,
        change: &Delta,
        copies: Option<Durability>,
    ) -> LocalWrite {
        self.note(id);
        self.mark_unreplicated(id);
        let copies = copies.map(|durability| self.want_copies(now, id, change, durability));
        self.spread(id, change, None, copies.is_some());
        self.copy_within_site(id, change);
        self.follow(now, id);
        self.want_sync(self.table.last_save());
        LocalWrite { save: self.table.last_save(), copies }
    }

    /// Marks an object as changed, so that its watchers are notified.
    fn note(&mut self, id: &ObjectId) {
        self.changed.insert(id.clone());
        self.note_expiry(id);
        self.index_blob(id);
        self.has_long_names |= has_long_name(id);
    }

    /// Schedules a notification for when the value of an open register expires.
    pub(super) fn note_expiry(&mut self, id: &ObjectId) {
        let opened = self.table.get(id).filter(|entry| entry.opened > 0);
        let expires = opened.and_then(|entry| match entry.object.content() {
            Content::Register(register) => register.expires(),
            Content::Counter(_) | Content::Rows(_) => None,
        });
        self.expiries.set(id, expires);
    }

    /// Forwards a delta to the object's followers and, unless `is_forwarded` is set, to its replicas.
    ///
    /// If this node is a replica, it sends the delta to all other replicas. Otherwise it sends the delta to
    /// the replica that it follows. `from` is the peer that sent the delta, or `None` for a local update.
    fn spread(&mut self, id: &ObjectId, change: &Delta, from: Option<NodeId>, is_forwarded: bool) {
        let shard = id.shard();
        if !is_forwarded && self.placement.is_mine(shard) {
            for replica_node in self.placement.others(shard).to_vec() {
                if Some(replica_node) != from {
                    self.send_change(replica_node, id, change, true);
                }
            }
        } else if !is_forwarded && let Some(at) = self.upstream_of(id) {
            self.mark_unreplicated(id);
            self.send_change(at, id, change, false);
        }
        for follower in self.followers.get(id).cloned().unwrap_or_default() {
            if Some(follower) != from {
                self.send_change(follower, id, change, true);
            }
        }
        self.forward_to_successors(id, change, from);
    }

    pub(super) fn send_change(&mut self, to: NodeId, id: &ObjectId, change: &Delta, is_forwarded: bool) {
        if self.queued >= QUEUED_BYTES_MAX {
            return self.post(to, Outbox::miss);
        }
        self.post(to, |outbox| _ = outbox.change(id, change, is_forwarded));
    }

    pub(super) fn send(&mut self, to: NodeId, message: Message) {
        self.post(to, |outbox| outbox.push(message));
    }

    /// Runs `put` on a peer's outbox and updates the queue accounting.
    pub(super) fn post<R>(&mut self, to: NodeId, put: impl FnOnce(&mut Outbox) -> R) -> R {
        let outbox = &mut self.peer(to).outbox;
        let before = outbox.bytes();
        let result = put(outbox);
        let after = outbox.bytes();
        self.queued = self.queued + after - before;
        self.ready.insert(to);
        result
    }

    pub(super) fn peer(&mut self, node: NodeId) -> &mut Peer {
        let random = &mut self.random;
        let last_heard = self.now.clock;
        self.peers.entry(node).or_insert_with(|| Peer::new(random.random(), last_heard))
    }

    /// Returns whether expensive replies to a peer must wait until the outboxes have drained.
    pub(super) fn is_full(&self, node: &NodeId) -> bool {
        self.queued >= QUEUED_BYTES_MAX || self.peers.get(node).is_some_and(|peer| peer.outbox.is_full())
    }

    /// Returns the peers with queued messages.
    pub(crate) fn waiting(&self) -> impl Iterator<Item = NodeId> {
        self.ready.iter().copied()
    }

    /// Takes the queued messages for a peer, in order. They count towards the queue limit until the next
    /// call.
    pub(crate) fn take(&mut self, node: &NodeId) -> Vec<Message> {
        self.ready.remove(node);
        let Some(peer) = self.peers.get_mut(node) else { return Vec::new() };
        self.queued -= std::mem::replace(&mut peer.taken, peer.outbox.bytes());
        peer.outbox.take()
    }

    /// Resets the state for a peer that is unreachable or may have missed messages.
    pub(crate) fn lost(&mut self, now: Now, node: &NodeId) {
        self.shard_sync.iter_mut().for_each(|shard_sync| shard_sync.lost(now.clock, node));
        if let Some(handover) = &mut self.handover {
            handover.restart(node);
        }
        let Some(peer) = self.peers.remove(node) else { return };
        self.ready.remove(node);
        self.queued -= peer.outbox.bytes() + peer.taken;
        self.pulls.retain(|(_, from), _| from != node);
        self.follow_elsewhere(now, node, &peer.followed);
        self.copy_again(node);
        let follows: Vec<_> = peer.follows.into_iter().collect();
        self.forget_follower(node, &follows);
        if !follows.is_empty() {
            // If the peer is alive, it may not know that its subscriptions were dropped.
            self.request_resync(now.clock, *node, now.clock);
        }
    }

    /// Handles a message from a peer.
    pub(crate) fn on_message(&mut self, now: Now, from: NodeId, message: Message) {
        let mut skips_sync = false;
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.last_heard = now.clock;
            skips_sync = std::mem::take(&mut peer.skips_sync);
        }
        self.observe_in_handover(now, from, &message);
        match message {
            Message::Changed { id, change, is_forwarded } => {
                self.on_changed(now, from, id, &change, is_forwarded);
            }
            Message::Whole { id, change, wants_reply } => self.on_whole(now, from, &id, &change, wants_reply),
            Message::Keep { id, change } => self.on_keep(now, from, &id, &change),
            Message::SkipSync => self.peer(from).skips_sync = true,
            Message::Save(number) => self.on_save(from, number, skips_sync),
            Message::Saved(number) => self.on_saved(from, number),
            Message::Follow(objects) => self.on_follow(now, from, objects),
            Message::Unfollow(ids) => self.on_unfollow(from, &ids),
            Message::Followed(objects) => self.on_followed(now, from, objects),
            Message::Missed => self.on_missed(now, from),
            Message::Sums(sums) => self.on_sums(now, from, &sums),
            Message::Leaving => self.on_leaving(now, from),
            Message::Parts { .. } if self.handover.is_some() => {}
            Message::Parts { shard, sums } => self.on_parts(from, shard, &sums),
            Message::List { shard, parts, tags, objects } => {
                self.on_list(from, shard, parts, tags, &objects);
            }
            Message::Want { shard, tags } => self.on_want(from, shard, &tags),
            Message::CompareDone { shards, is_all, is_complete } => {
                self.on_compare_done(now, from, &shards, is_all, is_complete);
            }
            Message::Summary { id, epoch, context, digests, wants_reply } => {
                self.on_summary(from, id, epoch, context, &digests, wants_reply);
            }
            Message::Pull { id, number, buckets, after } => {
                self.on_pull(now, from, id, number, buckets, after);
            }
            Message::Rows { id, number, change } => self.on_rows(now, from, id, number, &change),
            // The service layer handles searches, because they need the access policy.
            Message::Find { .. }
            | Message::SearchPage { .. }
            | Message::Survey { .. }
            | Message::Surveyed { .. } => {}
        }
    }

    fn on_changed(&mut self, now: Now, from: NodeId, id: ObjectId, change: &Delta, is_forwarded: bool) {
        let shard = id.shard();
        let is_wanted = self.placement.is_mine(shard)
            || self.following[shard.index()].contains_key(&id)
            || self.followers.contains_key(&id);
        if is_wanted {
            self.apply_remote(now, from, &id, change, is_forwarded);
        } else {
            // This node has evicted the object or restarted since it subscribed.
            self.refuse(from);
            self.send(from, Message::Unfollow(vec![id]));
        }
    }

    fn on_whole(&mut self, now: Now, from: NodeId, id: &ObjectId, change: &Delta, wants_reply: bool) {
        self.apply_remote(now, from, id, change, self.is_upstream(&from, id));
        let own = self.table.get(id).map(|entry| entry.object.digest());
        if wants_reply && own != change.to_object(id.kind).ok().map(|object| object.digest()) {
            self.send_object(from, id, false);
        }
    }

    /// Joins a peer's delta and forwards it if it changed the object. Returns `false` if it was rejected or
    /// deferred.
    pub(super) fn apply_remote(
        &mut self,
        now: Now,
        from: NodeId,
        id: &ObjectId,
        change: &Delta,
        is_forwarded: bool,
    ) -> bool {
        if let DeltaPayload::Register(register) = &change.part
            && register.stamp().is_ahead(horizon(id.kind, now.unix))
        {
            self.note_ahead(now, from, id, register.stamp());
            self.defer(from, id, change, register.stamp().unix());
            return self.refuse(from);
        }
        if !self.has_room(now, id, change) {
            self.shard_sync[id.shard().index()].mark_memory_full();
            return self.refuse(from);
        }
        if self.is_forgotten(now, id, change) {
            return true;
        }
        let before = self.author.last_in(self.table.get(id).map(|entry| &entry.object));
        self.table.discard_future_value(id, horizon(id.kind, now.unix), change);
        match self.table.join(id, change) {
            Ok((true, shed)) => {
                self.tally.taken += 1;
                if let DeltaPayload::Register(register) = &change.part {
                    self.wall_clock.note_stamp(register.stamp());
                }
                self.note(id);
                self.spread(id, change, Some(from), is_forwarded);
                if let Some(shed) = shed {
                    self.spread(id, &shed, None, false);
                }
            }
            Ok((false, _)) => {}
            Err(cause) => {
                tracing::debug!(peer = %from, object = %id, %cause, "rejected an invalid delta");
                return self.refuse(from);
            }
        }
        self.author.check(id, before, self.table.get(id).map(|entry| &entry.object));
        self.keep_track(now, id);
        true
    }

    /// Records that a message from a peer was rejected. Always returns `false`.
    pub(super) fn refuse(&mut self, from: NodeId) -> bool {
        self.peer(from).is_refused = true;
        self.tally.refused += 1;
        false
    }

    /// Counts a delta whose timestamp is in the future, and logs a clock skew warning once per author. Either
    /// the author's clock or this node's is wrong.
    fn note_ahead(&mut self, now: Now, from: NodeId, id: &ObjectId, stamp: &Stamp) {
        self.tally.held += 1;
        let author = stamp.actor();
        if self.ahead.len() < AHEAD_MAX && self.ahead.insert(author.node) {
            let ahead = Duration::from_millis(stamp.unix().0.saturating_sub(now.unix.0));
            tracing::warn!(
                author = %short(author.node), peer = %from.short(), object = %id, ?ahead,
                "a node's clock is ahead of this node's; its shared state writes are deferred until this clock catches up"
            );
        }
    }

    /// Defers a delta until its timestamp is reached. Deltas beyond the limits are dropped and left to
    /// anti-entropy.
    fn defer(&mut self, from: NodeId, id: &ObjectId, change: &Delta, until: UnixMillis) {
        self.deferred.insert((until, id.clone()), (from, change.clone()));
        while self.deferred.len() > HELD_MAX
            || self.deferred.values().map(|(_, change)| change.bytes()).sum::<usize>() > HELD_BYTES_MAX
        {
            self.deferred.pop_last();
        }
    }

    /// Takes the next batch of unsaved changes, with the number to pass to [`saved`](Self::saved).
    pub(crate) fn take_unsaved(&mut self) -> Option<(SaveNumber, Vec<Saved>)> {
        self.table.take_unsaved()
    }

    /// Like [`take_unsaved`](Self::take_unsaved), but takes only removals, which a full disk may still
    /// accept.
    pub(crate) fn take_removals(&mut self) -> Option<(SaveNumber, Vec<Saved>)> {
        self.table.take_removals(self.now.unix)
    }

    /// Queues a search request for a peer.
    pub(crate) fn send_search(&mut self, node: NodeId, request: u64, search: Search) {
        self.send(node, Message::Find { request, search });
    }

    /// Returns the number of shards that this node replicates, and how many of them are complete.
    pub(crate) fn shard_counts(&self) -> (usize, usize) {
        let is_mine = |shard: &Shard| self.placement.is_mine(*shard);
        let complete = Shard::all().filter(|shard| self.is_complete(*shard)).count();
        (Shard::all().filter(is_mine).count(), complete)
    }

    /// Returns the number of objects in this node's shards that have fewer than `wanted` confirmed replicas,
    /// and the lowest replica count among them.
    pub(crate) fn under_replicated(&self, wanted: usize) -> (usize, usize) {
        let mut objects = 0;
        let mut fewest = wanted;
        for shard in Shard::all().filter(|shard| self.placement.is_mine(*shard)) {
            let replicas = 1 + self.shard_sync[shard.index()].confirmed_replicas();
            if replicas < wanted && self.table.len_of(shard) > 0 {
                objects += self.table.len_of(shard);
                fewest = fewest.min(replicas);
            }
        }
        (objects, fewest)
    }

    /// Records that all changes up to `number` are on disk, and sends the acknowledgements that are due.
    pub(crate) fn saved(&mut self, number: SaveNumber) {
        self.saved = self.saved.max(number);
        self.mark_written(number);
    }

    /// Like [`saved`](Self::saved), for changes that may not have been synced.
    pub(crate) fn mark_written(&mut self, number: SaveNumber) {
        self.written = self.written.max(number);
        self.send_due_acks();
    }

    /// Returns the number of the latest change that has been written, if it has not been synced.
    pub(crate) fn unsynced(&self) -> Option<SaveNumber> {
        (self.written > self.saved).then_some(self.written)
    }

    /// Requests that the changes up to `number` are synced without delay.
    pub(crate) fn want_sync(&mut self, number: SaveNumber) {
        self.sync_wanted = self.sync_wanted.max(number);
    }

    pub(crate) const fn is_sync_wanted(&self) -> bool {
        self.sync_wanted > self.saved
    }

    /// Handles a peer's request to acknowledge its earlier messages once they are stored.
    fn on_save(&mut self, from: NodeId, number: u64, skips_sync: bool) {
        let change = self.table.last_save();
        // A follower takes an acknowledgement as covering its earlier requests, so it must not overtake them.
        let awaits_sync =
            |earlier: &SaveRequest| earlier.from == from && earlier.durability == Durability::Synced;
        let mut durability = Durability::Written;
        if !skips_sync || self.saves.iter().any(awaits_sync) {
            durability = Durability::Synced;
            self.want_sync(change);
        }
        let is_refused = self.peers.get_mut(&from).is_some_and(|peer| std::mem::take(&mut peer.is_refused));
        if !is_refused && self.saves.len() < SAVES_MAX {
            self.saves.push(SaveRequest { from, number, change, durability });
            self.send_due_acks();
        }
    }

    fn send_due_acks(&mut self) {
        let is_due = |request: &mut SaveRequest| match request.durability {
            Durability::Written => request.change <= self.written,
            Durability::Synced => request.change <= self.saved,
        };
        let due: Vec<_> = self.saves.extract_if(.., is_due).collect();
        for SaveRequest { from, number, .. } in due {
            self.send(from, Message::Saved(number));
        }
    }

    /// Runs the periodic work. Call it about once a second with the live nodes that replicate shared state.
    pub(crate) fn tick(&mut self, now: Now, members: &[ReplicaNode]) {
        self.update_placement(now, members);
        while let Some(entry) = self.deferred.first_entry().filter(|entry| entry.key().0 <= now.unix) {
            let ((_, id), (from, change)) = entry.remove_entry();
            if self.placement.is_live(&from) || self.peers.contains_key(&from) {
                // The sender may have corrected its clock and dropped the value since, so request its current
                // state.
                let own = self.table.get(&id).map(|entry| entry.object.whole());
                let change = own.unwrap_or_else(|| Object::new(id.kind).whole());
                self.send(from, Message::Whole { id, change, wants_reply: true });
            } else {
                // The other replicas deferred the same delta, so there is no need to forward it.
                self.apply_remote(now, self.me, &id, &change, true);
            }
        }
        while let Some(id) = self.expiries.pop_expired(now.unix) {
            self.changed.insert(id);
        }
        self.expire_pulls(now);
        self.compare(now);
        self.ask_again(now);
        self.repeat_resync_notices(now.clock);
        self.sweep_next_shard(now);
        self.plan_handover(now);
        self.copies.forget_old(now.clock);
    }

    /// Returns whether no other replica node is known.
    pub(crate) fn is_alone(&self) -> bool {
        self.placement.is_alone()
    }

    /// Updates the placement from the current membership. This is cheap if nothing has changed.
    pub(crate) fn update_placement(&mut self, now: Now, members: &[ReplicaNode]) {
        self.now = now;
        let changed = self.placement.update(members);
        for shard in &changed {
            self.shard_sync[shard.index()].replicas_changed(self.placement.others(*shard));
            self.update_subscriptions(now, *shard);
            self.copy_to_new(*shard);
        }
        self.watch_clock(now);
        if !changed.is_empty() {
            self.plan_handover(now);
            self.compare(now);
        }
    }

    /// Returns and resets the pending metric increments.
    pub(crate) fn take_tally(&mut self) -> MetricDeltas {
        std::mem::take(&mut self.tally)
    }

    /// Returns the objects that have changed since the last call.
    pub(crate) fn take_changed(&mut self) -> BTreeSet<ObjectId> {
        std::mem::take(&mut self.changed)
    }
}

/// Formats a node id for logging, given only its first eight bytes.
fn short(node: u64) -> String {
    let mut id = [0; 32];
    id[..8].copy_from_slice(&node.to_be_bytes());
    NodeId::from_bytes(id).short()
}

impl Peer {
    fn new(run: u32, last_heard: Timestamp) -> Self {
        let follows = BTreeSet::new();
        let followed = BTreeSet::new();
        Self {
            outbox: Outbox::new(run),
            saved: 0,
            is_refused: false,
            skips_sync: false,
            last_heard,
            taken: 0,
            follows,
            followed,
        }
    }

    /// Returns whether the peer has no pending messages and no subscriptions in either direction.
    pub(super) fn is_idle(&self) -> bool {
        self.outbox.bytes() + self.taken == 0 && self.follows.is_empty() && self.followed.is_empty()
    }
}

#[cfg(test)]
#[path = "replica_test.rs"]
mod tests;
