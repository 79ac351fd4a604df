//! Transfers a departing node's objects to its successors, the nodes that will be their replicas
//! once it has left.
//!
//! ```text
//!   round 1   Sums, Save, Save      ──▶ CompareDone or Parts for each shard, Saved, Saved
//!   round n   Whole …, Save, Save   ──▶ Saved, Saved      objects in the partitions that differ
//!             Summary, Save, Save   ──▶ Pull …            a large object, confirmed by the next round
//! ```
//!
//! Each round ends with two `Save` requests. A peer does not acknowledge a `Save` if it has rejected a delta
//! since the previous `Save`. An acknowledgement of the first request therefore confirms the round's objects,
//! while the second is acknowledged in any case and ends the round. All releases understand these messages.
//!
//! A successor that is also departing replies with `Leaving`. It is then replaced by the next nearest node,
//! as is a successor that does not respond. A departing successor hands over the objects that it has already
//! confirmed as part of its own handover.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use macula_proto::sort::CollectTree as _;
use macula_proto::{NodeId, Timestamp};
use rand::RngExt as _;

use super::message::Message;
use super::object::{Delta, ObjectId};
use super::object_table::tag;
use super::placement::REPLICATION_FACTOR;
use super::replica::Replica;
use super::rows_delta::RowsDelta;
use crate::content::DeltaPayload;
use crate::error::{HandoverCause, HandoverError};
use crate::now::Now;
use crate::object_table::{ObjectTable, part_of};
use crate::peer_queues::PeerQueues;
use crate::placement::{COPIES_MIN, Placement};
use crate::shard::{PARTS, SHARDS, Shard};

/// Timeout of a round with a successor that has responded before.
const ROUND_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for a successor's first response.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(5);
/// Replaces `CONTACT_TIMEOUT` once every shard has been transferred to at least one successor.
const SPARE_CONTACT_TIMEOUT: Duration = Duration::from_secs(2);

/// Bounds on the number of bytes sent per round. The amount doubles after a round that took less than
/// [`FAST_ROUND`], and halves otherwise.
const ROUND_BYTES_MIN: usize = 32 << 10;
const ROUND_BYTES_MAX: usize = 2 << 20;
const FAST_ROUND: Duration = Duration::from_secs(1);

/// The state of a handover. It is kept after the transfers finish, until the node has left.
#[derive(Debug)]
pub(crate) struct Handover {
    /// The objects to hand over, by shard.
    owed: Vec<Vec<ObjectId>>,
    /// The shards that this node replicates. For all other shards, only objects with local updates are handed
    /// over.
    stored: BTreeSet<Shard>,
    /// The successors of each shard.
    successors: Vec<Vec<NodeId>>,
    transfers: BTreeMap<NodeId, Transfer>,
    /// Peers that are departing too.
    leaving: BTreeSet<NodeId>,
    /// Whether a member was skipped because it did not answer.
    has_silent_peers: bool,
}

/// The state of the transfer to one successor.
#[derive(Debug, Default)]
struct Transfer {
    /// The shards assigned to the peer.
    assigned: BTreeSet<Shard>,
    /// The assigned shards that have been compared. The peer has all their objects except those in
    /// `unconfirmed`.
    listed: BTreeSet<Shard>,
    unconfirmed: BTreeSet<ObjectId>,
    /// The unconfirmed objects that were not sent yet.
    queue: VecDeque<ObjectId>,
    round: Option<Round>,
    large: Option<(ObjectId, PullProgress)>,
    round_bytes: usize,
    /// When this node started waiting for the next response.
    waiting_since: Option<Timestamp>,
    has_answered: bool,
}

/// How far the peer has pulled a large object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PullProgress {
    Offered,
    Running,
    Served,
}

/// A batch of messages that the successor acknowledges as a whole.
#[derive(Debug)]
struct Round {
    /// The number of the round's first `Save` request. The second request uses `number + 1`.
    number: u64,
    objects: Vec<ObjectId>,
    /// The shards whose digests were sent, with the peer's answers.
    compared: BTreeMap<Shard, Difference>,
}

#[derive(Debug)]
enum Difference {
    Unknown,
    None,
    /// The peer's digest of each partition of the shard.
    Parts(Box<[u64; PARTS]>),
}

impl Transfer {
    fn is_done(&self) -> bool {
        self.round.is_none() && self.large.is_none() && self.queue.is_empty() && self.listed == self.assigned
    }

    fn is_silent(&self, now: Timestamp, contact_timeout: Duration) -> bool {
        let timeout = if self.has_answered { ROUND_TIMEOUT } else { contact_timeout };
        self.waiting_since.is_some_and(|since| now.since(since) >= timeout)
    }

    fn has_confirmed(&self, id: &ObjectId) -> bool {
        self.listed.contains(&id.shard()) && !self.unconfirmed.contains(id)
    }
}

impl Handover {
    /// Returns the shards that have objects to hand over.
    fn shards(&self) -> impl Iterator<Item = Shard> {
        Shard::all().filter(|shard| !self.owed[shard.index()].is_empty())
    }

    /// Returns the transfers to the current successors. A transfer is repeated for each shard that it covers.
    fn awaited(&self) -> impl Iterator<Item = &Transfer> {
        let nodes = self.shards().flat_map(|shard| &self.successors[shard.index()]);
        nodes.filter_map(|node| self.transfers.get(node))
    }

    /// Returns whether the transfers to all current successors have finished.
    pub(crate) fn is_done(&self) -> bool {
        self.awaited().all(Transfer::is_done)
    }

    /// Returns an error if some objects are not confirmed by any other node.
    pub(crate) fn outcome(&self) -> Result<(), HandoverError> {
        let is_confirmed = |id: &ObjectId| self.transfers.values().any(|transfer| transfer.has_confirmed(id));
        let objects = self.owed.iter().flatten().filter(|id| !is_confirmed(id)).count();
        if objects == 0 {
            return Ok(());
        }
        let cause = if !self.is_done() {
            HandoverCause::Timeout
        } else if self.awaited().any(|transfer| !transfer.unconfirmed.is_empty()) {
            HandoverCause::Refused
        } else if self.has_silent_peers {
            HandoverCause::Unreachable
        } else {
            HandoverCause::NoSuccessor
        };
        Err(HandoverError { objects, cause })
    }

    /// Restarts the transfer to a peer whose connection was lost, without resetting its timeout.
    pub(super) fn restart(&mut self, node: &NodeId) {
        if let Some(transfer) = self.transfers.get_mut(node).filter(|transfer| !transfer.is_done()) {
            let assigned = std::mem::take(&mut transfer.assigned);
            *transfer = Transfer { assigned, waiting_since: transfer.waiting_since, ..Transfer::default() };
        }
    }

    /// Records that these objects were not sent to a peer because the access policy forbids it, so that the
    /// peer's acknowledgement does not count for them.
    pub(super) fn withhold(&mut self, node: &NodeId, objects: &BTreeSet<ObjectId>) {
        if let Some(round) = self.transfers.get_mut(node).and_then(|transfer| transfer.round.as_mut()) {
            round.objects.retain(|id| !objects.contains(id));
        }
    }

    /// Records that a chunk of a large object was sent to a peer.
    pub(super) fn chunk_served(&mut self, now: Timestamp, node: &NodeId, id: &ObjectId, is_last: bool) {
        if let Some(transfer) = self.transfers.get_mut(node)
            && let Some((_, progress)) = transfer.large.as_mut().filter(|(large, _)| large == id)
        {
            *progress = if is_last { PullProgress::Served } else { PullProgress::Running };
            transfer.waiting_since = Some(now);
        }
    }

    /// Chooses the successors of each shard, and continues the transfers to them.
    pub(crate) fn plan(
        &mut self,
        peers: &mut PeerQueues,
        placement: &Placement,
        table: &ObjectTable,
        now: Now,
    ) {
        let is_safe = |shard: Shard| {
            self.transfers.values().any(|transfer| transfer.is_done() && transfer.listed.contains(&shard))
        };
        let timeout = if self.shards().all(is_safe) { SPARE_CONTACT_TIMEOUT } else { CONTACT_TIMEOUT };
        let silent = self.transfers.iter().filter(|(_, transfer)| transfer.is_silent(now.clock, timeout));
        let mut skipped: BTreeSet<NodeId> = silent.map(|(node, _)| *node).collect();
        self.has_silent_peers = skipped.difference(&self.leaving).any(|node| placement.is_live(node));
        skipped.extend(&self.leaving);
        skipped.insert(placement.me());

        let mut nodes = BTreeSet::new();
        for shard in Shard::all() {
            let mut successors = placement.nearest(shard, &skipped);
            successors.truncate(if self.stored.contains(&shard) { REPLICATION_FACTOR } else { COPIES_MIN });
            if !self.owed[shard.index()].is_empty() {
                for node in &successors {
                    self.transfers.entry(*node).or_default().assigned.insert(shard);
                    nodes.insert(*node);
                }
            }
            self.successors[shard.index()] = successors;
        }
        for node in nodes {
            self.begin_round(peers, table, now, node);
        }
    }

    /// Sends the next round to a successor, unless a round is outstanding or the transfer is done.
    pub(crate) fn begin_round(
        &mut self,
        peers: &mut PeerQueues,
        table: &ObjectTable,
        now: Now,
        node: NodeId,
    ) {
        let Some(transfer) = self.transfers.get_mut(&node) else { return };
        let is_pulling = matches!(transfer.large, Some((_, PullProgress::Running)));
        if transfer.is_done() || transfer.round.is_some() || is_pulling || self.leaving.contains(&node) {
            return;
        }
        let mut messages = Vec::new();
        let mut objects: Vec<ObjectId> = transfer.large.take().map(|(id, _)| id).into_iter().collect();

        let unlisted = transfer.assigned.difference(&transfer.listed);
        let compared: BTreeMap<_, _> = unlisted.map(|shard| (*shard, Difference::Unknown)).collect_tree();
        let stored = compared.keys().filter(|shard| self.stored.contains(*shard));
        let sums: Vec<_> = stored.map(|shard| (*shard, table.sum(*shard))).collect();
        if !sums.is_empty() {
            messages.extend([Message::Leaving, Message::Sums(sums)]);
        }

        let mut bytes = 0;
        while bytes < transfer.round_bytes
            && transfer.large.is_none()
            && let Some(id) = transfer.queue.pop_front()
        {
            match table.get(&id).map(|entry| Message::of_object(&id, &entry.object, false)) {
                Some(summary @ Message::Summary { .. }) => {
                    messages.push(summary);
                    transfer.large = Some((id, PullProgress::Offered));
                }
                Some(whole) => {
                    bytes += whole.bytes();
                    messages.push(whole);
                    objects.push(id);
                }
                // The object was garbage-collected after the handover began.
                None => objects.push(id),
            }
        }

        let number = u64::from(peers.random().random::<u32>());
        messages.extend([Message::Save(number), Message::Save(number + 1)]);
        transfer.round = Some(Round { number, objects, compared });
        transfer.waiting_since.get_or_insert(now.clock);
        for message in messages {
            peers.send(node, message);
        }
    }

    /// Updates the handover from an incoming message, before the message is dispatched.
    pub(crate) fn observe(
        &mut self,
        peers: &mut PeerQueues,
        placement: &Placement,
        table: &ObjectTable,
        now: Now,
        from: NodeId,
        message: &Message,
    ) {
        if let Some(transfer) = self.transfers.get_mut(&from) {
            transfer.has_answered = true;
        }
        let round = self.transfers.get_mut(&from).and_then(|transfer| transfer.round.as_mut());
        match (message, round) {
            // Tell the sender that this node is departing too and cannot be its successor.
            (Message::Save(_), _) if placement.is_live(&placement.me()) => peers.send(from, Message::Leaving),
            (Message::Parts { shard, sums }, Some(round)) => {
                if let Some(difference) = round.compared.get_mut(shard) {
                    *difference = Difference::Parts(sums.clone());
                }
            }
            (Message::CompareDone { shards, is_all, .. }, Some(round)) => {
                // The result of an earlier comparison may arrive first. This round's result then overwrites
                // it.
                for shard in shards {
                    if let Some(difference) = round.compared.get_mut(shard) {
                        *difference = if *is_all { Difference::None } else { Difference::Unknown };
                    }
                }
            }
            (Message::Saved(number), Some(round)) if number.wrapping_sub(round.number) < 2 => {
                let is_accepted = *number == round.number;
                self.end_round(peers, table, now, from, is_accepted);
            }
            _ => {}
        }
    }

    fn end_round(
        &mut self,
        peers: &mut PeerQueues,
        table: &ObjectTable,
        now: Now,
        node: NodeId,
        is_accepted: bool,
    ) {
        let Some(transfer) = self.transfers.get_mut(&node) else { return };
        let Some(round) = transfer.round.take() else { return };
        if self.leaving.contains(&node) {
            return;
        }
        if is_accepted {
            for id in &round.objects {
                transfer.unconfirmed.remove(id);
            }
        }
        for (shard, difference) in round.compared {
            let owed = self.owed[shard.index()].iter();
            let missing: Vec<ObjectId> = match difference {
                Difference::None => Vec::new(),
                Difference::Unknown => owed.cloned().collect(),
                Difference::Parts(theirs) => {
                    let own = table.part_sums(shard);
                    owed.filter(|id| own[part_of(tag(id))] != theirs[part_of(tag(id))]).cloned().collect()
                }
            };
            transfer.unconfirmed.extend(missing.iter().cloned());
            transfer.queue.extend(missing);
            transfer.listed.insert(shard);
        }
        // A peer that needs a large object requests the first chunk before it acknowledges the round. If no
        // request has arrived, the peer is not pulling the object.
        transfer.large.take_if(|(_, progress)| *progress == PullProgress::Offered);

        let is_fast = transfer.waiting_since.is_some_and(|since| now.clock.since(since) < FAST_ROUND);
        let round_bytes = if is_fast { transfer.round_bytes * 2 } else { transfer.round_bytes / 2 };
        transfer.round_bytes = round_bytes.clamp(ROUND_BYTES_MIN, ROUND_BYTES_MAX);
        transfer.waiting_since = transfer.large.is_some().then_some(now.clock);
        self.begin_round(peers, table, now, node);
    }

    /// Forwards a delta that arrives during the handover to those successors that are not yet replicas of the
    /// object.
    pub(crate) fn forward_to_successors(
        &mut self,
        peers: &mut PeerQueues,
        placement: &Placement,
        id: &ObjectId,
        change: &Delta,
        from: Option<NodeId>,
    ) {
        // A causal context without its rows would make the successor treat the missing rows as removed.
        if matches!(change.part, DeltaPayload::Rows(RowsDelta::Seen(_))) {
            return;
        }
        let shard = id.shard();
        let mut nodes = self.successors[shard.index()].clone();
        nodes.retain(|node| {
            Some(*node) != from && !placement.of(shard).contains(node) && !peers.is_full(node)
        });
        for node in nodes {
            for change in change.clone().split() {
                peers.send(node, Message::Whole { id: id.clone(), change, wants_reply: false });
            }
        }
    }
}

impl Replica {
    /// Returns the peers that are known to be departing at the same time as this node.
    pub(super) fn leaving_peers(&self) -> BTreeSet<NodeId> {
        self.handover.as_ref().map(|handover| handover.leaving.clone()).unwrap_or_default()
    }

    /// Starts handing over the shards that this node replicates, and its own updates to other objects.
    pub(crate) fn begin_handover(&mut self, now: Now) {
        let is_stored =
            |shard: &Shard| self.placement.is_mine(*shard) || self.anti_entropy.was_offered(*shard);
        let stored: BTreeSet<Shard> = Shard::all().filter(is_stored).collect();
        let owed_in = |shard: Shard| -> Vec<ObjectId> {
            let held = self.table.in_shard(shard).filter(|(_, entry)| entry.digest() != 0);
            let owed = held.filter(|(id, _)| stored.contains(&shard) || self.follows.has_own_changes(id));
            owed.map(|(id, _)| id.clone()).collect()
        };
        let owed = Shard::all().map(owed_in).collect();
        self.handover = Some(Handover {
            owed,
            stored,
            successors: vec![Vec::new(); SHARDS],
            transfers: BTreeMap::new(),
            leaving: BTreeSet::new(),
            has_silent_peers: false,
        });
        self.plan_handover(now);
    }

    /// Returns whether `node` is a live replica that is not known to be departing.
    pub(crate) fn stays(&self, node: &NodeId) -> bool {
        self.placement.is_live(node)
            && self.handover.as_ref().is_none_or(|handover| !handover.leaving.contains(node))
    }

    /// Replaces a successor that is departing too.
    pub(crate) fn on_leaving(&mut self, now: Now, node: NodeId) {
        if self.handover.as_mut().is_some_and(|handover| handover.leaving.insert(node)) {
            self.plan_handover(now);
        }
    }

    pub(crate) fn plan_handover(&mut self, now: Now) {
        if let Some(handover) = &mut self.handover {
            handover.plan(&mut self.peers, &self.placement, &self.table, now);
        }
    }
}
