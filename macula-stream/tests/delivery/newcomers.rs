//! Nodes that publish before they know the subscriptions of their mesh.

use std::sync::Arc;
use std::time::Duration;

use macula_proto::Realm;
use macula_pubsub::{Scope, ScopeRules};
use macula_stream::{DurableError, JoinView, UNROUTED_QUEUE};
use macula_testkit::wait_until;
use tokio::time::sleep;

use crate::mesh::{Mesh, Node, backlog, id, next, publish, subscribe};

/// Takes the place of discovery, for a node whose only seed is `seed` if that is among the members.
async fn assess(node: &Node, seed: u16, inside: &[u16], outside: &[u16]) {
    sleep(Duration::from_secs(1)).await;
    let mut view = JoinView::default();
    view.inside = inside.iter().copied().map(id).collect();
    view.outside = outside.iter().copied().map(id).collect();
    view.has_silent_seed = !inside.contains(&seed) && !outside.contains(&seed);
    view.seeds.extend((!view.has_silent_seed).then(|| id(seed)));
    if node.is_learning() {
        node.assess_sources(&node.sources(None).await, view);
    }
}

#[tokio::test(start_paused = true)]
async fn early_messages_survive_power_cuts_and_arrive_once_and_in_order() {
    let mut mesh = Mesh::new(1);
    let server = mesh.start(1);
    let mut archive = subscribe(&server, "archive", "meter").await;
    mesh.has_seeds = true;
    let board = mesh.start(2);
    publish(&board, "meter", "1").await.unwrap();
    publish(&board, "door", "open").await.unwrap();
    mesh.cut_power(2).await;

    // A start without seeds does not show that there is no mesh.
    mesh.has_seeds = false;
    let board = mesh.start(2);
    board.set_joined();
    sleep(Duration::from_secs(60)).await;
    let mut display = subscribe(&board, "display", "meter").await;
    publish(&board, "meter", "2").await.unwrap();
    assert_eq!(next(&mut display).await, "2");
    mesh.cut_power(2).await;

    let board = mesh.start(2);
    mesh.connect(2, 1).await;
    publish(&board, "meter", "3").await.unwrap();
    board.set_joined();
    assess(&board, 1, &[], &[1]).await;
    wait_until("the queue is empty", || !board.is_learning()).await;
    publish(&board, "meter", "4").await.unwrap();
    for expected in ["1", "2", "3", "4"] {
        assert_eq!(next(&mut archive).await, expected);
    }
    assert_eq!(backlog(&board, "display").unwrap().matched, 3);
    assert!(backlog(&board, UNROUTED_QUEUE).is_none());
    assert!(board.losses().is_empty() && server.losses().is_empty());
}

#[tokio::test(start_paused = true)]
async fn many_early_messages_of_an_earlier_run_cause_no_gap() {
    let mut mesh = Mesh::new(1);
    let server = mesh.start(1);
    let mut archive = subscribe(&server, "archive", "meter").await;
    mesh.has_seeds = true;
    let board = mesh.start(2);
    let large = "x".repeat(100_000);
    for _ in 0..20 {
        publish(&board, "meter", &large).await.unwrap();
    }
    mesh.cut_power(2).await;

    let board = mesh.start(2);
    mesh.connect(2, 1).await;
    publish(&board, "meter", "new").await.unwrap();
    board.set_joined();
    assess(&board, 1, &[], &[1]).await;
    for _ in 0..20 {
        assert!(next(&mut archive).await == large);
    }
    assert_eq!(next(&mut archive).await, "new");
    assert_eq!(server.losses(), []);
}

#[tokio::test(start_paused = true)]
async fn a_node_remembers_that_its_mesh_has_no_subscriptions() {
    let mut mesh = Mesh::new(2);
    mesh.has_seeds = true;
    mesh.start(1).set_joined();
    assert!(!mesh.node(1).is_learning(), "it is the first member");
    assert!(mesh.start(2).is_learning());
    mesh.connect(2, 1).await;
    assess(mesh.node(2), 1, &[], &[1]).await;
    sleep(Duration::from_secs(60)).await;
    mesh.cut_power(2).await;
    assert!(!mesh.start(2).is_learning());
}

#[tokio::test(start_paused = true)]
async fn an_early_message_is_refused_if_the_disk_is_full() {
    let mut mesh = Mesh::new(3);
    mesh.has_seeds = true;
    let board = mesh.start(1);
    mesh.disks[&1].set_capacity(Some(0));
    assert!(matches!(publish(&board, "meter", "1").await, Err(DurableError::Storage(_))));
}

#[tokio::test(start_paused = true)]
async fn a_new_board_keeps_unexported_messages_for_the_other_nodes_of_its_scope() {
    let scope =
        Scope::new(Realm::default(), &"sites".parse().unwrap(), "van", ScopeRules::default()).unwrap();
    (1..=2).for_each(|n| scope.set_member(id(n), true));
    let mut mesh = Mesh::new(4);
    mesh.scope = Some(Arc::new(scope));
    let mut display = subscribe(&mesh.start(1), "display", "sites.van.#").await;
    mesh.has_seeds = true;
    let board = mesh.start(2);
    publish(&board, "sites.van.door", "open").await.unwrap();
    mesh.connect(2, 1).await;
    board.set_joined();
    assert_eq!(next(&mut display).await, "open");
}

#[tokio::test(start_paused = true)]
async fn two_new_boards_serve_each_other_and_keep_their_messages_for_a_third() {
    let scope =
        Scope::new(Realm::default(), &"sites".parse().unwrap(), "van", ScopeRules::default()).unwrap();
    (1..=3).for_each(|n| scope.set_member(id(n), true));
    let mut mesh = Mesh::new(5);
    mesh.scope = Some(Arc::new(scope));
    let mut panel = subscribe(&mesh.start(1), "panel", "sites.van.#").await;
    mesh.has_seeds = true;
    let mut display = subscribe(&mesh.start(2), "display", "sites.van.#").await;
    for message in ["1", "2"] {
        let board = mesh.start(3);
        publish(&board, "sites.van.door", message).await.unwrap();
        mesh.connect(3, 2).await;
        board.set_joined();
        assert_eq!(next(&mut display).await, message);
        assess(&board, 9, &[2], &[]).await;
        sleep(Duration::from_secs(60)).await;
        mesh.cut_power(3).await;
    }

    let board = mesh.start(3);
    mesh.connect(3, 1).await;
    mesh.connect(3, 2).await;
    board.set_joined();
    assess(&board, 9, &[1, 2], &[]).await;
    wait_until("the queue is gone", || backlog(&board, "_unrouted.scope").is_none()).await;
    publish(&board, "sites.van.door", "3").await.unwrap();
    for expected in ["1", "2", "3"] {
        assert_eq!(next(&mut panel).await, expected);
    }
    assert_eq!(next(&mut display).await, "3");
    assert!((1..=3).all(|n| mesh.node(n).losses().is_empty()));
}

#[tokio::test(start_paused = true)]
async fn a_new_neighbour_outside_the_scope_does_not_stand_for_the_mesh() {
    let mut mesh = Mesh::new(6);
    let mut archive = subscribe(&mesh.start(1), "archive", "sites.#").await;
    mesh.has_seeds = true;
    let mut display = subscribe(&mesh.start(2), "display", "sites.#").await;
    let mut rules = ScopeRules::default();
    rules.export.push("#".parse().unwrap());
    mesh.scope =
        Some(Arc::new(Scope::new(Realm::default(), &"sites".parse().unwrap(), "van", rules).unwrap()));
    for (message, peers) in [("1", &[2][..]), ("2", &[2, 1])] {
        let board = mesh.start(3);
        publish(&board, "sites.van.meter", message).await.unwrap();
        for (met, peer) in peers.iter().enumerate() {
            mesh.connect(3, *peer).await;
            sleep(Duration::from_secs(1)).await;
            board.set_joined();
            assess(&board, 1, &[], &peers[..=met]).await;
            sleep(Duration::from_secs(60)).await;
        }
        assert_eq!(next(&mut display).await, message);
        mesh.cut_power(3).await;
    }
    assert_eq!([next(&mut archive).await, next(&mut archive).await], ["1", "2"]);
}

#[tokio::test(start_paused = true)]
async fn a_chain_of_new_nodes_serves_its_members_and_waits_for_the_server() {
    let mut mesh = Mesh::new(7);
    let mut archive = subscribe(&mesh.start(1), "archive", "meter").await;
    mesh.has_seeds = true;
    let [hub, board] = [2, 3].map(|n| mesh.start(n));
    let mut display = subscribe(&hub, "display", "meter").await;
    mesh.connect(3, 2).await;
    hub.set_joined();
    board.set_joined();
    for reading in 0..10 {
        publish(&board, "meter", &reading.to_string()).await.unwrap();
        assess(&hub, 1, &[], &[3]).await;
        assess(&board, 2, &[], &[2]).await;
        assert_eq!(next(&mut display).await, reading.to_string());
    }

    mesh.connect(2, 1).await;
    assess(&hub, 1, &[], &[1, 3]).await;
    assess(&board, 2, &[], &[1, 2]).await;
    for reading in 0..10 {
        assert_eq!(next(&mut archive).await, reading.to_string());
    }
    assert_eq!(backlog(&hub, "display").unwrap().matched, 10);
}

#[tokio::test(start_paused = true)]
async fn new_nodes_that_list_only_each_other_stop_learning() {
    let mut mesh = Mesh::new(8);
    mesh.has_seeds = true;
    let [one, other] = [1, 2].map(|n| mesh.start(n));
    mesh.connect(1, 2).await;
    for _ in 0..5 {
        assess(&one, 2, &[], &[2]).await;
        assess(&other, 1, &[], &[1]).await;
        one.set_joined();
        other.set_joined();
    }
    assert!(!one.is_learning() && !other.is_learning());
}
