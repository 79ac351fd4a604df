//! Simulates shared state replication under partitions, crashes and restarts.
//!
//! Links behave like QUIC connections. Frames arrive in order until a link breaks, after which they are lost
//! until one end notices. Each end notices after its own delay, and membership changes also reach each node
//! after a random delay.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_platform::{Edit, ObjectId, ReplicaNode, StateDisk, StateMachine, View};
use macula_proto::{Frame, NodeId, Realm, Timestamp, UnixMillis};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::queue::EventQueue;
use crate::trace::{Trace, TraceHash, digest};
use crate::{NodeIndex, Violation};

/// Wall clock at the start of every run.
const UNIX_START: u64 = 1_700_000_000_000;

/// Range of the one-way latency.
const LATENCY_MICROS: std::ops::Range<u64> = 2_000..40_000;

/// Range of the delay until an end notices a broken link.
const DETECTION_MILLIS: std::ops::Range<u64> = 10..15_000;

/// Range of the delay until a node learns that another has died or returned.
const MEMBERSHIP_DELAY_MILLIS: std::ops::Range<u64> = 500..12_000;

/// Duration of a disk write.
const DISK: Duration = Duration::from_millis(5);

const SECOND: Duration = Duration::from_secs(1);

enum Event {
    Tick {
        node: NodeIndex,
        generation: u32,
    },
    Arrives {
        from: NodeIndex,
        to: NodeIndex,
        link: u64,
        frame: Frame,
    },
    /// A node's disk write has completed.
    Saved {
        node: NodeIndex,
        generation: u32,
    },
    /// A node notices that a link is broken.
    Lost {
        node: NodeIndex,
        generation: u32,
        peer: NodeIndex,
        link: u64,
    },
    /// Membership reports the current reachability of `of` to `node`.
    MemberUpdate {
        node: NodeIndex,
        of: NodeIndex,
    },
}

/// A simulated replica. `machine` owns the state while the node runs, and `disk` while it is down.
#[derive(Default)]
struct Replica {
    machine: Option<StateMachine>,
    disk: StateDisk,
    generation: u32,
    /// Whether a disk write is in progress.
    is_writing: bool,
    /// The live members according to this node's membership.
    members: BTreeSet<ReplicaNode>,
    /// Peers whose link loss has not been reported to the state machine yet.
    lost: BTreeSet<NodeIndex>,
}

struct Link {
    number: u64,
    is_broken: bool,
    /// Latest scheduled arrival in each direction, starting with frames from the lower index.
    arrivals: [Timestamp; 2],
}

/// All nodes of a realm.
pub(crate) struct Replicas {
    now: Timestamp,
    queue: EventQueue<Event>,
    rng: StdRng,
    nodes: Vec<Replica>,
    /// Links keyed by their ends in ascending order.
    links: BTreeMap<(NodeIndex, NodeIndex), Link>,
    /// Nodes below this index are partitioned from the rest.
    split: Option<NodeIndex>,
    last_number: u64,
    trace: Trace,
    bytes: u64,
    pub(crate) violations: Vec<Violation>,
}

impl Replicas {
    pub(crate) fn new(nodes: u32, seed: u64) -> Self {
        let mut replicas = Self {
            now: Timestamp::ZERO,
            queue: EventQueue::new(),
            rng: StdRng::seed_from_u64(seed),
            nodes: (0..nodes).map(|_| Replica::default()).collect(),
            links: BTreeMap::new(),
            split: None,
            last_number: 0,
            trace: Trace::default(),
            bytes: 0,
            violations: Vec::new(),
        };
        NodeIndex::each(0..nodes).for_each(|node| replicas.start(node));
        replicas
    }

    pub(crate) const fn now(&self) -> Timestamp {
        self.now
    }

    pub(crate) const fn rng(&mut self) -> &mut StdRng {
        &mut self.rng
    }

    /// Returns the total number of bytes sent.
    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) const fn events(&self) -> u64 {
        self.trace.events()
    }

    pub(crate) fn trace_hash(&self) -> TraceHash {
        self.trace.hash()
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = NodeIndex> + use<> {
        NodeIndex::each(0..self.nodes.len() as u32)
    }

    pub(crate) fn is_up(&self, node: NodeIndex) -> bool {
        self.nodes[node.as_usize()].machine.is_some()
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

    /// Crashes `node`, which loses its unsaved state.
    pub(crate) fn kill(&mut self, node: NodeIndex) {
        let replica = &mut self.nodes[node.as_usize()];
        let Some(machine) = replica.machine.take() else { return };
        (replica.disk, replica.is_writing) = (machine.stop(), false);
        self.break_links(|one, other| one == node || other == node);
        self.announce_change(node);
    }

    /// Starts `node` from its disk, unless it is already running.
    pub(crate) fn start(&mut self, node: NodeIndex) {
        if self.is_up(node) {
            return;
        }
        let seed = self.rng.random();
        let replica = &mut self.nodes[node.as_usize()];
        let disk = std::mem::take(&mut replica.disk);
        replica.machine = Some(StateMachine::start(id(node), Realm::default(), disk, seed));
        replica.generation += 1;
        replica.lost.clear();
        replica.members = BTreeSet::from([ReplicaNode { node: id(node), is_durable: true }]);
        let generation = replica.generation;
        // Links of the previous process do not survive the restart.
        let known = self.links.extract_if(.., |(one, other), _| *one == node || *other == node);
        for (one, other) in known.map(|(ends, _)| ends).collect::<Vec<_>>() {
            let peer = if one == node { other } else { one };
            self.nodes[peer.as_usize()].lost.insert(node);
        }
        let first = Duration::from_micros(self.rng.random_range(0..1_000_000));
        self.queue.push(self.now + first, Event::Tick { node, generation });
        self.announce_change(node);
        self.all().for_each(|of| self.schedule_update(node, of));
    }

    /// Partitions the nodes below `at` from the rest.
    pub(crate) fn split(&mut self, at: NodeIndex) {
        self.split = Some(at);
        self.break_links(|one, other| one < at && other >= at);
        self.announce_all_changes();
    }

    pub(crate) fn heal(&mut self) {
        self.split = None;
        self.announce_all_changes();
    }

    /// Edits an object on `node`. Returns whether the edit was acknowledged and must therefore never be lost.
    pub(crate) fn edit(&mut self, node: NodeIndex, object: &ObjectId, edit: Edit) -> bool {
        let time = self.time();
        let Some(machine) = &mut self.nodes[node.as_usize()].machine else { return false };
        let is_made = machine.edit(time, object, edit).is_ok();
        machine.save();
        self.send(node);
        is_made
    }

    /// Opens or closes an object on `node`.
    pub(crate) fn use_object(&mut self, node: NodeIndex, object: &ObjectId, is_open: bool) {
        let time = self.time();
        let Some(machine) = &mut self.nodes[node.as_usize()].machine else { return };
        if is_open {
            machine.open(time, object);
        } else {
            machine.close(object);
        }
        self.send(node);
    }

    /// Returns the value of an object on `node`, if it has a copy.
    pub(crate) fn view(&self, node: NodeIndex, object: &ObjectId) -> Option<View> {
        self.nodes[node.as_usize()].machine.as_ref()?.view(self.time().1, object)
    }

    /// Returns the value of an object on every node that has a copy.
    pub(crate) fn views(&self, object: &ObjectId) -> Vec<View> {
        let machines = self.nodes.iter().filter_map(|replica| replica.machine.as_ref());
        machines.filter_map(|machine| machine.view(self.time().1, object)).collect()
    }

    fn time(&self) -> (Timestamp, UnixMillis) {
        (self.now, UnixMillis(UNIX_START + self.now.since_start().as_millis() as u64))
    }

    fn is_open(&self, one: NodeIndex, other: NodeIndex) -> bool {
        let is_split = self.split.is_some_and(|at| (one < at) != (other < at));
        self.is_up(one) && self.is_up(other) && !is_split
    }

    fn announce_all_changes(&mut self) {
        self.all().for_each(|node| self.announce_change(node));
    }

    /// Schedules a membership update about `of` for every other node.
    fn announce_change(&mut self, of: NodeIndex) {
        self.all().filter(|node| *node != of).for_each(|node| self.schedule_update(node, of));
    }

    fn schedule_update(&mut self, node: NodeIndex, of: NodeIndex) {
        let after = Duration::from_millis(self.rng.random_range(MEMBERSHIP_DELAY_MILLIS));
        self.queue.push(self.now + after, Event::MemberUpdate { node, of });
    }

    fn break_links(&mut self, breaks: impl Fn(NodeIndex, NodeIndex) -> bool) {
        let broken =
            self.links.iter_mut().filter(|((one, other), link)| !link.is_broken && breaks(*one, *other));
        let ends = broken.flat_map(|((one, other), link)| {
            link.is_broken = true;
            [(*one, *other, link.number), (*other, *one, link.number)]
        });
        for (node, peer, link) in ends.collect::<Vec<_>>() {
            self.notice_later(node, peer, link);
        }
    }

    fn notice_later(&mut self, node: NodeIndex, peer: NodeIndex, link: u64) {
        let after = Duration::from_millis(self.rng.random_range(DETECTION_MILLIS));
        let generation = self.nodes[node.as_usize()].generation;
        self.queue.push(self.now + after, Event::Lost { node, generation, peer, link });
    }

    fn handle(&mut self, event: Event) {
        let time = self.time();
        match event {
            Event::Tick { node, generation } => {
                let replica = &mut self.nodes[node.as_usize()];
                let Some(machine) = replica.machine.as_mut().filter(|_| replica.generation == generation)
                else {
                    return;
                };
                let members: Vec<_> = replica.members.iter().copied().collect();
                machine.tick(time, &members);
                self.queue.push(self.now + SECOND, Event::Tick { node, generation });
                self.after(node);
            }
            Event::Arrives { from, to, link, frame } => {
                let is_up =
                    self.links.get(&pair(from, to)).is_some_and(|at| at.number == link && !at.is_broken);
                let machine = self.nodes[to.as_usize()].machine.as_mut().filter(|_| is_up);
                let Some(machine) = machine else { return };
                machine.receive(time, id(from), &frame);
                self.trace.fold(self.now, to, 1, digest(frame.payload()));
                self.after(to);
            }
            Event::Saved { node, generation } => {
                let replica = &mut self.nodes[node.as_usize()];
                let Some(machine) = replica.machine.as_mut().filter(|_| replica.generation == generation)
                else {
                    return;
                };
                machine.save();
                replica.is_writing = false;
                self.send(node);
            }
            Event::Lost { node, generation, peer, link } => self.on_lost(node, generation, peer, link),
            Event::MemberUpdate { node, of } => {
                let is_member = self.is_open(node, of);
                let keeper = ReplicaNode { node: id(of), is_durable: true };
                let members = &mut self.nodes[node.as_usize()].members;
                if is_member {
                    members.insert(keeper);
                } else if node != of {
                    members.remove(&keeper);
                }
            }
        }
    }

    fn on_lost(&mut self, node: NodeIndex, generation: u32, peer: NodeIndex, link: u64) {
        if self.nodes[node.as_usize()].generation != generation {
            return;
        }
        if self.links.get(&pair(node, peer)).is_some_and(|at| at.number == link) {
            self.links.remove(&pair(node, peer));
            self.nodes[peer.as_usize()].lost.insert(node);
            self.nodes[node.as_usize()].lost.insert(peer);
        }
        self.send(node);
    }

    /// Schedules a disk write unless one is in progress, and sends pending frames immediately.
    fn after(&mut self, node: NodeIndex) {
        let replica = &mut self.nodes[node.as_usize()];
        if !std::mem::replace(&mut replica.is_writing, true) {
            let generation = replica.generation;
            self.queue.push(self.now + DISK, Event::Saved { node, generation });
        }
        self.send(node);
    }

    fn send(&mut self, from: NodeIndex) {
        let time = self.time();
        let replica = &mut self.nodes[from.as_usize()];
        let Some(machine) = &mut replica.machine else { return };
        // Report lost links before any frame is sent on a new one.
        for peer in std::mem::take(&mut replica.lost) {
            machine.lost(time, &id(peer));
        }
        for (to, frame) in machine.take() {
            self.bytes += frame.wire_len() as u64;
            self.send_frame(from, index_of(&to), frame);
        }
    }

    fn send_frame(&mut self, from: NodeIndex, to: NodeIndex, frame: Frame) {
        let is_open = self.is_open(from, to);
        let arrivals = [self.now; 2];
        if !self.links.contains_key(&pair(from, to)) {
            self.last_number += 1;
            let number = self.last_number;
            self.links.insert(pair(from, to), Link { number, is_broken: !is_open, arrivals });
            if !is_open {
                // The dial fails after a delay.
                self.notice_later(from, to, number);
            }
        }
        let latency = Duration::from_micros(self.rng.random_range(LATENCY_MICROS));
        let Some(link) = self.links.get_mut(&pair(from, to)).filter(|link| !link.is_broken) else { return };
        let last = &mut link.arrivals[usize::from(from > to)];
        *last = (self.now + latency).max(*last);
        self.queue.push(*last, Event::Arrives { from, to, link: link.number, frame });
    }
}

fn pair(one: NodeIndex, other: NodeIndex) -> (NodeIndex, NodeIndex) {
    (one.min(other), one.max(other))
}

fn id(node: NodeIndex) -> NodeId {
    let mut bytes = [0; 32];
    // Scramble the id, so that objects are spread over all nodes.
    bytes[..4].copy_from_slice(&node.0.wrapping_mul(0x9e37_79b1).to_be_bytes());
    bytes[27] = node.0.wrapping_mul(31) as u8;
    bytes[28..].copy_from_slice(&node.0.to_be_bytes());
    NodeId::from_bytes(bytes)
}

fn index_of(id: &NodeId) -> NodeIndex {
    let bytes = id.as_bytes();
    NodeIndex(u32::from_be_bytes([bytes[28], bytes[29], bytes[30], bytes[31]]))
}
