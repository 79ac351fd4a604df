//! Five nodes join, leave and crash, and the survivors must agree on the membership. `cargo xtask chaos` is
//! the long-running version.

#![cfg(target_os = "linux")]

use std::collections::BTreeSet;

use crate::support::{NodeProcess, ProcessMesh, alive};

const SHORT: &[(&str, &str)] = &[
    ("MACULA_MEMBERSHIP_PROTOCOL_PERIOD", "100ms"),
    ("MACULA_MEMBERSHIP_SUSPECT_TIMEOUT", "400ms"),
    ("MACULA_QUIC_IDLE_TIMEOUT", "6s"),
    ("MACULA_QUIC_KEEP_ALIVE", "3s"),
];

/// Starts a node that joins through the most recently started one.
fn join(mesh: &mut ProcessMesh, name: &str) {
    let seed = mesh.nodes.last().map(NodeProcess::addr);
    mesh.start(name, seed);
}

/// Waits until every node sees exactly the running nodes.
fn converge(mesh: &ProcessMesh) {
    converge_without(mesh, "");
}

/// Like [`converge`], but expects the paused node `absent` to be missing from the membership.
fn converge_without(mesh: &ProcessMesh, absent: &str) {
    let there = || mesh.nodes.iter().filter(|node| node.name != absent);
    let expected: BTreeSet<String> = there().map(NodeProcess::id).collect();
    for node in there() {
        mesh.user.wait_for(&["--node", &node.name, "members"], "converged", |members| {
            alive(members).into_iter().collect::<BTreeSet<_>>() == expected
        });
    }
}

/// Checks that a message published on `from` reaches a subscriber on each node in `to`.
fn assert_delivery(mesh: &ProcessMesh, from: &str, to: &[&str]) {
    let mut subs: Vec<_> = to
        .iter()
        .map(|node| mesh.user.stream(&["--node", node, "subscribe", "churn", "-o", "ndjson"], "subscribed"))
        .collect();
    mesh.user.wait_for(&["--node", from, "publish", "churn", "\"now\""], "sent to all", |sent| {
        sent["peers"].as_u64() >= Some(to.len() as u64)
    });
    subs.iter_mut().for_each(|sub| assert_eq!(sub.json()["payload"], "now"));
}

#[test]
fn membership_converges_under_churn() {
    let mut mesh = ProcessMesh::new(SHORT);
    ["a", "b", "c", "d", "e"].iter().for_each(|name| join(&mut mesh, name));
    converge(&mesh);
    assert_delivery(&mesh, "a", &["b", "e"]);

    // Two nodes crash at once, including another node's seed.
    let d = mesh.take("d");
    let b = mesh.take("b");
    let d_addr = d.addr();
    let d_id = d.id();
    d.kill();
    b.kill();
    converge(&mesh);
    assert_delivery(&mesh, "a", &["c", "e"]);

    // One restarts with its old identity, and a new node replaces the other.
    mesh.start_at("d", &d_addr, None);
    assert_eq!(mesh.node("d").id(), d_id);
    join(&mut mesh, "f");
    converge(&mesh);

    // One node leaves but keeps running. Another is paused and declared dead.
    assert_eq!(mesh.user.ctl(&["--node", "e", "leave"]).code(), 0);
    let e = mesh.take("e");
    mesh.node("c").signal("STOP");
    converge_without(&mesh, "c");
    assert_delivery(&mesh, "d", &["a", "f"]);

    // Both return, and a third node shuts down.
    mesh.node("c").signal("CONT");
    let seed = mesh.node("a").addr();
    assert_eq!(mesh.user.ctl(&["--node", "e", "join", &seed]).code(), 0);
    mesh.nodes.push(e);
    let f = mesh.take("f");
    f.signal("TERM");
    assert_eq!(f.wait(), Some(0));
    converge(&mesh);
    assert_delivery(&mesh, "c", &["a", "d", "e"]);
}
