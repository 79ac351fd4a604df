//! Anti-entropy: replicas compare digests to find and repair their differences.
//!
//! ```text
//!   Sums ──▶ CompareDone                                     digests match (the usual case)
//!        ──▶ Parts ──▶ List ──▶ objects, Want, CompareDone   small objects are sent, large ones pulled
//! ```
//!
//! A replica first compares each of its shards with all other live replicas, after which it considers its
//! copy complete. From then on, the replicas form a ring and each compares only with its neighbour, which is
//! enough for a difference to reach all of them. The interval grows while a shard does not change. It
//! can grow to hours, because a replica that has an update which the others lack has itself changed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_proto::sort::CollectTree as _;
use macula_proto::{NodeId, Timestamp};
use rand::RngExt as _;

use super::backoff;
use super::message::{LIST_MAX, Message};
use super::object::ObjectId;
use super::object_table::{ObjectEntry, tag};
use crate::now::Now;
use crate::object_table::{ObjectTable, part_of};
use crate::peer_queues::PeerQueues;
use crate::placement::Placement;
use crate::shard::{PARTS, SHARDS, Shard};

/// Comparison interval of a shard that is changing. It doubles each time the shard is found unchanged.
const PERIOD: Duration = Duration::from_secs(30);

/// Maximum number of times the interval doubles, which caps it at about four hours.
const DOUBLINGS_MAX: u32 = 9;

/// The same while comparisons fail or leave a difference, which caps the interval at 16 minutes.
const UNSETTLED_DOUBLINGS_MAX: u32 = 5;

/// Delay before retrying an incomplete comparison.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Time without a message from the peer after which a comparison is abandoned.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum total duration of a comparison.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(600);

/// Number of peers that must confirm this node's copy of a shard before it counts as complete. One is not
/// enough, because that peer could be wrong.
const CONFIRMATIONS_MIN: usize = 2;

#[derive(Debug)]
pub(crate) struct AntiEntropy {
    /// The anti-entropy state of each shard.
    shard_sync: Vec<ShardSync>,
    /// Shards for which a peer sent digests, for example in a handover, although this node was not one of
    /// their replicas.
    offered_shards: BTreeSet<Shard>,
}

/// Anti-entropy state of one shard that this node replicates.
#[derive(Debug, Default)]
pub(crate) struct ShardSync {
    /// Whether this node has all objects of the shard.
    is_complete: bool,
    /// Whether a comparison has succeeded with a peer whose own copy was complete.
    has_synced_with_complete: bool,
    /// Whether a delta was rejected because of the memory limit.
    is_memory_full: bool,
    /// The last comparison with each peer.
    compared: BTreeMap<NodeId, LastComparison>,
    comparison: Option<Comparison>,
    /// The shard's digest at the last comparison.
    sum: u64,
    /// Number of consecutive comparisons at which the digest was unchanged.
    quiet: u32,
    /// Whether the last comparison has ended, and found equal digests.
    is_settled: bool,
}

#[derive(Clone, Copy, Debug)]
struct LastComparison {
    at: Timestamp,
    /// Whether this node received everything that the peer had.
    is_synced: bool,
}

/// The content of a [`Message::List`].
pub(crate) struct DigestList<'a> {
    pub(crate) parts: u64,
    pub(crate) tags: (u64, u64),
    pub(crate) objects: &'a [(u64, u64)],
}

/// A comparison in progress.
#[derive(Debug)]
struct Comparison {
    with: NodeId,
    since: Timestamp,
    /// The peer's final message. The comparison stays open until all large objects have been pulled.
    result: Option<CompareDone>,
    /// Whether this node skipped some of the peer's data.
    is_partial: bool,
    /// Whether the digests differed.
    has_difference: bool,
}

/// The result that a peer reports at the end of a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct CompareDone {
    is_all: bool,
    is_complete: bool,
}

impl ShardSync {
    /// Updates the state after the shard's replica set has changed.
    pub(super) fn replicas_changed(&mut self, others: &[NodeId]) {
        self.compared.retain(|node, _| others.contains(node));
        self.comparison.take_if(|comparison| !others.contains(&comparison.with));
        if !self.compared.values().any(|compared| compared.is_synced) {
            // None of the peers that confirmed the shard is still a replica.
            self.is_complete = false;
            self.has_synced_with_complete = false;
        }
        // The remaining replicas may all have confirmed it already.
        self.update_completeness(others);
    }

    /// Invalidates the comparison with `node`, because messages to or from it may have been lost.
    pub(super) fn lost(&mut self, now: Timestamp, node: &NodeId) {
        if self.comparison.take_if(|comparison| comparison.with == *node).is_some() {
            self.compared.insert(*node, LastComparison { at: now, is_synced: false });
        } else {
            self.compared.remove(node);
        }
    }

    pub(super) const fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Returns the number of other replicas with which a comparison has succeeded.
    pub(super) fn confirmed_replicas(&self) -> usize {
        self.compared.values().filter(|compared| compared.is_synced).count()
    }

    pub(super) const fn mark_memory_full(&mut self) {
        self.is_memory_full = true;
    }

    /// Marks the current comparison as incomplete if it is with `from`.
    pub(super) fn mark_skipped(&mut self, from: &NodeId) {
        if let Some(comparison) = self.comparison.as_mut().filter(|comparison| comparison.with == *from) {
            comparison.is_partial = true;
        }
    }

    /// Starts the next comparison if one is due, and returns its peer.
    fn next(&mut self, now: Timestamp, others: &[NodeId], sum: u64) -> Option<NodeId> {
        let quiet = if self.is_memory_full {
            UNSETTLED_DOUBLINGS_MAX
        } else if sum != self.sum {
            0
        } else if self.is_settled {
            self.quiet
        } else {
            self.quiet.min(UNSETTLED_DOUBLINGS_MAX)
        };
        let is_due = |node: &&NodeId| match self.compared.get(*node) {
            None => true,
            Some(compared) => !compared.is_synced && now.since(compared.at) >= RETRY_DELAY,
        };
        let synced_at =
            |node| self.compared.get(node).filter(|compared| compared.is_synced).map(|with| with.at);
        let neighbour = others.iter().find_map(|node| Some((node, synced_at(node)?)));
        let neighbour = neighbour.filter(|(_, at)| backoff::is_due(now, *at, PERIOD, quiet));
        let with = *others.iter().find(is_due).or(neighbour.map(|(node, _)| node))?;
        self.quiet = if sum == self.sum { (quiet + 1).min(DOUBLINGS_MAX) } else { 0 };
        self.sum = sum;
        self.is_memory_full = false;
        self.is_settled = false;
        self.compared.entry(with).or_insert(LastComparison { at: now, is_synced: false }).at = now;
        self.comparison =
            Some(Comparison { with, since: now, result: None, is_partial: false, has_difference: false });
        Some(with)
    }

    /// Records the result of a comparison. `sum` is the shard's digest after the comparison.
    fn end(
        &mut self,
        now: Timestamp,
        comparison: &Comparison,
        result: CompareDone,
        sum: u64,
        others: &[NodeId],
    ) {
        let is_synced = result.is_all && !comparison.is_partial || self.is_memory_full;
        self.is_settled = is_synced && !comparison.has_difference;
        self.has_synced_with_complete |= is_synced && result.is_complete;
        if is_synced || sum == self.sum {
            self.compared.insert(comparison.with, LastComparison { at: now, is_synced });
        } else {
            // The comparison made progress but is incomplete, so repeat it immediately.
            self.compared.remove(&comparison.with);
        }
        self.update_completeness(others);
    }

    /// Re-evaluates whether the shard is complete.
    fn update_completeness(&mut self, others: &[NodeId]) {
        let synced = others.iter().filter(|node| self.compared.get(*node).is_some_and(|with| with.is_synced));
        let is_agreed = !others.is_empty() && synced.count() >= others.len().min(CONFIRMATIONS_MIN);
        let were_all_queried =
            self.comparison.is_none() && others.iter().all(|node| self.compared.contains_key(node));
        self.is_complete |= is_agreed && (self.has_synced_with_complete || were_all_queried);
        self.is_complete &= !self.is_memory_full;
    }
}

const fn has_part(parts: u64, tag: u64) -> bool {
    parts >> part_of(tag) & 1 == 1
}

impl AntiEntropy {
    pub(crate) fn new() -> Self {
        Self {
            shard_sync: Shard::all().map(|_| ShardSync::default()).collect(),
            offered_shards: BTreeSet::new(),
        }
    }

    pub(crate) fn shard(&mut self, shard: Shard) -> &mut ShardSync {
        &mut self.shard_sync[shard.index()]
    }

    pub(crate) fn was_offered(&self, shard: Shard) -> bool {
        self.offered_shards.contains(&shard)
    }

    pub(crate) fn lost(&mut self, now: Timestamp, node: &NodeId) {
        self.shard_sync.iter_mut().for_each(|shard| shard.lost(now, node));
    }

    /// Records a peer's final message, and returns whether it belongs to a running comparison.
    pub(crate) fn on_done(&mut self, from: &NodeId, shard: Shard, is_all: bool, is_complete: bool) -> bool {
        let Some(comparison) = self.shard(shard).comparison.as_mut().filter(|it| it.with == *from) else {
            return false;
        };
        comparison.result = Some(CompareDone { is_all, is_complete });
        true
    }

    /// Returns whether this node is a replica of the shard and has all its objects.
    pub(crate) fn is_complete(&self, placement: &Placement, shard: Shard) -> bool {
        let is_alone = || placement.others(shard).is_empty();
        placement.is_mine(shard) && (self.shard_sync[shard.index()].is_complete() || is_alone())
    }

    /// Returns whether a comparison of a shard with another replica has succeeded.
    pub(crate) fn is_compared(&self, shard: Shard) -> bool {
        self.shard_sync[shard.index()].confirmed_replicas() > 0
    }

    /// Returns the number of shards that this node replicates, and how many of them are complete.
    pub(crate) fn shard_counts(&self, placement: &Placement) -> (usize, usize) {
        let is_mine = |shard: &Shard| placement.is_mine(*shard);
        let complete = Shard::all().filter(|shard| self.is_complete(placement, *shard)).count();
        (Shard::all().filter(is_mine).count(), complete)
    }

    /// Returns the number of objects in this node's shards that have fewer than `wanted` confirmed replicas,
    /// and the lowest replica count among them.
    pub(crate) fn under_replicated(
        &self,
        placement: &Placement,
        table: &ObjectTable,
        wanted: usize,
    ) -> (usize, usize) {
        let mut objects = 0;
        let mut fewest = wanted;
        for shard in Shard::all().filter(|shard| placement.is_mine(*shard)) {
            let replicas = 1 + self.shard_sync[shard.index()].confirmed_replicas();
            if replicas < wanted && table.len_of(shard) > 0 {
                objects += table.len_of(shard);
                fewest = fewest.min(replicas);
            }
        }
        (objects, fewest)
    }

    /// Starts the comparisons that are due.
    pub(crate) fn start_due(
        &mut self,
        peers: &mut PeerQueues,
        placement: &Placement,
        table: &ObjectTable,
        now: Now,
    ) {
        let mut sums: BTreeMap<NodeId, Vec<(Shard, u64)>> = BTreeMap::new();
        for shard in Shard::all().filter(|shard| placement.is_mine(*shard)) {
            let others = placement.others(shard);
            let sum = table.sum(shard);
            let shard_sync = &mut self.shard_sync[shard.index()];
            if let Some(Comparison { with, since, .. }) = shard_sync.comparison {
                let last_heard = peers.get(&with).map_or(since, |peer| peer.last_heard.max(since));
                if now.clock.since(last_heard) < IDLE_TIMEOUT && now.clock.since(since) < COMPARISON_TIMEOUT {
                    continue;
                }
                shard_sync.comparison = None;
                shard_sync.update_completeness(others);
            }
            if let Some(with) = shard_sync.next(now.clock, others, sum) {
                sums.entry(with).or_default().push((shard, sum));
            }
        }
        for (with, sums) in sums {
            peers.send(with, Message::Sums(sums));
        }
    }

    /// Answers a peer's digests, and returns how many of them differ.
    pub(crate) fn on_sums(
        &mut self,
        peers: &mut PeerQueues,
        placement: &Placement,
        table: &ObjectTable,
        now: Now,
        from: NodeId,
        sums: &[(Shard, u64)],
    ) -> u64 {
        let mut differences = 0;
        let mut result: BTreeMap<CompareDone, Vec<Shard>> = BTreeMap::new();
        for (shard, sum) in sums.iter().take(SHARDS) {
            if !placement.is_mine(*shard) {
                self.offered_shards.insert(*shard);
            }
            let own = table.sum(*shard);
            let others = placement.others(*shard);
            differences += u64::from(own != *sum);
            if own == *sum {
                if others.contains(&from) {
                    let shard_sync = &mut self.shard_sync[shard.index()];
                    shard_sync.compared.insert(from, LastComparison { at: now.clock, is_synced: true });
                    shard_sync.update_completeness(others);
                }
                let is_complete = self.is_complete(placement, *shard);
                result.entry(CompareDone { is_all: true, is_complete }).or_default().push(*shard);
            } else if peers.is_full(&from) {
                result.entry(CompareDone { is_all: false, is_complete: false }).or_default().push(*shard);
            } else if *sum == 0 {
                self.on_list(
                    peers,
                    placement,
                    table,
                    from,
                    *shard,
                    DigestList { parts: u64::MAX, tags: (0, u64::MAX), objects: &[] },
                );
            } else {
                let sums = table.part_sums(*shard);
                peers.send(from, Message::Parts { shard: *shard, sums });
            }
        }
        for (CompareDone { is_all, is_complete }, shards) in result {
            peers.send(from, Message::CompareDone { shards, is_all, is_complete });
        }
        differences
    }

    /// Replies to a peer's partition digests with a list of the objects in the partitions that differ.
    pub(crate) fn on_parts(
        &mut self,
        peers: &mut PeerQueues,
        table: &ObjectTable,
        from: NodeId,
        shard: Shard,
        theirs: &[u64; PARTS],
    ) {
        if let Some(comparison) = &mut self.shard_sync[shard.index()].comparison {
            comparison.has_difference = true;
        }
        let own = table.part_sums(shard);
        let parts =
            (0..PARTS).filter(|part| own[*part] != theirs[*part]).fold(0, |parts, part| parts | 1 << part);
        let listed = |(id, entry): (&ObjectId, &ObjectEntry)| (tag(id), entry.digest());
        let mut objects: Vec<_> = table.in_shard(shard).map(listed).collect();
        objects.retain(|(tag, digest)| *digest != 0 && has_part(parts, *tag));
        objects.sort_unstable();
        let mut tags = (0, u64::MAX);
        if let Some(spare) = objects.len().checked_sub(LIST_MAX).filter(|spare| *spare > 0) {
            // Pick a random window, so that every object is covered eventually.
            objects.drain(..peers.random().random_range(0..=spare));
            objects.truncate(LIST_MAX);
            tags = (objects[0].0, objects[LIST_MAX - 1].0);
        }
        peers.send(from, Message::List { shard, parts, tags, objects });
    }

    /// Handles a peer's object list: sends the objects that the peer lacks or that differ, and requests those
    /// that this node lacks.
    pub(crate) fn on_list(
        &mut self,
        peers: &mut PeerQueues,
        placement: &Placement,
        table: &ObjectTable,
        from: NodeId,
        shard: Shard,
        list: DigestList<'_>,
    ) {
        let DigestList { parts, tags: (first, last), objects } = list;
        let mut theirs: BTreeMap<u64, u64> = objects.iter().copied().collect_tree();
        let mut differ = Vec::new();
        for (id, entry) in table.in_shard(shard).filter(|(_, entry)| entry.digest() != 0) {
            let tag = tag(id);
            let digest = theirs.remove(&tag);
            let is_listed = has_part(parts, tag) && (first..=last).contains(&tag);
            if is_listed && digest != Some(entry.digest()) {
                differ.push((id.clone(), digest.is_some()));
            }
        }
        let is_everything = (first, last) == (0, u64::MAX);
        let is_all = differ.iter().all(|(id, have_both)| peers.send_object(table, from, id, *have_both))
            && is_everything;
        if !theirs.is_empty() {
            peers.send(from, Message::Want { shard, tags: theirs.into_keys().collect() });
        }
        let is_complete = self.is_complete(placement, shard);
        peers.send(from, Message::CompareDone { shards: vec![shard], is_all, is_complete });
    }

    /// Finishes a comparison once the peer has sent its final message.
    pub(crate) fn finish(
        &mut self,
        placement: &Placement,
        table: &ObjectTable,
        now: Now,
        with: &NodeId,
        shard: Shard,
    ) {
        let others = placement.others(shard);
        let sum = table.sum(shard);
        let shard_sync = &mut self.shard_sync[shard.index()];
        if let Some(comparison) =
            shard_sync.comparison.take_if(|one| one.with == *with && one.result.is_some())
            && let Some(result) = comparison.result
        {
            shard_sync.end(now.clock, &comparison, result, sum, others);
        }
    }
}

pub(crate) fn on_want(peers: &mut PeerQueues, table: &ObjectTable, from: NodeId, shard: Shard, tags: &[u64]) {
    let is_wanted = |id: &&ObjectId| tags.binary_search(&tag(id)).is_ok();
    let wanted: Vec<_> = table.in_shard(shard).map(|(id, _)| id).filter(is_wanted).cloned().collect();
    // Objects that do not fit in the outbox are picked up by the next comparison.
    let _ = wanted.iter().all(|id| peers.send_object(table, from, id, false));
}
