//! Persistent sessions with more messages than fit into their queues in memory.

use macula_gateway::testing::TestGateway;
use tokio::time::sleep;

use super::outages::{
    MINUTE, SECOND, Sites, clean, expect, expect_nothing, persistent, promptly, publish, subscriber,
};

/// Leaves the session `database` offline at `gateway`, and publishes `count` messages for it at `source`.
async fn fill(gateway: &TestGateway, source: &TestGateway, count: u32) {
    drop(subscriber(gateway, persistent("database")).await);
    sleep(SECOND).await;
    publish(&mut clean("sensor").to(source).await, 0..count).await;
}

#[tokio::test(start_paused = true)]
async fn an_offline_session_keeps_them_across_a_restart() {
    let sites = Sites::new(10);
    let [gateway] = sites.start().await;
    fill(&gateway, &gateway, 100).await;
    sites.mesh.crash(gateway).await;

    let gateway = sites.mesh.gateway(sites.builder(0)).await;
    let mut sensor = clean("sensor").to(&gateway).await;
    publish(&mut sensor, 100..110).await;
    let mut database = persistent("database").to(&gateway).await;
    expect(&mut database, 0..110).await;
    publish(&mut sensor, 110..112).await;
    expect(&mut database, 110..112).await;
    expect_nothing(&mut database).await;
    assert_eq!(gateway.dropped(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_replica_continues_where_the_client_stopped() {
    let sites = Sites::new(10);
    let [a, b] = sites.start().await;
    fill(&a, &b, 100).await;
    let mut database = persistent("database").to(&a).await;
    expect(&mut database, 0..42).await;
    sleep(SECOND).await;
    sites.mesh.crash(a).await;

    let mut database = persistent("database").to(&b).await;
    expect(&mut database, 42..100).await;
    expect_nothing(&mut database).await;
}

#[tokio::test(start_paused = true)]
async fn a_gateway_that_joined_later_fetches_them() {
    let sites = Sites::new(10);
    let [old] = sites.start().await;
    fill(&old, &old, 30).await;
    let new = sites.mesh.gateway(sites.builder(1)).await;
    sleep(MINUTE).await;

    let mut database = persistent("database").to(&new).await;
    expect(&mut database, 0..30).await;
    expect_nothing(&mut database).await;
}

#[tokio::test(start_paused = true)]
async fn a_clean_start_deletes_them() {
    let sites = Sites::new(10);
    let [gateway] = sites.start().await;
    fill(&gateway, &gateway, 30).await;
    drop(clean("database").to(&gateway).await);
    drop(subscriber(&gateway, persistent("database")).await);
    sites.mesh.crash(gateway).await;

    let gateway = sites.mesh.gateway(sites.builder(0)).await;
    expect_nothing(&mut persistent("database").to(&gateway).await).await;
}

#[tokio::test(start_paused = true)]
async fn a_session_at_the_disk_limit_counts_its_drops_and_delays_no_other() {
    let sites = Sites::new(10);
    let builder = sites.builder(0).set("gateway.queue_disk_bytes_max", "0");
    let full = sites.mesh.gateway(builder).await;
    let source = sites.mesh.gateway(sites.builder(1)).await;
    sleep(MINUTE).await;
    drop(subscriber(&full, persistent("database")).await);
    let mut display = subscriber(&full, persistent("display")).await;
    sleep(SECOND).await;

    let mut sensor = clean("sensor").to(&source).await;
    for number in 0..15 {
        publish(&mut sensor, number..number + 1).await;
        promptly("delivery", expect(&mut display, number..number + 1)).await;
    }
    assert_eq!(full.dropped(), 5);
}
