//! Long queues of persistent sessions while their gateways are replaced or full.

use std::collections::BTreeSet;
use std::ops::Range;

use futures_util::future::try_join_all;
use macula::{Node, Publish};
use macula_gateway::testing::TestGateway;
use macula_testkit::wait_until;
use tokio::time::{sleep, timeout};

use super::outages::{MINUTE, SECOND, Sites, expect, expect_nothing, persistent, publish_from, subscriber};

/// A disk quota that holds a few dozen of these tests' messages.
const SMALL_QUOTA: &str = "8600";

/// Leaves the session `database` offline at `gateway`, and returns a publisher without a gateway that knows it.
async fn offline_session(sites: &Sites, gateway: &TestGateway) -> Node {
    let sensor = sites.mesh.node(sites.builder(9)).await;
    sensor.arrived().await;
    drop(subscriber(gateway, persistent("database")).await);
    sleep(10 * SECOND).await;
    sensor
}

async fn with_quota(sites: &Sites, index: usize, quota: &str) -> TestGateway {
    sites.mesh.gateway(sites.builder(index).set("gateway.queue_disk_bytes_max", quota)).await
}

/// Stops `old` as soon as it knows `new`, and expects it to hand everything over.
async fn replace(old: TestGateway, new: &TestGateway) {
    wait_until("the gateways to meet", || old.other_gateways() > 0 && new.other_gateways() > 0).await;
    old.node().shutdown().await;
    assert_eq!(old.node().operator().undelivered(), []);
}

async fn expect_only(gateway: &TestGateway, numbers: Range<u32>) {
    let mut database = persistent("database").to(gateway).await;
    assert!(database.has_session());
    expect(&mut database, numbers).await;
    expect_nothing(&mut database).await;
}

fn losses(gateway: &TestGateway) -> u32 {
    gateway.node().operator().losses().iter().map(|loss| loss.messages as u32).sum()
}

#[tokio::test(start_paused = true)]
async fn spilled_messages_survive_the_replacement_of_each_gateway() {
    let sites = Sites::new(10);
    let [mut gateway] = sites.start().await;
    let sensor = offline_session(&sites, &gateway).await;
    publish_from(&sensor, 0..60).await;
    for index in 1..3 {
        let new = sites.mesh.gateway(sites.builder(index)).await;
        replace(gateway, &new).await;
        gateway = new;
        sleep(10 * SECOND).await;
        let first = 40 + 20 * index as u32;
        publish_from(&sensor, first..first + 20).await;
    }
    expect_only(&gateway, 0..100).await;
    assert_eq!(gateway.dropped(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_client_takes_its_spill_to_a_gateway_without_a_replica() {
    let sites = Sites::new(10);
    let gateways: [TestGateway; 4] = sites.start().await;
    let sensor = offline_session(&sites, &gateways[0]).await;
    publish_from(&sensor, 0..60).await;
    // Only a gateway with the session has a durable subscription.
    let is_bare = |gateway: &&TestGateway| gateway.node().operator().backlogs().iter().all(|it| !it.is_local);
    let bare = gateways.iter().find(is_bare).expect("a session has two replicas");

    let mut database = persistent("database").to(bare).await;
    publish_from(&sensor, 60..70).await;
    expect(&mut database, 0..70).await;
    expect_nothing(&mut database).await;
}

#[tokio::test(start_paused = true)]
async fn a_publisher_that_was_cut_off_forwards_its_backlog_to_the_new_gateway() {
    let sites = Sites::new(10);
    let [old] = sites.start().await;
    let sensor = offline_session(&sites, &old).await;
    publish_from(&sensor, 0..30).await;
    sites.mesh.network().pause(sensor.node_id());
    sleep(MINUTE).await;
    publish_from(&sensor, 30..50).await;
    let new = sites.mesh.gateway(sites.builder(1)).await;
    replace(old, &new).await;
    publish_from(&sensor, 50..60).await;
    sleep(10 * SECOND).await;

    sites.mesh.network().resume(sensor.node_id());
    sleep(MINUTE).await;
    publish_from(&sensor, 60..70).await;
    expect_only(&new, 0..70).await;
}

#[tokio::test(start_paused = true)]
async fn a_session_at_its_quota_drops_its_oldest_messages_and_counts_them() {
    let sites = Sites::new(10);
    let gateway = with_quota(&sites, 0, SMALL_QUOTA).await;
    let sensor = offline_session(&sites, &gateway).await;
    publish_from(&sensor, 0..100).await;
    sleep(SECOND).await;

    let dropped = losses(&gateway);
    assert!((1..90).contains(&dropped), "{dropped}");
    assert_eq!(gateway.dropped(), u64::from(dropped));
    expect_only(&gateway, dropped..100).await;
}

/// Resumes the session, and returns the numbers of its messages.
async fn drain(gateway: &TestGateway) -> Vec<u32> {
    let mut database = persistent("database").to(gateway).await;
    let mut received = Vec::new();
    while let Ok(Some(packet)) = timeout(MINUTE, database.bytes()).await {
        let (topic, rest) = packet[4..].split_at(packet[3].into());
        received.push(str::from_utf8(&topic[2..]).unwrap().parse::<u32>().unwrap());
        database.send(0x40, &rest[..2]).await;
    }
    received
}

#[tokio::test(start_paused = true)]
async fn the_messages_that_a_gateway_drops_after_a_handover_are_counted() {
    for has_replica_caught_up in [true, false] {
        let sites = Sites::new(10);
        let old = with_quota(&sites, 0, SMALL_QUOTA).await;
        let new = with_quota(&sites, 1, SMALL_QUOTA).await;
        let sensor = offline_session(&sites, &old).await;
        // The old gateway holds the messages back for this silent connection, until the client has moved.
        let _half_open = persistent("database").to(&old).await;
        publish_from(&sensor, 0..100).await;
        if has_replica_caught_up {
            sleep(5 * SECOND).await;
        }
        assert_eq!(losses(&old), 0);

        let received = drain(&new).await;
        assert!(received.is_sorted_by(u32::lt), "{received:?}");
        assert_eq!(received.len() as u32 + losses(&old) + losses(&new), 100, "{received:?}");
        assert_eq!(received.last(), Some(&99), "{received:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_count_stays_exact_when_a_full_session_moves() {
    for (quota, is_replica) in [(SMALL_QUOTA, true), (SMALL_QUOTA, false), ("4000", true), ("4000", false)] {
        let sites = Sites::new(10);
        let old = with_quota(&sites, 0, SMALL_QUOTA).await;
        let replica = if is_replica { Some(with_quota(&sites, 1, quota).await) } else { None };
        let sensor = offline_session(&sites, &old).await;
        publish_from(&sensor, 0..100).await;
        let new = match replica {
            Some(replica) => replica,
            None => with_quota(&sites, 1, quota).await,
        };
        sleep(10 * SECOND).await;

        let received = drain(&new).await;
        assert!(received.is_sorted_by(u32::lt) && received.last() == Some(&99), "{received:?}");
        assert_eq!(received.len() as u32 + losses(&old) + losses(&new), 100, "{quota}, {is_replica}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_returning_owner_does_not_count_what_its_successor_has_dropped() {
    let sites = Sites::new(10);
    let old = with_quota(&sites, 0, SMALL_QUOTA).await;
    let new = with_quota(&sites, 1, SMALL_QUOTA).await;
    let sensor = offline_session(&sites, &old).await;
    publish_from(&sensor, 0..100).await;
    sleep(MINUTE).await;
    let before = losses(&old);
    sites.mesh.crash(old).await;
    sleep(MINUTE).await;
    publish_from(&sensor, 100..200).await;
    sleep(MINUTE).await;

    let old = with_quota(&sites, 0, SMALL_QUOTA).await;
    sleep(MINUTE).await;
    assert_eq!(losses(&old), before);
    expect_only(&new, before + losses(&new)..200).await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_counts_the_messages_that_it_had_no_room_for_when_it_takes_over() {
    let sites = Sites::new(10);
    let [owner] = sites.start().await;
    let replica = with_quota(&sites, 1, SMALL_QUOTA).await;
    let sensor = offline_session(&sites, &owner).await;
    publish_from(&sensor, 0..100).await;
    sleep(SECOND).await;
    assert_eq!(losses(&replica), 0, "the owner has all messages");
    sites.mesh.crash(owner).await;
    sleep(MINUTE).await;

    let lost = losses(&replica);
    assert!(lost > 0);
    expect_only(&replica, lost..100).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_replica_gets_the_backlog_of_a_publisher_that_was_cut_off() {
    let sites = Sites::new(10);
    let [old] = sites.start().await;
    let sensor = offline_session(&sites, &old).await;
    publish_from(&sensor, 0..30).await;
    sites.mesh.network().pause(sensor.node_id());
    sleep(MINUTE).await;
    publish_from(&sensor, 30..40).await;
    let owner = sites.mesh.gateway(sites.builder(1)).await;
    replace(old, &owner).await;
    let replica = sites.mesh.gateway(sites.builder(2)).await;
    sleep(20 * SECOND).await;

    sites.mesh.network().resume(sensor.node_id());
    sleep(MINUTE).await;
    publish_from(&sensor, 40..50).await;
    sites.mesh.crash(owner).await;
    expect_only(&replica, 0..50).await;
}

/// Publishes 150 messages for a session whose owner crashes after 20. Returns its replica and the publisher.
async fn overflow_after_a_crash() -> (Sites, TestGateway, Node) {
    let sites = Sites::new(10);
    let owner = with_quota(&sites, 0, SMALL_QUOTA).await;
    let replica = with_quota(&sites, 1, SMALL_QUOTA).await;
    let sensor = offline_session(&sites, &owner).await;
    publish_from(&sensor, 0..20).await;
    sleep(10 * SECOND).await;
    sites.mesh.crash(owner).await;
    let publish =
        |number| sensor.publish_acknowledged(Publish::new(&format!("n.{number}"), "").unwrap(), 10 * SECOND);
    try_join_all((20..150).map(publish)).await.unwrap();
    (sites, replica, sensor)
}

#[tokio::test(start_paused = true)]
async fn losses_are_exact_after_a_full_replica_has_succeeded_a_crashed_owner() {
    for client_delay in [SECOND / 10, MINUTE] {
        let (sites, replica, _sensor) = overflow_after_a_crash().await;
        sleep(client_delay).await;

        let mut received = drain(&replica).await;
        assert!(received.contains(&149), "the newest message was dropped: {received:?}");
        assert_eq!(received.len() as u32 + losses(&replica), 150, "{received:?}");

        let owner = with_quota(&sites, 0, SMALL_QUOTA).await;
        received.extend(drain(&replica).await);
        assert_eq!(received.len() as u32 + losses(&replica) + losses(&owner), 150, "{received:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn losses_are_exact_after_a_full_replica_has_restarted() {
    // It restarts before and after it has taken over.
    for delay in [SECOND / 2, MINUTE] {
        let (sites, replica, _sensor) = overflow_after_a_crash().await;
        sleep(delay).await;
        sites.mesh.crash(replica).await;
        let replica = with_quota(&sites, 1, SMALL_QUOTA).await;
        let mut received = drain(&replica).await;
        assert_eq!(received.len() as u32 + losses(&replica), 150, "{delay:?}: {received:?}");

        let owner = with_quota(&sites, 0, SMALL_QUOTA).await;
        received.extend(drain(&replica).await);
        assert_eq!(received.len() as u32 + losses(&replica) + losses(&owner), 150, "{delay:?}: {received:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_adopted_backlog_does_not_displace_the_messages_that_it_repeats() {
    let (_sites, replica, _sensor) = overflow_after_a_crash().await;
    sleep(MINUTE).await;
    let received = drain(&replica).await;
    assert!((120..150).all(|number| received.contains(&number)), "{received:?}");
}

#[tokio::test(start_paused = true)]
async fn losses_are_exact_after_both_sides_of_a_partition_have_dropped_messages() {
    for (during, after) in [(None, 0), (None, 1), (Some(0), 0), (Some(1), 1), (Some(0), 1), (Some(1), 0)] {
        let sites = Sites::new(10);
        let gateways = [with_quota(&sites, 0, SMALL_QUOTA).await, with_quota(&sites, 1, SMALL_QUOTA).await];
        let sensor = offline_session(&sites, &gateways[0]).await;
        publish_from(&sensor, 0..20).await;
        sleep(10 * SECOND).await;
        let [owner, replica] = gateways.each_ref().map(|gateway| gateway.node().node_id());
        sites.mesh.network().partition_sides(&[owner], &[replica, sensor.node_id()]);
        sleep(MINUTE).await;
        let mut received = BTreeSet::new();
        if let Some(at) = during {
            received.extend(drain(&gateways[at]).await);
        }
        publish_from(gateways[0].node(), 20..120).await;
        publish_from(&sensor, 120..220).await;
        sleep(10 * SECOND).await;
        assert!(gateways.iter().all(|gateway| losses(gateway) > 0));

        sites.mesh.network().heal_all();
        sleep(3 * MINUTE).await;
        received.extend(drain(&gateways[after]).await);
        let reported = gateways.each_ref().map(losses);
        assert_eq!(
            received.len() as u32 + reported[0] + reported[1],
            220,
            "{during:?}, {after}: {reported:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn losses_are_exact_after_two_owners_have_crashed_in_turn() {
    let sites = Sites::new(10);
    let first = with_quota(&sites, 0, SMALL_QUOTA).await;
    let second = with_quota(&sites, 1, SMALL_QUOTA).await;
    let third = with_quota(&sites, 2, SMALL_QUOTA).await;
    let sensor = offline_session(&sites, &first).await;
    sites.mesh.crash(first).await;
    let publish =
        |number| sensor.publish_acknowledged(Publish::new(&format!("n.{number}"), "").unwrap(), 10 * SECOND);
    try_join_all((0..150).map(publish)).await.unwrap();
    let mut received = BTreeSet::from_iter(drain(&second).await);
    sites.mesh.crash(second).await;
    received.extend(drain(&third).await);

    let first = with_quota(&sites, 0, SMALL_QUOTA).await;
    let second = with_quota(&sites, 1, SMALL_QUOTA).await;
    sleep(MINUTE).await;
    received.extend(drain(&third).await);
    let reported = [&first, &second, &third].map(losses);
    assert_eq!(received.len() as u32 + reported.iter().sum::<u32>(), 150, "{reported:?}");
}

#[tokio::test(start_paused = true)]
async fn recovering_a_cleared_loss_does_not_hide_a_later_one() {
    let (sites, replica, _sensor) = overflow_after_a_crash().await;
    sleep(MINUTE).await;
    drain(&replica).await;
    let operator = replica.node().operator();
    let cleared = operator.clear_losses().remove(0);
    operator.record_loss(&cleared.name, cleared.reason, 5);

    let _owner = with_quota(&sites, 0, SMALL_QUOTA).await;
    assert!(!drain(&replica).await.is_empty(), "no message was recovered");
    assert_eq!(losses(&replica), 5);
}
