//! Tests of meshes with servers and private clients.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{IdPrefix, NetworkInfo, NodeId};

use super::mesh_test::{SimulatedMesh, key};
use super::node::ConnectedPeer;

const SETTLE: Duration = Duration::from_secs(10);

/// Tells every node, except `legacy`, that `member` publishes `tag`.
fn publish(mesh: &mut SimulatedMesh, member: NodeId, tag: Option<&str>, legacy: Option<NodeId>) {
    let contact = Arc::new(mesh.nodes[&member].local().clone());
    let network = tag.map(NetworkInfo::from_tag);
    for id in mesh.ids.clone().into_iter().filter(|id| Some(*id) != legacy) {
        mesh.with(id, |node, now, out| {
            node.set_peer_instance(now, &member, 0, out);
            node.set_member(now, contact.clone(), network.as_ref(), out);
        });
    }
}

/// Makes the first `servers` nodes public, and puts the rest into sites of three.
fn assign(mesh: &mut SimulatedMesh, servers: usize, legacy: Option<NodeId>) {
    for (n, id) in mesh.ids.clone().into_iter().enumerate() {
        let tag = match n.checked_sub(servers) {
            None => "public relay".to_owned(),
            Some(n) => format!("private site=198.51.100.{}", n / 3),
        };
        publish(mesh, id, (Some(id) != legacy).then_some(&*tag), legacy);
    }
    mesh.run_for(SETTLE);
}

fn star(servers: usize, sites: usize) -> (SimulatedMesh, Vec<NodeId>) {
    let mut mesh = SimulatedMesh::joined(1, servers + 3 * sites);
    assign(&mut mesh, servers, None);
    let ids = mesh.ids.clone();
    (mesh, ids)
}

fn holders(mesh: &SimulatedMesh, n: u8) -> BTreeSet<NodeId> {
    let holding = mesh.nodes.iter().filter(|(_, node)| node.store().at(&key(n)).next().is_some());
    holding.map(|(id, _)| *id).collect()
}

fn contacts(mesh: &SimulatedMesh, id: NodeId) -> BTreeSet<NodeId> {
    mesh.nodes[&id].table().iter().map(|known| known.contact.id).collect()
}

fn found(mesh: &mut SimulatedMesh, id: NodeId, n: u8) -> usize {
    mesh.find(id, key(n), 1).unwrap().records.len()
}

/// Gives `id` a connection to `peer`.
fn connect(mesh: &mut SimulatedMesh, id: NodeId, peer: NodeId) {
    let contact = mesh.nodes[&peer].local().clone();
    let peer = ConnectedPeer { contact, rtt: Duration::from_millis(50), is_silent: false };
    mesh.with(id, |node, _, _| node.set_peer_list(Box::new(move || vec![peer.clone()])));
}

/// Returns a mesh of a server and two connected homes of one node each.
fn connected_homes() -> (SimulatedMesh, [NodeId; 3]) {
    let mut mesh = SimulatedMesh::joined(1, 3);
    let [server, east, west] = mesh.ids[..] else { unreachable!() };
    publish(&mut mesh, server, Some("public"), None);
    publish(&mut mesh, east, Some("private site=198.51.100.1"), None);
    publish(&mut mesh, west, Some("private site=198.51.100.2"), None);
    connect(&mut mesh, east, west);
    connect(&mut mesh, west, east);
    mesh.run_for(Duration::from_mins(2));
    (mesh, [server, east, west])
}

#[test]
fn connected_peers_are_left_alone_while_the_server_responds() {
    let (mut mesh, [_, east, west]) = connected_homes();
    mesh.with(east, |node, _, _| node.set_peer_list(Box::new(|| panic!("the node has fallen back"))));
    mesh.announce(west, key(1), "lamp").unwrap();
    mesh.announce(east, key(2), "switch").unwrap();
    mesh.watch(east, key(1));
    assert_eq!((found(&mut mesh, east, 1), found(&mut mesh, east, 3)), (1, 0));
    mesh.run_for(Duration::from_hours(1));
}

#[test]
fn fallback_result_is_completed_when_the_server_returns_and_renewals_do_not_fall_back() {
    let (mut mesh, [server, east, west]) = connected_homes();
    mesh.announce(west, key(1), "west").unwrap();
    mesh.announce(server, key(1), "server").unwrap();
    mesh.dead.insert(server);
    mesh.watch(east, key(1));
    mesh.run_for(Duration::from_secs(4));
    assert_eq!(mesh.values(east, key(1)), ["west"]);
    mesh.with(east, |node, _, _| node.set_peer_list(Box::new(|| panic!("a renewal has fallen back"))));
    mesh.run_for(Duration::from_mins(2));
    mesh.dead.clear();
    mesh.run_for(SETTLE);
    assert_eq!(mesh.values(east, key(1)).len(), 2);
}

#[test]
fn peer_that_missed_a_fallback_is_queried_again() {
    let (mut mesh, [server, east, west]) = connected_homes();
    mesh.announce(west, key(1), "lamp").unwrap();
    mesh.dead.extend([server, west]);
    mesh.watch(east, key(1));
    mesh.run_for(Duration::from_secs(4));
    assert!(mesh.shown[&(east, key(1))].is_err(), "no response is not an empty result");
    mesh.dead.remove(&west);
    mesh.run_for(SETTLE);
    assert_eq!(mesh.values(east, key(1)), ["lamp"]);
}

#[test]
fn node_with_an_empty_table_queries_its_connected_peers() {
    let (mut mesh, [server, east, west]) = connected_homes();
    mesh.announce(west, key(1), "lamp").unwrap();
    mesh.dead.insert(server);
    mesh.lose(east, server);
    mesh.watch(east, key(1));
    assert!(!mesh.shown.contains_key(&(east, key(1))), "the watch should wait for the peer");
    assert_eq!(found(&mut mesh, east, 1), 1);
    mesh.run_for(Duration::from_millis(100));
    assert_eq!(mesh.values(east, key(1)), ["lamp"]);
}

#[test]
fn empty_response_of_a_restarted_server_is_not_final() {
    let (mut mesh, [server, east, west]) = connected_homes();
    mesh.announce(west, key(1), "lamp").unwrap();
    mesh.restart(server, 0);
    mesh.with(east, |node, now, _| node.note_connection(now, server, 1));
    assert_eq!(found(&mut mesh, east, 1), 1);
}

#[test]
fn clients_use_only_the_servers_and_their_own_site() {
    let (mut mesh, ids) = star(2, 10);
    let servers_and_site: BTreeSet<NodeId> = ids[..5].iter().copied().collect();
    mesh.watch(ids[30], key(1));
    mesh.run_for(SETTLE);
    mesh.announce(ids[2], key(1), "lamp").unwrap();
    assert_eq!(mesh.values(ids[30], key(1)), ["lamp"]);
    assert_eq!(found(&mut mesh, ids[20], 1), 1);
    let holders = holders(&mesh, 1);
    assert!(holders.contains(&ids[0]) && holders.contains(&ids[1]) && holders.is_subset(&servers_and_site));
    assert!(contacts(&mesh, ids[2]).is_subset(&servers_and_site));
    assert_eq!(contacts(&mesh, ids[0]), BTreeSet::from([ids[1]]));
}

#[test]
fn records_move_to_the_server_when_roles_begin() {
    let mut mesh = SimulatedMesh::joined(1, 46);
    let ids = mesh.ids.clone();
    for n in 1..20 {
        mesh.announce(ids[usize::from(n)], key(n), "early").unwrap();
    }
    assign(&mut mesh, 1, None);
    assert!((1..20).all(|n| holders(&mesh, n).contains(&ids[0])));
    assert_eq!(found(&mut mesh, ids[0], 99), 0, "the only server knows that there is no record");
}

#[test]
fn restarted_server_is_refilled_and_watches_keep_their_records() {
    let (mut mesh, ids) = star(1, 3);
    mesh.announce(ids[1], key(1), "lamp").unwrap();
    mesh.watch(ids[9], key(1));
    mesh.run_for(SETTLE);
    mesh.restart(ids[0], 0);
    assign(&mut mesh, 1, None);
    // Renewals find an empty server, because the announcer has not heard of the restart yet.
    mesh.run_for(Duration::from_secs(40));
    assert_eq!(mesh.values(ids[9], key(1)), ["lamp"]);
    for id in &ids[1..] {
        mesh.with(*id, |node, now, out| node.set_peer_instance(now, &ids[0], 1, out));
    }
    mesh.run_for(Duration::from_secs(3));
    assert_eq!(found(&mut mesh, ids[5], 1), 1);
    mesh.withdraw(ids[1], key(1)).unwrap();
    assert!(mesh.values(ids[9], key(1)).is_empty());
}

#[test]
fn site_resolves_its_own_records_through_an_outage() {
    let (mut mesh, ids) = star(2, 3);
    let (site, outside) = (&ids[2..5], [&ids[..2], &ids[5..]].concat());
    mesh.announce(site[0], key(1), "before").unwrap();
    mesh.dead.extend(outside);
    for (n, id) in (2..).zip(site) {
        mesh.watch(*id, key(5));
        mesh.announce(*id, key(n), "during").unwrap();
    }
    mesh.run_for(Duration::from_secs(60));
    mesh.announce(site[2], key(5), "new").unwrap();
    for id in site {
        assert!((1..=5).all(|n| found(&mut mesh, *id, n) == 1));
        assert_eq!(mesh.values(*id, key(5)), ["new"]);
    }
    mesh.dead.clear();
    mesh.run_for(SETTLE);
    assert!((1..=5).all(|n| holders(&mesh, n).is_superset(&ids[..2].iter().copied().collect())));
}

/// Stops `server`, and tells all other nodes.
fn remove_server(mesh: &mut SimulatedMesh, server: NodeId) {
    mesh.dead.insert(server);
    for id in mesh.ids.clone().into_iter().filter(|id| *id != server) {
        mesh.lose(id, server);
        mesh.with(id, |node, now, _| node.remove_member(now, &server));
    }
    mesh.run_for(SETTLE);
}

#[test]
fn sites_wait_for_their_only_server_and_refill_it() {
    let (mut mesh, ids) = star(1, 3);
    let site: BTreeSet<NodeId> = ids[1..4].iter().copied().collect();
    remove_server(&mut mesh, ids[0]);
    mesh.meet(ids[1], ids[6]);
    mesh.watch(ids[3], key(1));
    mesh.announce(ids[1], key(1), "lamp").unwrap();
    mesh.run_for(Duration::from_mins(5));
    assert_eq!(mesh.values(ids[3], key(1)), ["lamp"]);
    assert!(holders(&mesh, 1).is_subset(&site) && contacts(&mesh, ids[1]).is_subset(&site));

    mesh.dead.clear();
    publish(&mut mesh, ids[0], Some("local relay"), None);
    mesh.run_for(Duration::from_secs(3));
    assert_eq!(found(&mut mesh, ids[9], 1), 1);
    assert!(contacts(&mesh, ids[1]).iter().all(|id| *id == ids[0] || site.contains(id)));
}

#[test]
fn connected_homes_find_each_other_during_and_after_the_wait_for_their_server() {
    let (mut mesh, [server, east, west]) = connected_homes();
    mesh.watch(east, key(1));
    mesh.run_for(SETTLE);
    remove_server(&mut mesh, server);
    mesh.announce(west, key(1), "lamp").unwrap();
    mesh.announce(west, key(2), "switch").unwrap();
    assert_eq!(found(&mut mesh, east, 2), 1);
    mesh.run_for(Duration::from_mins(10));
    assert_eq!(mesh.values(east, key(1)), ["lamp"]);
    // The driver offers the connected peers when the roles end.
    mesh.meet(east, west);
    mesh.run_for(Duration::from_hours(2));
    assert_eq!(mesh.values(east, key(1)), ["lamp"]);
}

#[test]
fn roles_end_if_the_last_server_stays_away() {
    let (mut mesh, ids) = star(1, 2);
    mesh.announce(ids[1], key(1), "lamp").unwrap();
    remove_server(&mut mesh, ids[0]);
    assert_eq!(mesh.nodes[&ids[1]].server_count(), Some(0));
    mesh.run_for(Duration::from_mins(10));
    assert_eq!(mesh.nodes[&ids[1]].server_count(), None);
    mesh.meet(ids[6], ids[1]);
    mesh.run_for(SETTLE);
    assert_eq!(found(&mut mesh, ids[6], 1), 1);
}

#[test]
fn roles_end_at_once_in_a_mesh_that_never_had_a_public_member() {
    let mut mesh = SimulatedMesh::joined(1, 2);
    let [server, client] = mesh.ids[..] else { unreachable!() };
    publish(&mut mesh, server, Some("local relay"), None);
    publish(&mut mesh, client, Some("private site=10.8.0.2"), None);
    mesh.run_for(SETTLE);
    assert_eq!(mesh.nodes[&client].server_count(), Some(1));
    remove_server(&mut mesh, server);
    assert_eq!(mesh.nodes[&client].server_count(), None);
}

#[test]
fn restarting_private_node_does_not_become_a_server_at_once() {
    let (mut mesh, ids) = star(1, 2);
    publish(&mut mesh, ids[6], Some("local relay"), None);
    mesh.run_for(Duration::from_secs(1));
    assert_eq!(mesh.nodes[&ids[1]].server_count(), Some(1));
    mesh.run_for(SETTLE);
    assert!(contacts(&mesh, ids[1]).contains(&ids[6]));
}

#[test]
fn legacy_member_finds_everything_and_is_found() {
    let mut mesh = SimulatedMesh::joined(1, 47);
    let ids = mesh.ids.clone();
    let legacy = ids[1];
    assign(&mut mesh, 2, Some(legacy));
    for n in 2..20 {
        mesh.announce(ids[usize::from(n)], key(n), "client").unwrap();
        mesh.announce(legacy, key(n), "legacy").unwrap();
    }
    mesh.run_for(SETTLE);
    for n in 2..20 {
        assert_eq!(found(&mut mesh, legacy, n), 2);
        assert_eq!(mesh.nodes[&ids[0]].store().at(&key(n)).count(), 2);
    }
}

#[test]
fn client_renews_its_watches_rarely_and_is_reminded_of_what_it_has_missed() {
    let mut mesh = SimulatedMesh::joined(1, 3);
    let [server, watcher, announcer] = mesh.ids[..] else { unreachable!() };
    let sites = [
        (server, "public"),
        (watcher, "private site=198.51.100.1"),
        (announcer, "private site=198.51.100.2"),
    ];
    sites.into_iter().for_each(|(id, tag)| publish(&mut mesh, id, Some(tag), None));
    mesh.run_for(SETTLE);
    mesh.watch(watcher, key(1));
    mesh.run_for(Duration::from_mins(30));
    let before = mesh.requests;
    mesh.run_for(Duration::from_hours(1));
    assert!(mesh.requests - before < 40, "{} requests", mesh.requests - before);

    // The server either fails to push the change, or has declared the watcher dead and forgotten its watch.
    for (value, is_declared_dead) in [("pushed in vain", false), ("never pushed", true)] {
        mesh.dead.insert(watcher);
        if is_declared_dead {
            mesh.with(server, |node, now, _| node.remove_member(now, &watcher));
            mesh.lose(server, watcher);
        }
        mesh.announce(announcer, key(1), value).unwrap();
        mesh.run_for(Duration::from_secs(20));
        mesh.dead.remove(&watcher);
        assert_ne!(mesh.values(watcher, key(1)), [value]);
        publish(&mut mesh, watcher, Some(sites[1].1), None);
        mesh.run_for(Duration::from_secs(15));
        assert_eq!(mesh.values(watcher, key(1)), [value]);
    }
}

#[test]
fn client_stops_polling_a_server_that_it_has_wrongly_declared_dead() {
    let (mut mesh, [server, east, _]) = connected_homes();
    mesh.watch(east, key(1));
    mesh.run_for(Duration::from_mins(30));
    mesh.lose(east, server);
    mesh.back(east, server);
    mesh.run_for(Duration::from_mins(10));
    let before = mesh.requests;
    mesh.run_for(Duration::from_hours(1));
    assert!(mesh.requests - before < 40, "{} requests", mesh.requests - before);
}

#[test]
fn restarted_relay_keeps_its_clients_out_of_its_table_at_once() {
    let mut mesh = SimulatedMesh::joined(1, 4);
    let ids = mesh.ids.clone();
    let via = format!("private via={:016x}", IdPrefix::from(ids[0]).0);
    publish(&mut mesh, ids[0], Some("local relay"), None);
    ids[1..].iter().for_each(|id| publish(&mut mesh, *id, Some(&via), None));
    mesh.run_for(Duration::from_millis(100));
    assert!(contacts(&mesh, ids[0]).is_empty());
}
