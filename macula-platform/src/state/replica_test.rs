//! Replicas that talk over a network which loses, cuts and restarts.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::Frame;
use rand::seq::IndexedRandom as _;

use super::*;
use crate::state::actor::Actor;
use crate::state::codec::Decode as _;
use crate::state::edit::{View, view};
use crate::state::machine::{StateDisk, StateMachine};
use crate::state::object::Kind;

#[path = "faults_test.rs"]
mod faults;
#[path = "handover_test.rs"]
mod handover;
#[path = "room_test.rs"]
mod room;
#[path = "wall_clock_test.rs"]
mod wall_clock;

/// Nodes, and what is under way between them.
pub(crate) struct Net {
    pub(crate) nodes: BTreeMap<NodeId, Option<StateMachine>>,
    pub(crate) disks: BTreeMap<NodeId, StateDisk>,
    under_way: BTreeMap<(NodeId, NodeId), VecDeque<Frame>>,
    cut: BTreeSet<(NodeId, NodeId)>,
    /// Who has still to notice that the way to another one is gone.
    notices: BTreeSet<(NodeId, NodeId)>,
    /// How many milliseconds a node's clock is ahead.
    pub(crate) ahead: BTreeMap<NodeId, i64>,
    now: (Timestamp, UnixMillis),
    starts: u64,
    pub(crate) random: StdRng,
    /// A node that answers without doing anything, if there is one.
    pub(crate) liar: Option<NodeId>,
    /// What was sent: messages and bytes, by node.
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
            under_way: BTreeMap::new(),
            cut: BTreeSet::new(),
            notices: BTreeSet::new(),
            ahead: BTreeMap::new(),
            now: (Timestamp::ZERO, UnixMillis(1_800_000_000_000)),
            starts: seed << 32,
            random: StdRng::seed_from_u64(seed),
            liar: None,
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

    /// A new node, without anything.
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

    /// As if the process were killed: what was not written is gone.
    pub(crate) fn kill(&mut self, me: NodeId) {
        if let Some(machine) = self.nodes.get_mut(&me).and_then(Option::take) {
            self.disks.insert(me, machine.stop());
            self.notices.retain(|(node, _)| *node != me);
            self.ids().into_iter().for_each(|other| self.lose(me, other));
        }
    }

    /// A node never comes back, and neither does its disk.
    pub(crate) fn destroy(&mut self, me: NodeId) {
        self.kill(me);
        self.nodes.remove(&me);
        self.disks.remove(&me);
    }

    /// What is under way between two nodes is lost. Each notices before it sends anything else, but perhaps after the other one.
    fn lose(&mut self, one: NodeId, other: NodeId) {
        for (from, to) in [(one, other), (other, one)] {
            self.under_way.remove(&(from, to));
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

    /// Cuts a node off from all others.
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

    /// Takes what a node wants to send.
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
            self.under_way.entry((me, to)).or_default().push_back(frame);
        }
        self.notices.extend(unreachable.into_iter().map(|to| (me, to)));
    }

    pub(crate) fn deliver(&mut self, from: NodeId, to: NodeId) {
        if self.liar == Some(to) {
            return;
        }
        let frame = self.under_way.get_mut(&(from, to)).and_then(VecDeque::pop_front);
        let now = self.time(to);
        if let (Some(frame), Some(node)) = (frame, self.node(to)) {
            node.receive(now, from, &frame);
        }
    }

    /// A second goes by.
    pub(crate) fn tick(&mut self) {
        self.pass(1);
        let all = self.nodes.iter().filter(|(_, up)| up.is_some());
        let all: Vec<_> = all.map(|(node, _)| Keeper { node: *node, is_durable: true }).collect();
        self.notices.clone().into_iter().for_each(|(me, other)| self.notice(me, other));
        for me in self.ids() {
            let is_seen = |keeper: &&Keeper| !self.cut.contains(&(me, keeper.node));
            let around: Vec<_> =
                if self.cut.is_empty() { all.clone() } else { all.iter().filter(is_seen).copied().collect() };
            let now = self.time(me);
            self.node(me).into_iter().for_each(|node| node.tick(now, &around));
        }
    }

    /// Time goes by, and nobody does anything.
    pub(crate) fn pass(&mut self, seconds: u64) {
        let (clock, unix) = self.now;
        self.now = (clock + Duration::from_secs(seconds), UnixMillis(unix.0 + 1_000 * seconds));
    }

    /// All that is under way arrives, and what follows from it. Returns after how many hops the last one did.
    pub(crate) fn flow(&mut self) -> usize {
        for hops in 0..1_000 {
            self.ids().into_iter().for_each(|me| {
                self.save(me);
                self.send(me);
            });
            let ways: Vec<_> =
                self.under_way.iter().map(|((from, to), frames)| (*from, *to, frames.len())).collect();
            if ways.iter().all(|(.., frames)| *frames == 0) {
                return hops;
            }
            for (from, to, frames) in ways {
                (0..frames).for_each(|_| self.deliver(from, to));
            }
        }
        panic!("the nodes never stop talking");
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

    /// What all who have an object say that is in it.
    pub(crate) fn views(&self, id: &ObjectId) -> Vec<View> {
        self.ids().into_iter().filter_map(|me| self.view(me, id)).collect()
    }

    /// The keepers of an object, and then all other nodes.
    pub(crate) fn keepers(&mut self, id: &ObjectId) -> (Vec<NodeId>, Vec<NodeId>) {
        let me = self.ids().into_iter().find(|me| self.node(*me).is_some()).unwrap();
        let keepers = self.replica(me).keepers.of(id.shard()).to_vec();
        let others = self.ids().into_iter().filter(|node| !keepers.contains(node)).collect();
        (keepers, others)
    }
}

#[test]
fn a_change_reaches_the_keepers_and_whoever_has_the_object_open_once() {
    let mut net = Net::new(50, 1);
    net.settle(10);
    let lamps = id(Kind::Set, "lamps");
    let (keepers, others) = net.keepers(&lamps);
    let author = others[0];
    let readers = &others[1..];
    readers.iter().for_each(|reader| net.open(*reader, &lamps));
    net.open(author, &lamps);
    net.flow();
    assert!(others.iter().all(|reader| net.replica(*reader).is_known(&lamps)));
    net.sent.clear();
    net.edit(author, &lamps, Edit::Insert(vec![text("hall")]));
    assert!(net.flow() <= 3, "author, keeper, keeper, reader");
    assert_eq!(net.views(&lamps), vec![View::Set([text("hall")].into()); 50]);
    let messages: u64 = net.sent.values().map(|(messages, _)| messages).sum();
    assert_eq!(messages as usize, 1 + (keepers.len() - 1) + readers.len(), "nobody is told twice");
}

#[test]
fn what_is_deleted_does_not_come_back_with_a_node_that_was_away() {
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
fn a_large_object_is_taken_over_in_pieces_while_it_changes() {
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
        for (from, to) in net.under_way.keys().copied().collect::<Vec<_>>() {
            net.deliver(from, to);
        }
    }
    net.settle(5);
    let views = net.views(&set);
    let View::Set(elements) = &views[0] else { panic!("it is a set") };
    assert_eq!(elements.len(), 3_000 - 100 + 1);
    assert!(views.len() == 3 && views.iter().all(|view| *view == views[0]));
}

#[test]
fn what_is_given_up_and_counted_again_while_alone_counts() {
    let mut net = Net::new(9, 4);
    net.settle(5);
    let visits = id(Kind::Counter, "visits");
    let guest = net.keepers(&visits).1[0];
    net.edit(guest, &visits, Edit::Count(5));
    net.settle(600);
    assert_eq!(net.view(guest, &visits), None, "nobody uses it there, and the keepers have it");
    net.isolate(guest);
    net.edit(guest, &visits, Edit::Count(3));
    net.settle(10);
    net.heal();
    net.settle(10);
    assert_eq!(net.views(&visits), vec![View::Counter(8); 6]);
}

#[test]
fn a_node_that_has_just_come_gets_its_copies() {
    let mut net = Net::new(3, 8);
    let name = id(Kind::Lww, "name");
    let me = net.ids()[0];
    let now = net.now;
    let made = net.replica(me).edit(now.into(), &name, Edit::Write(text("lamp")), true).unwrap();
    let copies = made.copies.unwrap();
    net.flow();
    assert_eq!(net.replica(me).copies(copies), (0, 0), "it does not know the others yet");
    net.tick();
    assert_eq!(net.replica(me).copies(copies), (0, 2));
    net.flow();
    assert_eq!(net.replica(me).copies(copies), (2, 2));
    assert_eq!(net.views(&name).len(), 3);
}

#[test]
fn a_keeper_does_not_count_as_having_what_found_no_room_on_the_way() {
    let mut net = Net::new(2, 15);
    let keeper = net.ids()[0];
    let guest = net.ids()[1];
    let tick = |net: &mut Net| {
        net.pass(1);
        for me in [keeper, guest] {
            let now = net.time(me);
            net.replica(me).tick(now.into(), &[Keeper { node: keeper, is_durable: true }]);
        }
        net.flow();
    };
    (0..3).for_each(|_| tick(&mut net));
    let lamps = id(Kind::Set, "lamps");
    net.edit(guest, &lamps, Edit::Insert(vec![text("hall")]));
    net.send(guest);
    // The guest has asked, and has no answer yet.
    net.replica(guest).queued += QUEUED_BYTES_MAX;
    net.edit(guest, &lamps, Edit::Insert(vec![text("kitchen")]));
    net.replica(guest).queued -= QUEUED_BYTES_MAX;
    (0..400).for_each(|_| tick(&mut net));
    assert_eq!(net.view(guest, &lamps), None, "nobody uses it there");
    assert_eq!(net.view(keeper, &lamps), Some(View::Set([text("hall"), text("kitchen")].into())));
}

#[test]
fn what_can_be_read_of_a_disk_only_later_gets_to_the_keepers() {
    let mut net = Net::new(9, 13);
    net.settle(5);
    let lamps = id(Kind::Lww, "lamps");
    let guest = net.keepers(&lamps).1[0];
    let mut object = Object::new(Kind::Lww);
    object.edit(Kind::Lww, net.now.1, Actor::new(&guest, 7), Edit::Write(text("on"))).unwrap();
    net.replica(guest).restore(lamps.clone(), object);
    net.settle(2);
    assert_eq!(net.views(&lamps), vec![View::Lww(Some(text("on"))); 6]);
}

#[test]
fn those_who_watch_a_register_are_told_when_its_value_is_over() {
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
fn nodes_have_everything_once_the_one_is_gone_that_did_not_answer() {
    let mut net = Net::new(3, 11);
    let nodes = net.ids();
    let all: Vec<_> = nodes.iter().map(|node| Keeper { node: *node, is_durable: true }).collect();
    net.kill(nodes[2]);
    let mut tick = |around: &[Keeper]| {
        net.pass(1);
        for me in &nodes[..2] {
            let now = net.time(*me);
            net.replica(*me).tick(now.into(), around);
        }
        net.flow();
        net.replica(nodes[0]).kept_shards()
    };
    // It is taken for alive for a while.
    let before = (0..7).map(|_| tick(&all)).last();
    assert_eq!((before, tick(&all[..2])), (Some((64, 0)), (64, 64)));
}

#[test]
fn a_slow_follower_that_misses_changes_asks_for_them() {
    let mut net = Net::new(7, 7);
    net.settle(5);
    let log = id(Kind::Set, "log");
    let (keepers, others) = net.keepers(&log);
    net.open(others[0], &log);
    net.flow();
    let element = |n: usize| text(format!("{n:04000}"));
    for n in 0..1_100 {
        net.edit(keepers[0], &log, Edit::Insert(vec![element(n)]));
    }
    net.settle(30);
    let Some(View::Set(elements)) = net.view(others[0], &log) else { panic!("it has it open") };
    assert_eq!(elements.len(), 1_100);
}
