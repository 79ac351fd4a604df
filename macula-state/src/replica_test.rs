//! Tests of replicas on a simulated network with message loss, partitions and restarts.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::Frame;
use rand::seq::IndexedRandom as _;

use super::*;
use crate::actor::Actor;
use crate::codec::Decode as _;
use crate::content::Kind;
use crate::edit::{View, view};
use crate::machine::{StateDisk, StateMachine};
use crate::peer_queues::QUEUED_BYTES_MAX;

#[path = "cache_test.rs"]
mod cache;
#[path = "faults_test.rs"]
mod faults;
#[path = "handover_test.rs"]
mod handover;
#[path = "memory_test.rs"]
mod memory;
#[path = "wall_clock_test.rs"]
mod wall_clock;

/// A simulated mesh: its nodes and the frames in flight between them.
pub(crate) struct Net {
    pub(crate) nodes: BTreeMap<NodeId, Option<StateMachine>>,
    pub(crate) disks: BTreeMap<NodeId, StateDisk>,
    in_flight: BTreeMap<(NodeId, NodeId), VecDeque<Frame>>,
    cut: BTreeSet<(NodeId, NodeId)>,
    /// Pairs in which the first node has yet to notice that its connection to the second was lost.
    notices: BTreeSet<(NodeId, NodeId)>,
    /// Clock skew of each node, in milliseconds.
    pub(crate) ahead: BTreeMap<NodeId, i64>,
    now: (Timestamp, UnixMillis),
    starts: u64,
    pub(crate) random: StdRng,
    /// A node that acknowledges requests without storing anything.
    pub(crate) liar: Option<NodeId>,
    /// A node that does not offer to be a replica.
    pub(crate) standby: Option<NodeId>,
    /// Number of messages and bytes sent by each node.
    pub(crate) sent: BTreeMap<NodeId, (u64, u64)>,
}

pub(crate) fn id(kind: Kind, name: &str) -> ObjectId {
    ObjectId { kind, name: name.parse().unwrap() }
}

pub(crate) fn text(text: impl ToString) -> Bytes {
    text.to_string().into()
}

fn node(number: u8) -> NodeId {
    let mut bytes = [number; 32];
    bytes[0] = number.wrapping_mul(77);
    NodeId::from_bytes(bytes)
}

impl Net {
    pub(crate) fn new(count: u8, seed: u64) -> Self {
        let mut net = Self {
            nodes: BTreeMap::new(),
            disks: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            cut: BTreeSet::new(),
            notices: BTreeSet::new(),
            ahead: BTreeMap::new(),
            now: (Timestamp::ZERO, UnixMillis(1_800_000_000_000)),
            starts: seed << 32,
            random: StdRng::seed_from_u64(seed),
            liar: None,
            standby: None,
            sent: BTreeMap::new(),
        };
        (1..=count).for_each(|number| net.add(node(number)));
        net
    }

    pub(crate) fn ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    pub(crate) fn any(&mut self) -> NodeId {
        *self.ids().choose(&mut self.random).unwrap()
    }

    pub(crate) fn time(&self, me: NodeId) -> (Timestamp, UnixMillis) {
        (
            self.now.0,
            UnixMillis(self.now.1.0.saturating_add_signed(self.ahead.get(&me).copied().unwrap_or(0))),
        )
    }

    /// Adds a node with an empty disk.
    pub(crate) fn add(&mut self, me: NodeId) {
        self.disks.insert(me, StateDisk::default());
        self.start(me);
    }

    pub(crate) fn start(&mut self, me: NodeId) {
        let Some(disk) = self.disks.remove(&me) else { return };
        self.starts += 1;
        let machine = StateMachine::start(me, Realm::default(), disk, self.starts);
        self.nodes.insert(me, Some(machine));
    }

    /// Kills a node, losing its unsaved changes.
    pub(crate) fn kill(&mut self, me: NodeId) {
        if let Some(machine) = self.nodes.get_mut(&me).and_then(Option::take) {
            self.disks.insert(me, machine.stop());
            self.notices.retain(|(node, _)| *node != me);
            self.ids().into_iter().for_each(|other| self.lose(me, other));
        }
    }

    /// Removes a node and its disk permanently.
    pub(crate) fn destroy(&mut self, me: NodeId) {
        self.kill(me);
        self.nodes.remove(&me);
        self.disks.remove(&me);
    }

    /// Drops the frames in flight between two nodes. Each node notices before its next send, but not
    /// necessarily at the same time.
    fn lose(&mut self, one: NodeId, other: NodeId) {
        for (from, to) in [(one, other), (other, one)] {
            self.in_flight.remove(&(from, to));
            if self.node(from).is_some() {
                self.notices.insert((from, to));
            }
        }
    }

    fn notice(&mut self, me: NodeId, other: NodeId) {
        let now = self.time(me);
        if self.notices.remove(&(me, other))
            && let Some(node) = self.node(me)
        {
            node.lost(now, &other);
        }
    }

    pub(crate) fn cut(&mut self, one: NodeId, other: NodeId) {
        self.cut.extend([(one, other), (other, one)]);
        self.lose(one, other);
    }

    /// Partitions a node from all others.
    pub(crate) fn isolate(&mut self, me: NodeId) {
        self.ids().into_iter().filter(|other| *other != me).for_each(|other| self.cut(me, other));
    }

    pub(crate) fn heal(&mut self) {
        self.cut.clear();
        self.disks.keys().copied().collect::<Vec<_>>().into_iter().for_each(|node| self.start(node));
    }

    pub(crate) fn node(&mut self, me: NodeId) -> Option<&mut StateMachine> {
        self.nodes.get_mut(&me).and_then(Option::as_mut)
    }

    pub(crate) fn replica(&mut self, me: NodeId) -> &mut Replica {
        &mut self.node(me).unwrap().replica
    }

    pub(crate) fn save(&mut self, me: NodeId) {
        self.node(me).into_iter().for_each(StateMachine::save);
    }

    /// Moves a node's outgoing frames onto the network.
    pub(crate) fn send(&mut self, me: NodeId) {
        let noticed: Vec<_> = self.notices.iter().filter(|(node, _)| *node == me).copied().collect();
        noticed.into_iter().for_each(|(me, other)| self.notice(me, other));
        if self.liar == Some(me) {
            return faults::lie(self, me);
        }
        let Some(node) = self.node(me) else { return };
        let mut unreachable = BTreeSet::new();
        for (to, frame) in node.take() {
            let is_there = self.nodes.get(&to).is_some_and(Option::is_some);
            if self.cut.contains(&(me, to)) || !is_there {
                unreachable.insert(to);
                continue;
            }
            let (messages, bytes) = self.sent.entry(me).or_default();
            *messages += 1;
            *bytes += frame.wire_len() as u64;
            self.in_flight.entry((me, to)).or_default().push_back(frame);
        }
        self.notices.extend(unreachable.into_iter().map(|to| (me, to)));
    }

    pub(crate) fn deliver(&mut self, from: NodeId, to: NodeId) {
        if self.liar == Some(to) {
            return;
        }
        let frame = self.in_flight.get_mut(&(from, to)).and_then(VecDeque::pop_front);
        let now = self.time(to);
        if let (Some(frame), Some(node)) = (frame, self.node(to)) {
            node.receive(now, from, &frame);
        }
    }

    /// Advances time by one second and ticks all nodes.
    pub(crate) fn tick(&mut self) {
        self.pass(1);
        let all = self.nodes.iter().filter(|(node, up)| up.is_some() && self.standby != Some(**node));
        let all: Vec<_> = all.map(|(node, _)| ReplicaNode { node: *node, is_durable: true }).collect();
        self.notices.clone().into_iter().for_each(|(me, other)| self.notice(me, other));
        for me in self.ids() {
            let is_seen = |replica_node: &&ReplicaNode| !self.cut.contains(&(me, replica_node.node));
            let around: Vec<_> =
                if self.cut.is_empty() { all.clone() } else { all.iter().filter(is_seen).copied().collect() };
            let now = self.time(me);
            self.node(me).into_iter().for_each(|node| node.tick(now, &around));
        }
    }

    /// Advances time without running any node.
    pub(crate) fn pass(&mut self, seconds: u64) {
        let (clock, unix) = self.now;
        self.now = (clock + Duration::from_secs(seconds), UnixMillis(unix.0 + 1_000 * seconds));
    }

    /// Delivers frames until the network is quiet. Returns the number of hops.
    pub(crate) fn flow(&mut self) -> usize {
        for hops in 0..1_000 {
            self.ids().into_iter().for_each(|me| {
                self.save(me);
                self.send(me);
            });
            let ways: Vec<_> =
                self.in_flight.iter().map(|((from, to), frames)| (*from, *to, frames.len())).collect();
            if ways.iter().all(|(.., frames)| *frames == 0) {
                return hops;
            }
            for (from, to, frames) in ways {
                (0..frames).for_each(|_| self.deliver(from, to));
            }
        }
        panic!("the network did not become quiet");
    }

    pub(crate) fn settle(&mut self, seconds: usize) {
        for _ in 0..seconds {
            self.tick();
            self.flow();
        }
    }

    pub(crate) fn open(&mut self, me: NodeId, id: &ObjectId) {
        let now = self.time(me);
        self.node(me).into_iter().for_each(|node| node.open(now, id));
    }

    pub(crate) fn edit(&mut self, me: NodeId, id: &ObjectId, edit: Edit) -> bool {
        let now = self.time(me);
        let Some(node) = self.node(me) else { return false };
        node.edit(now, id, edit).unwrap();
        true
    }

    pub(crate) fn delete(&mut self, me: NodeId, id: &ObjectId) {
        let now = self.time(me);
        self.node(me).into_iter().for_each(|node| node.delete(now, id));
    }

    pub(crate) fn view(&self, me: NodeId, id: &ObjectId) -> Option<View> {
        self.nodes[&me].as_ref()?.view(self.now.1, id)
    }

    /// Returns the views of all nodes that have the object.
    pub(crate) fn views(&self, id: &ObjectId) -> Vec<View> {
        self.ids().into_iter().filter_map(|me| self.view(me, id)).collect()
    }

    /// Returns the replicas of an object, and all other nodes.
    pub(crate) fn replicas(&mut self, id: &ObjectId) -> (Vec<NodeId>, Vec<NodeId>) {
        let me = self.ids().into_iter().find(|me| self.node(*me).is_some()).unwrap();
        let replicas = self.replica(me).placement.of(id.shard()).to_vec();
        let others = self.ids().into_iter().filter(|node| !replicas.contains(node)).collect();
        (replicas, others)
    }
}

#[test]
fn delta_reaches_each_replica_and_follower_once() {
    let mut net = Net::new(50, 1);
    net.settle(10);
    let lamps = id(Kind::Set, "lamps");
    let (replicas, others) = net.replicas(&lamps);
    let author = others[0];
    let readers = &others[1..];
    readers.iter().for_each(|reader| net.open(*reader, &lamps));
    net.open(author, &lamps);
    net.flow();
    assert!(others.iter().all(|reader| net.replica(*reader).is_caught_up(&lamps)));
    net.sent.clear();
    net.edit(author, &lamps, Edit::Insert(vec![text("hall")]));
    assert!(net.flow() <= 3, "expected the path author, replica, replica, reader");
    assert_eq!(net.views(&lamps), vec![View::Set([text("hall")].into()); 50]);
    let messages: u64 = net.sent.values().map(|(messages, _)| messages).sum();
    assert_eq!(messages as usize, 1 + (replicas.len() - 1) + readers.len(), "no node receives a duplicate");
}

#[test]
fn returning_node_does_not_resurrect_deleted_objects() {
    for kind in Kind::ALL {
        let mut net = Net::new(5, 2);
        net.settle(5);
        let lamps = id(kind, "lamps");
        let away = net.ids()[2];
        let edit = |element: &str| match kind {
            Kind::Counter => Edit::Count(1),
            Kind::Set => Edit::Insert(vec![text(element)]),
            Kind::Map => Edit::Field(element.into(), Kind::Lww, Box::new(Edit::Write(text("on")))),
            _ => Edit::Write(text(element)),
        };
        net.edit(away, &lamps, edit("hall"));
        net.flow();
        net.isolate(away);
        net.edit(away, &lamps, edit("kitchen"));
        net.delete(net.ids()[0], &lamps);
        net.settle(100);
        net.heal();
        net.settle(5);
        let nothing = view(&Content::empty(kind), kind, &[], net.now.1);
        assert_eq!(net.views(&lamps), vec![nothing; 5], "{kind}");
    }
}

#[test]
fn large_object_is_pulled_during_updates() {
    let mut net = Net::new(3, 3);
    net.settle(5);
    let set = id(Kind::Set, "many");
    let ids = net.ids();
    let element = |number: usize| text(format!("{number:0500}"));
    net.isolate(ids[2]);
    for hundred in 0..30 {
        net.edit(ids[0], &set, Edit::Insert((hundred * 100..hundred * 100 + 100).map(element).collect()));
    }
    net.edit(ids[2], &set, Edit::Insert(vec![text("own")]));
    net.settle(3);
    net.heal();
    for number in 0..100 {
        net.tick();
        net.edit(ids[0], &set, Edit::Remove(vec![element(number * 7)]));
        net.ids().into_iter().for_each(|me| net.send(me));
        for (from, to) in net.in_flight.keys().copied().collect::<Vec<_>>() {
            net.deliver(from, to);
        }
    }
    net.settle(5);
    let views = net.views(&set);
    let View::Set(elements) = &views[0] else { panic!("expected a set") };
    assert_eq!(elements.len(), 3_000 - 100 + 1);
    assert!(views.len() == 3 && views.iter().all(|view| *view == views[0]));
}

#[test]
fn increment_after_eviction_counts_despite_partition() {
    let mut net = Net::new(9, 4);
    net.settle(5);
    let visits = id(Kind::Counter, "visits");
    let guest = net.replicas(&visits).1[0];
    net.edit(guest, &visits, Edit::Count(5));
    net.settle(600);
    assert_eq!(net.view(guest, &visits), None, "the unused object should have been evicted");
    net.isolate(guest);
    net.edit(guest, &visits, Edit::Count(3));
    net.settle(10);
    net.heal();
    net.settle(10);
    assert_eq!(net.views(&visits), vec![View::Counter(8); 6]);
}

#[test]
fn write_before_peer_discovery_is_acknowledged() {
    let mut net = Net::new(3, 8);
    let name = id(Kind::Lww, "name");
    let me = net.ids()[0];
    let now = net.now;
    let made = net.replica(me).edit(now.into(), &name, Edit::Write(text("lamp")), true).unwrap();
    let copies = made.copies.unwrap();
    net.flow();
    assert_eq!(net.replica(me).copies(copies), (0, 0), "the node has not discovered its peers yet");
    net.tick();
    assert_eq!(net.replica(me).copies(copies), (0, 2));
    net.flow();
    assert_eq!(net.replica(me).copies(copies), (2, 2));
    assert_eq!(net.views(&name).len(), 3);
}

#[test]
fn dropped_delta_is_replicated_before_eviction() {
    let mut net = Net::new(2, 15);
    let replica_node = net.ids()[0];
    let guest = net.ids()[1];
    let tick = |net: &mut Net| {
        net.pass(1);
        for me in [replica_node, guest] {
            let now = net.time(me);
            net.replica(me).tick(now.into(), &[ReplicaNode { node: replica_node, is_durable: true }]);
        }
        net.flow();
    };
    (0..3).for_each(|_| tick(&mut net));
    let lamps = id(Kind::Set, "lamps");
    net.edit(guest, &lamps, Edit::Insert(vec![text("hall")]));
    net.send(guest);
    // The guest's follow request is still unanswered.
    net.replica(guest).peers.queued += QUEUED_BYTES_MAX;
    net.edit(guest, &lamps, Edit::Insert(vec![text("kitchen")]));
    net.replica(guest).peers.queued -= QUEUED_BYTES_MAX;
    (0..400).for_each(|_| tick(&mut net));
    assert_eq!(net.view(guest, &lamps), None, "the unused object should have been evicted");
    assert_eq!(net.view(replica_node, &lamps), Some(View::Set([text("hall"), text("kitchen")].into())));
}

#[test]
fn objects_loaded_late_are_replicated() {
    let mut net = Net::new(9, 13);
    net.settle(5);
    let lamps = id(Kind::Lww, "lamps");
    let guest = net.replicas(&lamps).1[0];
    let mut object = Object::new(Kind::Lww);
    object.edit(Kind::Lww, net.now.1, Actor::new(&guest, 7), Edit::Write(text("on"))).unwrap();
    net.replica(guest).restore(lamps.clone(), object);
    net.settle(2);
    assert_eq!(net.views(&lamps), vec![View::Lww(Some(text("on"))); 6]);
}

#[test]
fn watchers_are_notified_of_expiry() {
    let mut net = Net::new(1, 6);
    let presence = id(Kind::Lww, "presence");
    let me = net.ids()[0];
    net.open(me, &presence);
    net.edit(me, &presence, Edit::WriteFor(text("here"), Duration::from_secs(3)));
    assert_eq!(net.replica(me).take_changed().len(), 1);
    net.settle(2);
    assert_eq!(net.replica(me).take_changed().len(), 0);
    net.settle(1);
    assert_eq!(net.replica(me).take_changed().len(), 1);
    assert_eq!(net.view(me, &presence), Some(View::Lww(None)));
}

#[test]
fn shards_complete_once_unresponsive_replica_is_removed() {
    let mut net = Net::new(3, 11);
    let nodes = net.ids();
    let all: Vec<_> = nodes.iter().map(|node| ReplicaNode { node: *node, is_durable: true }).collect();
    net.kill(nodes[2]);
    let mut tick = |around: &[ReplicaNode]| {
        net.pass(1);
        for me in &nodes[..2] {
            let now = net.time(*me);
            net.replica(*me).tick(now.into(), around);
        }
        net.flow();
        let replica = net.replica(nodes[0]);
        replica.anti_entropy.shard_counts(&replica.placement)
    };
    // Membership still reports the dead node as alive.
    let before = (0..7).map(|_| tick(&all)).last();
    assert_eq!((before, tick(&all[..2])), (Some((64, 0)), (64, 64)));
}

#[test]
fn slow_follower_resynchronizes() {
    let mut net = Net::new(7, 7);
    net.settle(5);
    let log = id(Kind::Set, "log");
    let (replicas, others) = net.replicas(&log);
    net.open(others[0], &log);
    net.flow();
    let element = |n: usize| text(format!("{n:04000}"));
    for n in 0..1_100 {
        net.edit(replicas[0], &log, Edit::Insert(vec![element(n)]));
    }
    net.settle(30);
    let Some(View::Set(elements)) = net.view(others[0], &log) else { panic!("the follower lacks the set") };
    assert_eq!(elements.len(), 1_100);
}
