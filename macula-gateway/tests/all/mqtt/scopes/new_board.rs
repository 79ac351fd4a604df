//! A new board delivers the commands for the devices of the board that it replaces.

use macula::NodeId;
use macula::pubsub::durable::GATEWAY_SUBSCRIPTION;

use super::values::ticket;
use super::*;

fn board(world: &World, lan: &MemoryUdp, name: &str) -> NodeBuilder {
    world.scoped(lan, name).set("scope.name", "van").set("scope.import", "lamp/#,valve/#")
}

/// Runs a board with two devices, and sends each a command after it has stopped.
async fn failed_board(world: &World, server: &TestGateway, lan: &MemoryUdp) -> NodeId {
    let old = settled(board(world, lan, "old").ticket(&ticket(server, lan).await)).await;
    for id in ["lamp", "valve"] {
        drop(subscriber(&old, persistent(id), &format!("{id}/set")).await);
    }
    sleep(10 * SECOND).await;
    let id = old.node().node_id();
    stop(old, lan).await;
    publish(server, 0, &["sites/van/lamp/set 0", "sites/van/valve/set 0"]).await;
    id
}

#[tokio::test(start_paused = true)]
async fn commands_wait_for_a_sleeping_device_and_keep_their_order() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let old = failed_board(&world, &server, &lan).await;
    let new = start(board(&world, &lan, "new").ticket(&ticket(&server, &lan).await)).await;
    let mut lamp = subscriber(&new, persistent("lamp"), "lamp/set").await;
    sleep(2 * SECOND).await;
    publish(&server, 0, &["sites/van/lamp/set 1"]).await;
    let operator = server.node().operator();
    operator
        .assign_durable(server.node().realm(), old, GATEWAY_SUBSCRIPTION, new.node().node_id())
        .await
        .unwrap();
    assert_eq!(received(&mut lamp).await, ["lamp/set 0", "lamp/set 1"]);
    operator.replace_site(old, new.node().node_id()).await.unwrap();
    assert_eq!(received(&mut lamp).await, NOTHING);

    stop(new, &lan).await;
    let new = settled(board(&world, &lan, "new")).await;
    publish(&server, 0, &["sites/van/valve/set 1"]).await;
    sleep(MINUTE).await;
    let mut valve = persistent("valve").to(&new).await;
    // The device's own message arrives while the collected ones are read from the disk.
    valve.send(0x82, &[vec![0, 1], block(5, &[]), text("valve/set"), vec![1]].concat()).await;
    valve.send(0x30, &[text("valve/set"), block(5, &[]), b"2".to_vec()].concat()).await;
    assert_eq!(valve.next().await[0], 0x90);
    publish(&server, 0, &["sites/van/valve/set 3"]).await;
    assert_eq!(received(&mut valve).await, [0, 1, 2, 3].map(|number| format!("valve/set {number}")));
}

#[tokio::test(start_paused = true)]
async fn commands_beyond_the_limit_are_counted_unless_their_device_is_back() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let old = failed_board(&world, &server, &lan).await;
    let new = board(&world, &lan, "new").set("durable.backlog_bytes_max", "64KiB");
    let new = start(new.ticket(&ticket(&server, &lan).await)).await;
    let mut lamp = subscriber(&new, persistent("lamp"), "lamp/set").await;
    sleep(2 * SECOND).await;
    let operator = server.node().operator();
    operator
        .assign_durable(server.node().realm(), old, GATEWAY_SUBSCRIPTION, new.node().node_id())
        .await
        .unwrap();
    assert_eq!(received(&mut lamp).await, ["lamp/set 0"]);

    let command = format!("sites/van/valve/set {}", "x".repeat(1_000));
    publish(&server, 0, &[command.as_str(); 30]).await;
    publish(&server, 0, &["sites/van/lamp/set 1"]).await;
    assert_eq!(received(&mut lamp).await, ["lamp/set 1"]);
    let delivered = received(&mut subscriber(&new, persistent("valve"), "valve/set").await).await.len();
    let lost: u64 = new.node().operator().losses().iter().map(|loss| loss.messages).sum();
    assert!(lost > 0);
    assert_eq!(delivered as u64 + lost, 31);
}
