//! Actions that scenarios apply to nodes and to the network.

use std::net::Ipv4Addr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use macula_dht::kademlia::{Node as Directory, Op};
use macula_membership::{Machine, MachineParts, SyncMessage, TIERS_TAG, Tags, TagsError, Update};
use macula_proto::{AllowAll, NETWORK_TAG, NetworkInfo, UnixMillis};
use rand::{Rng as _, RngExt as _};

use super::Simulation;
use super::event::{DialPurpose, Event};
use super::exchange::Join;
use crate::faults::{Direction, Partition};
use crate::node::{Layer, SimNode};
use crate::signing::CheapVerifier;
use crate::{NodeIndex, NodeStatus};

impl Simulation {
    /// Adds a node that is not running yet. It will join through `seeds`.
    pub fn add(&mut self, seeds: &[NodeIndex]) -> NodeIndex {
        let index = NodeIndex(self.nodes.len() as u32);
        let mut node = SimNode::new(self.seed, index);
        node.seeds = seeds.to_vec();
        let drift = self.options.drift_ppm.min(999_999) as i32;
        if drift > 0 {
            node.drift_ppm = self.rng.random_range(-drift..=drift);
        }
        self.index.insert(node.id(), index);
        self.nodes.push(node);
        index
    }

    /// Starts or restarts a node with empty state and joins it through its seeds. Returns the DHT bootstrap
    /// operation, if there is one.
    pub fn start(&mut self, node: NodeIndex) -> Option<Op> {
        self.boot(node);
        self.join(node)
    }

    /// Starts nodes with complete member lists. This is much cheaper than joining, during which each node
    /// receives most members' updates several times.
    pub fn start_together(&mut self, nodes: &[NodeIndex]) {
        let mut statements = Vec::with_capacity(nodes.len());
        for node in nodes {
            self.boot(*node);
            statements.extend(self.own_statement(*node));
        }
        let all = SyncMessage::Supply { updates: statements, last: true };
        for node in nodes {
            let id = self.nodes[node.as_usize()].id();
            self.swim_turn(*node, |machine, now, out| machine.on_sync(now, id, &all, &mut Vec::new(), out));
        }
    }

    /// Returns the node's signed statement about itself.
    fn own_statement(&mut self, node: NodeIndex) -> Vec<Update> {
        let id = self.nodes[node.as_usize()].id();
        let question = SyncMessage::Exchange { updates: Vec::new(), wants: vec![id], last: true };
        let mut answers = Vec::new();
        self.swim_turn(node, |machine, now, out| machine.on_sync(now, id, &question, &mut answers, out));
        let supplied = answers.into_iter().filter_map(|answer| match answer {
            SyncMessage::Supply { updates, .. } => Some(updates),
            _ => None,
        });
        supplied.flatten().collect()
    }

    fn boot(&mut self, node: NodeIndex) {
        let now = self.clocks(node);
        let seeds = [self.rng.next_u64(), self.rng.next_u64()];
        let state = &mut self.nodes[node.as_usize()];
        state.wipe();
        state.generation += 1;
        state.status = NodeStatus::Running;
        if self.options.layers.membership() {
            let machine = Machine::new(self.parts(node, now.unix, seeds[0]), now.at);
            let state = &mut self.nodes[node.as_usize()];
            state.initial_incarnation = machine.local().incarnation;
            state.swim = Some(machine);
        }
        if self.options.layers.directory() {
            let state = &mut self.nodes[node.as_usize()];
            let signer = Arc::new(state.signer.clone());
            let verifier = Arc::new(CheapVerifier);
            let contact = state.contact.clone();
            let config = self.options.kademlia.clone();
            let metrics = self.dht_metrics.clone();
            let gate = Arc::new(AllowAll);
            let directory = Directory::new(now, contact, config, signer, verifier, gate, metrics, seeds[1]);
            state.directory = Some(directory);
        }
        if let Some(local) = self.nodes[node.as_usize()].swim.as_ref().map(Machine::local) {
            self.report_member(node, &local);
        }
        self.trace.fold(self.now, node, 10, seeds[0]);
        self.arm(node, Layer::Membership, self.now);
        self.arm(node, Layer::Directory, self.now);
    }

    /// Builds the inputs for a node's membership state machine.
    pub(super) fn parts(&self, node: NodeIndex, unix: UnixMillis, seed: u64) -> MachineParts {
        let state = &self.nodes[node.as_usize()];
        MachineParts {
            config: self.options.swim.clone(),
            contact: state.contact.clone(),
            tags: self.network_tags(node),
            incarnation_min: state.incarnation_min,
            signer: Arc::new(state.signer.clone()),
            verifier: Arc::new(CheapVerifier),
            metrics: self.swim_metrics.clone(),
            unix,
            seed,
        }
    }

    /// Returns the tags that describe a node's position. Each private node is a site with up to two relays.
    fn network_tags(&self, node: NodeIndex) -> Tags {
        let relays = self.options.relays;
        if relays == 0 {
            return Tags::new();
        }
        let mut network = NetworkInfo::from_tag("public relay");
        if !self.network.is_relay(node) {
            network = NetworkInfo::from_tag("private");
            network.site = Some(Ipv4Addr::from(node.0).into());
            let relay = |nth: u32| self.nodes[((node.0 + nth) % relays) as usize].id().into();
            network.relays = (0..relays.min(2)).map(relay).collect();
        }
        Tags::from([(NETWORK_TAG.to_owned(), network.to_string()), (TIERS_TAG.to_owned(), String::new())])
    }

    fn join(&mut self, node: NodeIndex) -> Option<Op> {
        let mut bootstrap = None;
        for seed in self.nodes[node.as_usize()].seeds.clone() {
            if seed == node {
                continue;
            }
            if self.options.layers.membership() {
                self.connect(node, seed, DialPurpose::Join(Join::default()));
            }
            if self.options.layers.directory() {
                let op = Op(self.number());
                self.connect(node, seed, DialPurpose::Bootstrap(op));
                bootstrap = Some(op);
            }
        }
        bootstrap
    }

    /// Crashes a node. Its peers only notice the dead links after the link timeout.
    pub fn crash(&mut self, node: NodeIndex) {
        let state = &mut self.nodes[node.as_usize()];
        state.wipe();
        state.status = NodeStatus::Down;
        state.disturbed = Some(self.now);
        self.trace.fold(self.now, node, 11, 0);
        self.network.on_crash(self.now, node);
        self.lose_links(node, self.options.link_silence);
    }

    /// Restarts a stopped node with the same id, empty state, and a wall clock that lags by `clock_back`.
    pub fn restart(&mut self, node: NodeIndex, clock_back: Duration) {
        let state = &mut self.nodes[node.as_usize()];
        state.clock_back_ms = clock_back.as_millis() as u64;
        state.disturbed = Some(self.now);
        self.start(node);
    }

    /// Suspends a node's process until [`resume`](Self::resume).
    pub fn pause(&mut self, node: NodeIndex) {
        let state = &mut self.nodes[node.as_usize()];
        if state.status == NodeStatus::Running {
            state.status = NodeStatus::Paused;
            self.trace.fold(self.now, node, 12, 0);
        }
    }

    /// Stops a node from reading messages until [`resume`](Self::resume), while its timers keep firing.
    pub fn starve(&mut self, node: NodeIndex) {
        let state = &mut self.nodes[node.as_usize()];
        if state.status == NodeStatus::Running {
            state.starved = true;
            self.trace.fold(self.now, node, 16, 0);
        }
    }

    /// Replaces a node's tags.
    ///
    /// # Errors
    /// Returns a [`TagsError`] and keeps the old tags if the new ones are invalid.
    pub fn set_tags(&mut self, node: NodeIndex, tags: Tags) -> Result<(), TagsError> {
        let mut outcome = Ok(());
        self.swim_turn(node, |machine, now, out| outcome = machine.set_tags(now, tags, out));
        outcome
    }

    /// Resumes a paused or starved node, which first handles its queued events.
    pub fn resume(&mut self, node: NodeIndex) {
        let state = &mut self.nodes[node.as_usize()];
        if state.status != NodeStatus::Paused && !state.starved {
            return;
        }
        state.status = NodeStatus::Running;
        state.starved = false;
        state.disturbed = Some(self.now);
        state.timers = [None; 2];
        let inbox = std::mem::take(&mut state.inbox);
        self.trace.fold(self.now, node, 13, inbox.len() as u64);
        for event in inbox {
            self.queue.push(self.now, event);
        }
        self.arm(node, Layer::Membership, self.now);
        self.arm(node, Layer::Directory, self.now);
    }

    /// Has a node leave gracefully. It exits once its neighbours have acknowledged the leave.
    pub fn leave(&mut self, node: NodeIndex) {
        self.trace.fold(self.now, node, 14, 0);
        self.nodes[node.as_usize()].disturbed = Some(self.now);
        self.swim_turn(node, Machine::leave);
    }

    /// Partitions the nodes in `side` from all others for `span`, starting now.
    pub fn cut(&mut self, side: Range<NodeIndex>, stops: Direction, span: Duration) {
        let partition = Partition { time: self.now..self.now + span, side, stops };
        self.network.faults_mut().partitions.push(partition.clone());
        self.schedule_partition(partition);
    }

    /// Stops a node that has left and closes its links gracefully.
    pub(super) fn end(&mut self, node: NodeIndex) {
        let state = &mut self.nodes[node.as_usize()];
        state.wipe();
        state.status = NodeStatus::Departed;
        self.trace.fold(self.now, node, 15, 0);
        let delay = self.options.faults.latency_mean;
        self.lose_links(node, delay);
    }

    fn lose_links(&mut self, node: NodeIndex, after: Duration) {
        for other in self.network.abandon(node) {
            let generation = self.nodes[other.as_usize()].generation;
            self.queue.push(self.now + after, Event::LinkGone { node: other, generation, peer: node });
        }
    }
}
