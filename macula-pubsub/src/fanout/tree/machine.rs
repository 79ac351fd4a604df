//! The [`Tree`] state machine.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::{Contact, NodeId, Timers, Timestamp};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::cache::Cache;
use super::config::TreeConfig;
use super::effect::{Body, Effect, Parcel, StreamId, Word};
use super::links::{Asked, Known, Link};
use super::metrics::TreeMetrics;
use super::stream::Stream;

/// Time after which a linked node is assumed to know of all active streams.
const SETTLED: Duration = Duration::from_secs(5);

/// [`SETTLED`] for unlisted nodes. It is shorter because they receive no direct copies, and only need their
/// neighbours' announcements.
const SETTLED_UNLISTED: Duration = Duration::from_millis(1_500);

/// Maximum number of streams known only from announcements.
const UNBORN_MAX: usize = 64;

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
    pub(super) known: BTreeMap<NodeId, Known>,
    pub(super) asked: BTreeMap<NodeId, Asked>,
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
    Keep,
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
        timers.set(Timer::Keep, now + config.keep_alive);
        timers.set(Timer::Shuffle, now + config.shuffle_interval);
        Self {
            cache: Cache::new(config.cache_messages, config.cache_bytes, config.cache_ttl),
            me,
            config,
            metrics,
            rng: StdRng::seed_from_u64(seed),
            links: BTreeMap::new(),
            known: BTreeMap::new(),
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
                Timer::Keep => self.keep(now, out),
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

    /// Sets whether this node is unknown to publishers and so depends entirely on its links. If so, its
    /// neighbours also forward the messages that they receive directly.
    pub fn set_unlisted(&mut self, now: Timestamp, is_unlisted: bool, out: &mut Vec<Effect<M>>) {
        self.is_unlisted = is_unlisted;
        let linked: Vec<Contact> = self.links.values().map(|link| link.contact.clone()).collect();
        linked.into_iter().for_each(|neighbour| self.rely_on(now, neighbour, out));
    }

    /// Returns the value last passed to [`set_unlisted`](Self::set_unlisted).
    pub fn is_unlisted(&self) -> bool {
        self.is_unlisted
    }

    /// Returns whether this node has been linked long enough not to miss any future message.
    pub fn is_settled(&self, now: Timestamp) -> bool {
        let after = if self.is_unlisted { SETTLED_UNLISTED } else { SETTLED };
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
    pub fn on_word(&mut self, now: Timestamp, from: &Contact, word: Word, out: &mut Vec<Effect<M>>) {
        let is_linked = self.hear(now, &from.id);
        match word {
            Word::Ask { urgent } => self.on_ask(now, from, urgent, out),
            Word::Accept => self.on_accept(now, from, out),
            Word::Refuse { others } => self.on_refuse(now, &from.id, others, out),
            Word::Leave => self.on_leave(now, &from.id, out),
            Word::Others { others, reply } => self.on_others(now, from, others, reply, out),
            Word::Prune => {
                if let Some(link) = self.links.get_mut(&from.id) {
                    link.only_announce();
                }
            }
            Word::Have(spans) if is_linked => self.on_have(now, from.id, &spans, out),
            Word::Want { spans, graft } if is_linked => self.on_want(from.id, &spans, graft, out),
            // The sender assumes a link that does not exist.
            Word::Have(_) | Word::Want { .. } => self.tell(now, from.clone(), Word::Leave, out),
        }
    }

    /// Handles a message from a neighbour, or from its publisher, which needs no link.
    pub fn on_parcel(&mut self, now: Timestamp, from: NodeId, parcel: Parcel<M>, out: &mut Vec<Effect<M>>) {
        let is_linked = self.hear(now, &from);
        let origin = parcel.stream.origin;
        let number = parcel.number;
        if !is_linked && from != origin && !parcel.answer {
            return self.tell(now, Contact { id: from, addrs: Vec::new() }, Word::Leave, out);
        }
        if origin == self.me.id {
            return self.came_twice(now, from, &parcel, out);
        }
        let is_settled = self.is_settled(now);
        let Some(stream) = self.stream(now, parcel.stream) else { return };
        if stream.has(number) {
            return self.came_twice(now, from, &parcel, out);
        }
        let begins = if stream.reorder.is_open() {
            // Earlier messages were sent directly.
            stream.reorder.floor()
        } else if is_settled {
            parcel.since
        } else {
            number
        };
        let have = self.note_arrival(now, from, &parcel, begins);
        self.cache.put(now, parcel.clone());
        self.spread(now, &have, &parcel, out);
        // A new member also gets direct copies, and an earlier one may still be delayed by a handshake.
        let opening = match (is_settled, parcel.continued) {
            _ if self.is_unlisted => Duration::ZERO,
            (false, _) => SETTLED,
            (true, true) => self.config.opening,
            (true, false) => Duration::ZERO,
        };
        self.put_in_order(now, parcel, opening, out);
        self.timers.set_by(Timer::Repeat, now + self.config.repeat_interval);
    }

    /// Handles a direct copy from the publisher, which is delivered in order but cannot be forwarded.
    ///
    /// If a neighbour depends on this node for all messages, a forwardable copy is requested from the
    /// publisher.
    pub fn on_direct(&mut self, now: Timestamp, parcel: Parcel<M>, out: &mut Vec<Effect<M>>) {
        let patience = self.config.patience;
        let origin = parcel.stream.origin;
        let number = parcel.number;
        let Some(stream) = self.stream(now, parcel.stream) else { return };
        if !stream.reorder.is_open() {
            stream.reorder.open_by(number);
        }
        let gaps = stream.reorder.gaps_before(number);
        if stream.reorder.put(parcel) {
            gaps.into_iter().for_each(|gap| stream.missing_from(now, gap, now + patience, origin));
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
    pub fn publish(&mut self, now: Timestamp, parcel: Parcel<M>, out: &mut Vec<Effect<M>>) {
        self.cache.put(now, parcel.clone());
        if let Some(own) = self.stream(now, parcel.stream) {
            own.arrived(&parcel, parcel.number);
            own.heard = now;
        }
        self.spread(now, &[], &parcel, out);
        self.timers.set_by(Timer::Repeat, now + self.config.repeat_interval);
    }

    /// Records activity from `peer`. Returns `false` if it is not a neighbour.
    fn hear(&mut self, now: Timestamp, peer: &NodeId) -> bool {
        self.links.get_mut(peer).map(|link| link.heard = now).is_some()
    }

    /// Returns the state for `id`, resetting it if the publisher has restarted its numbering. Returns `None`
    /// for a superseded stream.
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
        let quietest = self.streams.iter().min_by_key(|(_, stream)| stream.heard).map(|(id, _)| *id);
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

    /// Returns whether another stream may be created from an announcement alone.
    pub(super) fn has_room_for_unborn(&self) -> bool {
        self.streams.values().filter(|stream| stream.seen.is_none()).count() < UNBORN_MAX
    }

    /// Buffers a message and delivers all that are in order. Delivery of a new stream is delayed by
    /// `opening`.
    fn put_in_order(
        &mut self,
        now: Timestamp,
        parcel: Parcel<M>,
        opening: Duration,
        out: &mut Vec<Effect<M>>,
    ) {
        let origin = parcel.stream.origin;
        let Some(stream) = self.streams.get_mut(&origin) else { return };
        stream.reorder.put(parcel);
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
        while let Some(parcel) = stream.reorder.take() {
            out.push(Effect::Deliver(parcel));
        }
        let floor = stream.reorder.floor();
        if stream.missing.first_key_value().is_some_and(|(first, _)| *first < floor) {
            stream.missing = stream.missing.split_off(&floor);
        }
    }

    /// Sends a control message, and postpones the link's next keep-alive.
    pub(super) fn tell(&mut self, now: Timestamp, to: Contact, word: Word, out: &mut Vec<Effect<M>>) {
        if let Some(link) = self.links.get_mut(&to.id) {
            link.told = now;
        }
        out.push(Effect::Tell { to, word });
    }
}
