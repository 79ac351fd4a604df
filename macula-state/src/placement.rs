//! Replica placement.
//!
//! ```text
//!   name ── hash ──▶ one of 64 shards ── its key ──▶ the five nodes nearest to it
//! ```
//!
//! Objects are placed by shard, so that a few digests suffice to compare two nodes, and a mesh of thousands
//! of nodes has at most a few hundred replicas. Placement is a deterministic function of the membership. When
//! a replica leaves or fails, the next nearest node takes over as soon as membership reports it.

use std::collections::{BTreeMap, BTreeSet};

use macula_proto::{Distance, Key, NodeId, Realm};

use crate::object::{ObjectId, has_long_name};
use crate::shard::{SHARDS, Shard};

/// Number of replicas that must have persisted an object before a follower evicts it. One is not enough,
/// because that replica could crash or be dishonest.
pub(super) const COPIES_MIN: usize = 2;

/// Number of nodes that replicate each object.
pub const REPLICATION_FACTOR: usize = 5;

/// A node that offers to replicate shared state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplicaNode {
    /// The node's id.
    pub node: NodeId,
    /// Whether the node stores shared state on disk. In-memory nodes are only chosen as replicas if there are
    /// too few durable ones.
    pub is_durable: bool,
}

/// This node's view of the replica set of each shard.
#[derive(Debug)]
pub(crate) struct Placement {
    /// The replica nodes that are behind the uplinks of other sites.
    pub(super) in_other_sites: BTreeSet<NodeId>,
    /// Peers that run a release without blobs and long names.
    pub(super) outdated: BTreeSet<NodeId>,

    me: NodeId,
    shard_keys: Vec<Key>,
    /// The live candidate nodes, and whether each is durable.
    live: BTreeMap<NodeId, bool>,
    /// The candidates as last reported by membership, to detect changes cheaply.
    members: Vec<ReplicaNode>,
    /// The largest number of nodes that were present at once.
    peak: usize,
    /// The replicas of each shard, nearest first.
    of: Vec<Vec<NodeId>>,
    /// The other replicas of each shard, in ring order of their ids, starting after this node.
    others: Vec<Vec<NodeId>>,
}

/// Sort key of a candidate. The lowest-ranked nodes become the replicas.
type Rank = (bool, Distance, NodeId);

impl Placement {
    pub(crate) fn new(me: NodeId, realm: &Realm) -> Self {
        let shard_keys = Shard::all().map(|shard| Key::derive("state-shard", realm, &shard.0.to_string()));
        let none = || vec![Vec::new(); SHARDS];
        let live = BTreeMap::new();
        let members = Vec::new();
        Self {
            in_other_sites: BTreeSet::new(),
            outdated: BTreeSet::new(),
            me,
            shard_keys: shard_keys.collect(),
            live,
            members,
            peak: 0,
            of: none(),
            others: none(),
        }
    }

    /// Updates the candidate nodes. Returns the shards whose replica sets have changed.
    pub(crate) fn update(&mut self, members: &[ReplicaNode]) -> Vec<Shard> {
        if self.members == members {
            return Vec::new();
        }
        self.members = members.to_vec();
        self.peak = self.peak.max(members.len());
        let live = members.iter().map(|replica_node| (replica_node.node, replica_node.is_durable)).collect();
        let before = std::mem::replace(&mut self.live, live);
        let all = before.keys().chain(self.live.keys());
        let changed = all.filter(|node| before.get(*node) != self.live.get(*node)).copied().collect();
        Shard::all().filter(|shard| self.renew(*shard, &changed)).collect()
    }

    /// Recomputes a shard's replica set if one of the `changed` nodes can affect it. Returns whether it
    /// changed.
    fn renew(&mut self, shard: Shard, changed: &BTreeSet<NodeId>) -> bool {
        let at = shard.index();
        let last = self.of[at].last().and_then(|last| self.rank(shard, last));
        let is_near = |node: &NodeId| {
            let is_nearer = |rank| last.is_none_or(|last| rank < last);
            self.of[at].len() < REPLICATION_FACTOR || self.rank(shard, node).is_some_and(is_nearer)
        };
        if !changed.iter().any(|node| self.of[at].contains(node) || is_near(node)) {
            return false;
        }
        let of = self.nearest(shard, &BTreeSet::new());
        let mut others: Vec<_> = of.iter().copied().filter(|node| *node != self.me).collect();
        others.sort_unstable();
        let behind = others.partition_point(|node| *node < self.me);
        others.rotate_left(behind);
        let is_different = self.of[at] != of || self.others[at] != others;
        self.of[at] = of;
        self.others[at] = others;
        is_different
    }

    fn rank(&self, shard: Shard, node: &NodeId) -> Option<Rank> {
        let distance = self.shard_keys[shard.index()].distance(&Key::from(*node));
        self.live.get(node).map(|is_durable| (!is_durable, distance, *node))
    }

    /// Returns the replica set that a shard would have without the `skipped` nodes, nearest first.
    pub(crate) fn nearest(&self, shard: Shard, skipped: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let candidates = self.live.keys().filter(|node| !skipped.contains(*node));
        let mut nodes: Vec<_> = candidates.filter_map(|node| self.rank(shard, node)).collect();
        let count = REPLICATION_FACTOR.min(nodes.len());
        if count < nodes.len() {
            nodes.select_nth_unstable(count);
        }
        nodes.truncate(count);
        nodes.sort_unstable();
        nodes.into_iter().map(|(.., node)| node).collect()
    }

    /// Returns the replicas of a shard, nearest first.
    pub(crate) fn of(&self, shard: Shard) -> &[NodeId] {
        &self.of[shard.index()]
    }

    /// Returns the replicas other than this node, starting with its neighbour in the ring.
    pub(crate) fn others(&self, shard: Shard) -> &[NodeId] {
        &self.others[shard.index()]
    }

    /// Returns the number of candidate nodes at the last update.
    pub(crate) const fn count(&self) -> usize {
        self.members.len()
    }

    /// Returns the target number of replicas per object while `failed` nodes are down. The result is capped
    /// at the peak number of nodes, so a failed node and its replacement count as one.
    pub(crate) fn replicas_wanted(&self, failed: usize) -> usize {
        (self.count() + failed).min(self.peak).min(REPLICATION_FACTOR)
    }

    /// Returns whether there were no other candidates at the last update.
    pub(crate) fn is_alone(&self) -> bool {
        self.members.iter().all(|replica_node| replica_node.node == self.me)
    }

    pub(crate) fn is_mine(&self, shard: Shard) -> bool {
        self.of(shard).contains(&self.me)
    }

    pub(crate) fn is_live(&self, node: &NodeId) -> bool {
        self.live.contains_key(node)
    }

    /// Returns whether `node` stores its replicas on disk.
    pub(crate) fn is_durable(&self, node: &NodeId) -> bool {
        self.live.get(node) == Some(&true)
    }

    /// Returns the replica to contact for a shard. The choice depends on this node's id, to spread the load.
    /// Replicas in other sites come last.
    pub(crate) fn preferred_replica(&self, shard: Shard, tried: usize) -> Option<NodeId> {
        let others = self.others(shard);
        let own = usize::from(self.me.as_bytes()[31]);
        let position = tried.checked_rem(others.len())?;
        let near = self.near_replicas(shard);
        let is_remote = position >= near;
        let group = others.iter().filter(|node| self.in_other_sites.contains(node) == is_remote);
        group.cycle().nth(own % others.len() + position).copied()
    }

    /// Returns the replica through which to follow an object, after `tried` others.
    pub(crate) fn replica_to_follow(&self, id: &ObjectId, tried: usize) -> Option<NodeId> {
        let shard = id.shard();
        let last = tried + self.others(shard).len();
        let mut replicas = (tried..last).filter_map(|tried| self.preferred_replica(shard, tried));
        let knows_object = |node: &NodeId| !self.outdated.contains(node) || !has_long_name(id);
        replicas.find(knows_object).or_else(|| self.preferred_replica(shard, tried))
    }

    /// Returns the number of a shard's other replicas that are public or in this node's site.
    pub(crate) fn near_replicas(&self, shard: Shard) -> usize {
        self.others(shard).iter().filter(|node| !self.in_other_sites.contains(node)).count()
    }

    /// Returns the number of other durable replicas of an object.
    pub(crate) fn copies_max(&self, id: &ObjectId) -> usize {
        self.others(id.shard()).iter().filter(|node| self.is_durable(node)).count()
    }

    /// Returns the nodes that store a shard's blobs, nearest first: its replicas, with the next nearest nodes
    /// in place of those that run an older release.
    pub(crate) fn blob_holders(&self, shard: Shard) -> Vec<NodeId> {
        self.nearest(shard, &self.outdated)
    }

    pub(crate) const fn me(&self) -> NodeId {
        self.me
    }
}

#[cfg(test)]
#[path = "placement_test.rs"]
mod tests;
