//! Nodes on custom layers, under paused time.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "../examples/custom_layers/demo.rs"]
mod demo;
#[path = "../examples/custom_layers/foca_membership.rs"]
mod foca_membership;
#[path = "../examples/custom_layers/foca_peer.rs"]
mod foca_peer;

use std::time::Duration;

use macula::diagnostics::Health;
use macula::layers::{LayerError, MemoryDirectory, MemoryDirectoryNetwork};
use macula::membership::MemberState;
use macula::mesh::MeshError;
use macula::testing::MemoryNetwork;
use macula::{Call, Decode, Error, Node, NodeBuilder, Publish, StartError};
use macula_testkit::TIMEOUT;
use tokio::time::{Instant, sleep, timeout};

/// Starts two nodes and waits until both have joined.
async fn pair(builder: impl Fn() -> NodeBuilder) -> (Node, Node) {
    let first = builder().start().await.unwrap();
    let second = builder().seed(&first.listen_addrs()[0].to_string()).start().await.unwrap();
    for node in [&first, &second] {
        timeout(TIMEOUT, node.joined()).await.unwrap().unwrap();
        timeout(TIMEOUT, node.arrived()).await.unwrap();
    }
    (first, second)
}

async fn assert_state_is_shared(first: &Node, second: &Node) {
    first.state().counter("visits").await.unwrap().add(2).await.unwrap();
    let mut changes = second.state().counter("visits").await.unwrap().changes();
    timeout(TIMEOUT, async { while changes.next().await != Some(2) {} }).await.unwrap();

    first.publish_retained(Publish::new("home.light", "on").unwrap()).await.unwrap();
    assert_eq!(second.retained(second.realm(), "home.*").await.unwrap().values.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn example_publishes_calls_and_locks() {
    let lines = timeout(TIMEOUT, demo::run()).await.unwrap().unwrap();
    assert_eq!(lines, ["3 members", "home.garden = 12.5", "1 + 2 = 3", "the lock was exclusive: true"]);
}

#[tokio::test(start_paused = true)]
async fn node_in_memory_works_under_paused_time() {
    let network = MemoryNetwork::new(1);
    let (first, second) = pair(|| Node::builder().in_memory(&network)).await;

    let mut rooms = first.subscribe("room.*").await.unwrap();
    second.publish("room.hall", "19").await.unwrap();
    assert_eq!(timeout(TIMEOUT, rooms.recv()).await.unwrap().unwrap().text().unwrap(), "19");
    let echo = |call: Call| async move { macula::reply(call.payload) };
    let _registration = first.register("echo", echo).await.unwrap();
    assert_eq!(second.call("echo", "hi").await.unwrap().text().unwrap(), "hi");
    assert_state_is_shared(&first, &second).await;

    let log = second.log("orders").unwrap();
    log.append("first").await.unwrap();
    let started = Instant::now();
    for _ in 0..20 {
        log.append("next").await.unwrap();
    }
    assert!(started.elapsed() < Duration::from_secs(1), "time should not advance during writes");

    let guard = second.lock("oven").unwrap().acquire(TIMEOUT).await.unwrap();
    sleep(Duration::from_secs(300)).await;
    assert!(guard.is_held(), "the lease should have been renewed");
    network.crash(second.node_id());
    timeout(TIMEOUT, guard.lost()).await.unwrap();
    drop(first.lock("oven").unwrap().acquire(TIMEOUT).await.unwrap());
    first.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn features_of_default_layers_degrade_without_panicking() {
    let network = MemoryNetwork::new(1);
    let records = MemoryDirectoryNetwork::default();
    let (first, second) = pair(|| demo::builder(&network, &records).name("edge")).await;
    assert_state_is_shared(&first, &second).await;
    sleep(Duration::from_secs(60)).await;

    assert_eq!(first.operator().health(), Health::Healthy);
    assert!(first.operator().routing_table().await.unwrap().buckets.is_empty());
    let _rooms = second.subscribe("room").await.unwrap();
    let (trace, found) = first.operator().lookup(first.operator().topic_key("room").unwrap()).await.unwrap();
    assert_eq!((trace.steps.len(), found.records.len()), (0, 1));
    assert!(!first.operator().check_production().await.unwrap().is_empty());
    assert!(first.operator().metrics().contains("macula_pubsub_published"));
    assert!(
        first.operator().set_tags([("zone", "a")]).unwrap_err().to_string().contains("does not support tags")
    );
    assert!(first.operator().mesh().certificate().is_none());
    let created = first.operator().mesh().create("home", Vec::new()).await;
    assert!(matches!(created, Err(Error::Mesh(MeshError::CustomLayer("transport")))), "{created:?}");

    network.crash(second.node_id());
    sleep(Duration::from_secs(60)).await;
    let gone: Vec<_> =
        first.operator().gone_members().iter().map(|member| (member.id(), member.state)).collect();
    assert_eq!(gone, [(second.node_id(), MemberState::Dead)]);
    first.leave().await.unwrap();
    assert!(first.operator().has_left() && first.members().len() == 1);
    first.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn unusable_layers_fail_at_start() {
    let network = MemoryNetwork::new(1);
    let failing = Node::builder().in_memory(&network).directory(|_| Err::<MemoryDirectory, _>("down".into()));
    assert_eq!(failing.start().await.unwrap_err().to_string(), "cannot create the custom directory: down");

    let tagged = demo::builder(&network, &MemoryDirectoryNetwork::default()).tag("zone", "a");
    assert!(matches!(tagged.start().await, Err(StartError::Setting(_))));

    let other_key = Node::builder().on_this_runtime().transport(move |_| Ok(network.node(7)));
    assert!(matches!(other_key.start().await, Err(StartError::Layer(LayerError::WrongId { .. }))));
}
