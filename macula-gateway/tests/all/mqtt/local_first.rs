//! Publishing while the members of a queue group are unreachable, on the in-memory network with paused time.

use std::ops::Range;
use std::time::Duration;

use macula::pubsub::{MissHandler, SubscribeOptions};
use macula::{NodeId, Publish};
use macula_gateway::testing::TestGateway;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::outages::{
    MINUTE, SECOND, Sites, clean, expect, expect_nothing, expect_unordered, member, persistent, publish,
    subscriber,
};
use super::probe::Probe;

/// Time to notice that a node is silent, with a margin.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// Connects a client, and publishes `0..1` so that its gateway has looked up the subscribers of that topic.
async fn start_sensor(home: &TestGateway, worker: &mut Probe) -> Probe {
    sleep(10 * SECOND).await;
    let mut sensor = clean("sensor").to(home).await;
    publish(&mut sensor, 0..1).await;
    expect_unordered(worker, 0..1).await;
    sensor
}

async fn publish_promptly(sensor: &mut Probe, numbers: Range<u32>) {
    timeout(DETECTION_TIMEOUT, publish(sensor, numbers)).await.expect("a prompt PUBACK");
}

#[tokio::test(start_paused = true)]
async fn a_message_for_an_unreachable_persistent_member_is_stored_promptly() {
    let sites = Sites::new(10_000);
    let [home, server] = sites.start().await;
    let mut worker = member(&server, persistent("worker")).await;
    let mut sensor = start_sensor(&home, &mut worker).await;

    sites.mesh.partition(&[&home], &[&server]);
    publish_promptly(&mut sensor, 0..1).await;
    // The connection times out, and with it the copy that was sent.
    sleep(2 * MINUTE).await;
    sites.mesh.network().heal_all();
    expect_unordered(&mut worker, 0..1).await;
    expect_nothing(&mut worker).await;
}

#[tokio::test(start_paused = true)]
async fn a_silent_persistent_member_gets_only_the_stored_copy() {
    let sites = Sites::new(10_000);
    let [home, server] = sites.start().await;
    let mut worker = member(&server, persistent("worker")).await;
    let mut sensor = start_sensor(&home, &mut worker).await;

    sites.mesh.partition(&[&home], &[&server]);
    sleep(DETECTION_TIMEOUT).await;
    publish_promptly(&mut sensor, 0..1).await;
    sites.mesh.network().heal_all();
    expect_unordered(&mut worker, 0..1).await;
    expect_nothing(&mut worker).await;
}

#[tokio::test(start_paused = true)]
async fn a_clean_member_gets_a_message_that_was_acknowledged_during_a_short_outage() {
    let sites = Sites::new(10_000);
    let [home, server] = sites.start().await;
    let mut worker = member(&server, clean("worker")).await;
    let mut sensor = start_sensor(&home, &mut worker).await;

    sites.mesh.partition(&[&home], &[&server]);
    publish_promptly(&mut sensor, 0..1).await;
    sites.mesh.network().heal_all();
    expect_unordered(&mut worker, 0..1).await;
    expect_nothing(&mut worker).await;
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_member_of_an_ordinary_group_is_reported() {
    let sites = Sites::new(10_000);
    let [home, server] = sites.start().await;
    let options = SubscribeOptions::default().group("workers").unwrap();
    let _worker = server.node().subscribe_in(server.node().realm(), "jobs", options).await.unwrap();
    assert_eq!(home.node().publish("jobs", "").await.unwrap().groups, 1);

    sites.mesh.partition(&[&home], &[&server]);
    let (report, mut missed) = mpsc::channel::<Option<NodeId>>(1);
    let on_miss = MissHandler::new(move |_, node| _ = report.try_send(node));
    let message = Publish::new("jobs", "").unwrap().local_first(on_miss);
    let publishing = home.node().publish_acknowledged(message, 10 * SECOND);
    let acknowledged = timeout(DETECTION_TIMEOUT, publishing).await.expect("a prompt result").unwrap();
    assert_eq!(acknowledged.unserved.len(), 1);
    assert_eq!(timeout(MINUTE, missed.recv()).await.unwrap(), Some(Some(server.node().node_id())));
}

#[tokio::test(start_paused = true)]
async fn a_restored_member_does_not_delay_clients_after_a_start_without_the_uplink() {
    let sites = Sites::new(10_000);
    let [home, server] = sites.start().await;
    let mut worker = persistent("worker").to(&home).await;
    assert_eq!(worker.try_subscribe("$share/workers/n/#").await, 1);
    sleep(SECOND).await;
    sites.mesh.partition(&[&home], &[&server]);
    sites.mesh.crash(home).await;

    let restarted = Instant::now();
    let home = sites.mesh.gateway(sites.builder(0)).await;
    assert!(clean("switch").to(&home).await.is_accepted());
    assert!(restarted.elapsed() < Duration::from_secs(3), "{:?}", restarted.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_stored_session_gets_what_its_node_publishes_before_the_gateway_has_started() {
    let sites = Sites::new(10_000);
    let [home] = sites.start().await;
    drop(subscriber(&home, persistent("display")).await);
    sleep(SECOND).await;
    sites.mesh.crash(home).await;

    let publish = async |node: &macula::Node, numbers: Range<u32>| {
        for number in numbers {
            let message = Publish::new(&format!("n.{number}"), "").unwrap();
            assert!(node.publish_acknowledged(message, MINUTE).await.unwrap().is_complete());
        }
    };
    let node = sites.builder(0).in_memory(sites.mesh.network()).start().await.unwrap();
    publish(&node, 0..5).await;
    node.shutdown().await;
    let home = sites.mesh.gateway(sites.builder(0)).await;
    publish(home.node(), 5..50).await;

    let mut display = persistent("display").to(&home).await;
    expect(&mut display, 0..50).await;
    expect_nothing(&mut display).await;
}
