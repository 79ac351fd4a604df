//! Subscriptions to objects. A node that opens an object without being one of its replicas *follows* the
//! object: it subscribes to updates from one of the replicas.
//!
//! ```text
//!   requested ──▶ answered ──(a minute or more)──▶ requested again, at the next replica
//!       └───────── no answer in 3 s, or the replica is gone ─────────┘
//! ```
//!
//! Each request synchronizes the object in both directions, including local updates that were made while
//! disconnected. Rotating through the replicas prevents a follower from depending on one that has lost data
//! or is dishonest. An unused object is evicted once two replicas have persisted the same state,
//! unless it is in the offline cache (`cache.rs`).

mod driver;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_proto::{NodeId, Timestamp};

use super::backoff;
use super::content::Kind;
use super::message::Message;
use super::object::ObjectId;
use crate::now::Now;
use crate::object_table::ObjectTable;
use crate::peer_queues::PeerQueues;
use crate::placement::Placement;
use crate::shard::{SHARDS, Shard};

/// Timeout of a follow request, after which the next replica is tried. It doubles after each pass over the
/// replicas, up to 32 times its initial value.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// Replaces `ANSWER_TIMEOUT` if the replica has sent nothing at all, since it may have just crashed.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(500);
const ROUNDS_MAX: u32 = 5;

/// Initial interval at which a follow request is repeated. It doubles with each response, up to 16 minutes.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
const DOUBLINGS_MAX: u32 = 4;

/// The limit for a node behind a NAT, which may pay for its traffic: about eight hours. Updates are pushed, and
/// a replica reports when it has dropped any (`resync.rs`).
pub(super) const PRIVATE_DOUBLINGS_MAX: u32 = 9;
pub(super) const REFRESH_INTERVAL_MAX: Duration = REFRESH_INTERVAL.saturating_mul(1 << PRIVATE_DOUBLINGS_MAX);

/// The limit after a routine update of a sealed value: about an hour. Checking each reading of a device would cost as much as
/// sending it.
const ROUTINE_DOUBLINGS_MAX: u32 = 6;

/// How long an unused object stays cached.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// Maximum number of objects that one peer may follow through this node. Further requests are ignored.
pub(super) const FOLLOWS_MAX: usize = 100_000;

/// Retention period of tombstones: deleted objects and empty registers, including sealed ones. A node that
/// was offline for longer resurrects the old content.
pub(crate) const TOMBSTONE_RETENTION: Duration = Duration::from_secs(30 * 86_400);

/// Grace period after a value expires, to allow for clock skew between nodes. The bytes of large values are
/// then freed, except in sealed registers.
pub(super) const EXPIRY_GRACE: Duration = Duration::from_secs(300);

#[derive(Debug)]
pub(crate) struct Follows {
    /// The objects that this node subscribes to because it is not one of their replicas, by shard.
    following: Vec<BTreeMap<ObjectId, Following>>,
    /// Followed objects with an outstanding request.
    unanswered: BTreeSet<ObjectId>,
    /// The refused objects of each shard at its last sweep.
    refused: [Vec<ObjectId>; SHARDS],
}

#[derive(Debug)]
struct Following {
    at: Option<NodeId>,
    requested_at: Timestamp,
    /// The local digest at the time of the request.
    digest: u64,
    is_answered: bool,
    /// Whether this node skipped part of the replica's response.
    is_partial: bool,
    /// Whether a replica with a complete copy of the shard has responded, or all replicas have been tried.
    is_caught_up: bool,
    /// Whether a replica with a complete copy of the shard has responded.
    has_complete_answer: bool,
    /// Number of unanswered requests since the last response from a replica with a complete copy.
    failures: usize,
    /// Number of replicas tried so far.
    tried: usize,
    /// Number of responses, which a local update sets back.
    answers: u32,
    used: Timestamp,
    /// Replicas that have persisted the state identified by `digest`.
    saved_at: BTreeSet<NodeId>,
    /// Sequence number of the pending `Save` request. Once it is acknowledged, the current replica is added
    /// to `saved_at`.
    save: Option<u64>,
    /// Whether this node may have updates that no replica has.
    has_own_changes: bool,
    acceptance: Acceptance,
}

/// The fate of this node's updates to an object. A replica sends no refusals, so they are inferred from its digests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Acceptance {
    Presumed,
    /// A replica lacked the updates at this time, and they were sent again.
    Resent(Timestamp),
    /// They were still missing after [`REFRESH_INTERVAL`].
    Refused,
}

impl Following {
    const fn new(now: Timestamp, has_own_changes: bool) -> Self {
        Self {
            at: None,
            requested_at: now,
            digest: 0,
            is_answered: false,
            is_partial: false,
            is_caught_up: false,
            has_complete_answer: false,
            failures: 0,
            tried: 0,
            answers: 0,
            used: now,
            saved_at: BTreeSet::new(),
            save: None,
            has_own_changes,
            acceptance: Acceptance::Presumed,
        }
    }

    /// Records whether a replica's answer shows that it lacks this node's updates.
    fn note_answer(&mut self, now: Timestamp, lacks_updates: bool) {
        self.acceptance = match self.acceptance {
            _ if !lacks_updates => Acceptance::Presumed,
            Acceptance::Presumed => Acceptance::Resent(now),
            Acceptance::Resent(at) if now.since(at) >= REFRESH_INTERVAL => Acceptance::Refused,
            unchanged => unchanged,
        };
    }

    fn is_answer_old(&self, now: Timestamp, is_frugal: bool) -> bool {
        let is_settled = self.failures == 0 && self.acceptance == Acceptance::Presumed;
        let doublings_max = if is_frugal && is_settled { PRIVATE_DOUBLINGS_MAX } else { DOUBLINGS_MAX };
        backoff::is_due(now, self.requested_at, REFRESH_INTERVAL, self.answers.min(doublings_max))
    }
}

impl Follows {
    pub(crate) fn new() -> Self {
        Self {
            following: Shard::all().map(|_| BTreeMap::new()).collect(),
            unanswered: BTreeSet::new(),
            refused: [const { Vec::new() }; SHARDS],
        }
    }

    /// Returns the objects whose local updates the replicas do not accept.
    pub(crate) fn refused(&self) -> impl Iterator<Item = &ObjectId> {
        self.refused.iter().flatten()
    }

    fn note_refused(&mut self, shard: Shard) {
        let followed = self.following[shard.index()].iter();
        let refused = followed.filter(|(_, it)| it.acceptance == Acceptance::Refused);
        self.refused[shard.index()] = refused.map(|(id, _)| id.clone()).collect();
    }

    pub(crate) const fn unanswered(&self) -> &BTreeSet<ObjectId> {
        &self.unanswered
    }

    pub(crate) fn contains(&self, id: &ObjectId) -> bool {
        self.get(id).is_some()
    }

    /// Marks the response from `from` as partial, so that the request is repeated.
    pub(crate) fn mark_skipped(&mut self, from: &NodeId, id: &ObjectId) {
        if let Some(following) = self.get_mut(id) {
            following.is_partial |= following.at == Some(*from);
        }
    }

    fn get_mut(&mut self, id: &ObjectId) -> Option<&mut Following> {
        self.following[id.shard().index()].get_mut(id)
    }

    fn get(&self, id: &ObjectId) -> Option<&Following> {
        self.following[id.shard().index()].get(id)
    }

    /// Returns the replica to which this node sends its updates of an object.
    pub(crate) fn upstream_of(&self, placement: &Placement, id: &ObjectId) -> Option<NodeId> {
        self.get(id).and_then(|following| following.at).or_else(|| placement.preferred_replica(id.shard(), 0))
    }

    /// Returns whether `node` is a replica of the object or the node through which it is followed. Deltas
    /// from such a node need not be forwarded to the replicas.
    pub(crate) fn is_upstream(&self, placement: &Placement, node: &NodeId, id: &ObjectId) -> bool {
        placement.of(id.shard()).contains(node)
            || self.get(id).is_some_and(|following| following.at == Some(*node))
    }

    /// Returns the nodes from which this node receives an object's updates.
    pub(crate) fn sources_of(&self, placement: &Placement, id: &ObjectId) -> Vec<NodeId> {
        match self.get(id).and_then(|following| following.at) {
            Some(at) => vec![at],
            None => placement.others(id.shard()).to_vec(),
        }
    }

    /// Returns whether this node may have an update that the object's replicas lack.
    pub(crate) fn has_own_changes(&self, id: &ObjectId) -> bool {
        self.get(id).is_none_or(|following| following.has_own_changes)
    }

    /// Records that an object has a local update which no replica has yet.
    pub(crate) fn mark_unreplicated(&mut self, id: &ObjectId) {
        if let Some(following) = self.get_mut(id) {
            following.saved_at.clear();
            following.save = None;
            let is_routine = id.kind == Kind::Sealed && following.acceptance == Acceptance::Presumed;
            following.answers = if is_routine { following.answers.min(ROUTINE_DOUBLINGS_MAX) } else { 0 };
            following.has_own_changes = true;
        }
    }

    /// Starts following an object unless this node is one of its replicas or already follows it.
    pub(crate) fn keep_track(
        &mut self,
        peers: &mut PeerQueues,
        placement: &Placement,
        table: &ObjectTable,
        now: Now,
        id: &ObjectId,
    ) {
        if !placement.is_mine(id.shard()) && self.get(id).is_none() {
            self.request(peers, placement, table, now, id, 0);
        }
    }

    pub(crate) fn request(
        &mut self,
        peers: &mut PeerQueues,
        placement: &Placement,
        table: &ObjectTable,
        now: Now,
        id: &ObjectId,
        tried: usize,
    ) {
        let shard = id.shard();
        let at = placement.replica_to_follow(id, tried);
        let others = placement.others(shard).len();
        let digest = table.digest_of(id);
        let following = self.following[shard.index()]
            .entry(id.clone())
            .or_insert_with(|| Following::new(now.clock, digest != 0));
        let left = following.at.filter(|old| Some(*old) != at);
        following.at = at;
        following.requested_at = now.clock;
        following.tried = tried;
        following.is_answered = false;
        following.is_partial = false;
        following.save = None;
        if std::mem::replace(&mut following.digest, digest) != digest {
            following.saved_at.clear();
            following.acceptance = Acceptance::Presumed;
        }
        following.is_caught_up |= others > 0 && tried >= others;
        if let Some(left) = left {
            peers.unfollow_at(left, id);
        }
        let Some(at) = at else {
            // The request is sent once a replica appears.
            self.unanswered.remove(id);
            return;
        };
        self.unanswered.insert(id.clone());
        peers.send(at, Message::Follow(vec![(id.clone(), digest)]));
        peers.peer(at).followed.insert(id.clone());
    }

    /// Retries timed-out follow requests at the next replica.
    pub(crate) fn ask_again(
        &mut self,
        peers: &mut PeerQueues,
        placement: &Placement,
        table: &ObjectTable,
        now: Now,
    ) {
        let late = |id: &ObjectId| {
            let following = self.get(id)?;
            let rounds = following.tried / placement.others(id.shard()).len().max(1);
            let peer = following.at.and_then(|at| peers.get(&at));
            let is_responsive = peer.is_some_and(|peer| peer.last_heard > following.requested_at);
            let timeout = if is_responsive { ANSWER_TIMEOUT } else { SILENCE_TIMEOUT };
            let timeout = timeout * 2_u32.pow(ROUNDS_MAX.min(rounds as u32));
            (now.clock.since(following.requested_at) >= timeout).then(|| (id.clone(), following.tried + 1))
        };
        for (id, tried) in self.unanswered.iter().filter_map(late).collect::<Vec<_>>() {
            if let Some(following) = self.get_mut(&id) {
                following.failures += 1;
            }
            self.request(peers, placement, table, now, &id, tried);
        }
    }

    /// Resubscribes at other replicas to the objects that were followed through a lost peer.
    pub(crate) fn follow_elsewhere(
        &mut self,
        peers: &mut PeerQueues,
        placement: &Placement,
        table: &ObjectTable,
        now: Now,
        node: &NodeId,
        followed: &BTreeSet<ObjectId>,
    ) {
        for id in followed {
            let Some(following) = self.get_mut(id) else { continue };
            if following.at == Some(*node) {
                following.at = None;
                following.failures += 1;
                let tried = following.tried + 1;
                self.request(peers, placement, table, now, id, tried);
            }
        }
    }
}
