//! Which nodes keep an object.
//!
//! ```text
//!   name ── hash ──▶ one of 64 shards ── its key ──▶ the five nodes nearest to it
//! ```
//!
//! Objects are kept by shard, so that a few digests tell whether two nodes have the same, and so that a mesh of thousands has a few hundred
//! keepers, each with a part of everything. Every node works out the same keepers from the same members, so the next nearest node
//! replaces a keeper as soon as membership reports that it has left or died.

use std::collections::{BTreeMap, BTreeSet};

use macula_proto::{Distance, Key, Name, NodeId, Realm};

use super::actor::mix;

/// How many nodes keep an object.
pub const KEEPERS: usize = 5;

pub(crate) const SHARDS: usize = 64;

/// One of the parts that a realm's objects are spread over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Shard(pub(crate) u8);

impl Shard {
    /// That of the objects of a name, of whatever kind.
    pub(crate) fn of(name: &Name) -> Self {
        let hash = name.as_str().bytes().fold(0, |hash, byte| mix(hash ^ u64::from(byte)));
        Self((hash >> 58) as u8)
    }

    pub(crate) fn all() -> impl Iterator<Item = Self> {
        (0..SHARDS as u8).map(Self)
    }

    pub(crate) const fn index(self) -> usize {
        self.0 as usize
    }
}

/// A node that keeps shared state of others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Keeper {
    /// Which.
    pub node: NodeId,
    /// Whether it has a disk for that. Those without one are asked only where there are too few others.
    pub is_durable: bool,
}

/// The keepers of all shards, as this node sees them.
#[derive(Debug)]
pub(crate) struct Keepers {
    me: NodeId,
    places: Vec<Key>,
    /// The nodes that are present, and whether each has a disk.
    known: BTreeMap<NodeId, bool>,
    /// The same, as membership listed them last.
    around: Vec<Keeper>,
    /// The largest number of nodes that were present at once.
    peak: usize,
    /// By shard: the nearest first.
    of: Vec<Vec<NodeId>>,
    /// By shard: the same without this node; in the order of their ids, from that of this node on.
    others: Vec<Vec<NodeId>>,
}

/// The least ones keep a shard.
type Rank = (bool, Distance, NodeId);

impl Keepers {
    pub(crate) fn new(me: NodeId, realm: &Realm) -> Self {
        let places = Shard::all().map(|shard| Key::derive("state-shard", realm, &shard.0.to_string()));
        let none = || vec![Vec::new(); SHARDS];
        let known = BTreeMap::new();
        let around = Vec::new();
        Self { me, places: places.collect(), known, around, peak: 0, of: none(), others: none() }
    }

    /// Updates the set of present nodes. Returns the shards whose keepers have changed.
    pub(crate) fn update(&mut self, around: &[Keeper]) -> Vec<Shard> {
        if self.around == around {
            return Vec::new();
        }
        self.around = around.to_vec();
        self.peak = self.peak.max(around.len());
        let known = around.iter().map(|keeper| (keeper.node, keeper.is_durable)).collect();
        let before = std::mem::replace(&mut self.known, known);
        let all = before.keys().chain(self.known.keys());
        let changed = all.filter(|node| before.get(*node) != self.known.get(*node)).copied().collect();
        Shard::all().filter(|shard| self.renew(*shard, &changed)).collect()
    }

    /// Works out the keepers of a shard anew if one of these nodes may matter. Returns whether anything is different.
    fn renew(&mut self, shard: Shard, changed: &BTreeSet<NodeId>) -> bool {
        let at = shard.index();
        let last = self.of[at].last().and_then(|last| self.rank(shard, last));
        let is_near = |node: &NodeId| {
            let is_nearer = |rank| last.is_none_or(|last| rank < last);
            self.of[at].len() < KEEPERS || self.rank(shard, node).is_some_and(is_nearer)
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
        (self.of[at], self.others[at]) = (of, others);
        is_different
    }

    fn rank(&self, shard: Shard, node: &NodeId) -> Option<Rank> {
        let distance = self.places[shard.index()].distance(&Key::from(*node));
        self.known.get(node).map(|is_durable| (!is_durable, distance, *node))
    }

    /// Returns the nodes that would keep a shard without the `skipped` ones, the nearest first.
    pub(crate) fn nearest(&self, shard: Shard, skipped: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let candidates = self.known.keys().filter(|node| !skipped.contains(*node));
        let mut nodes: Vec<_> = candidates.filter_map(|node| self.rank(shard, node)).collect();
        let count = KEEPERS.min(nodes.len());
        if count < nodes.len() {
            nodes.select_nth_unstable(count);
        }
        nodes.truncate(count);
        nodes.sort_unstable();
        nodes.into_iter().map(|(.., node)| node).collect()
    }

    /// The nearest first.
    pub(crate) fn of(&self, shard: Shard) -> &[NodeId] {
        &self.of[shard.index()]
    }

    /// The keepers without this node. Each node has another one of them first.
    pub(crate) fn others(&self, shard: Shard) -> &[NodeId] {
        &self.others[shard.index()]
    }

    /// How many were there when somebody looked last.
    pub(crate) const fn count(&self) -> usize {
        self.around.len()
    }

    /// Returns how many replicas each object should have while `failed` nodes are down. A node that replaced a failed one counts once.
    pub(crate) fn replicas_wanted(&self, failed: usize) -> usize {
        (self.count() + failed).min(self.peak).min(KEEPERS)
    }

    /// Whether no other node was there when somebody looked last.
    pub(crate) fn is_alone(&self) -> bool {
        self.around.iter().all(|keeper| keeper.node == self.me)
    }

    pub(crate) fn is_mine(&self, shard: Shard) -> bool {
        self.of(shard).contains(&self.me)
    }

    pub(crate) fn is_there(&self, node: &NodeId) -> bool {
        self.known.contains_key(node)
    }

    /// Whether what a node keeps outlives its process.
    pub(crate) fn is_durable(&self, node: &NodeId) -> bool {
        self.known.get(node) == Some(&true)
    }
}

#[cfg(test)]
#[path = "keepers_test.rs"]
mod tests;
