//! Shared state on many nodes: their machines over a network that splits, on nodes that die and start again from their disks.
//!
//! Links are as QUIC makes them. What is sent arrives in order, unless the link breaks: then everything under way is lost, more vanishes
//! until an end notices, and each end does so in its own time. Membership tells of the dead and the living late, and each node by itself.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_platform::{Edit, Keeper, ObjectId, StateDisk, StateMachine, View};
use macula_proto::{Frame, NodeId, Realm, Timestamp, UnixMillis};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::agenda::Agenda;
use crate::trace::{Trace, TraceHash, digest};
use crate::{NodeIndex, Violation};

/// Wall clock at the start of every run.
const UNIX_START: u64 = 1_700_000_000_000;

/// One way, on a link.
const LATENCY_MICROS: std::ops::Range<u64> = 2_000..40_000;

/// How long after a link broke its ends notice.
const NOTICED_MILLIS: std::ops::Range<u64> = 10..15_000;

/// How long after a node died, or came back, membership tells another one.
const TOLD_MILLIS: std::ops::Range<u64> = 500..12_000;

/// How long a disk takes.
const DISK: Duration = Duration::from_millis(5);

const SECOND: Duration = Duration::from_secs(1);

enum Event {
    Tick {
        node: NodeIndex,
        lives: u32,
    },
    Arrives {
        from: NodeIndex,
        to: NodeIndex,
        link: u64,
        frame: Frame,
    },
    /// What changed at a node is on its disk.
    Saved {
        node: NodeIndex,
        lives: u32,
    },
    /// The end of a broken link notices.
    Lost {
        node: NodeIndex,
        lives: u32,
        peer: NodeIndex,
        link: u64,
    },
    /// Membership tells a node how another one is by now.
    Told {
        node: NodeIndex,
        of: NodeIndex,
    },
}

/// One node: its machine while it runs, and what is on its disk while it does not.
#[derive(Default)]
struct Holder {
    machine: Option<StateMachine>,
    disk: StateDisk,
    lives: u32,
    /// Something waits for the disk.
    is_writing: bool,
    /// Who lives, as far as it was told.
    around: BTreeSet<Keeper>,
    /// Links that broke, as the other ends have noticed.
    lost: BTreeSet<NodeIndex>,
}

struct Link {
    number: u64,
    is_broken: bool,
    /// When the last frame arrives, from the smaller end and from the other one.
    arrivals: [Timestamp; 2],
}

/// All nodes of a realm.
pub(crate) struct Replicas {
    now: Timestamp,
    agenda: Agenda<Event>,
    rng: StdRng,
    nodes: Vec<Holder>,
    /// The smaller one first.
    links: BTreeMap<(NodeIndex, NodeIndex), Link>,
    /// Nodes below it are cut off from the others.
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
            agenda: Agenda::new(),
            rng: StdRng::seed_from_u64(seed),
            nodes: (0..nodes).map(|_| Holder::default()).collect(),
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

    /// What all nodes have sent so far.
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
        self.nodes[node.place()].machine.is_some()
    }

    /// Lets time pass.
    pub(crate) fn run_for(&mut self, span: Duration) {
        let until = self.now + span;
        while let Some((at, event)) = self.agenda.pop(until) {
            self.now = at;
            self.handle(event);
        }
        self.now = until;
    }

    /// The process is killed: what was not on the disk is gone.
    pub(crate) fn kill(&mut self, node: NodeIndex) {
        let holder = &mut self.nodes[node.place()];
        let Some(machine) = holder.machine.take() else { return };
        (holder.disk, holder.is_writing) = (machine.stop(), false);
        self.break_links(|one, other| one == node || other == node);
        self.tell_of(node);
    }

    /// The process starts, with what is on the disk.
    pub(crate) fn start(&mut self, node: NodeIndex) {
        if self.is_up(node) {
            return;
        }
        let seed = self.rng.random();
        let holder = &mut self.nodes[node.place()];
        let disk = std::mem::take(&mut holder.disk);
        holder.machine = Some(StateMachine::start(id(node), Realm::default(), disk, seed));
        holder.lives += 1;
        holder.lost.clear();
        holder.around = BTreeSet::from([Keeper { node: id(node), is_durable: true }]);
        let lives = holder.lives;
        // It does not know the links of its last process.
        let known = self.links.extract_if(.., |(one, other), _| *one == node || *other == node);
        for (one, other) in known.map(|(ends, _)| ends).collect::<Vec<_>>() {
            let peer = if one == node { other } else { one };
            self.nodes[peer.place()].lost.insert(node);
        }
        let first = Duration::from_micros(self.rng.random_range(0..1_000_000));
        self.agenda.push(self.now + first, Event::Tick { node, lives });
        self.tell_of(node);
        self.all().for_each(|of| self.tell(node, of));
    }

    /// From now on, the nodes below this one reach none of the others.
    pub(crate) fn split(&mut self, at: NodeIndex) {
        self.split = Some(at);
        self.break_links(|one, other| one < at && other >= at);
        self.tell_of_all();
    }

    pub(crate) fn heal(&mut self) {
        self.split = None;
        self.tell_of_all();
    }

    /// Changes an object at a node. Returns whether that is acknowledged, so that it must never be lost.
    pub(crate) fn edit(&mut self, node: NodeIndex, object: &ObjectId, edit: Edit) -> bool {
        let time = self.time();
        let Some(machine) = &mut self.nodes[node.place()].machine else { return false };
        let is_made = machine.edit(time, object, edit).is_ok();
        machine.save();
        self.send(node);
        is_made
    }

    /// Opens an object at a node, or closes it.
    pub(crate) fn use_object(&mut self, node: NodeIndex, object: &ObjectId, is_open: bool) {
        let time = self.time();
        let Some(machine) = &mut self.nodes[node.place()].machine else { return };
        if is_open {
            machine.open(time, object);
        } else {
            machine.close(object);
        }
        self.send(node);
    }

    /// What is in an object at a node, if it has it.
    pub(crate) fn view(&self, node: NodeIndex, object: &ObjectId) -> Option<View> {
        self.nodes[node.place()].machine.as_ref()?.view(self.time().1, object)
    }

    /// What is in an object at all nodes that have it.
    pub(crate) fn views(&self, object: &ObjectId) -> Vec<View> {
        let machines = self.nodes.iter().filter_map(|holder| holder.machine.as_ref());
        machines.filter_map(|machine| machine.view(self.time().1, object)).collect()
    }

    fn time(&self) -> (Timestamp, UnixMillis) {
        (self.now, UnixMillis(UNIX_START + self.now.since_start().as_millis() as u64))
    }

    fn is_open(&self, one: NodeIndex, other: NodeIndex) -> bool {
        let is_split = self.split.is_some_and(|at| (one < at) != (other < at));
        self.is_up(one) && self.is_up(other) && !is_split
    }

    fn tell_of_all(&mut self) {
        self.all().for_each(|node| self.tell_of(node));
    }

    /// All others are told how a node is, each in its own time.
    fn tell_of(&mut self, of: NodeIndex) {
        self.all().filter(|node| *node != of).for_each(|node| self.tell(node, of));
    }

    fn tell(&mut self, node: NodeIndex, of: NodeIndex) {
        let after = Duration::from_millis(self.rng.random_range(TOLD_MILLIS));
        self.agenda.push(self.now + after, Event::Told { node, of });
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
        let after = Duration::from_millis(self.rng.random_range(NOTICED_MILLIS));
        let lives = self.nodes[node.place()].lives;
        self.agenda.push(self.now + after, Event::Lost { node, lives, peer, link });
    }

    fn handle(&mut self, event: Event) {
        let time = self.time();
        match event {
            Event::Tick { node, lives } => {
                let holder = &mut self.nodes[node.place()];
                let Some(machine) = holder.machine.as_mut().filter(|_| holder.lives == lives) else { return };
                let around: Vec<_> = holder.around.iter().copied().collect();
                machine.tick(time, &around);
                self.agenda.push(self.now + SECOND, Event::Tick { node, lives });
                self.after(node);
            }
            Event::Arrives { from, to, link, frame } => {
                let is_up =
                    self.links.get(&pair(from, to)).is_some_and(|at| at.number == link && !at.is_broken);
                let machine = self.nodes[to.place()].machine.as_mut().filter(|_| is_up);
                let Some(machine) = machine else { return };
                machine.receive(time, id(from), &frame);
                self.trace.fold(self.now, to, 1, digest(frame.payload()));
                self.after(to);
            }
            Event::Saved { node, lives } => {
                let holder = &mut self.nodes[node.place()];
                let Some(machine) = holder.machine.as_mut().filter(|_| holder.lives == lives) else { return };
                machine.save();
                holder.is_writing = false;
                self.send(node);
            }
            Event::Lost { node, lives, peer, link } => self.on_lost(node, lives, peer, link),
            Event::Told { node, of } => {
                let is_there = self.is_open(node, of);
                let keeper = Keeper { node: id(of), is_durable: true };
                let around = &mut self.nodes[node.place()].around;
                if is_there {
                    around.insert(keeper);
                } else if node != of {
                    around.remove(&keeper);
                }
            }
        }
    }

    fn on_lost(&mut self, node: NodeIndex, lives: u32, peer: NodeIndex, link: u64) {
        if self.nodes[node.place()].lives != lives {
            return;
        }
        if self.links.get(&pair(node, peer)).is_some_and(|at| at.number == link) {
            self.links.remove(&pair(node, peer));
            self.nodes[peer.place()].lost.insert(node);
            self.nodes[node.place()].lost.insert(peer);
        }
        self.send(node);
    }

    /// Something has happened at a node: what changed is written soon, and others are told at once.
    fn after(&mut self, node: NodeIndex) {
        let holder = &mut self.nodes[node.place()];
        if !std::mem::replace(&mut holder.is_writing, true) {
            let lives = holder.lives;
            self.agenda.push(self.now + DISK, Event::Saved { node, lives });
        }
        self.send(node);
    }

    fn send(&mut self, from: NodeIndex) {
        let time = self.time();
        let holder = &mut self.nodes[from.place()];
        let Some(machine) = &mut holder.machine else { return };
        // A new link is used only once the end of the old one is noticed.
        for peer in std::mem::take(&mut holder.lost) {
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
                // Nobody answers the dial.
                self.notice_later(from, to, number);
            }
        }
        let latency = Duration::from_micros(self.rng.random_range(LATENCY_MICROS));
        let Some(link) = self.links.get_mut(&pair(from, to)).filter(|link| !link.is_broken) else { return };
        let last = &mut link.arrivals[usize::from(from > to)];
        *last = (self.now + latency).max(*last);
        self.agenda.push(*last, Event::Arrives { from, to, link: link.number, frame });
    }
}

fn pair(one: NodeIndex, other: NodeIndex) -> (NodeIndex, NodeIndex) {
    (one.min(other), one.max(other))
}

fn id(node: NodeIndex) -> NodeId {
    let mut bytes = [0; 32];
    // Spread, so that each node keeps something.
    bytes[..4].copy_from_slice(&node.0.wrapping_mul(0x9e37_79b1).to_be_bytes());
    bytes[27] = node.0.wrapping_mul(31) as u8;
    bytes[28..].copy_from_slice(&node.0.to_be_bytes());
    NodeId::from_bytes(bytes)
}

fn index_of(id: &NodeId) -> NodeIndex {
    let bytes = id.as_bytes();
    NodeIndex(u32::from_be_bytes([bytes[28], bytes[29], bytes[30], bytes[31]]))
}
