//! The [`Tree`] state machine.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::{Contact, NodeId, Timers, Timestamp};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::cache::Cache;
use super::config::TreeConfig;
use super::effect::{Body, ControlMessage, Effect, Gossip, StreamId};
use super::metrics::TreeMetrics;
use super::peers::{Link, LinkRequest, PassivePeer};
use super::stream::Stream;

/// Time after which a linked node is assumed to know of all active streams.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// Equivalent of [`SETTLE_TIME`] for nodes that the directory does not list. It is shorter because they
/// receive no direct copies, and so only have to wait for their neighbours' announcements.
const SETTLE_TIME_UNLISTED: Duration = Duration::from_millis(1_500);

/// Maximum number of streams known only from announcements.
const ANNOUNCED_ONLY_MAX: usize = 64;

/// State machine for one node's membership in one tree.
///
/// The time passed to its methods must be monotonic. The caller must execute the effects appended to `out` in
/// order, and call [`on_timeout`](Self::on_timeout) whenever [`deadline`](Self::deadline) is reached.
#[derive(Debug)]
pub struct Tree<M> {
    pub(super) me: Contact,
    pub(super) config: TreeConfig,
    pub(super) metrics: TreeMetrics,
    pub(super) rng: StdRng,
    pub(super) links: BTreeMap<NodeId, Link>,
    pub(super) passive: BTreeMap<NodeId, PassivePeer>,
    pub(super) asked: BTreeMap<NodeId, LinkRequest>,
    pub(super) streams: BTreeMap<NodeId, Stream<M>>,
    pub(super) cache: Cache<M>,
    pub(super) timers: Timers<Timer>,
    /// Start of the current period with at least one link.
    pub(super) linked_since: Option<Timestamp>,
    /// See [`set_unlisted`](Self::set_unlisted).
    is_unlisted: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    /// Send the queued announcements.
    Batch,
    /// Request this publisher's missing messages.
    Repair(NodeId),
    /// Start delivering this publisher's stream.
    Open(NodeId),
    /// Request more links.
    Seek,
    /// Send keep-alives and drop timed-out links.
    KeepAlive,
    /// Exchange contacts with a neighbour.
    Shuffle,
    /// Announce recent messages again.
    Repeat,
}

/// Status of a link to a neighbour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkInfo {
    /// The neighbour.
    pub peer: NodeId,
    /// Whether any publisher's messages are pushed eagerly to the neighbour, rather than only announced.
    pub is_eager: bool,
}

impl<M: Body> Tree<M> {
    /// Creates a member with no links. `seed` seeds its random number generator.
    pub fn new(now: Timestamp, me: Contact, config: TreeConfig, metrics: TreeMetrics, seed: u64) -> Self {
        let mut timers = Timers::default();
        timers.set(Timer::KeepAlive, now + config.keep_alive);
        timers.set(Timer::Shuffle, now + config.shuffle_interval);
        Self {
            cache: Cache::new(config.cache_messages, config.cache_bytes, config.cache_ttl),
            me,
            config,
            metrics,
            rng: StdRng::seed_from_u64(seed),
            links: BTreeMap::new(),
            passive: BTreeMap::new(),
            asked: BTreeMap::new(),
            streams: BTreeMap::new(),
            timers,
            linked_since: None,
            is_unlisted: false,
        }
    }

    /// Returns when [`on_timeout`](Self::on_timeout) must next be called.
    pub fn deadline(&self) -> Option<Timestamp> {
        self.timers.next()
    }

    /// Processes all expired timers.
    pub fn on_timeout(&mut self, now: Timestamp, out: &mut Vec<Effect<M>>) {
        while let Some(timer) = self.timers.pop(now) {
            match timer {
                Timer::Batch => self.flush(now, out),
                Timer::Repair(origin) => self.repair(now, origin, out),
                Timer::Open(origin) => self.open(origin, out),
                Timer::Seek => self.seek(now, out),
                Timer::KeepAlive => self.keep_alive(now, out),
                Timer::Shuffle => self.shuffle(now, out),
                Timer::Repeat => self.repeat(now),
            }
        }
    }

    /// Returns the links, sorted by peer id.
    pub fn links(&self) -> Vec<LinkInfo> {
        let info = |(peer, link): (&NodeId, &Link)| LinkInfo { peer: *peer, is_eager: link.is_eager() };
        self.links.iter().map(info).collect()
    }

    /// Sets whether this node is missing from the directory, so that publishers can only reach it through the
    /// tree. Its neighbours then also forward the messages that they receive directly.
    pub fn set_unlisted(&mut self, now: Timestamp, is_unlisted: bool, out: &mut Vec<Effect<M>>) {
        self.is_unlisted = is_unlisted;
        let linked: Vec<Contact> = self.links.values().map(|link| link.contact.clone()).collect();
        linked.into_iter().for_each(|neighbour| self.rely_on(now, neighbour, out));
    }

    /// Returns the value last passed to [`set_unlisted`](Self::set_unlisted).
    pub fn is_unlisted(&self) -> bool {
        self.is_unlisted
    }

    /// Returns whether this node has been linked for long enough that it will not miss any future message.
    pub fn is_settled(&self, now: Timestamp) -> bool {
        let after = if self.is_unlisted { SETTLE_TIME_UNLISTED } else { SETTLE_TIME };
        self.linked_since.is_some_and(|since| now.since(since) >= after)
    }

    /// Returns the time since which this node has had links, or `None` if it has none.
    pub fn linked_since(&self) -> Option<Timestamp> {
        self.linked_since
    }

    /// Returns whether `peer` is a neighbour.
    pub fn is_linked(&self, peer: &NodeId) -> bool {
        self.links.contains_key(peer)
    }

    /// Handles a control message from another node.
    pub fn on_control(
        &mut self,
        now: Timestamp,
        from: &Contact,
        message: ControlMessage,
        out: &mut Vec<Effect<M>>,
    ) {
        let is_linked = self.hear(now, &from.id);
        match message {
            ControlMessage::Ask { urgent } => self.on_ask(now, from, urgent, out),
            ControlMessage::Accept => self.on_accept(now, from, out),
            ControlMessage::Refuse { others } => self.on_refuse(now, &from.id, others, out),
            ControlMessage::Leave => self.on_leave(now, &from.id, out),
            ControlMessage::Others { others, reply } => self.on_others(now, from, others, reply, out),
            ControlMessage::Prune => {
                if let Some(link) = self.links.get_mut(&from.id) {
                    link.prune();
                }
            }
            ControlMessage::Have(spans) if is_linked => self.on_have(now, from.id, &spans, out),
            ControlMessage::Want { spans, graft } if is_linked => self.on_want(from.id, &spans, graft, out),
            // The sender assumes a link that does not exist.
            ControlMessage::Have(_) | ControlMessage::Want { .. } => {
                self.send_control(now, from.clone(), ControlMessage::Leave, out);
            }
        }
    }

    /// Handles a message forwarded by a neighbour, or sent by its publisher, which does not have to be a
    /// neighbour.
    pub fn on_gossip(&mut self, now: Timestamp, from: NodeId, gossip: Gossip<M>, out: &mut Vec<Effect<M>>) {
        let is_linked = self.hear(now, &from);
        let origin = gossip.stream.origin;
        let number = gossip.number;
        if !is_linked && from != origin && !gossip.answer {
            return self.send_control(
                now,
                Contact { id: from, addrs: Vec::new() },
                ControlMessage::Leave,
                out,
            );
        }
        if origin == self.me.id {
            return self.on_duplicate(now, from, &gossip, out);
        }
        let is_settled = self.is_settled(now);
        let Some(stream) = self.stream(now, gossip.stream) else { return };
        if stream.has(number) {
            return self.on_duplicate(now, from, &gossip, out);
        }
        let begins = if stream.reorder.is_open() {
            // Messages from this publisher have already arrived directly, so keep the reorder buffer's
            // position.
            stream.reorder.floor()
        } else if is_settled {
            gossip.since
        } else {
            number
        };
        let have = self.note_arrival(now, from, &gossip, begins);
        self.cache.put(now, gossip.clone());
        self.spread(now, &have, &gossip, out);
        // A new member also gets direct copies. Hold back delivery, since an earlier direct copy may still be
        // waiting for a connection handshake.
        let opening = match (is_settled, gossip.continued) {
            _ if self.is_unlisted => Duration::ZERO,
            (false, _) => SETTLE_TIME,
            (true, true) => self.config.opening,
            (true, false) => Duration::ZERO,
        };
        self.put_in_order(now, gossip, opening, out);
        self.timers.set_by(Timer::Repeat, now + self.config.repeat_interval);
    }

    /// Handles a direct copy from the publisher, which is delivered in order but cannot be forwarded.
    ///
    /// If a neighbour depends on this node for all messages, a forwardable copy is requested from the
    /// publisher.
    pub fn on_direct(&mut self, now: Timestamp, gossip: Gossip<M>, out: &mut Vec<Effect<M>>) {
        let graft_timeout = self.config.patience;
        let origin = gossip.stream.origin;
        let number = gossip.number;
        let Some(stream) = self.stream(now, gossip.stream) else { return };
        if !stream.reorder.is_open() {
            stream.reorder.open_by(number);
        }
        let gaps = stream.reorder.gaps_before(number);
        if stream.reorder.put(gossip) {
            gaps.into_iter().for_each(|gap| stream.missing_from(now, gap, now + graft_timeout, origin));
        }
        let has_copy = stream.has(number);
        stream.missing.remove(&number);
        self.deliver(origin, out);
        if !has_copy
            && self.links.values().any(Link::wants_all)
            && let Some(stream) = self.streams.get_mut(&origin)
        {
            stream.missing_from(now, number, now, origin);
            return self.ask(now, origin, out);
        }
        self.set_repair(origin);
    }

    /// Broadcasts a message published by this node. Message numbers must be consecutive.
    pub fn publish(&mut self, now: Timestamp, gossip: Gossip<M>, out: &mut Vec<Effect<M>>) {
        self.cache.put(now, gossip.clone());
        if let Some(own) = self.stream(now, gossip.stream) {
            own.arrived(&gossip, gossip.number);
            own.last_received = now;
        }
        self.spread(now, &[], &gossip, out);
        self.timers.set_by(Timer::Repeat, now + self.config.repeat_interval);
    }

    /// Records activity from `peer`. Returns `false` if it is not a neighbour.
    fn hear(&mut self, now: Timestamp, peer: &NodeId) -> bool {
        self.links.get_mut(peer).map(|link| link.last_received = now).is_some()
    }

    /// Returns the state of stream `id`, resetting it if the publisher has restarted its numbering. Returns
    /// `None` if `id` is the publisher's previous stream.
    pub(super) fn stream(&mut self, now: Timestamp, id: StreamId) -> Option<&mut Stream<M>> {
        let known = self.streams.get(&id.origin);
        if known.is_some_and(|known| known.superseded == Some(id.run)) {
            return None;
        }
        let superseded = known.map(|known| known.run).filter(|run| *run != id.run);
        if superseded.is_some() {
            self.forget_stream(&id.origin);
        } else if known.is_none() && self.streams.len() >= self.config.streams_max {
            self.forget_quietest();
        }
        let held_max = self.config.held_max;
        let fresh = || Stream { superseded, ..Stream::new(now, id.run, held_max) };
        Some(self.streams.entry(id.origin).or_insert_with(fresh))
    }

    fn forget_quietest(&mut self) {
        let quietest = self.streams.iter().min_by_key(|(_, stream)| stream.last_received).map(|(id, _)| *id);
        if let Some(origin) = quietest {
            self.forget_stream(&origin);
        }
    }

    pub(super) fn forget_stream(&mut self, origin: &NodeId) {
        self.streams.remove(origin);
        self.links.values_mut().for_each(|link| link.forget(origin));
        self.timers.cancel(Timer::Repair(*origin));
        self.timers.cancel(Timer::Open(*origin));
    }

    /// Returns whether there is room to track another stream that has been announced but has delivered no
    /// message yet.
    pub(super) fn has_room_for_announced_stream(&self) -> bool {
        self.streams.values().filter(|stream| stream.seen.is_none()).count() < ANNOUNCED_ONLY_MAX
    }

    /// Buffers a message and delivers all that are in order. Delivery of a new stream is delayed by
    /// `opening`.
    fn put_in_order(
        &mut self,
        now: Timestamp,
        gossip: Gossip<M>,
        opening: Duration,
        out: &mut Vec<Effect<M>>,
    ) {
        let origin = gossip.stream.origin;
        let Some(stream) = self.streams.get_mut(&origin) else { return };
        stream.reorder.put(gossip);
        if !stream.reorder.is_open() {
            if opening.is_zero() {
                stream.reorder.open(stream.began);
            } else {
                self.timers.set_by(Timer::Open(origin), now + opening);
            }
        }
        self.deliver(origin, out);
        self.set_repair(origin);
    }

    fn open(&mut self, origin: NodeId, out: &mut Vec<Effect<M>>) {
        if let Some(stream) = self.streams.get_mut(&origin) {
            stream.reorder.open(stream.began);
        }
        self.deliver(origin, out);
    }

    pub(super) fn deliver(&mut self, origin: NodeId, out: &mut Vec<Effect<M>>) {
        let Some(stream) = self.streams.get_mut(&origin) else { return };
        while let Some(gossip) = stream.reorder.take() {
            out.push(Effect::Deliver(gossip));
        }
        let floor = stream.reorder.floor();
        if stream.missing.first_key_value().is_some_and(|(first, _)| *first < floor) {
            stream.missing = stream.missing.split_off(&floor);
        }
    }

    /// Sends a control message, and postpones the link's next keep-alive.
    pub(super) fn send_control(
        &mut self,
        now: Timestamp,
        to: Contact,
        message: ControlMessage,
        out: &mut Vec<Effect<M>>,
    ) {
        if let Some(link) = self.links.get_mut(&to.id) {
            link.last_sent = now;
        }
        out.push(Effect::Tell { to, word: message });
    }
}
