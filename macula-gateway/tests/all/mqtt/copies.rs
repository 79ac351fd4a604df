//! Copies of a session that have diverged during an outage, and meet again.

use std::ops::Range;

use macula::backup::BackupReader;
use macula::pubsub::Payload;
use macula::testing::Faults;
use macula::{Node, Publish};
use macula_gateway::testing::TestGateway;
use tokio::time::sleep;

use super::outages::{
    MINUTE, SECOND, Sites, clean, expect, expect_nothing, persistent, publish_from, subscriber,
};

async fn sensor(sites: &Sites) -> Node {
    let sensor = sites.mesh.node(sites.builder(9)).await;
    sensor.arrived().await;
    sleep(10 * SECOND).await;
    sensor
}

async fn expect_only(gateway: &TestGateway, id: &str, numbers: Range<u32>) {
    let mut client = persistent(id).to(gateway).await;
    assert!(client.has_session());
    expect(&mut client, numbers).await;
    expect_nothing(&mut client).await;
}

#[tokio::test(start_paused = true)]
async fn a_returning_replica_repeats_nothing_of_a_long_backlog() {
    let sites = Sites::new(100);
    let [replica, owner] = sites.start().await;
    let mut client = subscriber(&owner, persistent("database")).await;
    assert_eq!(persistent("other").to(&owner).await.try_subscribe("other").await, 1);
    let sensor = sensor(&sites).await;
    sites.mesh.crash(replica).await;
    sleep(MINUTE).await;
    // There are more than a session remembers by key, and their positions have holes.
    for first in (0..1_300).step_by(5) {
        publish_from(&sensor, first..first + 5).await;
        sensor
            .publish_acknowledged(Publish::to("other".parse().unwrap(), Payload::default()), SECOND)
            .await
            .unwrap();
        expect(&mut client, first..first + 5).await;
    }
    let replica = sites.restart_first().await;
    expect_nothing(&mut client).await;
    sites.mesh.crash(owner).await;
    expect_only(&replica, "database", 0..0).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_session_gets_no_earlier_messages_from_its_replica_s_backlog() {
    let sites = Sites::new(10);
    let [replica, owner] = sites.start().await;
    drop(subscriber(&owner, persistent("old")).await);
    let sensor = sensor(&sites).await;
    sites.mesh.network().partition_sides(&[sensor.node_id()], &[replica.node().node_id()]);
    for number in 0..8 {
        let message = Publish::new(&format!("n.{number}"), "").unwrap();
        sensor.publish_acknowledged(message, SECOND).await.unwrap();
    }
    let mut client = subscriber(&owner, persistent("new")).await;
    sleep(5 * SECOND).await;
    sites.mesh.network().heal_all();
    expect_nothing(&mut client).await;
    publish_from(&sensor, 8..10).await;
    expect(&mut client, 8..10).await;
    expect_nothing(&mut client).await;
    sites.mesh.crash(owner).await;
    expect_only(&replica, "new", 0..0).await;
}

#[tokio::test(start_paused = true)]
async fn a_subscription_from_the_other_side_of_a_partition_survives_with_its_messages() {
    let sites = Sites::new(10);
    let [old, new] = sites.start().await;
    let mut client = persistent("database").to(&old).await;
    sleep(10 * SECOND).await;
    sites.split(&[&old], &[&new]).await;
    assert_eq!(client.try_subscribe("n/#").await, 1);
    drop(client);
    sleep(SECOND).await;
    publish_from(old.node(), 0..30).await;

    let mut client = persistent("database").to(&new).await;
    assert!(client.has_session());
    sites.mesh.network().heal_all();
    expect(&mut client, 0..30).await;
    publish_from(old.node(), 30..32).await;
    expect(&mut client, 30..32).await;
    expect_nothing(&mut client).await;
}

#[tokio::test(start_paused = true)]
async fn a_gateway_that_joins_during_an_outage_does_not_take_a_new_message_for_a_resent_one() {
    const TOGGLE: &[u8] = b"\0\x03n/0\0\x07\0toggle";
    let sites = Sites::new(10);
    let [old, absent] = sites.start().await;
    let mut lamp = subscriber(&old, persistent("lamp")).await;
    let mut switch = persistent("switch").to(&old).await;
    sleep(10 * SECOND).await;
    switch.send(0x34, TOGGLE).await;
    assert_eq!(switch.next().await[0], 0x50);
    expect(&mut lamp, 0..1).await;
    drop(switch);
    // The other gateways cannot tell whether the client has released its identifier at this one.
    sites.mesh.crash(absent).await;
    sleep(MINUTE).await;
    let new = sites.mesh.gateway(sites.builder(2)).await;
    sleep(MINUTE).await;

    let mut switch = persistent("switch").to(&new).await;
    assert!(switch.has_session());
    switch.send(0x34, TOGGLE).await;
    assert_eq!(switch.next().await[0], 0x50);
    expect(&mut lamp, 0..1).await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_fills_the_holes_of_its_queue_on_disk_in_order() {
    let sites = Sites::new(4);
    let [replica, owner] = sites.start().await;
    let mut client = persistent("database").to(&owner).await;
    for number in (0..40).step_by(2) {
        assert_eq!(client.try_subscribe(&format!("n/{number}")).await, 1);
    }
    let sensor = sensor(&sites).await;
    sites.mesh.crash(replica).await;
    sleep(MINUTE).await;
    assert_eq!(client.try_subscribe("n/#").await, 1);
    drop(client);
    publish_from(&sensor, 0..40).await;

    let replica = sites.restart_first().await;
    sleep(MINUTE).await;
    sites.mesh.crash(owner).await;
    expect_only(&replica, "database", 0..40).await;
}

#[tokio::test(start_paused = true)]
async fn a_gateway_that_crashes_during_a_handover_finishes_it_in_order() {
    let sites = Sites::new(10);
    let [old] = sites.start().await;
    drop(subscriber(&old, persistent("database")).await);
    publish_from(old.node(), 0..1_500).await;
    let mut slow = Faults::lan();
    slow.bandwidth_bytes_per_s = Some(10_000);
    sites.mesh.network().set_faults(slow);
    let new = sites.mesh.gateway(sites.builder(1)).await;
    let mut client = persistent("database").to(&new).await;
    expect(&mut client, 0..5).await;
    sleep(SECOND).await;
    sites.mesh.crash(new).await;

    for number in 1_500..1_505 {
        let message = Publish::new(&format!("n.{number}"), "").unwrap();
        old.node().publish_acknowledged(message, SECOND).await.unwrap();
    }
    sites.mesh.network().set_faults(Faults::lan());
    let new = sites.mesh.gateway(sites.builder(1)).await;
    sleep(SECOND).await;
    expect_only(&new, "database", 5..1_505).await;
}

#[tokio::test(start_paused = true)]
async fn a_clean_start_during_an_outage_ends_the_session_on_its_replica_too() {
    let sites = Sites::new(10);
    let [replica, home] = sites.start().await;
    for id in ["gone", "renewed"] {
        drop(subscriber(&home, persistent(id)).await);
    }
    publish_from(replica.node(), 0..3).await;
    sites.split(&[&replica], &[&home]).await;
    for id in ["gone", "renewed"] {
        drop(clean(id).to(&home).await);
    }
    sleep(SECOND).await;
    let mut renewed = persistent("renewed").to(&home).await;
    assert_eq!(renewed.try_subscribe("other").await, 1);
    publish_from(replica.node(), 3..6).await;

    sites.mesh.network().heal_all();
    sleep(MINUTE).await;
    expect_nothing(&mut renewed).await;
    assert!(!persistent("gone").to(&replica).await.has_session());
}

#[tokio::test(start_paused = true)]
async fn a_replica_delivers_nothing_for_a_subscription_that_ended_during_an_outage() {
    let sites = Sites::new(10);
    let [replica, home] = sites.start().await;
    let mut client = subscriber(&home, persistent("database")).await;
    assert_eq!(client.try_subscribe("n/30").await, 1);
    sleep(10 * SECOND).await;
    sites.split(&[&replica], &[&home]).await;
    client.send(0xA2, b"\0\x09\0\0\x03n/#").await;
    assert_eq!(client.next().await[0], 0xB0);
    publish_from(replica.node(), 0..40).await;

    sites.mesh.network().heal_all();
    expect(&mut client, 30..31).await;
    sleep(MINUTE).await;
    expect_nothing(&mut client).await;
}

#[tokio::test(start_paused = true)]
async fn a_restored_gateway_gives_each_forgotten_client_its_messages_once() {
    let sites = Sites::new(10);
    let [server] = sites.start().await;
    drop(subscriber(&server, persistent("known")).await);
    let sensor = sensor(&sites).await;
    let mut backup = Vec::new();
    server.node().operator().backup().await.unwrap().write_to(&mut backup).unwrap();
    assert_eq!(persistent("worker").to(&server).await.try_subscribe("$share/jobs/n/0").await, 1);
    let directory = server.node().operator().data_dir().unwrap().to_owned();
    sites.mesh.crash(server).await;
    sleep(MINUTE).await;
    publish_from(&sensor, 0..20).await;
    std::fs::remove_dir_all(&directory).unwrap();
    BackupReader::open(backup.as_slice()).unwrap().restore(&directory, Default::default()).unwrap();
    let server = sites.mesh.gateway(sites.builder(0)).await;
    sleep(2 * MINUTE).await;

    expect(&mut subscriber(&server, persistent("first")).await, 0..20).await;
    drop(clean("first").to(&server).await);
    let mut first = subscriber(&server, persistent("first")).await;
    expect(&mut subscriber(&server, persistent("second")).await, 0..20).await;
    expect_nothing(&mut first).await;
    expect_only(&server, "known", 0..20).await;
    let mut worker = persistent("worker").to(&server).await;
    assert_eq!(worker.try_subscribe("$share/jobs/n/0").await, 1);
    expect(&mut worker, 0..1).await;
}
