//! Tests that graceful departures lose no data, even in quick succession.

use rand::seq::SliceRandom as _;

use super::*;
use crate::error::{HandoverCause, HandoverError};

/// Creates registers in most shards, a tombstone and a multi-chunk set. Returns the expected views.
fn fill(net: &mut Net) -> Vec<(ObjectId, View)> {
    net.settle(3);
    let mut objects = Vec::new();
    for number in 0..100 {
        let object = id(Kind::Lww, &format!("lamp.{number}"));
        let author = net.any();
        net.edit(author, &object, Edit::Write(text(number)));
        objects.push((object, View::Lww(Some(text(number)))));
    }
    net.flow();
    let author = net.any();
    net.delete(author, &objects[0].0);
    objects[0].1 = View::Lww(None);
    let large = id(Kind::Set, "large");
    let elements: Vec<_> = (0..200).map(|number| text(format!("{number:03000}"))).collect();
    net.edit(author, &large, Edit::Insert(elements.clone()));
    objects.push((large, View::Set(elements.into_iter().collect())));
    net.flow();
    objects
}

fn begin(net: &mut Net, node: NodeId) {
    let now = net.time(node);
    net.replica(node).begin_handover(now.into());
}

/// Runs until a node's handover is done. Returns its outcome and its duration in seconds.
fn finish(net: &mut Net, node: NodeId) -> (Result<(), HandoverError>, usize) {
    for seconds in 0..30 {
        net.flow();
        let handover = net.replica(node).handover.as_ref().unwrap();
        if handover.is_done() {
            return (handover.outcome(), seconds);
        }
        net.tick();
    }
    panic!("the handover did not finish");
}

#[test]
fn simultaneous_departures_lose_nothing() {
    for (seed, at_once) in [(1, 1), (2, 3), (3, 10)] {
        let mut net = Net::new(12, seed);
        let objects = fill(&mut net);
        let mut nodes = net.ids();
        nodes.shuffle(&mut net.random);
        let (staying, departing) = nodes.split_at(2);
        for group in departing.chunks(at_once) {
            for node in group {
                begin(&mut net, *node);
                net.send(*node);
            }
            for node in group {
                assert_eq!(finish(&mut net, *node), (Ok(()), 0), "seed {seed}");
            }
            group.iter().for_each(|node| net.destroy(*node));
            net.tick();
        }
        // Restart the remaining nodes to check that the objects were persisted.
        staying.iter().for_each(|node| net.kill(*node));
        net.heal();
        for (object, view) in objects {
            assert_eq!(net.views(&object), [view.clone(), view], "{object}, seed {seed}");
        }
    }
}

#[test]
fn successor_hands_over_objects_received_before_it_became_a_replica() {
    let mut net = Net::new(12, 4);
    let objects = fill(&mut net);
    let nodes = net.ids();
    // Time does not advance, so no node's membership view is updated.
    for node in &nodes[1..] {
        begin(&mut net, *node);
        assert_eq!(finish(&mut net, *node), (Ok(()), 0));
    }
    for (object, view) in objects {
        assert_eq!(net.view(nodes[0], &object), Some(view), "{object}");
    }
}

#[test]
fn handover_without_successors_ends_immediately() {
    for count in [1, 7] {
        let mut net = Net::new(count, 5);
        fill(&mut net);
        net.ids().into_iter().for_each(|node| begin(&mut net, node));
        for node in net.ids() {
            let (outcome, seconds) = finish(&mut net, node);
            assert_eq!((outcome.unwrap_err().cause, seconds), (HandoverCause::NoSuccessor, 0));
        }
    }
}

#[test]
fn a_silent_successor_is_replaced_by_the_next_node() {
    let mut net = Net::new(7, 6);
    net.settle(3);
    let lamp = id(Kind::Lww, "lamp");
    let (replicas, others) = net.replicas(&lamp);
    net.edit(replicas[0], &lamp, Edit::Write(text("on")));
    net.flow();
    // Membership has not detected the crash yet.
    let around: Vec<_> = net.ids().into_iter().map(|node| ReplicaNode { node, is_durable: true }).collect();
    net.kill(replicas[1]);
    begin(&mut net, replicas[0]);
    for _ in 0..2 {
        net.flow();
        assert!(!net.replica(replicas[0]).handover.as_ref().unwrap().is_done());
        net.pass(1);
        let now = net.time(replicas[0]);
        net.replica(replicas[0]).tick(now.into(), &around);
    }
    assert_eq!(finish(&mut net, replicas[0]), (Ok(()), 0));
    assert!(others.iter().all(|node| net.view(*node, &lamp).is_some()));
}

#[test]
fn objects_over_the_memory_limit_are_reported() {
    let mut net = Net::new(2, 7);
    net.settle(3);
    let nodes = net.ids();
    net.replica(nodes[1]).table.bytes_max = 0;
    net.edit(nodes[0], &id(Kind::Lww, "lamp"), Edit::Write(text("on")));
    begin(&mut net, nodes[0]);
    let refused = HandoverError { objects: 1, cause: HandoverCause::Refused };
    assert_eq!(finish(&mut net, nodes[0]), (Err(refused), 0));
}

#[test]
fn a_change_during_the_handover_reaches_the_new_replica() {
    let mut net = Net::new(6, 8);
    net.settle(3);
    let lamp = id(Kind::Lww, "lamp");
    let (replicas, others) = net.replicas(&lamp);
    begin(&mut net, replicas[0]);
    net.edit(replicas[1], &lamp, Edit::Write(text("on")));
    net.flow();
    assert_eq!(net.view(others[0], &lamp), Some(View::Lww(Some(text("on")))));
}

#[test]
fn a_reader_has_nothing_to_hand_over() {
    let mut net = Net::new(9, 9);
    net.settle(3);
    let lamp = id(Kind::Lww, "lamp");
    let (replicas, others) = net.replicas(&lamp);
    net.edit(replicas[0], &lamp, Edit::Write(text("on")));
    net.open(others[0], &lamp);
    net.flow();
    begin(&mut net, others[0]);
    assert_eq!(net.replica(others[0]).peers.waiting().count(), 0);
}

#[test]
fn replicas_are_restored_within_seconds_of_each_crash() {
    let mut net = Net::new(10, 10);
    let objects = fill(&mut net);
    let nodes = net.ids();
    for node in &nodes[3..] {
        net.destroy(*node);
        net.settle(2);
    }
    for (object, view) in &objects {
        assert_eq!(net.views(object), vec![view.clone(); 3], "{object}");
    }
    let Replica { anti_entropy, placement, table, .. } = net.replica(nodes[0]);
    assert_eq!(anti_entropy.under_replicated(placement, table, 3), (0, 3));
    assert_eq!(anti_entropy.under_replicated(placement, table, 5), (objects.len() - 1, 3));
}
