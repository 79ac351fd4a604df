//! The outbox and the protocol state of each peer, within a common memory limit.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_proto::{NodeId, Timestamp};
use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::message::Message;
use crate::object::{Delta, ObjectId};
use crate::object_table::ObjectTable;
use crate::outbox::Outbox;
use crate::selection::Selection;

/// Total size of all outboxes at which further deltas are dropped and their receivers are told to
/// resynchronize.
pub(crate) const QUEUED_BYTES_MAX: usize = 64 << 20;

/// Idle time after which a peer without subscriptions is forgotten.
const PEER_IDLE_MAX: Duration = Duration::from_secs(3_600);

#[derive(Debug)]
pub(crate) struct PeerQueues {
    peers: BTreeMap<NodeId, Peer>,
    /// Peers with queued messages.
    ready: BTreeSet<NodeId>,
    /// Peers whose queued messages wait for another one, or for the next tick.
    deferred: BTreeSet<NodeId>,
    /// Total size of all queued and in-flight messages, in bytes.
    pub(crate) queued: usize,
    random: StdRng,
    now: Timestamp,
}

/// The protocol state for one peer.
#[derive(Debug)]
pub(crate) struct Peer {
    pub(super) outbox: Outbox,
    /// The highest `Save` number that the peer has acknowledged.
    pub(super) saved: u64,
    /// Whether a message from the peer was rejected, in which case its next `Save` is not acknowledged.
    pub(crate) is_refused: bool,
    /// Whether the peer's last message was `SkipSync`.
    pub(crate) skips_sync: bool,
    pub(super) last_heard: Timestamp,
    /// Size of the last batch taken from the outbox, which may still be in flight.
    taken: usize,
    /// Objects that the peer follows through this node.
    pub(super) follows: BTreeSet<ObjectId>,
    /// Objects that this node follows through the peer.
    pub(super) followed: BTreeSet<ObjectId>,
    /// Registers that the peer watches through this node.
    pub(super) watches: Selection,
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
            watches: Selection::Nothing,
        }
    }

    /// Returns whether the peer has no pending messages and no subscriptions in either direction.
    pub(super) fn is_idle(&self) -> bool {
        self.outbox.bytes() + self.taken == 0
            && self.follows.is_empty()
            && self.followed.is_empty()
            && self.watches == Selection::Nothing
    }
}

impl PeerQueues {
    pub(crate) const fn new(random: StdRng) -> Self {
        Self {
            peers: BTreeMap::new(),
            ready: BTreeSet::new(),
            deferred: BTreeSet::new(),
            queued: 0,
            random,
            now: Timestamp::ZERO,
        }
    }

    pub(crate) const fn set_time(&mut self, now: Timestamp) {
        self.now = now;
    }

    /// Returns the source of request numbers and other random choices in messages.
    pub(crate) const fn random(&mut self) -> &mut StdRng {
        &mut self.random
    }

    pub(crate) fn ids(&self) -> Vec<NodeId> {
        self.peers.keys().copied().collect()
    }

    pub(crate) fn watchers(&self) -> impl Iterator<Item = (NodeId, &Selection)> {
        self.peers
            .iter()
            .filter_map(|(node, peer)| (peer.watches != Selection::Nothing).then_some((*node, &peer.watches)))
    }

    pub(crate) fn get(&self, node: &NodeId) -> Option<&Peer> {
        self.peers.get(node)
    }

    pub(crate) fn get_mut(&mut self, node: &NodeId) -> Option<&mut Peer> {
        self.peers.get_mut(node)
    }

    pub(crate) fn remove(&mut self, node: &NodeId) -> Option<Peer> {
        let peer = self.peers.remove(node)?;
        self.ready.remove(node);
        self.queued -= peer.outbox.bytes() + peer.taken;
        Some(peer)
    }

    pub(crate) fn forget_idle(&mut self) {
        self.peers.retain(|_, peer| !peer.is_idle() || self.now.since(peer.last_heard) < PEER_IDLE_MAX);
    }

    pub(crate) fn send(&mut self, to: NodeId, message: Message) {
        self.post(to, |outbox| outbox.push(message));
    }

    pub(crate) fn send_change(&mut self, to: NodeId, id: &ObjectId, change: &Delta, is_forwarded: bool) {
        if self.queued >= QUEUED_BYTES_MAX {
            return self.post(to, Outbox::miss);
        }
        self.post(to, |outbox| _ = outbox.change(id, change, is_forwarded));
    }

    /// Sends an object, or its bucket digests if it is large. Returns `false` if the peer's outbox is full.
    pub(crate) fn send_object(
        &mut self,
        table: &ObjectTable,
        to: NodeId,
        id: &ObjectId,
        wants_reply: bool,
    ) -> bool {
        if self.is_full(&to) {
            return false;
        }
        let Some(entry) = table.get(id) else { return true };
        let message = Message::of_object(id, &entry.object, wants_reply);
        self.send(to, message);
        true
    }

    /// Queues a delta for a spare node. Returns `false` if its outbox is full.
    pub(crate) fn send_to_spare(&mut self, spare: NodeId, id: &ObjectId, change: &Delta) -> bool {
        if self.is_full(&spare) {
            return false;
        }
        for change in change.clone().split() {
            self.send(spare, Message::Keep { id: id.clone(), change });
        }
        true
    }

    /// Cancels the subscription to an object that this node has with `node`.
    pub(crate) fn unfollow_at(&mut self, node: NodeId, id: &ObjectId) {
        self.peer(node).followed.remove(id);
        self.send(node, Message::Unfollow(vec![id.clone()]));
    }

    /// Runs `put` on a peer's outbox and updates the queue accounting.
    pub(crate) fn post<R>(&mut self, to: NodeId, put: impl FnOnce(&mut Outbox) -> R) -> R {
        let outbox = &mut self.peer(to).outbox;
        let before = outbox.bytes();
        let result = put(outbox);
        let after = outbox.bytes();
        self.queued = self.queued + after - before;
        self.ready.insert(to);
        result
    }

    pub(crate) fn peer(&mut self, node: NodeId) -> &mut Peer {
        let random = &mut self.random;
        let last_heard = self.now;
        self.peers.entry(node).or_insert_with(|| Peer::new(random.random(), last_heard))
    }

    /// Returns whether expensive replies to a peer must wait until the outboxes have drained.
    pub(crate) fn is_full(&self, node: &NodeId) -> bool {
        self.queued >= QUEUED_BYTES_MAX || self.peers.get(node).is_some_and(|peer| peer.outbox.is_full())
    }

    pub(crate) fn is_ready(&self, node: &NodeId) -> bool {
        self.ready.contains(node)
    }

    /// Keeps a peer's queued messages until another is posted, or they are [flushed](Self::flush).
    pub(crate) fn defer(&mut self, node: NodeId) {
        if self.ready.remove(&node) {
            self.deferred.insert(node);
        }
    }

    pub(crate) fn flush(&mut self) {
        while let Some(node) = self.deferred.pop_first() {
            if self.peers.get(&node).is_some_and(|peer| peer.outbox.bytes() > 0) {
                self.ready.insert(node);
            }
        }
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
}
