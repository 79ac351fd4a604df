//! The simulation state and its event loop.

mod dialling;
mod directory;
mod event;
mod exchange;
mod liars;
mod lifecycle;
mod membership;
mod options;

use std::collections::{BTreeMap, HashMap};
use std::fmt::Debug;
use std::hash::{BuildHasherDefault, DefaultHasher, Hash};
use std::time::Duration;

use macula_dht::kademlia::{DhtMetrics, Done, Now, Op};
use macula_membership::{Queue, SwimMetrics};
use macula_proto::{NodeId, Timestamp, UnixMillis};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

pub use directory::DirectoryFaults;
pub(crate) use event::Event;
use event::Parcel;
pub use liars::Lies;
pub use options::{Layers, Options};

use crate::invariant::{Invariant, Violation, World};
use crate::network::{Network, RelayTraffic, SiteTraffic};
use crate::node::{Layer, SimNode};
use crate::queue::EventQueue;
use crate::trace::{Trace, digest};
use crate::{Figures, NodeIndex, NodeStatus, Observation, TraceHash};
use exchange::{Exchange, ExchangeId};

/// Wall clock at the start of every run (14 November 2023), fixed for reproducibility.
const UNIX_START: UnixMillis = UnixMillis(1_700_000_000_000);

/// Timer resolution, matching the real driver.
const TICK: Duration = Duration::from_millis(1);

/// Interval between scans for idle links.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of recorded violations, since one failure usually repeats many times.
const VIOLATIONS_MAX: usize = 32;

/// A deterministic simulation of a mesh.
///
/// Create it with [`new`](Self::new), then [`add`](Self::add) and [`start`](Self::start) nodes. Alternate
/// between [`run_for`](Self::run_for) and actions such as [`crash`](Self::crash), and call
/// [`finish`](Self::finish) for the final checks.
pub struct Simulation {
    options: Options,
    seed: u64,
    now: Timestamp,
    queue: EventQueue<Event>,
    network: Network,
    nodes: Vec<SimNode>,
    /// Uses a fixed hasher for determinism.
    index: HashMap<NodeId, NodeIndex, BuildHasherDefault<DefaultHasher>>,
    exchanges: BTreeMap<ExchangeId, Exchange>,
    done: BTreeMap<(NodeIndex, Op), Done>,
    rng: StdRng,
    trace: Trace,
    figures: Figures,
    links_max: usize,
    inbox_max: usize,
    observations: Option<Vec<Observation>>,
    invariants: Vec<Box<dyn Invariant>>,
    violations: Vec<Violation>,
    swim_metrics: SwimMetrics,
    dht_metrics: DhtMetrics,
    last_number: u64,
}

impl Simulation {
    /// Creates an empty simulation with all invariants enabled.
    pub fn new(options: Options, seed: u64) -> Self {
        let mut simulation = Self {
            network: Network::new(options.faults.clone(), seed ^ 0x6e65_7477_6f72_6b00)
                .with_relays(options.relays),
            options,
            seed,
            now: Timestamp::ZERO,
            queue: EventQueue::new(),
            nodes: Vec::new(),
            index: HashMap::default(),
            exchanges: BTreeMap::new(),
            done: BTreeMap::new(),
            rng: StdRng::seed_from_u64(seed),
            trace: Trace::default(),
            figures: Figures::default(),
            links_max: 0,
            inbox_max: 0,
            observations: None,
            invariants: crate::invariant::all(),
            violations: Vec::new(),
            swim_metrics: SwimMetrics::default(),
            dht_metrics: DhtMetrics::default(),
            last_number: 0,
        };
        simulation.queue.push(Timestamp::ZERO + SWEEP_INTERVAL, Event::Sweep);
        for partition in simulation.options.faults.partitions.clone() {
            simulation.schedule_partition(partition);
        }
        simulation
    }

    /// Returns the current simulated time.
    pub const fn now(&self) -> Timestamp {
        self.now
    }

    /// Returns the simulation's options.
    pub const fn options(&self) -> &Options {
        &self.options
    }

    /// Returns all nodes in index order, including stopped ones.
    pub fn nodes(&self) -> &[SimNode] {
        &self.nodes
    }

    /// Returns the indices of the running and paused nodes.
    pub fn living(&self) -> Vec<NodeIndex> {
        let numbers = NodeIndex::each(0..self.nodes.len() as u32);
        numbers.filter(|node| self.nodes[node.as_usize()].is_member()).collect()
    }

    /// Returns the current counters.
    pub fn figures(&self) -> Figures {
        Figures { time: self.now.since_start(), ..self.figures }
    }

    /// Returns the highest number of links that any node has had.
    pub const fn links_max(&self) -> usize {
        self.links_max
    }

    /// Returns the current number of links of `node`.
    pub(crate) fn links_of(&self, node: NodeIndex) -> usize {
        self.network.degree(node)
    }

    /// Returns the traffic at each relay since the previous call.
    pub(crate) fn take_relay_traffic(&mut self) -> Vec<RelayTraffic> {
        self.network.take_traffic()
    }

    /// Returns the traffic of the private nodes since the previous call.
    pub(crate) fn take_site_traffic(&mut self) -> SiteTraffic {
        self.network.take_site_traffic()
    }

    /// Returns the peak queue length of any paused or starved node.
    pub const fn inbox_max(&self) -> usize {
        self.inbox_max
    }

    /// Returns the hash of all events so far, which depends only on the options, seed and actions.
    pub fn trace_hash(&self) -> TraceHash {
        self.trace.hash()
    }

    /// Returns the number of events handled.
    pub const fn events(&self) -> u64 {
        self.trace.events()
    }

    /// Returns the violations so far, limited to the first 32.
    pub fn violations(&self) -> &[Violation] {
        &self.violations
    }

    /// Starts recording membership events for [`observations`](Self::observations).
    pub fn record_observations(&mut self) {
        self.observations.get_or_insert_default();
    }

    /// Returns the recorded membership events.
    pub fn observations(&self) -> &[Observation] {
        self.observations.as_deref().unwrap_or_default()
    }

    /// Returns the seeded generator for a scenario's random choices.
    pub const fn rng(&mut self) -> &mut StdRng {
        &mut self.rng
    }

    /// Advances simulated time by `span`.
    pub fn run_for(&mut self, span: Duration) {
        let end = self.now + span;
        while let Some((at, event)) = self.queue.pop(end) {
            self.now = at;
            self.handle(event);
        }
        self.now = end;
    }

    /// Advances time in increments of `step` until `is_over` holds. Returns the elapsed time, or `None` if
    /// `span` passes first.
    pub fn run_until(
        &mut self,
        step: Duration,
        span: Duration,
        mut is_over: impl FnMut(&Self) -> bool,
    ) -> Option<Duration> {
        let start = self.now;
        while self.now - start <= span {
            if is_over(self) {
                return Some(self.now - start);
            }
            self.run_for(step);
        }
        None
    }

    /// Returns whether every member list has the expected length and no suspects. This is a cheap
    /// approximation of the full comparison in [`finish`](Self::finish).
    pub fn is_settled(&self) -> bool {
        let living = self.nodes.iter().filter(|node| node.is_member()).count();
        let machines = self.nodes.iter().filter_map(SimNode::membership);
        machines.into_iter().all(|machine| machine.members_len() == living && machine.suspects_len() == 0)
    }

    /// Runs the end-of-run checks and returns all recorded violations.
    pub fn finish(&mut self) -> Vec<Violation> {
        self.check(|invariant, world| invariant.at_end(world));
        self.violations.clone()
    }

    /// Records a violation of a scenario-specific check.
    pub fn violate(&mut self, rule: &'static str, what: String) {
        if self.violations.len() < VIOLATIONS_MAX {
            self.violations.push(Violation { rule, at: self.now, what });
        }
    }

    fn check(&mut self, ask: impl Fn(&mut dyn Invariant, &World<'_>) -> Result<(), String>) {
        let mut invariants = std::mem::take(&mut self.invariants);
        let world = World {
            now: self.now,
            nodes: &self.nodes,
            partitions: &self.network.faults().partitions,
            grace: self.options.grace(self.nodes.len()),
            forget_after: self.options.swim.forget_after,
        };
        let broken: Vec<_> = invariants
            .iter_mut()
            .filter_map(|invariant| Some((invariant.name(), ask(invariant.as_mut(), &world).err()?)))
            .collect();
        self.invariants = invariants;
        for (rule, what) in broken {
            self.violate(rule, what);
        }
    }

    fn check_queues(&mut self, node: NodeIndex, queues: &[Queue]) {
        for at in 0..self.invariants.len() {
            let invariant = &mut self.invariants[at];
            if let Err(what) = invariant.on_queues(node, queues) {
                let rule = invariant.name();
                self.violate(rule, what);
            }
        }
    }

    fn handle(&mut self, event: Event) {
        if let Some(to) = event.recipient() {
            let node = &mut self.nodes[to.as_usize()];
            let is_timer = matches!(event, Event::Timer { .. });
            match node.status {
                // Timers are re-armed on resume.
                NodeStatus::Paused if is_timer => return,
                NodeStatus::Paused => return self.defer(to, event),
                NodeStatus::Running if node.starved && !is_timer => return self.defer(to, event),
                NodeStatus::Down | NodeStatus::Departed => return,
                NodeStatus::Running => {}
            }
        }
        self.dispatch(event);
    }

    /// Queues an event for a paused or starved node, or drops it if the queue is full.
    fn defer(&mut self, node: NodeIndex, event: Event) {
        let inbox = &mut self.nodes[node.as_usize()].inbox;
        if inbox.len() >= self.options.swim.queue_max {
            self.figures.inputs_dropped += 1;
            return;
        }
        inbox.push_back(event);
        self.inbox_max = self.inbox_max.max(inbox.len());
    }

    fn dispatch(&mut self, event: Event) {
        match event {
            Event::Timer { node, generation, layer, due } => self.on_timer(node, generation, layer, due),
            Event::Packet { from, to, parcel } => self.on_packet(from, to, &parcel),
            Event::Dialled { from, generation, to, purpose } => {
                self.on_dialled(from, generation, to, purpose);
            }
            Event::DialFailed { from, generation, to, purpose } => {
                self.on_dial_failed(from, generation, to, purpose);
            }
            Event::LinkGone { node, generation, peer } => self.on_link_gone(node, generation, peer),
            Event::Silence { partition } => self.on_silence(&partition),
            Event::Step { exchange, to, parcels } => self.on_step(exchange, to, parcels),
            Event::ExchangeRefused { exchange, .. } => self.on_exchange_refused(exchange),
            Event::ExchangeTimeout { exchange } => self.on_exchange_timeout(exchange),
            Event::JoinAgain { from, generation, join } => self.on_join_again(from, generation, join),
            Event::Request { from, generation, to, id, parcel } => {
                self.on_request(from, generation, to, id, parcel);
            }
            Event::Response { to, generation, id, parcel } => self.on_response(to, generation, id, parcel),
            Event::RequestTimeout { node, generation, id } => self.on_request_timeout(node, generation, id),
            Event::Lie { node, generation } => self.on_lie(node, generation),
            Event::Sweep => self.on_sweep(),
        }
    }

    fn on_timer(&mut self, node: NodeIndex, generation: u32, layer: Layer, due: Timestamp) {
        let state = &mut self.nodes[node.as_usize()];
        if state.generation != generation || state.timers[layer as usize] != Some(due) {
            return;
        }
        state.timers[layer as usize] = None;
        self.trace.fold(self.now, node, 1, layer as u64);
        match layer {
            Layer::Membership => self.swim_turn(node, |machine, now, out| {
                if machine.deadline() <= now {
                    machine.on_timeout(now, out);
                }
            }),
            Layer::Directory => self.directory_turn(node, |machine, now, out| {
                if machine.deadline().is_some_and(|at| at <= now.at) {
                    machine.on_timeout(now, out);
                }
            }),
        }
        self.arm(node, layer, self.now + TICK);
    }

    /// Schedules the layer's next timer, unless one is already due at that time or earlier.
    fn arm(&mut self, node: NodeIndex, layer: Layer, not_before: Timestamp) {
        let state = &mut self.nodes[node.as_usize()];
        if state.status != NodeStatus::Running {
            return;
        }
        let deadline = match layer {
            Layer::Membership => state.swim.as_ref().map(macula_membership::Machine::deadline),
            Layer::Directory => state.directory.as_ref().and_then(macula_dht::kademlia::Node::deadline),
        };
        let Some(due) = deadline.and_then(|due| whole_tick(state.moment(due))) else { return };
        let due = due.max(not_before);
        let timer = &mut state.timers[layer as usize];
        if timer.is_none_or(|set| due < set) {
            *timer = Some(due);
            self.queue.push(due, Event::Timer { node, generation: state.generation, layer, due });
        }
    }

    /// Wraps a message for transit. With [`Options::through_codec`], also checks that it round-trips via
    /// `through` and encodes to exactly `bytes` bytes.
    fn pack<M: Debug + Hash + PartialEq>(
        &mut self,
        mut message: M,
        bytes: usize,
        through: impl FnOnce(&M) -> Option<(usize, M)>,
    ) -> Option<Parcel<M>> {
        if self.options.through_codec {
            match through(&message) {
                Some((taken, decoded)) if taken == bytes && decoded == message => message = decoded,
                other => {
                    self.violate("codec", format!("{message:?} of {bytes} bytes was decoded as {other:?}"));
                    return None;
                }
            }
        }
        Some(Parcel { digest: digest(&message), bytes: bytes as u64, message })
    }

    /// Returns the monotonic and wall-clock time as seen by `node`.
    fn clocks(&self, node: NodeIndex) -> Now {
        let node = &self.nodes[node.as_usize()];
        let at = node.clock(self.now);
        let passed = at.since_start().as_millis() as u64;
        let back = node.clock_back_ms;
        Now { at, unix: UnixMillis((UNIX_START.0 + passed).saturating_sub(back)) }
    }

    fn number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }
}

impl Debug for Simulation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Simulation")
            .field("seed", &self.seed)
            .field("now", &self.now)
            .field("nodes", &self.nodes.len())
            .finish_non_exhaustive()
    }
}

/// Rounds up to the next tick. Returns `None` for deadlines that stand for "never".
fn whole_tick(at: Timestamp) -> Option<Timestamp> {
    const FOREVER: Duration = Duration::from_secs(1 << 40);
    let passed = at.since_start();
    let ticks = passed.as_nanos().div_ceil(TICK.as_nanos());
    (passed < FOREVER).then(|| Timestamp::from_start(Duration::from_millis(ticks as u64)))
}

#[cfg(test)]
#[path = "simulation_test.rs"]
mod tests;
