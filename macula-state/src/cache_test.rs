//! Tests of the offline cache, and of reads that no replica confirms.

use super::*;
use crate::cache::CACHED_OBJECTS_MAX;

/// Returns a settled mesh, and a node with an offline cache that is not a replica of `object`.
fn mesh_with_home(object: &ObjectId) -> (Net, NodeId) {
    let mut net = Net::new(7, 3);
    net.settle(5);
    let home = net.replicas(object).1[0];
    net.replica(home).cache.is_enabled = true;
    (net, home)
}

fn read(net: &mut Net, node: NodeId, object: &ObjectId) {
    net.open(node, object);
    net.flow();
    net.replica(node).close(object);
}

fn value(value: &str) -> Option<View> {
    Some(View::Lww(Some(text(value))))
}

#[test]
fn used_object_stays_current_and_survives_a_restart_without_uplink() {
    let mode = id(Kind::Lww, "mode");
    let (mut net, home) = mesh_with_home(&mode);
    let server = net.replicas(&mode).0[0];
    net.edit(server, &mode, Edit::Write(text("eco")));
    read(&mut net, home, &mode);
    net.settle(600);
    net.edit(server, &mode, Edit::Write(text("away")));
    net.flow();

    net.isolate(home);
    net.kill(home);
    net.start(home);
    net.replica(home).cache.is_enabled = true;
    net.settle(100);
    assert_eq!(net.view(home, &mode), value("away"));
    net.edit(home, &mode, Edit::Write(text("boost")));
    net.heal();
    net.settle(600);
    assert_eq!(net.view(server, &mode), value("boost"));
    assert_eq!(net.view(home, &mode), value("boost"));
}

#[test]
fn replica_without_a_cache_records_only_the_use_of_existing_objects() {
    let mode = id(Kind::Lww, "mode");
    let (mut net, _) = mesh_with_home(&mode);
    let server = net.replicas(&mode).0[0];
    read(&mut net, server, &mode);
    net.replica(server).cache.is_enabled = true;
    assert!(!net.replica(server).cache.holds(&mode));

    net.replica(server).cache.is_enabled = false;
    net.edit(server, &mode, Edit::Write(text("eco")));
    net.replica(server).cache.is_enabled = true;
    assert!(net.replica(server).cache.holds(&mode));
}

#[test]
fn object_that_exceeds_the_budget_is_evicted() {
    let picture = id(Kind::Lww, "picture");
    let (mut net, home) = mesh_with_home(&picture);
    net.replica(home).table.bytes_max = 40_000;
    net.edit(home, &picture, Edit::Write(vec![7; 20_000].into()));
    net.settle(600);
    assert_eq!(net.view(home, &picture), None);
    assert_eq!(net.views(&picture).len(), 5);
}

#[test]
fn prefetching_stops_when_the_cache_is_full() {
    let mode = id(Kind::Lww, "mode");
    let (mut net, home) = mesh_with_home(&mode);
    let server = net.replicas(&mode).0[0];
    net.edit(server, &mode, Edit::Write(text("eco")));
    let now = net.time(home).into();
    net.replica(home).prefetch(now, &mode, 3);
    net.flow();
    assert_eq!(net.view(home, &mode), value("eco"));

    let others: Vec<_> = (0..2 * CACHED_OBJECTS_MAX).map(|at| id(Kind::Lww, &format!("t{at}"))).collect();
    let replica = net.replica(home);
    others.iter().for_each(|other| replica.prefetch(now, other, 3));
    assert_eq!(others.iter().filter(|other| replica.cache.holds(other)).count(), CACHED_OBJECTS_MAX - 1);
    assert!(replica.cache.holds(&mode));
}

#[test]
fn read_is_unconfirmed_while_no_replica_answers() {
    let mode = id(Kind::Lww, "mode");
    let (mut net, home) = mesh_with_home(&mode);
    let members: Vec<_> = net.ids().into_iter().map(|node| ReplicaNode { node, is_durable: true }).collect();
    net.open(home, &mode);
    // The membership has not noticed the outage, and the requests are lost.
    for _ in 0..10 {
        net.pass(1);
        let now = net.time(home);
        let node = net.node(home).unwrap();
        node.tick(now, &members);
        node.take();
    }
    assert!(net.replica(home).is_caught_up(&mode), "readers no longer wait");
    assert!(!net.replica(home).is_confirmed(&mode));
    net.settle(30);
    assert!(net.replica(home).is_confirmed(&mode));
}

/// Returns a mesh whose first node is a server, and whose last node is behind a NAT and has cached 100 objects.
/// The other nodes are in other sites.
fn mesh_with_cached_objects(count: u8) -> (Net, NodeId, NodeId) {
    let mut net = Net::new(count, 1);
    let nodes = net.ids();
    let home = nodes[nodes.len() - 1];
    net.standby = (count > 5).then_some(home);
    net.replica(home).cache.is_enabled = true;
    net.replica(home).placement.in_other_sites = nodes[1..].iter().copied().collect();
    net.settle(5);
    for number in 0..100 {
        net.edit(home, &id(Kind::Lww, &format!("lamp.{number}")), Edit::Write(text("on")));
        net.flow();
        net.settle(1);
    }
    (net, nodes[0], home)
}

/// Lets `hours` pass, with one sweep of all shards every half hour. Returns the number of seconds in which `node`
/// sent something.
fn idle(net: &mut Net, node: NodeId, hours: usize) -> usize {
    let mut active = 0;
    for _ in 0..2 * hours {
        net.pass(1_800 - 64);
        for _ in 0..64 {
            let before = net.sent.get(&node).copied();
            net.settle(1);
            active += usize::from(net.sent.get(&node).copied() != before);
        }
    }
    active
}

#[test]
fn idle_private_node_is_almost_silent() {
    // The home is a replica among five nodes, and a follower among six.
    for (count, active_max) in [(5, 20), (6, 200)] {
        let (mut net, _, home) = mesh_with_cached_objects(count);
        idle(&mut net, home, 12);
        net.sent.clear();
        let active = idle(&mut net, home, 24);
        let (_, bytes) = net.sent[&home];
        println!("{count} nodes: {bytes} bytes a day, in {active} seconds");
        assert!(bytes < 20_000 && active <= active_max);
    }
}

#[test]
fn private_node_follows_through_the_server() {
    let (mut net, server, home) = mesh_with_cached_objects(6);
    net.settle(300);
    for node in net.ids() {
        assert_eq!(net.replica(node).followers.len(), if node == server { 100 } else { 0 });
    }
    assert_eq!(net.replica(server).peers.peer(home).follows.len(), 100);
}

#[test]
fn follower_that_has_not_noticed_an_outage_is_told_to_resynchronize() {
    let (mut net, server, home) = mesh_with_cached_objects(6);
    let lamp = id(Kind::Lww, "lamp.0");
    let now = net.time(home);
    // Each answer doubles the interval of the refresh.
    for _ in 0..12 {
        net.replica(home).on_missed(now.into(), server);
        net.flow();
    }
    // The update and the first notices are lost, and only the server notices.
    net.edit(server, &lamp, Edit::Write(text("off")));
    net.replica(server).lost(now.into(), &home);
    for _ in 0..10 {
        net.replica(server).lost(now.into(), &home);
        net.flow();
        net.tick();
    }
    net.replica(server).lost(now.into(), &home);
    assert_eq!(net.view(home, &lamp), value("on"));
    net.settle(20);
    assert_eq!(net.view(home, &lamp), value("off"));
    net.sent.clear();
    net.settle(30);
    assert!(!net.sent.contains_key(&home), "the notice is not repeated once it is confirmed");
}

#[test]
fn own_value_outlasts_the_cache_while_only_one_replica_has_it() {
    let mut net = Net::new(2, 1);
    let [server, home] = net.ids()[..] else { panic!("two nodes") };
    net.standby = Some(home);
    net.replica(home).cache.is_enabled = true;
    net.settle(5);
    let own = id(Kind::Lww, "own");
    let foreign = id(Kind::Lww, "foreign");
    net.edit(home, &own, Edit::Write(text("on")));
    net.edit(server, &foreign, Edit::Write(text("on")));
    read(&mut net, home, &foreign);
    net.pass(31 * 86_400);
    net.settle(300);
    assert_eq!((net.view(home, &own), net.view(home, &foreign)), (value("on"), None));
}
