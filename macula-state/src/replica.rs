//! The replication state machine of one node in one realm. It performs no I/O.
//!
//! ```text
//!   local application ── edit ───┐                  ┌──▶ other replicas of the object
//!                                ├──▶ ObjectTable ──┤
//!   peers ── on_message ─────────┘                  └──▶ followers of the object
//! ```
//!
//! Outgoing messages are queued in an [`Outbox`](crate::outbox::Outbox) per peer and unsaved changes in the
//! [`ObjectTable`], where the driver collects them. A delta is only forwarded if it changed the local state, which
//! prevents loops. Lost deltas are repaired by comparing digests: see `anti_entropy.rs` for replicas, `follow.rs` for
//! followers and `pull.rs` for large objects.

use std::collections::{BTreeMap, BTreeSet};

use macula_proto::{NodeId, Realm, Timestamp, UnixMillis};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::author::Author;
use super::blob_index::BlobIndex;
use super::cache::OfflineCache;
use super::edit::{Edit, EditError};
use super::expiries::Expiries;
use super::handover::Handover;
use super::message::Message;
use super::object::{Delta, Object, ObjectId};
use super::object_table::{ObjectEntry, ObjectTable};
use super::placement::{Placement, ReplicaNode};
use super::pull::Pull;
use super::register::{Register, SUPERSEDES_ALL};
use super::resync::ResyncNotices;
use super::sealed::Sealed;
use super::wall_clock::WallClock;
use super::write_acks::{WriteAcks, WriteId};
use crate::anti_entropy::{AntiEntropy, DigestList, on_want};
use crate::content::{Content, DeltaPayload, Kind};
use crate::follow::Follows;
use crate::metric_deltas::MetricDeltas;
use crate::now::Now;
use crate::object::has_long_name;
use crate::outbox::Durability;
use crate::peer_queues::PeerQueues;
use crate::saved::{SaveNumber, Saved};
use crate::saves::Saves;
use crate::selection::Selection;
use crate::shard::Shard;
use crate::site_shares::{SiteShares, author};
use crate::watch::Watch;

/// Handles for waiting until a local update is durable.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LocalWrite {
    /// The update is on the local disk once this number has been saved.
    pub(crate) save: SaveNumber,
    /// Tracks acknowledgements from replicas, if the caller requested them.
    pub(crate) copies: Option<WriteId>,
}

#[derive(Debug)]
pub(crate) struct Replica {
    pub(super) me: NodeId,
    pub(super) author: Author,
    pub(super) table: ObjectTable,
    pub(super) placement: Placement,
    pub(super) peers: PeerQueues,
    pub(super) anti_entropy: AntiEntropy,
    pub(super) follows: Follows,
    pub(super) saves: Saves,
    /// The peers that follow each object through this node.
    pub(super) followers: BTreeMap<ObjectId, BTreeSet<NodeId>>,
    pub(super) cache: OfflineCache,
    pub(super) watch: Watch,
    /// The sealed registers that have changed, if the realm is on either side of a scope's boundary.
    pub(super) crossing: Option<Vec<ObjectId>>,
    /// The tombstones that await [packing](ObjectTable::pack), if this is the realm of a scope without other members.
    pub(super) to_pack: Option<BTreeSet<ObjectId>>,
    /// Whether values may reach other nodes, so that all are signed.
    pub(super) is_exposed: bool,
    /// Whether [exported](Self::export) values are saved in this realm too, where release 0.3.0 expects them.
    pub(super) saves_exports: bool,
    /// The spare nodes in this node's site that receive its writes.
    pub(super) site_spares: Vec<NodeId>,
    pub(super) sites: SiteShares,
    pub(super) pulls: BTreeMap<(ObjectId, NodeId), Pull>,
    pub(super) copies: WriteAcks,
    pub(super) sealed: Sealed,
    pub(super) blobs: BlobIndex,
    /// Whether this node has had an object whose name is too long for outdated peers.
    pub(super) has_long_names: bool,
    pub(super) resync: ResyncNotices,
    pub(super) wall_clock: WallClock,
    /// Set while this node is departing.
    pub(super) handover: Option<Handover>,
    expiries: Expiries,
    /// Objects whose watchers have not been notified yet.
    changed: BTreeSet<ObjectId>,
    pub(super) tally: MetricDeltas,
    pub(super) now: Now,
    /// The next shard to sweep.
    pub(super) sweep: Shard,
}

impl Replica {
    /// Creates an empty replica. Each start of a node needs a different `seed`.
    pub(crate) fn new(me: NodeId, realm: Realm, bytes_max: usize, seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        Self {
            me,
            author: Author::new(me, random.random()),
            table: ObjectTable::new(bytes_max),
            placement: Placement::new(me, &realm),
            anti_entropy: AntiEntropy::new(),
            peers: PeerQueues::new(random),
            followers: BTreeMap::new(),
            follows: Follows::new(),
            cache: OfflineCache::default(),
            watch: Watch::default(),
            crossing: None,
            to_pack: None,
            is_exposed: false,
            saves_exports: false,
            site_spares: Vec::new(),
            sites: SiteShares::default(),
            pulls: BTreeMap::new(),
            copies: WriteAcks::default(),
            sealed: Sealed::default(),
            blobs: BlobIndex::default(),
            has_long_names: false,
            saves: Saves::default(),
            resync: ResyncNotices::default(),
            wall_clock: WallClock::default(),
            handover: None,
            expiries: Expiries::default(),
            changed: BTreeSet::new(),
            tally: MetricDeltas::default(),
            now: Now { clock: Timestamp::ZERO, unix: UnixMillis::default() },
            sweep: Shard(0),
        }
    }

    /// Adds an object from the disk, either at startup or once the disk has become readable.
    pub(crate) fn restore(&mut self, id: ObjectId, object: Object) {
        self.wall_clock.has_old_data = true;
        self.wall_clock.note_stamp(object.stamp().unwrap_or(object.epoch()));
        self.table.restore(id.clone(), object);
        if self.is_packable(&id) && self.pack(&id) {
            return;
        }
        self.cache.mark_restored(&self.table, self.now.clock, &id);
        if self.is_exposed && id.kind == Kind::Sealed {
            self.sign_stored(&id);
        }
        self.note_crossing(&id);
        self.index_blob(&id);
        self.has_long_names |= has_long_name(&id);
        if !self.placement.of(id.shard()).is_empty() {
            self.follows.mark_unreplicated(&id);
            self.follows.keep_track(&mut self.peers, &self.placement, &self.table, self.now, &id);
        }
    }

    pub(super) fn is_packable(&self, id: &ObjectId) -> bool {
        self.to_pack.is_some()
            && id.kind == Kind::Sealed
            && self.table.register(id).is_some_and(Register::is_tombstone)
    }

    fn pack_later(&mut self, id: &ObjectId) {
        if self.is_packable(id) {
            self.to_pack.get_or_insert_default().insert(id.clone());
        }
    }

    /// Packs a tombstone without this node's signature, which is half of it and can be made again.
    pub(super) fn pack(&mut self, id: &ObjectId) -> bool {
        let Some(register) = self.table.register(id).cloned() else { return false };
        let unsigned = register.raw().and_then(|value| self.sealed.unsign(value));
        let unsigned = unsigned.map(|value| Register::sealed(value, *register.stamp(), register.expires()));
        self.table.pack(id, &unsigned.unwrap_or(register))
    }

    /// Makes a packed tombstone visible. Must precede each use of a sealed register by its name.
    pub(super) fn unpack(&mut self, id: &ObjectId) {
        if self.table.unpack(id) {
            if self.is_exposed {
                self.sign_stored(id);
            }
            self.pack_later(id);
        }
    }

    pub(super) fn unpack_all(&mut self) {
        for shard in Shard::all() {
            let ids: Vec<ObjectId> = self.table.packed_in(shard).map(|(id, _)| id).collect();
            ids.iter().for_each(|id| self.unpack(id));
        }
    }

    pub(super) fn stop_packing(&mut self) {
        if self.to_pack.take().is_some() {
            self.unpack_all();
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
        let adds = edit.adds() || matches!(edit, Edit::Count(_)) && self.table.digest_of(id) == 0;
        if adds && self.table.bytes() + edit.bytes() > self.table.bytes_max.saturating_add(freed) {
            return Err(EditError::Full { bytes_max: self.table.bytes_max });
        }
        let actor = self.author.for_change(id, self.table.get(id).map(|entry| &entry.object));
        let actor = if self.is_caught_up(id) { actor.within(SUPERSEDES_ALL) } else { actor };
        if id.kind == Kind::Lww && self.wall_clock.has_disputed_stamp(&self.table, now, id) {
            // An invalid edit must not delete anything.
            Object::new(id.kind).edit(id.kind, now.unix, actor, edit.clone())?;
            self.wall_clock.discard_disputed_value(&mut self.table, now, id, actor);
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

    /// Applies a local delta that already has a stamp. If the register has a newer value, that value is kept.
    /// With `copies`, it requests acknowledgements from the replicas.
    pub(crate) fn put(
        &mut self,
        now: Now,
        id: &ObjectId,
        change: &Delta,
        copies: Option<Durability>,
    ) -> Result<LocalWrite, EditError> {
        self.unpack(id);
        if !self.table.has_room(now, id, change) {
            return Err(EditError::Full { bytes_max: self.table.bytes_max });
        }
        let is_news = self.is_news(id, change);
        self.table.discard_future_value(id, self.horizon(now, id, None), change);
        if let Err(cause) = self.table.join(id, change) {
            tracing::error!(object = %id, %cause, "failed to apply a local update");
        }
        let write = self.replicate(now, id, change, copies);
        if is_news {
            self.tell_watchers(id, change, self.me);
        }
        Ok(write)
    }

    /// Takes a later value from the realm of this node's scope, which accounts for its memory and saves it.
    pub(crate) fn export(&mut self, now: Now, id: &ObjectId, register: Register) {
        if self.table.register(id).is_some_and(|own| own.stamp() >= register.stamp()) {
            return;
        }
        let register = self.signed(&register).unwrap_or(register);
        let change = Delta::of_register(register.clone());
        let is_news = self.is_news(id, &change);
        let is_own = register.stamp().author() == Some(author(&self.me));
        // The message that sets the value may carry it to the replica.
        let deferred = self.follows.upstream_of(&self.placement, id).filter(|replica| {
            is_own
                && !register.is_tombstone()
                && !self.placement.is_mine(id.shard())
                && !self.peers.is_ready(replica)
        });
        if register.is_tombstone() || self.saves_exports {
            // An older value must not outlast its tombstone on the disk.
            self.table.set_register(id, register);
        } else {
            self.table.set_register_in_memory(id, register);
        }
        self.note(id);
        // The author sends its value to the replicas. If it fails first, this node's next comparison does.
        self.spread(id, &change, None, !is_own);
        if let Some(replica) = deferred {
            self.peers.defer(replica);
        }
        self.follows.mark_unreplicated(id);
        self.follows.keep_track(&mut self.peers, &self.placement, &self.table, now, id);
        if is_news {
            self.tell_watchers(id, &change, self.me);
        }
    }

    pub(super) fn on_local_write(
        &mut self,
        now: Now,
        id: &ObjectId,
        change: &Delta,
        copies: Option<Durability>,
    ) -> LocalWrite {
        self.saves.want_sync(self.table.last_save());
        self.replicate(now, id, change, copies)
    }

    fn replicate(
        &mut self,
        now: Now,
        id: &ObjectId,
        change: &Delta,
        copies: Option<Durability>,
    ) -> LocalWrite {
        self.note(id);
        self.follows.mark_unreplicated(id);
        let copies = copies.map(|durability| self.want_copies(now, id, change, durability));
        self.spread(id, change, None, copies.is_some());
        self.copy_within_site(id, change);
        self.follow(now, id);
        LocalWrite { save: self.table.last_save(), copies }
    }

    /// Marks an object as changed, so that its watchers are notified.
    fn note(&mut self, id: &ObjectId) {
        self.changed.insert(id.clone());
        self.note_expiry(id);
        self.pack_later(id);
        self.note_crossing(id);
        self.index_blob(id);
        self.has_long_names |= has_long_name(id);
    }

    fn note_crossing(&mut self, id: &ObjectId) {
        if let (Some(crossing), Kind::Sealed) = (&mut self.crossing, id.kind) {
            crossing.push(id.clone());
        }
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
                    self.peers.send_change(replica_node, id, change, true);
                }
            }
        } else if !is_forwarded && let Some(at) = self.follows.upstream_of(&self.placement, id) {
            self.follows.mark_unreplicated(id);
            self.peers.send_change(at, id, change, false);
        }
        for follower in self.followers.get(id).cloned().unwrap_or_default() {
            if Some(follower) != from {
                self.peers.send_change(follower, id, change, true);
            }
        }
        if let Some(handover) = &mut self.handover {
            handover.forward_to_successors(&mut self.peers, &self.placement, id, change, from);
        }
    }

    /// Resets the state for a peer that is unreachable or may have missed messages.
    pub(crate) fn lost(&mut self, now: Now, node: &NodeId) {
        self.anti_entropy.lost(now.clock, node);
        self.watch.lost(node);
        if let Some(handover) = &mut self.handover {
            handover.restart(node);
        }
        let Some(peer) = self.peers.remove(node) else { return };
        self.pulls.retain(|(_, from), _| from != node);
        self.follows.follow_elsewhere(
            &mut self.peers,
            &self.placement,
            &self.table,
            now,
            node,
            &peer.followed,
        );
        self.copy_again(node);
        let follows: Vec<_> = peer.follows.into_iter().collect();
        self.forget_follower(node, &follows);
        if !follows.is_empty() || peer.watches != Selection::Nothing {
            // If the peer is alive, it may not know that its subscriptions were dropped.
            self.resync.request(&mut self.peers, now.clock, *node, now.clock);
        }
    }

    /// Handles a message from a peer.
    pub(crate) fn on_message(&mut self, now: Now, from: NodeId, message: Message) {
        self.stop_packing();
        let mut skips_sync = false;
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.last_heard = now.clock;
            skips_sync = std::mem::take(&mut peer.skips_sync);
        }
        if let Some(handover) = &mut self.handover {
            handover.observe(&mut self.peers, &self.placement, &self.table, now, from, &message);
        }
        match message {
            Message::Changed { id, change, is_forwarded } => {
                self.on_changed(now, from, id, &change, is_forwarded);
            }
            Message::Whole { id, change, wants_reply } => self.on_whole(now, from, &id, &change, wants_reply),
            Message::Keep { id, change } => self.on_spare_copy(now, from, &id, &change),
            Message::SkipSync => self.peers.peer(from).skips_sync = true,
            Message::Save(number) => {
                self.saves.on_save(&mut self.peers, &self.table, from, number, skips_sync);
            }
            Message::Saved(number) => self.on_saved(from, number),
            Message::Follow(objects) => self.on_follow(now, from, objects),
            Message::Unfollow(ids) => self.on_unfollow(from, &ids),
            Message::Followed(objects) => self.on_followed(now, from, objects),
            Message::Watch { number, selection } => self.on_watch(now, from, number, selection),
            Message::Watched { number, unix, offered } => self.on_watched(now, from, number, unix, &offered),
            Message::Missed => self.on_missed(now, from),
            Message::Sums(sums) => {
                self.tally.differences += self.anti_entropy.on_sums(
                    &mut self.peers,
                    &self.placement,
                    &self.table,
                    now,
                    from,
                    &sums,
                );
            }
            Message::Leaving => self.on_leaving(now, from),
            Message::Parts { .. } if self.handover.is_some() => {}
            Message::Parts { shard, sums } => {
                self.anti_entropy.on_parts(&mut self.peers, &self.table, from, shard, &sums);
            }
            Message::List { shard, parts, tags, objects } => {
                self.anti_entropy.on_list(
                    &mut self.peers,
                    &self.placement,
                    &self.table,
                    from,
                    shard,
                    DigestList { parts, tags, objects: &objects },
                );
            }
            Message::Want { shard, tags } => on_want(&mut self.peers, &self.table, from, shard, &tags),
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
        let is_wanted =
            self.placement.is_mine(shard) || self.follows.contains(&id) || self.followers.contains_key(&id);
        if is_wanted {
            self.apply_remote(now, from, &id, change, is_forwarded);
        } else {
            // This node has evicted the object or restarted since it subscribed.
            self.refuse(from);
            self.peers.send(from, Message::Unfollow(vec![id]));
        }
    }

    fn on_whole(&mut self, now: Now, from: NodeId, id: &ObjectId, change: &Delta, wants_reply: bool) {
        self.apply_remote(now, from, id, change, self.follows.is_upstream(&self.placement, &from, id));
        let own = self.table.get(id).map(|entry| entry.object.digest());
        if wants_reply && own != change.to_object(id.kind).ok().map(|object| object.digest()) {
            self.peers.send_object(&self.table, from, id, false);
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
        self.unpack(id);
        let horizon = self.horizon(now, id, change.register().map(Register::stamp));
        if let Some(register) = change.register()
            && register.stamp().is_ahead(horizon)
        {
            self.tally.held += 1;
            self.wall_clock.note_ahead(now, from, id, register.stamp());
            self.wall_clock.defer(from, id, change, register.stamp().unix());
            return self.refuse(from);
        }
        let is_within_share = self.sites.admits(&self.table, now, &from, id, change);
        // The shard stays complete unless another replica has the refused data.
        if !is_within_share && !self.placement.is_live(&from) {
            return self.refuse(from);
        }
        if !is_within_share || !self.table.has_room(now, id, change) {
            self.anti_entropy.shard(id.shard()).mark_memory_full();
            return self.refuse(from);
        }
        if self.is_forgotten(now, id, change) {
            return true;
        }
        let before = self.author.last_in(self.table.get(id).map(|entry| &entry.object));
        let is_news = self.is_news(id, change);
        self.table.discard_future_value(id, horizon, change);
        self.discard_revoked_value(id, change);
        match self.table.join(id, change) {
            Ok((true, shed)) => {
                self.tally.taken += 1;
                if let DeltaPayload::Register(register) = &change.part {
                    self.wall_clock.note_stamp(register.stamp());
                }
                self.note(id);
                self.spread(id, change, Some(from), is_forwarded);
                if is_news {
                    self.tell_watchers(id, change, from);
                }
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
        self.follows.keep_track(&mut self.peers, &self.placement, &self.table, now, id);
        true
    }

    /// Records that a message from a peer was rejected. Always returns `false`.
    pub(super) fn refuse(&mut self, from: NodeId) -> bool {
        self.peers.peer(from).is_refused = true;
        self.tally.refused += 1;
        false
    }

    /// Like [`take_unsaved`](ObjectTable::take_unsaved), but takes only removals, which a full disk may still
    /// accept.
    pub(crate) fn take_removals(&mut self) -> Option<(SaveNumber, Vec<Saved>)> {
        self.table.take_removals(self.now.unix)
    }

    /// Records that all changes up to `number` are on disk, and sends the acknowledgements that are due.
    pub(crate) fn saved(&mut self, number: SaveNumber) {
        self.saves.on_stored(&mut self.peers, number, Durability::Synced);
    }

    /// Like [`saved`](Self::saved), for changes that may not have been synced.
    pub(crate) fn mark_written(&mut self, number: SaveNumber) {
        self.saves.on_stored(&mut self.peers, number, Durability::Written);
    }

    /// Runs the periodic work. Call it about once a second with the live nodes that replicate shared state.
    pub(crate) fn tick(&mut self, now: Now, members: &[ReplicaNode]) {
        self.update_placement(now, members);
        self.peers.flush();
        while let Some((from, id, change)) = self.wall_clock.pop_due(now.unix) {
            if self.placement.is_live(&from) || self.peers.get(&from).is_some() {
                // The sender may have corrected its clock and dropped the value since, so request its current
                // state.
                let own = self.table.get(&id).map(|entry| entry.object.whole());
                let change = own.unwrap_or_else(|| Object::new(id.kind).whole());
                self.peers.send(from, Message::Whole { id, change, wants_reply: true });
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
        self.follows.ask_again(&mut self.peers, &self.placement, &self.table, now);
        self.renew_watch(now);
        self.resync.repeat(&mut self.peers, now.clock);
        self.sweep_next_shard(now);
        self.plan_handover(now);
        self.copies.forget_old(now.clock);
    }

    /// Updates the placement from the current membership. This is cheap if nothing has changed.
    pub(crate) fn update_placement(&mut self, now: Now, members: &[ReplicaNode]) {
        self.now = now;
        self.peers.set_time(now.clock);
        let changed = self.placement.update(members);
        if !self.placement.is_alone() || !self.site_spares.is_empty() {
            self.stop_packing();
            self.expose();
        }
        for shard in &changed {
            self.anti_entropy.shard(*shard).replicas_changed(self.placement.others(*shard));
            self.update_subscriptions(now, *shard);
            self.copy_to_new(*shard);
        }
        self.watch_clock(now);
        if !changed.is_empty() {
            self.renew_watch(now);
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

    /// Starts the comparisons that are due. A handover runs its own, whose replies could not be told apart from these.
    pub(super) fn compare(&mut self, now: Now) {
        if self.handover.is_none() {
            self.anti_entropy.start_due(&mut self.peers, &self.placement, &self.table, now);
        }
    }

    pub(crate) fn is_complete(&self, shard: Shard) -> bool {
        self.anti_entropy.is_complete(&self.placement, shard)
    }

    /// See [`WriteAcks::counts`].
    pub(crate) fn copies(&self, id: WriteId) -> (usize, usize) {
        self.copies.counts(&self.placement, id)
    }

    /// Returns the outdated peers, if this node has values that they cannot read.
    pub(super) fn peers_missing_values(&self) -> Vec<NodeId> {
        if self.has_long_names || !self.blobs.is_empty() {
            self.placement.outdated.iter().copied().collect()
        } else {
            Vec::new()
        }
    }
}

#[cfg(test)]
#[path = "replica_test.rs"]
mod tests;
