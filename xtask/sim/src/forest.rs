//! Simulates the broadcast tree of one topic over a lossy network.
//!
//! With retransmission enabled, links behave like QUIC streams, including head-of-line blocking. Without it,
//! lost messages are gone for good, as if links broke constantly.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::{Contact, NodeId, Timestamp};
use macula_pubsub::tree::{Body, ControlMessage, Effect, Gossip, StreamId, Tree, TreeConfig, TreeMetrics};
use rand::rngs::StdRng;
use rand::seq::index;
use rand::{RngExt as _, SeedableRng as _};

use crate::queue::EventQueue;
use crate::trace::{Trace, TraceHash};
use crate::{NodeIndex, Violation};

/// Range of the one-way latency, which is fixed for each pair of nodes.
const LATENCY_MIN_MICROS: u64 = 2_000;
const LATENCY_MAX_MICROS: u64 = 40_000;

/// Maximum additional latency per message.
const JITTER_MICROS: u64 = 3_000;

/// Delay caused by one retransmission.
const RETRANSMIT_DELAY: Duration = Duration::from_millis(200);

/// Number of peers that a subscriber learns from one directory lookup.
const PEERS_PER_LOOKUP: usize = 8;

/// Interval at which subscribers join.
const JOIN_INTERVAL: Duration = Duration::from_millis(2);

/// Interval between directory lookups of a subscriber without links.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum delay until membership reports a death to the node's neighbours.
const DEATH_KNOWN_AFTER: Duration = Duration::from_secs(8);

/// A published message, which only carries its send time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Note {
    sent: Timestamp,
}

impl Body for Note {
    fn bytes(&self) -> usize {
        64
    }
}

/// Network and tree configuration.
#[derive(Clone, Debug)]
pub(crate) struct ForestOptions {
    pub(crate) nodes: u32,
    /// Number of nodes listed in the directory, counted from the first. The rest are only reachable through
    /// the tree.
    pub(crate) named: u32,
    pub(crate) seed: u64,
    /// Probability that a control or data message is lost.
    pub(crate) loss: f64,
    /// Whether lost messages are retransmitted.
    pub(crate) retransmits: bool,
    pub(crate) tree: TreeConfig,
}

/// Results of a run.
#[derive(Clone, Debug, Default)]
pub(crate) struct Measured {
    /// Messages published.
    pub(crate) published: u64,
    /// Copies delivered to subscribers other than the publisher.
    pub(crate) delivered: u64,
    /// Number of deliveries expected.
    pub(crate) expected: u64,
    /// Hop count of each delivery.
    pub(crate) hops: Vec<u32>,
    pub(crate) latencies: Vec<Duration>,
    /// Duplicate copies received.
    pub(crate) redundant: u64,
    /// Copies sent by each node.
    pub(crate) uplinks: Vec<u64>,
    /// Control messages sent.
    pub(crate) control_messages: u64,
    /// Messages that had to be requested explicitly, summed over all nodes.
    pub(crate) wanted: u64,
    pub(crate) grafts: u64,
    pub(crate) links_max: usize,
}

enum Event {
    Word { to: NodeIndex, from: NodeIndex, word: ControlMessage },
    Copy { to: NodeIndex, from: NodeIndex, parcel: Gossip<Note> },
    Timer { node: NodeIndex, at: Timestamp },
    Death { of: NodeIndex, to: NodeIndex },
    LookUp { by: NodeIndex },
}

struct Subscriber {
    tree: Tree<Note>,
    metrics: TreeMetrics,
    alive: bool,
    wakes: Option<Timestamp>,
    published: u64,
    sent: u64,
    /// The next number expected from each publisher.
    next: BTreeMap<NodeId, u64>,
}

/// All subscribers of one topic.
pub(crate) struct Forest {
    options: ForestOptions,
    now: Timestamp,
    queue: EventQueue<Event>,
    rng: StdRng,
    nodes: Vec<Subscriber>,
    /// Latest scheduled arrival for each sender and receiver, which keeps links in order.
    arrivals: BTreeMap<(NodeIndex, NodeIndex), Timestamp>,
    trace: Trace,
    measured: Measured,
    violations: Vec<Violation>,
}

impl Forest {
    /// Creates the subscribers one at a time, each seeded with a few peers from the directory.
    pub(crate) fn new(options: ForestOptions) -> Self {
        let mut forest = Self {
            now: Timestamp::ZERO,
            queue: EventQueue::new(),
            rng: StdRng::seed_from_u64(options.seed),
            nodes: Vec::new(),
            arrivals: BTreeMap::new(),
            trace: Trace::default(),
            measured: Measured::default(),
            violations: Vec::new(),
            options,
        };
        for number in 0..forest.options.nodes {
            let metrics = TreeMetrics::default();
            let config = forest.options.tree.clone();
            let seed = forest.rng.random();
            let tree = Tree::new(forest.now, contact(NodeIndex(number)), config, metrics.clone(), seed);
            let wakes = None;
            let next = BTreeMap::new();
            forest.nodes.push(Subscriber { tree, metrics, alive: true, wakes, published: 0, sent: 0, next });
            forest.discover_peers(NodeIndex(number));
            forest.run_for(JOIN_INTERVAL);
        }
        forest
    }

    /// Simulates a directory lookup by giving `node` a random sample of the listed subscribers.
    fn discover_peers(&mut self, node: NodeIndex) {
        let named = self.nodes.len().min(self.options.named as usize);
        let peers = index::sample(&mut self.rng, named, PEERS_PER_LOOKUP.min(named));
        let peers = peers.into_iter().map(|other| contact(NodeIndex(other as u32))).collect();
        self.nodes[node.as_usize()].tree.learn(self.now, peers);
        self.wake(node);
    }

    pub(crate) fn rng(&mut self) -> &mut StdRng {
        &mut self.rng
    }

    pub(crate) fn living(&self) -> Vec<NodeIndex> {
        let living = self.nodes.iter().enumerate().filter(|(_, node)| node.alive);
        living.map(|(index, _)| NodeIndex(index as u32)).collect()
    }

    pub(crate) fn now(&self) -> Timestamp {
        self.now
    }

    pub(crate) fn events(&self) -> u64 {
        self.trace.events()
    }

    pub(crate) fn trace_hash(&self) -> TraceHash {
        self.trace.hash()
    }

    pub(crate) fn violate(&mut self, rule: &'static str, what: String) {
        self.violations.push(Violation { at: self.now, rule, what });
    }

    /// Advances simulated time by `span`.
    pub(crate) fn run_for(&mut self, span: Duration) {
        let until = self.now + span;
        while let Some((at, event)) = self.queue.pop(until) {
            self.now = at;
            self.handle(event);
        }
        self.now = until;
    }

    /// Publishes one message from the subscriber `by`.
    pub(crate) fn publish(&mut self, by: NodeIndex) {
        let now = self.now;
        let node = &mut self.nodes[by.as_usize()];
        node.published += 1;
        let parcel = Gossip {
            stream: StreamId { origin: id(by), run: 1 },
            number: node.published,
            since: node.published.saturating_sub(50).max(1),
            continued: false,
            hops: 0,
            answer: false,
            body: Note { sent: now },
        };
        let mut out = Vec::new();
        node.tree.publish(now, parcel, &mut out);
        self.measured.published += 1;
        self.measured.expected += self.living().len() as u64 - 1;
        self.execute(by, out);
    }

    /// Crashes `node`. Later messages are not expected to reach it.
    pub(crate) fn kill(&mut self, node: NodeIndex) {
        self.nodes[node.as_usize()].alive = false;
        let linked: Vec<NodeIndex> = self
            .living()
            .into_iter()
            .filter(|other| {
                self.nodes[other.as_usize()].tree.links().iter().any(|link| link.peer == id(node))
            })
            .collect();
        for to in linked {
            let after = self.rng.random_range(DEATH_KNOWN_AFTER / 4..DEATH_KNOWN_AFTER);
            self.queue.push(self.now + after, Event::Death { of: node, to });
        }
    }

    /// Discards the hop counts and latencies recorded while the tree was still forming.
    pub(crate) fn reset_path_stats(&mut self) {
        self.measured.hops.clear();
        self.measured.latencies.clear();
    }

    /// Ends the run and returns its measurements and violations.
    pub(crate) fn finish(mut self) -> (Measured, Vec<Violation>) {
        let mut measured = std::mem::take(&mut self.measured);
        for node in &self.nodes {
            measured.redundant += node.metrics.duplicates.get();
            measured.wanted += node.metrics.wanted.get();
            measured.grafts += node.metrics.grafts.get();
            measured.uplinks.push(node.sent);
            measured.links_max = measured.links_max.max(node.tree.links().len());
        }
        (measured, self.violations)
    }

    /// Returns the number of published messages that `node` has not received.
    pub(crate) fn lacks(&self, node: NodeIndex) -> u64 {
        let receiver = &self.nodes[node.as_usize()];
        let others = self.nodes.iter().enumerate().filter(|(index, _)| *index != node.as_usize());
        let lacks = others.map(|(index, publisher)| {
            let next = receiver.next.get(&id(NodeIndex(index as u32))).copied().unwrap_or(1);
            (publisher.published + 1).saturating_sub(next)
        });
        lacks.sum()
    }

    fn handle(&mut self, event: Event) {
        let now = self.now;
        let mut out = Vec::new();
        let (to, kind, what) = match &event {
            Event::Word { to, from, .. } => (*to, 1, u64::from(from.0)),
            Event::Copy { to, parcel, .. } => (*to, 2, parcel.number),
            Event::Timer { node, .. } => (*node, 3, 0),
            Event::Death { of, to } => (*to, 4, u64::from(of.0)),
            Event::LookUp { by } => (*by, 5, 0),
        };
        let node = &mut self.nodes[to.as_usize()];
        if !node.alive {
            return;
        }
        match event {
            Event::Word { from, word, .. } => node.tree.on_control(now, &contact(from), word, &mut out),
            Event::Copy { from, parcel, .. } => node.tree.on_gossip(now, id(from), parcel, &mut out),
            Event::Timer { at, .. } => {
                if node.wakes != Some(at) {
                    return;
                }
                node.wakes = None;
                node.tree.on_timeout(now, &mut out);
            }
            Event::Death { of, .. } => node.tree.on_lost(now, &id(of)),
            Event::LookUp { by } => self.discover_peers(by),
        }
        self.trace.fold(now, to, kind, what);
        self.execute(to, out);
    }

    fn execute(&mut self, from: NodeIndex, effects: Vec<Effect<Note>>) {
        for effect in effects {
            match effect {
                Effect::Tell { to, word } => {
                    self.measured.control_messages += 1;
                    let to = index_of(&to.id);
                    self.send(from, to, Event::Word { to, from, word });
                }
                Effect::Push { to, parcel } => {
                    for to in to.iter().map(index_of) {
                        self.nodes[from.as_usize()].sent += 1;
                        self.send(from, to, Event::Copy { to, from, parcel: parcel.clone() });
                    }
                }
                Effect::Deliver(parcel) => self.deliver(from, &parcel),
                Effect::Alone => self.queue.push(self.now + LOOKUP_INTERVAL, Event::LookUp { by: from }),
            }
        }
        self.wake(from);
    }

    fn send(&mut self, from: NodeIndex, to: NodeIndex, event: Event) {
        let mut lost = Duration::ZERO;
        while self.rng.random_bool(self.options.loss) {
            if !self.options.retransmits {
                return;
            }
            lost += RETRANSMIT_DELAY;
        }
        // Seed by pair, so that its base latency is constant.
        let pair = u64::from(from.0.min(to.0)) << 32 | u64::from(from.0.max(to.0));
        let mut of_pair = StdRng::seed_from_u64(pair ^ self.options.seed);
        let latency = of_pair.random_range(LATENCY_MIN_MICROS..LATENCY_MAX_MICROS);
        let jitter = self.rng.random_range(0..=JITTER_MICROS);
        let mut at = self.now + lost + Duration::from_micros(latency + jitter);
        if self.options.retransmits {
            let last = self.arrivals.entry((from, to)).or_insert(at);
            at = at.max(*last);
            *last = at;
        }
        self.queue.push(at, event);
    }

    fn deliver(&mut self, to: NodeIndex, parcel: &Gossip<Note>) {
        let node = &mut self.nodes[to.as_usize()];
        let next = node.next.entry(parcel.stream.origin).or_insert(1);
        if parcel.number != *next {
            let what = format!("{to} received message {} but expected {next}", parcel.number);
            self.violations.push(Violation { at: self.now, rule: "order", what });
        }
        *next = (parcel.number + 1).max(*next);
        self.measured.delivered += 1;
        self.measured.hops.push(parcel.hops);
        self.measured.latencies.push(self.now.since(parcel.body.sent));
    }

    fn wake(&mut self, node: NodeIndex) {
        let state = &mut self.nodes[node.as_usize()];
        let deadline = state.tree.deadline();
        if let Some(at) = deadline
            && state.wakes.is_none_or(|wakes| at < wakes)
        {
            state.wakes = Some(at);
            self.queue.push(at.max(self.now), Event::Timer { node, at });
        }
    }
}

fn id(node: NodeIndex) -> NodeId {
    let mut bytes = [0; 32];
    // Scramble the prefix, so that id order is unrelated to index order.
    bytes[..4].copy_from_slice(&node.0.wrapping_mul(0x9e37_79b1).to_be_bytes());
    bytes[28..].copy_from_slice(&node.0.to_be_bytes());
    NodeId::from_bytes(bytes)
}

fn index_of(id: &NodeId) -> NodeIndex {
    let bytes = id.as_bytes();
    NodeIndex(u32::from_be_bytes([bytes[28], bytes[29], bytes[30], bytes[31]]))
}

fn contact(node: NodeIndex) -> Contact {
    Contact { id: id(node), addrs: Vec::new() }
}
