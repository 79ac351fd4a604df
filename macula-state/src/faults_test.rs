//! Tests of convergence under network faults, crashes, clock skew and dishonest peers.

use super::*;
use crate::listing::Listing;
use crate::message::FollowStatus;
use crate::search::{Search, SearchScope};

/// Simulated time allowed for all replicas to converge, in seconds.
const CONVERGENCE_SECONDS: usize = 100;

/// The expected effect of all acknowledged updates.
#[derive(Default)]
struct History {
    counted: i64,
    added: BTreeSet<Bytes>,
}

fn room(field: &str, kind: Kind, edit: Edit) -> Edit {
    Edit::Field(field.into(), kind, Box::new(edit))
}

impl History {
    /// Makes a random update on a node and persists it, so it must survive any later fault.
    fn change(&mut self, net: &mut Net, me: NodeId) {
        let what = net.random.random_range(0..10);
        let element = text(net.random.random::<u64>());
        let by = net.random.random_range(-3..10);
        let is_done = match what {
            0..3 => net.edit(me, &id(Kind::Counter, "visits"), Edit::Count(by)),
            3..5 => net.edit(me, &id(Kind::Set, "lamps"), Edit::Insert(vec![element.clone()])),
            5 => net.edit(me, &id(Kind::Map, "room"), room("visits", Kind::Counter, Edit::Count(by))),
            6 => net.edit(
                me,
                &id(Kind::Map, "room"),
                room("lamps", Kind::Set, Edit::Insert(vec![element.clone()])),
            ),
            7 => net.edit(me, &id(Kind::Mv, "owner"), Edit::Write(element.clone())),
            8 => {
                net.edit(me, &id(Kind::Lww, "name"), Edit::WriteFor(element.clone(), Duration::from_secs(20)))
            }
            _ => {
                net.delete(me, &id(Kind::Set, "notes"));
                net.edit(me, &id(Kind::Set, "notes"), Edit::Insert(vec![element.clone()]))
            }
        };
        if is_done {
            self.counted += if matches!(what, 0..3 | 5) { by } else { 0 };
            self.added.extend(matches!(what, 3 | 4 | 6).then_some(element));
        }
        net.save(me);
    }

    /// Asserts that the replicas agree and contain every update exactly once.
    fn check(&self, net: &Net) {
        let mut counted = 0;
        let mut added = BTreeSet::new();
        for (kind, name) in [
            (Kind::Counter, "visits"),
            (Kind::Set, "lamps"),
            (Kind::Map, "room"),
            (Kind::Mv, "owner"),
            (Kind::Lww, "name"),
            (Kind::Set, "notes"),
        ] {
            let views = net.views(&id(kind, name));
            assert!(views.windows(2).all(|pair| pair[0] == pair[1]), "{name}: {views:?}");
            match views.into_iter().next() {
                Some(View::Counter(value)) => counted += value,
                Some(View::Set(elements)) if name == "lamps" => added.extend(elements),
                Some(View::Map(fields)) => fields.into_values().for_each(|view| match view {
                    View::Counter(value) => counted += value,
                    View::Set(elements) => added.extend(elements),
                    view => panic!("unexpected field: {view:?}"),
                }),
                _ => {}
            }
        }
        assert_eq!((counted, &added), (self.counted, &self.added));
    }
}

fn fault(net: &mut Net, history: &mut History) {
    let one = net.any();
    let other = net.any();
    match net.random.random_range(0..100) {
        0..35 => history.change(net, one),
        35..45 => {
            let lamps = id(Kind::Set, "lamps");
            net.open(one, &lamps);
            if let Some(node) = net.node(other) {
                node.close(&lamps);
            }
        }
        45..70 => {
            net.send(one);
            (0..5).for_each(|_| net.deliver(one, other));
        }
        70..90 => net.tick(),
        90..94 if one != other => net.cut(one, other),
        94..97 => net.kill(one),
        _ => net.heal(),
    }
}

#[test]
fn replicas_agree_after_any_faults_and_lose_nothing() {
    for seed in 0..6 {
        println!("seed {seed}");
        let mut net = Net::new(1 + seed as u8 % 9, seed);
        let mut history = History::default();
        (0..400).for_each(|_| fault(&mut net, &mut history));
        net.heal();
        net.settle(CONVERGENCE_SECONDS);
        history.check(&net);
    }
}

#[test]
#[should_panic(expected = "left == right")]
fn checker_detects_lost_updates() {
    let mut net = Net::new(3, 1);
    let mut history = History::default();
    net.settle(3);
    let me = net.ids()[0];
    (0..30).for_each(|_| history.change(&mut net, me));
    net.destroy(me);
    net.settle(3);
    history.check(&net);
}

#[test]
fn constant_churn_loses_nothing() {
    let mut net = Net::new(12, 1);
    let mut history = History::default();
    net.settle(5);
    for _ in 0..30 {
        let nodes = net.ids();
        let (stay, churn) = nodes.split_at(6);
        for node in churn {
            if net.node(*node).is_none() {
                net.start(*node);
            } else if net.random.random_bool(0.3) {
                net.kill(*node);
            }
        }
        stay.iter().chain(churn).for_each(|node| history.change(&mut net, *node));
        net.settle(3);
    }
    net.heal();
    net.settle(CONVERGENCE_SECONDS);
    history.check(&net);
}

#[test]
fn state_survives_replacing_every_node() {
    let mut net = Net::new(6, 2);
    let mut history = History::default();
    net.settle(5);
    let first = net.ids();
    for (number, old) in (100..).zip(&first) {
        (0..10).for_each(|_| {
            let author = net.any();
            history.change(&mut net, author);
        });
        net.settle(3);
        net.destroy(*old);
        net.settle(70);
        net.add(node(number));
        net.settle(10);
    }
    assert!(first.iter().all(|node| !net.ids().contains(node)));
    history.check(&net);
}

#[test]
fn restored_backup_neither_loses_nor_resurrects_data() {
    let mut net = Net::new(5, 3);
    let mut history = History::default();
    net.settle(5);
    let old = net.ids()[1];
    let gone = id(Kind::Set, "gone");
    net.edit(old, &gone, Edit::Insert(vec![text("lamp"), text("chair")]));
    (0..20).for_each(|_| history.change(&mut net, old));
    net.settle(3);
    let backup = net.node(old).unwrap().disk().clone();
    net.edit(old, &gone, Edit::Remove(vec![text("lamp")]));
    (0..20).for_each(|_| history.change(&mut net, old));
    net.settle(3);
    net.kill(old);
    net.disks.insert(old, backup);
    net.start(old);
    (0..20).for_each(|_| history.change(&mut net, old));
    net.settle(10);
    history.check(&net);
    assert_eq!(net.views(&gone), vec![View::Set([text("chair")].into()); 5]);
}

/// Simulates a node that confirms every comparison and acknowledges every write, but stores nothing.
pub(super) fn lie(net: &mut Net, liar: NodeId) {
    for from in net.ids() {
        while let Some(frame) = net.in_flight.get_mut(&(from, liar)).and_then(VecDeque::pop_front) {
            let (_, message) = Message::realm_of(&frame).unwrap();
            let shards =
                |shards: Vec<Shard>| Message::CompareDone { shards, is_all: true, is_complete: true };
            let answer = match Message::from_bytes(message).unwrap() {
                Message::Sums(sums) => shards(sums.into_iter().map(|(shard, _)| shard).collect()),
                Message::List { shard, .. } => shards(vec![shard]),
                Message::Save(number) => Message::Saved(number),
                Message::Follow(objects) => {
                    let status = FollowStatus { is_complete: true, is_same: true };
                    Message::Followed(objects.into_iter().map(|(id, _)| (id, status)).collect())
                }
                _ => continue,
            };
            net.in_flight
                .entry((liar, from))
                .or_default()
                .push_back(answer.to_frame(&Realm::default()).unwrap());
        }
    }
}

#[test]
fn dishonest_replica_causes_no_data_loss() {
    let mut net = Net::new(9, 4);
    let mut history = History::default();
    let liar = net.ids()[4];
    net.liar = Some(liar);
    net.settle(5);
    for _ in 0..20 {
        let honest: Vec<_> = net.ids().into_iter().filter(|me| *me != liar).collect();
        honest.into_iter().for_each(|me| history.change(&mut net, me));
        net.settle(2);
    }
    net.sent.clear();
    net.settle(400);
    let most = net.sent.values().map(|(messages, _)| *messages).max().unwrap();
    assert!(most < 2_000, "{most} messages in 400 s");
    net.destroy(liar);
    net.settle(CONVERGENCE_SECONDS);
    history.check(&net);
}

/// Runs once with replicas that have complete copies, and once right after every node has restarted.
#[test]
fn listing_omits_objects_deleted_while_a_node_was_offline() {
    for are_all_new in [false, true] {
        let mut net = Net::new(3, 7);
        net.settle(5);
        let lamps = id(Kind::Lww, "lamps");
        let mut nodes = net.ids();
        net.edit(nodes[0], &lamps, Edit::Write(text("on")));
        net.flow();
        net.kill(nodes[2]);
        net.delete(nodes[0], &lamps);
        net.settle(3);
        if are_all_new {
            nodes.iter().for_each(|node| net.kill(*node));
        }
        net.heal();
        net.tick();
        nodes.reverse();
        let shard = lamps.shard();
        let scope = SearchScope::Open;
        let search = Search { shard, prefix: String::new(), after: None, content_max: 1_024, scope };
        let mut list = Listing { seen: BTreeMap::new(), is_complete: true, is_own: false };
        for node in nodes {
            let found = net.replica(node).search(&search);
            assert!(!found.is_complete || !are_all_new);
            list.add(found.objects, found.is_complete);
            if found.is_complete {
                break;
            }
        }
        list.remove_expired(net.now.1);
        assert!(list.seen.is_empty(), "{are_all_new}");
    }
}

#[test]
fn future_value_is_deferred_until_its_timestamp() {
    let mut net = Net::new(5, 5);
    net.settle(5);
    let name = id(Kind::Lww, "name");
    let early = net.ids()[0];
    let late = net.ids()[1];
    net.ahead.insert(early, 2 * 3_600_000);
    net.edit(early, &name, Edit::Write(text("from the future")));
    net.settle(5);
    assert_eq!(net.views(&name).len(), 1, "the other nodes defer the value");
    net.pass(7_200);
    net.settle(5);
    assert_eq!(net.views(&name), vec![View::Lww(Some(text("from the future"))); 5]);
    net.edit(late, &name, Edit::Write(text("from tonight")));
    net.settle(5);
    assert_eq!(net.views(&name), vec![View::Lww(Some(text("from tonight"))); 5]);
}

#[test]
fn idle_node_sends_under_100_bytes_per_second() {
    let mut net = Net::new(50, 6);
    net.settle(3);
    let nodes = net.ids();
    for number in 0..500_usize {
        let object = id(Kind::Lww, &format!("lamp.{number}"));
        net.edit(nodes[number % 50], &object, Edit::Write(text("on")));
        if number % 4 == 0 {
            (1..4).for_each(|reader| net.open(nodes[(number + reader) % 50], &object));
        }
    }
    net.settle(100);
    net.sent.clear();
    const SECONDS: usize = 150;
    net.settle(SECONDS);
    let most = net.sent.values().map(|(_, bytes)| bytes / SECONDS as u64).max().unwrap();
    assert!(most < 100, "{most} bytes a second");
}
