//! Tests of recovery from wrong wall clocks.

use super::*;
use crate::register::Register;
use crate::stamp::Stamp;

const HOUR_MS: i64 = 3_600_000;
const YEAR_MS: i64 = 365 * 24 * HOUR_MS;
const TO_1970_MS: i64 = -1_800_000_000_000;

fn mesh() -> (Net, NodeId, NodeId) {
    let mut net = Net::new(3, 1);
    net.settle(3);
    let nodes = net.ids();
    (net, nodes[0], nodes[1])
}

fn write(net: &mut Net, node: NodeId, object: &ObjectId, value: &str) {
    net.edit(node, object, Edit::Write(text(value)));
    net.settle(2);
}

fn everywhere(value: &str) -> Vec<View> {
    vec![View::Lww(Some(text(value))); 3]
}

fn correct_clock(net: &mut Net, node: NodeId, with_restart: bool) {
    net.ahead.remove(&node);
    if with_restart {
        net.kill(node);
        net.start(node);
    }
}

#[test]
fn writes_after_the_correction_are_visible_and_stay() {
    for with_restart in [false, true] {
        let (mut net, node, peer) = mesh();
        let lamp = id(Kind::Lww, "lamp");
        net.ahead.insert(node, 2 * HOUR_MS);
        write(&mut net, node, &lamp, "wrong");
        correct_clock(&mut net, node, with_restart);
        write(&mut net, node, &lamp, "right");
        assert_eq!(net.views(&lamp), everywhere("right"));
        write(&mut net, peer, &lamp, "later");
        net.pass(3 * 3_600);
        net.settle(3);
        assert_eq!(net.views(&lamp), everywhere("later"));
    }
}

#[test]
fn restamped_value_appears_unless_a_later_one_exists() {
    for with_restart in [false, true] {
        let (mut net, node, peer) = mesh();
        let [only, replaced] = ["only", "replaced"].map(|name| id(Kind::Lww, name));
        net.ahead.insert(node, 2 * HOUR_MS);
        write(&mut net, node, &only, "first");
        write(&mut net, node, &replaced, "first");
        // The peer writes without having received the first value.
        while net.replica(peer).wall_clock.pop_due(UnixMillis(u64::MAX)).is_some() {}
        write(&mut net, peer, &replaced, "second");
        correct_clock(&mut net, node, with_restart);
        net.settle(70);
        assert_eq!(net.views(&only), everywhere("first"));
        assert_eq!(net.views(&replaced), everywhere("second"));
        // The peers still have the deferred values with the wrong stamps.
        net.pass(3 * 3_600);
        net.settle(3);
        assert_eq!(net.views(&replaced), everywhere("second"));
    }
}

#[test]
fn a_node_whose_clock_is_behind_replaces_the_value_that_it_has_seen() {
    for behind in [-HOUR_MS, -YEAR_MS, TO_1970_MS] {
        let (mut net, node, peer) = mesh();
        let [own, earlier, meanwhile] = ["own", "earlier", "meanwhile"].map(|name| id(Kind::Lww, name));
        write(&mut net, node, &own, "first");
        write(&mut net, peer, &earlier, "first");
        net.ahead.insert(node, behind);
        write(&mut net, peer, &meanwhile, "first");
        for object in [&own, &earlier, &meanwhile] {
            write(&mut net, node, object, "second");
            assert_eq!(net.views(object), everywhere("second"), "{object}, {behind}");
        }
        correct_clock(&mut net, node, false);
        write(&mut net, peer, &own, "third");
        assert_eq!(net.views(&own), everywhere("third"), "{behind}");
    }
}

#[test]
fn a_value_from_the_future_does_not_replace_a_write_that_followed_it() {
    let (mut net, node, peer) = mesh();
    let lamp = id(Kind::Lww, "lamp");
    net.ahead.insert(node, 2 * HOUR_MS);
    write(&mut net, node, &lamp, "first");
    write(&mut net, peer, &lamp, "second");
    assert_eq!(net.views(&lamp), everywhere("second"));
    net.pass(3 * 3_600);
    net.settle(3);
    assert_eq!(net.views(&lamp), everywhere("second"));
}

#[test]
fn a_node_in_1970_reads_current_values_and_its_deletions_are_remembered() {
    let (mut net, node, away) = mesh();
    let lamp = id(Kind::Lww, "lamp");
    net.ahead.insert(node, TO_1970_MS);
    write(&mut net, away, &lamp, "on");
    assert_eq!(net.views(&lamp), everywhere("on"));
    net.kill(away);
    net.delete(node, &lamp);
    correct_clock(&mut net, node, false);
    net.settle(2);
    net.pass(2 * 86_400);
    net.settle(70);
    net.start(away);
    net.settle(3);
    assert_eq!(net.views(&lamp), vec![View::Lww(None); 3]);
}

#[test]
fn a_clock_that_is_ahead_for_minutes_collects_nothing() {
    for with_restart in [false, true] {
        let mut net = Net::new(1, 2);
        net.settle(1);
        let node = net.ids()[0];
        let [expiring, deleted] = ["expiring", "deleted"].map(|name| id(Kind::Lww, name));
        let value = Bytes::from(vec![7; 1_000]);
        net.edit(node, &expiring, Edit::WriteFor(value.clone(), Duration::from_secs(86_400)));
        net.delete(node, &deleted);
        net.flow();
        if with_restart {
            net.kill(node);
            net.start(node);
        }
        net.ahead.insert(node, YEAR_MS);
        net.settle(200);
        correct_clock(&mut net, node, false);
        assert_eq!(net.view(node, &expiring), Some(View::Lww(Some(value))));
        assert!(net.view(node, &deleted).is_some());

        net.ahead.insert(node, YEAR_MS);
        net.pass(3_600);
        net.settle(70);
        assert_eq!((net.view(node, &expiring), net.view(node, &deleted)), (None, None));
    }
}

#[test]
fn a_sealed_value_with_the_right_time_replaces_one_from_the_future() {
    let (mut net, node, _) = mesh();
    let topic = id(Kind::Sealed, "door");
    for (ahead, value) in [(YEAR_MS, "wrong"), (0, "right")] {
        net.ahead.insert(node, ahead);
        let now = net.time(node);
        let register = Register::sealed(text(value), Stamp::at(now.1, Actor::new(&node, 1)), None);
        let change = Delta { epoch: Stamp::default(), part: DeltaPayload::Register(register) };
        net.replica(node).put(now.into(), &topic, &change, Some(Durability::Synced)).unwrap();
        net.settle(2);
    }
    assert_eq!(net.views(&topic), everywhere("right"));
}

#[test]
fn a_map_field_does_not_inherit_a_time_from_the_future() {
    let (mut net, node, peer) = mesh();
    let room = id(Kind::Map, "room");
    let colour = |value: &str| Edit::Field("colour".into(), Kind::Lww, Box::new(Edit::Write(text(value))));
    net.ahead.insert(node, YEAR_MS);
    net.edit(node, &room, colour("wrong"));
    net.settle(2);
    correct_clock(&mut net, node, false);
    for (first, last) in [(node, peer), (peer, node)] {
        net.edit(first, &room, colour("first"));
        net.pass(1);
        net.edit(last, &room, colour("last"));
        net.settle(2);
        let fields = [(("colour".to_owned(), Kind::Lww), View::Lww(Some(text("last"))))];
        assert_eq!(net.views(&room), vec![View::Map(fields.into()); 3]);
    }
}
