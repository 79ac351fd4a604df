//! Sends packets, and spreads updates with them.
//!
//! Neighbours get updates from the gossip queue. A hub may have thousands of dependants, too many for that queue to track,
//! so its *feed* sends each update to each of them once.

use std::collections::VecDeque;
use std::sync::Arc;

use macula_proto::{NodeId, Timestamp};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::effect::{Effect, Effects};
use crate::gossip::{GossipQueue, Recipients};
use crate::message::{Packet, PacketKind, UPDATES_BYTES_MAX, Update};
use crate::metrics::{KindCounters, SwimMetrics};
use crate::overlay::Overlay;
use crate::segment::Segment;
use crate::topology::Topology;
use crate::{Accusation, SwimConfig};

/// An update reaches all members in fewer than log2(n) gossip rounds. It is dropped after this multiple of
/// that number, and members that missed it catch up through anti-entropy.
const GOSSIP_ROUNDS_FACTOR: u32 = 4;

/// Maximum number of packets sent to one member per gossip round.
const GOSSIP_PACKETS_MAX: usize = 2;

/// Maximum number of times an update is sent to one neighbour.
const TRANSMITS_MAX: u32 = 12;

/// Maximum number of packets sent to each dependant per gossip round.
const PACKETS_MAX: usize = 4;

/// The updates that this node has yet to pass on. Every packet leaves through it.
#[derive(Debug)]
pub(crate) struct Disseminator {
    config: SwimConfig,
    metrics: SwimMetrics,
    sent: KindCounters,
    queue: GossipQueue,
    /// Updates for the dependants, oldest first. Beyond `news_max`, the oldest is left to anti-entropy.
    feed: VecDeque<FeedItem>,
}

#[derive(Debug)]
struct FeedItem {
    update: Update,
    source: Option<NodeId>,
    /// If set, the dependants in other segments do not get the update.
    audience: Option<Segment>,
}

impl Disseminator {
    pub(crate) fn new(config: SwimConfig, metrics: SwimMetrics, hash_key: u64) -> Self {
        let queue = GossipQueue::new(config.news_max, hash_key);
        Self { config, metrics, sent: KindCounters::default(), queue, feed: VecDeque::new() }
    }

    /// Sends a packet, after adding as many updates from the gossip queue as fit.
    pub(crate) fn send(&mut self, topology: &Topology, to: NodeId, mut packet: Packet, out: &mut Effects) {
        // A dependant receives the same updates through the feed.
        if !topology.is_dependant(&to) {
            let room = UPDATES_BYTES_MAX.saturating_sub(packet.updates.iter().map(Update::wire_len).sum());
            let mut queued = Vec::new();
            self.queue.take(&to, room, recipients(&self.config, topology.overlay()), &mut queued);
            let view = topology.view_of(&to);
            queued.retain(|update| topology.is_in_view(view, &update.subject()));
            packet.updates.append(&mut queued);
        }
        self.send_exactly(to, packet, out);
    }

    /// Sends a packet without adding updates.
    pub(crate) fn send_exactly(&mut self, to: NodeId, packet: Packet, out: &mut Effects) {
        self.sent.inc(&self.metrics.sent, packet.kind);
        self.metrics.gossip_transmitted.inc_by(packet.updates.len() as u64);
        tracing::trace!(to = %to.short(), kind = ?packet.kind, updates = packet.updates.len(), "gossip transmitted");
        out.push(Effect::Send { to, packet });
    }

    /// Returns the length of the gossip queue.
    pub(crate) fn queued(&self) -> usize {
        self.queue.len()
    }

    pub(crate) fn on_link_up(&mut self, id: &NodeId) {
        self.queue.on_link(id);
    }

    /// Drops the updates that have had time to reach a mesh of `members`.
    pub(crate) fn expire(&mut self, now: Timestamp, members: usize) {
        let rounds = usize::BITS - members.leading_zeros();
        self.queue.expire(now, self.config.gossip_interval * (GOSSIP_ROUNDS_FACTOR * rounds.max(8)));
    }

    /// Spreads this node's leave, which the dependants get at once in place of all other updates.
    pub(crate) fn spread_leave(
        &mut self,
        topology: &Topology,
        now: Timestamp,
        leave: Update,
        out: &mut Effects,
    ) {
        self.feed.clear();
        self.feed(topology, FeedItem { update: leave.clone(), source: None, audience: None });
        self.flush_feed(topology, out);
        self.queue.push(now, leave, None);
    }

    pub(crate) fn spread(
        &mut self,
        topology: &Topology,
        now: Timestamp,
        update: Update,
        source: Option<NodeId>,
    ) {
        let audience = topology.segment_of(&update.subject());
        self.spread_to(audience, topology, now, update, source);
    }

    /// Like [`spread`](Self::spread), with the result of [`Topology::audience_of`].
    pub(crate) fn spread_to(
        &mut self,
        audience: Option<Segment>,
        topology: &Topology,
        now: Timestamp,
        update: Update,
        source: Option<NodeId>,
    ) {
        self.feed(topology, FeedItem { update: update.clone(), source, audience });
        if self.queue.push(now, update.clone(), source) {
            self.metrics.gossip_dropped.inc();
        }
        // The hubs pass updates to each other without this node's help.
        if source.is_some_and(|source| topology.is_hub(&source)) {
            for hub in topology.hubs() {
                self.queue.mark_known(&hub, &update, recipients(&self.config, topology.overlay()));
            }
        }
    }

    /// Records that `source` already has `update`, so that it is not sent there.
    pub(crate) fn mark_known(&mut self, topology: &Topology, source: Option<NodeId>, update: &Update) {
        if let Some(source) = source {
            self.queue.mark_known(&source, update, recipients(&self.config, topology.overlay()));
        }
    }

    /// Gossips an accusation again halfway through the minimum timeout, so that members with a newer
    /// statement [reply with it](crate::roster::Roster::correct).
    pub(crate) fn repeat_accusation(&mut self, now: Timestamp, accusation: Arc<Accusation>) {
        // Dependants are left out, because they know no more than their hubs.
        if self.queue.push(now, Update::Suspect(accusation), None) {
            self.metrics.gossip_dropped.inc();
        }
    }

    pub(crate) fn has_news(&self) -> bool {
        !self.queue.is_empty() || !self.feed.is_empty()
    }

    /// Sends one gossip packet to each partner, and a second one if unsent updates remain.
    pub(crate) fn gossip(&mut self, topology: &Topology, rng: &mut StdRng, out: &mut Effects) {
        let mut partners = gossip_partners(topology, self.config.gossip_fanout, rng);
        partners.retain(|id| topology.overlay().contains(id) || !topology.is_across_uplink(id));
        for packet in 0..GOSSIP_PACKETS_MAX {
            for to in &partners {
                if self.queue.is_empty() || packet > 0 && !self.queue.has_fresh() {
                    return;
                }
                let before = out.len();
                self.send(topology, *to, Packet::new(PacketKind::Gossip, 0, Vec::new()), out);
                let nothing_for_it =
                    matches!(out.last(), Some(Effect::Send { packet, .. }) if packet.updates.is_empty());
                if nothing_for_it {
                    out.truncate(before);
                }
            }
        }
    }

    /// Sends the oldest queued updates to every connected dependant that lists their subjects.
    pub(crate) fn flush_feed(&mut self, topology: &Topology, out: &mut Effects) {
        if self.feed.is_empty() {
            return;
        }
        let connected = topology.dependants().filter(|id| topology.links().contains(id));
        let recipients: Vec<_> = connected.map(|id| (id, topology.view_of(&id))).collect();
        for _ in 0..PACKETS_MAX {
            let packet = self.take_packet();
            for (to, view) in &recipients {
                let news = packet.iter().filter(|item| {
                    view.includes(item.audience) && item.source != Some(*to) && item.update.subject() != *to
                });
                let updates: Vec<Update> = news.map(|item| item.update.clone()).collect();
                if !updates.is_empty() {
                    self.send_exactly(*to, Packet::new(PacketKind::Gossip, 0, updates), out);
                }
            }
        }
    }

    /// Queues an update for this node's dependants. A statement replaces the queued updates about its member.
    fn feed(&mut self, topology: &Topology, mut item: FeedItem) {
        if topology.dependants().next().is_none() {
            return;
        }
        let pending = &mut self.feed;
        if let Update::Statement(statement) = &item.update {
            let is_replaced = |queued: &FeedItem| queued.update.subject() == statement.id();
            if pending.iter().any(|queued| queued.audience != item.audience && is_replaced(queued)) {
                item.audience = None;
            }
            pending.retain(|queued| !is_replaced(queued));
        }
        if pending.len() >= self.config.news_max {
            pending.pop_front();
            self.metrics.gossip_dropped.inc();
        }
        pending.push_back(item);
    }

    /// Removes as many of the oldest updates as fit into a packet.
    fn take_packet(&mut self) -> Vec<FeedItem> {
        let mut bytes = 0;
        let fitting = self.feed.iter().take_while(|item| {
            bytes += item.update.wire_len();
            bytes <= UPDATES_BYTES_MAX
        });
        let count = fitting.count().max(1).min(self.feed.len());
        self.feed.drain(..count).collect()
    }
}

/// Selects connected members to gossip to, preferring neighbours.
pub(crate) fn gossip_partners(topology: &Topology, wanted: usize, rng: &mut StdRng) -> Vec<NodeId> {
    let neighbours = topology.overlay().neighbours();
    let (mut near, mut far): (Vec<NodeId>, Vec<NodeId>) =
        topology.links().iter().copied().partition(|id| neighbours.binary_search(id).is_ok());
    sample(&mut near, wanted, rng);
    let missing = wanted - near.len();
    // A connected node decides for itself when it joins.
    far.retain(|id| topology.roster().get(id).is_some_and(|entry| entry.state().is_present()));
    sample(&mut far, missing, rng);
    near.extend(far);
    near
}

/// Returns the gossip recipients. With fewer neighbours, each one receives more copies of an update.
fn recipients<'a>(config: &SwimConfig, overlay: &'a Overlay) -> Recipients<'a> {
    let neighbours = overlay.neighbours();
    let sends = config.retransmit_multiplier * 2 * config.rings as u32;
    Recipients { neighbours, times: sends.div_ceil(neighbours.len().max(1) as u32).clamp(1, TRANSMITS_MAX) }
}

/// Reduces `from` to a random sample of at most `count` elements.
pub(crate) fn sample(from: &mut Vec<NodeId>, count: usize, rng: &mut StdRng) {
    let count = count.min(from.len());
    for i in 0..count {
        let j = rng.random_range(i..from.len());
        from.swap(i, j);
    }
    from.truncate(count);
}
