//! Write acknowledgements: tracks how many replicas have persisted a local update.

mod lag;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_proto::{NodeId, Timestamp};

use self::lag::ReplicaLag;
use super::object::{Delta, ObjectId};
use super::replica::Replica;
use crate::content::Kind;
use crate::now::Now;
use crate::outbox::Durability;
use crate::placement::Placement;
use crate::shard::Shard;

/// Age at which an entry is dropped, in case the caller stopped waiting without removing it.
const PENDING_AGE_MAX: Duration = Duration::from_secs(60);

/// The role of a node that is asked to store an update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Holder {
    Replica,
    Spare,
}

/// The id of an update that is awaiting acknowledgements.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WriteId(u64);

#[derive(Debug, Default)]
pub(crate) struct WriteAcks {
    waited: BTreeMap<WriteId, PendingAcks>,
    last: u64,
    pub(crate) lag: ReplicaLag,
}

#[derive(Debug)]
struct PendingAcks {
    since: Timestamp,
    object: ObjectId,
    change: Delta,
    durability: Durability,
    /// The `Saved` number expected from each replica.
    requested: BTreeMap<NodeId, u64>,
    at: BTreeSet<NodeId>,
    /// The requested nodes outside this node's placement.
    extra: BTreeMap<NodeId, Holder>,
}

impl WriteAcks {
    pub(super) fn forget_old(&mut self, now: Timestamp) {
        self.waited.retain(|_, copied| now.since(copied.since) < PENDING_AGE_MAX);
    }

    /// Returns how many other replicas have acknowledged an update, and the highest count that can still be
    /// reached.
    pub(crate) fn counts(&self, placement: &Placement, id: WriteId) -> (usize, usize) {
        let Some(copied) = self.waited.get(&id) else { return (0, 0) };
        let may_come = |node: &&NodeId| {
            copied.at.contains(*node) || copied.extra.contains_key(*node) || placement.is_live(node)
        };
        (copied.at.len(), copied.requested.keys().filter(may_come).count())
    }

    /// Returns the live replicas that have not acknowledged an update yet.
    pub(crate) fn awaited_replicas(&self, placement: &Placement, id: WriteId) -> Vec<NodeId> {
        let Some(copied) = self.waited.get(&id) else { return Vec::new() };
        let is_awaited = |node: &&NodeId| !copied.at.contains(*node) && placement.is_live(node);
        copied.requested.keys().filter(is_awaited).copied().collect()
    }

    /// Stops tracking an update.
    pub(crate) fn forget(&mut self, id: WriteId) {
        self.waited.remove(&id);
    }
}

impl Replica {
    /// Sends a delta to all other replicas and requests acknowledgements from the durable ones. Sealed values
    /// are acknowledged by every replica, since a reader may query any of them.
    pub(super) fn want_copies(
        &mut self,
        now: Now,
        id: &ObjectId,
        change: &Delta,
        durability: Durability,
    ) -> WriteId {
        let mut requested = BTreeMap::new();
        for replica_node in self.placement.others(id.shard()).to_vec() {
            if self.placement.is_durable(&replica_node) || id.kind == Kind::Sealed {
                let number = self.copy_to(replica_node, Holder::Replica, id, change, durability);
                requested.extend(number.map(|number| (replica_node, number)));
            } else {
                self.peers.send_change(replica_node, id, change, true);
            }
        }
        self.copies.last += 1;
        let waited = WriteId(self.copies.last);
        let since = now.clock;
        let object = id.clone();
        let change = change.clone();
        let at = BTreeSet::new();
        let extra = BTreeMap::new();
        let pending = PendingAcks { since, object, change, durability, requested, at, extra };
        self.copies.waited.insert(waited, pending);
        waited
    }

    /// Sends an update to nodes outside this node's placement, and counts their acknowledgements too.
    pub(super) fn want_extra_copies(&mut self, id: WriteId, holders: &[(NodeId, Holder)]) {
        let Some(mut pending) = self.copies.waited.remove(&id) else { return };
        for &(node, holder) in holders {
            let number = self.copy_to(node, holder, &pending.object, &pending.change, pending.durability);
            pending.requested.extend(number.map(|number| (node, number)));
            pending.extra.insert(node, holder);
        }
        self.copies.waited.insert(id, pending);
    }

    /// Queues a delta and returns the expected `Saved` number, or `None` if the outbox is full.
    fn copy_to(
        &mut self,
        node: NodeId,
        holder: Holder,
        id: &ObjectId,
        change: &Delta,
        durability: Durability,
    ) -> Option<u64> {
        let is_queued = if holder == Holder::Replica {
            // A follower behind a NAT omits the replicas in other sites, so its upstream must forward to them.
            let must_forward = self.cache.is_enabled
                && !self.placement.is_mine(id.shard())
                && self.follows.upstream_of(&self.placement, id) == Some(node);
            self.peers.post(node, |outbox| outbox.change(id, change, !must_forward))
        } else {
            self.peers.send_to_spare(node, id, change)
        };
        is_queued.then(|| self.peers.post(node, |outbox| outbox.want_stored(durability)))
    }

    /// Records that these objects were not sent to `node` because the access policy forbids it, so that its
    /// acknowledgements do not count for them.
    pub(crate) fn withhold_from(&mut self, node: &NodeId, objects: &BTreeSet<ObjectId>) {
        if let Some(handover) = &mut self.handover {
            handover.withhold(node, objects);
        }
        for copied in self.copies.waited.values_mut().filter(|copied| objects.contains(&copied.object)) {
            copied.requested.remove(node);
        }
    }

    pub(super) fn on_saved(&mut self, from: NodeId, number: u64) {
        self.resync.on_saved(&from, number);
        let Some(peer) = self.peers.get_mut(&from).filter(|peer| peer.outbox.has_requested(number)) else {
            return;
        };
        peer.saved = peer.saved.max(number);
        for copied in self.copies.waited.values_mut() {
            // The number must match exactly. A peer skips the acknowledgement after rejecting a delta, so a
            // later one does not cover this update.
            if copied.requested.get(&from) == Some(&number) {
                copied.at.insert(from);
            }
        }
    }

    /// Resends the updates that `node` has not acknowledged, after messages to it may have been lost.
    pub(super) fn copy_again(&mut self, node: &NodeId) {
        self.copy_if(*node, |copied| copied.requested.contains_key(node) && !copied.at.contains(node));
    }

    /// Sends the pending updates of a shard to the nodes that have just become its replicas.
    pub(super) fn copy_to_new(&mut self, shard: Shard) {
        if self.copies.waited.is_empty() {
            return;
        }
        for replica_node in self.placement.others(shard).to_vec() {
            if self.placement.is_durable(&replica_node) {
                self.copy_if(replica_node, |copied| {
                    copied.object.shard() == shard && !copied.requested.contains_key(&replica_node)
                });
            }
        }
    }

    fn copy_if(&mut self, node: NodeId, lacks: impl Fn(&PendingAcks) -> bool) {
        let lacking = self.copies.waited.iter().filter(|(_, copied)| lacks(copied));
        let lacking = lacking.map(|(waited, copied)| {
            let holder = copied.extra.get(&node).copied().unwrap_or(Holder::Replica);
            (*waited, holder, copied.object.clone(), copied.change.clone(), copied.durability)
        });
        for (waited, holder, object, change, durability) in lacking.collect::<Vec<_>>() {
            if let Some(number) = self.copy_to(node, holder, &object, &change, durability) {
                self.copies
                    .waited
                    .entry(waited)
                    .and_modify(|copied| _ = copied.requested.insert(node, number));
            }
        }
    }
}
