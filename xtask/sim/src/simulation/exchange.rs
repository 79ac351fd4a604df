//! Member list exchanges over a stream, mirroring the real membership driver.
//!
//! ```text
//!   initiator                 responder
//!     │── Buckets ───────────────▶│  refused if too many exchanges are in progress
//!     │◀─────────────── Digest * ─│
//!     │── Exchange * ────────────▶│
//!     │◀─────────────── Supply * ─│
//! ```

use std::time::Duration;

use macula_membership::{AssumedMembers, Machine, SyncMessage};

use super::Simulation;
use super::event::{DialPurpose, Event, Parcel};
use crate::{NodeIndex, NodeStatus};

/// Maximum number of attempts to join through a busy seed.
const JOIN_ATTEMPTS: u32 = 5;

/// A node syncs with one seed at a time, but proceeds to the next after this delay.
const JOIN_TURN: Duration = Duration::from_secs(1);

/// Interval at which a queued join checks whether it may start.
const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Delay before the first retry, which doubles on each further attempt.
const JOIN_PAUSE: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ExchangeId(u64);

/// An attempt to join through a seed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Join {
    attempts: u32,
    seed: Option<NodeIndex>,
}

/// An exchange in progress.
#[derive(Debug)]
pub(crate) struct Exchange {
    initiator: NodeIndex,
    initiator_generation: u32,
    responder: NodeIndex,
    responder_generation: u32,
    /// Whether the exchange counts towards the responder's concurrency limit.
    inbound_syncs: bool,
    join: Option<Join>,
    assumed: AssumedMembers,
}

impl Simulation {
    pub(super) fn begin_exchange(&mut self, initiator: NodeIndex, responder: NodeIndex, join: Option<Join>) {
        let generation = |node: NodeIndex| self.nodes[node.as_usize()].generation;
        let initiator_generation = generation(initiator);
        let responder_generation = generation(responder);
        let join = join.map(|join| Join { seed: Some(responder), ..join });
        if let Some(join) = join
            && self.nodes[initiator.as_usize()].joining.is_some_and(|since| self.now - since < JOIN_TURN)
        {
            let at = self.now + JOIN_POLL_INTERVAL;
            self.queue.push(at, Event::JoinAgain { from: initiator, generation: initiator_generation, join });
            return;
        }
        self.figures.exchanges += 1;
        let id = ExchangeId(self.number());
        if join.is_some() {
            self.nodes[initiator.as_usize()].joining = Some(self.now);
        }
        let (first, assumed) = self.nodes[initiator.as_usize()].swim.as_ref().map(Machine::open_sync).unzip();
        let exchange = Exchange {
            initiator,
            initiator_generation,
            responder,
            responder_generation,
            inbound_syncs: false,
            join,
            assumed: assumed.unwrap_or_default(),
        };
        self.exchanges.insert(id, exchange);
        self.queue.push(self.now + self.options.swim.stream_timeout, Event::ExchangeTimeout { exchange: id });
        if !self.network.is_live(initiator, responder) {
            self.on_unknown_link(initiator, responder);
        }
        self.send_step(id, initiator, responder, first.into_iter().collect());
    }

    /// Sends the messages of one step. If they are undeliverable, the exchange times out.
    fn send_step(&mut self, id: ExchangeId, from: NodeIndex, to: NodeIndex, messages: Vec<SyncMessage>) {
        let parcels: Vec<_> = messages.into_iter().filter_map(|message| self.pack_sync(message)).collect();
        let bytes: u64 = parcels.iter().map(|parcel| parcel.bytes).sum();
        self.figures.exchange_bytes += bytes;
        self.network.count(self.now, from, to, bytes);
        if self.network.is_live(from, to) && self.network.is_open(self.now, from, to) {
            let at = self.now + self.network.stream_delay(self.now, from, to);
            self.queue.push(at, Event::Step { exchange: id, to, parcels });
        }
    }

    fn pack_sync(&mut self, message: SyncMessage) -> Option<Parcel<SyncMessage>> {
        let bytes = message.wire_len();
        self.pack(message, bytes, |message| {
            let frame = message.to_frame().ok()?;
            let decoded = SyncMessage::from_frame(&frame).ok().filter(|decoded| decoded.refused == 0)?;
            Some((frame.wire_len(), decoded.message))
        })
    }

    pub(super) fn on_step(&mut self, id: ExchangeId, to: NodeIndex, parcels: Vec<Parcel<SyncMessage>>) {
        let Some(exchange) = self.exchanges.get_mut(&id) else { return };
        let generation = |node: NodeIndex| self.nodes[node.as_usize()].generation;
        let stale = generation(exchange.initiator) != exchange.initiator_generation
            || generation(exchange.responder) != exchange.responder_generation;
        if stale {
            return;
        }
        let from = if to == exchange.initiator { exchange.responder } else { exchange.initiator };
        let is_first =
            matches!(parcels.first(), Some(parcel) if matches!(parcel.message, SyncMessage::Buckets(_)));
        if is_first {
            let node = &mut self.nodes[to.as_usize()];
            if node.inbound_syncs >= self.options.swim.syncs_max {
                let at = self.now + self.network.stream_delay(self.now, to, from);
                self.queue.push(at, Event::ExchangeRefused { exchange: id, to: from });
                return;
            }
            node.inbound_syncs += 1;
            exchange.inbound_syncs = true;
        }
        let is_last =
            matches!(parcels.last(), Some(parcel) if matches!(parcel.message, SyncMessage::Supply { .. }));
        parcels.iter().for_each(|parcel| exchange.assumed.on_reply(&parcel.message));
        let confirmed = is_last.then(|| std::mem::take(&mut exchange.assumed));
        let replies = self.read_step(from, to, &parcels);
        if let Some(confirmed) = confirmed {
            let peer = self.nodes[from.as_usize()].id();
            self.swim_turn(to, |machine, now, out| machine.close_sync(now, peer, confirmed, out));
            self.end_exchange(id, true);
        } else {
            self.send_step(id, to, from, replies);
        }
    }

    fn read_step(
        &mut self,
        from: NodeIndex,
        to: NodeIndex,
        parcels: &[Parcel<SyncMessage>],
    ) -> Vec<SyncMessage> {
        let sender = self.nodes[from.as_usize()].id();
        let mut replies = Vec::new();
        for parcel in parcels {
            self.trace.fold(self.now, to, 6, parcel.digest);
            let replies = &mut replies;
            self.swim_turn(to, |machine, now, out| {
                machine.on_sync(now, sender, &parcel.message, replies, out);
            });
        }
        replies
    }

    pub(super) fn on_exchange_refused(&mut self, id: ExchangeId) {
        let Some(exchange) = self.exchanges.get(&id) else { return };
        let from = exchange.initiator;
        let generation = exchange.initiator_generation;
        let join = exchange.join;
        self.end_exchange(id, false);
        if let Some(mut join) = join {
            join.attempts += 1;
            let at = self.now + JOIN_PAUSE * 2u32.pow(join.attempts - 1);
            if join.attempts < JOIN_ATTEMPTS {
                self.queue.push(at, Event::JoinAgain { from, generation, join });
            }
        }
    }

    pub(super) fn on_join_again(&mut self, from: NodeIndex, generation: u32, join: Join) {
        if self.nodes[from.as_usize()].generation == generation
            && let Some(seed) = join.seed
        {
            self.connect(from, seed, DialPurpose::Join(join));
        }
    }

    pub(super) fn on_exchange_timeout(&mut self, id: ExchangeId) {
        let Some(exchange) = self.exchanges.get(&id) else { return };
        if self.nodes[exchange.initiator.as_usize()].status == NodeStatus::Paused {
            // A paused node's timer only fires after it resumes.
            self.queue.push(self.now + Duration::from_secs(1), Event::ExchangeTimeout { exchange: id });
        } else {
            self.end_exchange(id, false);
        }
    }

    /// Cleans up an exchange that has completed, been refused or timed out.
    fn end_exchange(&mut self, id: ExchangeId, done: bool) {
        let Some(exchange) = self.exchanges.remove(&id) else { return };
        self.figures.exchanges_failed += u64::from(!done);
        let responder = &mut self.nodes[exchange.responder.as_usize()];
        let peer = responder.id();
        if exchange.inbound_syncs && responder.generation == exchange.responder_generation {
            responder.inbound_syncs = responder.inbound_syncs.saturating_sub(1);
        }
        let initiator = &mut self.nodes[exchange.initiator.as_usize()];
        if exchange.join.is_some() && initiator.generation == exchange.initiator_generation {
            initiator.joining = None;
        }
        let is_alive =
            initiator.generation == exchange.initiator_generation && initiator.status != NodeStatus::Down;
        if exchange.join.is_none() && is_alive {
            self.swim_turn(exchange.initiator, |machine, _, _| machine.on_sync_end(peer, done));
        }
    }
}
