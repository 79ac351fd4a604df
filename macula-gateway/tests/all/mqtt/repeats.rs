//! A crash repeats a message only together with those that have followed it.

use std::ops::Range;
use std::time::Duration;

use macula::{Node, Publish};
use tokio::time::{sleep, timeout};

use super::deferred_writes::copy_directory;
use super::outages::{MINUTE, SECOND, Sites, clean, expect, expect_nothing, persistent, publish, subscriber};
use super::probe::{Probe, block, text};

const MOMENT: Duration = Duration::from_millis(100);

/// Returns the topics that the lamp gets from a gateway that starts with the present files of the first one.
async fn repeated_after_crash(sites: &Sites) -> Vec<String> {
    let restarted = Sites::new(10_000);
    copy_directory(&sites.data_dir(0), &restarted.data_dir(0));
    let gateway = restarted.restart_first().await;
    let mut lamp = persistent("lamp").to(&gateway).await;
    assert!(lamp.has_session());
    let mut topics = Vec::new();
    while let Ok(Some(packet)) = timeout(MINUTE, lamp.bytes()).await {
        topics.push(String::from_utf8_lossy(&packet[4..][..packet[3].into()]).into_owned());
    }
    topics
}

async fn command(switch: &mut Probe, lamp: &mut Probe, number: u32) {
    tokio::join!(publish(switch, number..number + 1), expect(lamp, number..number + 1));
}

#[tokio::test(start_paused = true)]
async fn a_stored_command_is_deleted_before_a_later_one_is_acknowledged() {
    // With the short queue, the backlog is in the spill.
    for queue_messages_max in [10_000, 2] {
        let sites = Sites::new(queue_messages_max);
        let [gateway] = sites.start().await;
        drop(subscriber(&gateway, persistent("lamp")).await);
        let mut switch = clean("switch").to(&gateway).await;
        sleep(MINUTE).await;
        publish(&mut switch, 0..5).await;
        let mut lamp = persistent("lamp").to(&gateway).await;
        expect(&mut lamp, 0..4).await;
        sleep(MOMENT).await;
        expect(&mut lamp, 4..5).await;
        sleep(MOMENT).await;
        command(&mut switch, &mut lamp, 5).await;
        assert_eq!(repeated_after_crash(&sites).await, [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn one_write_covers_all_later_commands() {
    let sites = Sites::new(10_000);
    let [gateway] = sites.start().await;
    let mut lamp = subscriber(&gateway, persistent("lamp")).await;
    let mut switch = clean("switch").to(&gateway).await;
    sleep(MINUTE).await;
    // The lamp is late once, so that command is written.
    publish(&mut switch, 0..1).await;
    expect(&mut lamp, 0..1).await;
    for number in 1..4 {
        sleep(MOMENT).await;
        command(&mut switch, &mut lamp, number).await;
    }
    let journal = || std::fs::read(sites.data_dir(0).join("gateway.redb.journal")).unwrap();
    let before = journal();
    for number in 4..40 {
        sleep(MOMENT).await;
        command(&mut switch, &mut lamp, number).await;
    }
    assert!(before == journal(), "the journal has changed");
    assert_eq!(repeated_after_crash(&sites).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_qos_0_command_hastens_the_deletion_of_an_older_one() {
    let sites = Sites::new(10_000);
    let [gateway] = sites.start().await;
    drop(subscriber(&gateway, persistent("lamp")).await);
    let mut switch = clean("switch").to(&gateway).await;
    sleep(MINUTE).await;
    publish(&mut switch, 0..1).await;
    let mut lamp = persistent("lamp").to(&gateway).await;
    expect(&mut lamp, 0..1).await;
    sleep(MOMENT).await;
    switch.send(0x30, &[text("n/0"), block(5, &[])].concat()).await;
    assert_eq!(lamp.topic().await, "n/0");
    sleep(MOMENT).await;
    assert_eq!(repeated_after_crash(&sites).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn another_nodes_command_is_not_repeated_after_a_local_one() {
    let sites = Sites::new(10_000);
    let [gateway] = sites.start().await;
    let server = sites.mesh.node(sites.builder(1)).await;
    server.arrived().await;
    let mut lamp = subscriber(&gateway, persistent("lamp")).await;
    // The deferred write for this client keeps the command in the gateway's durable subscription.
    let mut sleeper = persistent("sleeper").to(&gateway).await;
    assert_eq!(sleeper.try_subscribe("n/0").await, 1);
    drop(sleeper);
    let mut switch = clean("switch").to(&gateway).await;
    sleep(MINUTE).await;
    let publishing = server.publish_acknowledged(Publish::new("n.0", "").unwrap(), 10 * SECOND);
    let (acknowledged, ()) = tokio::join!(publishing, expect(&mut lamp, 0..1));
    assert!(acknowledged.unwrap().is_complete());
    sleep(MOMENT).await;
    command(&mut switch, &mut lamp, 1).await;
    assert_eq!(repeated_after_crash(&sites).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_replica_does_not_pass_on_a_message_that_its_publisher_has_forgotten_and_sent_again() {
    // A forgotten message that is not resent has to arrive after all.
    for (resent, late) in [(2..5, 0..0), (3..5, 2..3)] {
        let sites = Sites::new(10_000);
        let [gateway, _replica] = sites.start().await;
        let sensor = sites.mesh.node(sites.builder(2)).await;
        let lamp = subscriber(&gateway, persistent("lamp")).await;
        sleep(MINUTE).await;
        sites.mesh.crash(gateway).await;
        drop(lamp);
        sleep(MINUTE).await;
        send(&sensor, 0..2, false).await;
        let sensor = send_and_forget(&sites, sensor, false).await;
        send(&sensor, resent.clone(), false).await;

        let gateway = sites.restart_first().await;
        let mut lamp = persistent("lamp").to(&gateway).await;
        for numbers in [0..2, resent, late] {
            expect(&mut lamp, numbers).await;
        }
        let further = timeout(MINUTE, lamp.bytes()).await;
        assert!(further.is_err(), "{further:?}");
    }
}

/// Publishes on the topics `n/NUMBER`, with the number as the message's id if `has_id`.
async fn send(sensor: &Node, numbers: Range<u32>, has_id: bool) {
    for number in numbers {
        let message = Publish::new(&format!("n.{number}"), "").unwrap();
        let message = if has_id { message.id(&number.to_string()) } else { message };
        sensor.publish_acknowledged(message, 10 * SECOND).await.unwrap();
    }
}

/// Publishes message 2, and restarts the sensor from a disk that lacks it.
async fn send_and_forget(sites: &Sites, sensor: Node, has_id: bool) -> Node {
    copy_directory(&sites.data_dir(2), &sites.data_dir(3));
    send(&sensor, 2..3, has_id).await;
    restart_from_copy(sites, sensor).await
}

async fn restart_from_copy(sites: &Sites, sensor: Node) -> Node {
    sites.mesh.network().crash(sensor.node_id());
    sensor.shutdown().await;
    let sensor = sites.mesh.node(sites.builder(3)).await;
    sensor.arrived().await;
    sensor
}

#[tokio::test(start_paused = true)]
async fn a_restarted_owner_still_refuses_the_first_copy_of_a_resent_message() {
    for has_id in [false, true] {
        let sites = Sites::new(10_000);
        let [gateway, replica] = sites.start().await;
        let sensor = sites.mesh.node(sites.builder(2)).await;
        drop(subscriber(&gateway, persistent("lamp")).await);
        sleep(MINUTE).await;
        sites.mesh.crash(gateway).await;
        sleep(MINUTE).await;
        send(&sensor, 0..2, has_id).await;
        let sensor = send_and_forget(&sites, sensor, has_id).await;
        sites.mesh.crash(replica).await;
        send(&sensor, 2..5, has_id).await;
        let gateway = sites.restart_first().await;
        let mut lamp = persistent("lamp").to(&gateway).await;
        expect(&mut lamp, 0..5).await;
        sleep(MINUTE).await;

        sites.mesh.crash(gateway).await;
        let gateway = sites.restart_first().await;
        let mut lamp = persistent("lamp").to(&gateway).await;
        let _replica = sites.mesh.gateway(sites.builder(1)).await;
        expect_nothing(&mut lamp).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_restarted_owner_refuses_the_second_copy_of_a_message_with_an_id() {
    let sites = Sites::new(10_000);
    let [gateway, replica] = sites.start().await;
    let sensor = sites.mesh.node(sites.builder(2)).await;
    let mut lamp = subscriber(&gateway, persistent("lamp")).await;
    sleep(MINUTE).await;
    sites.mesh.crash(replica).await;
    sleep(MINUTE).await;
    let (sensor, ()) = tokio::join!(send_and_forget(&sites, sensor, true), expect(&mut lamp, 2..3));
    sleep(MINUTE).await;

    sites.mesh.crash(gateway).await;
    let _replica = sites.mesh.gateway(sites.builder(1)).await;
    send(&sensor, 2..4, true).await;
    let gateway = sites.restart_first().await;
    let mut lamp = persistent("lamp").to(&gateway).await;
    expect(&mut lamp, 3..4).await;
    expect_nothing(&mut lamp).await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_deletes_a_forgotten_message_that_its_connected_owner_has_missed() {
    let sites = Sites::new(10_000);
    let [gateway, replica] = sites.start().await;
    let sensor = sites.mesh.node(sites.builder(2)).await;
    let mut lamp = subscriber(&gateway, persistent("lamp")).await;
    sleep(MINUTE).await;
    tokio::join!(send(&sensor, 0..3, false), expect(&mut lamp, 0..3));
    sleep(10 * SECOND).await;
    copy_directory(&sites.data_dir(2), &sites.data_dir(3));
    sites.mesh.network().partition(sensor.node_id(), gateway.node().node_id());
    assert!(timeout(MOMENT, send(&sensor, 2..3, false)).await.is_err());
    let sensor = restart_from_copy(&sites, sensor).await;
    // The old connection has to time out, or the network would deliver its frames.
    sleep(MINUTE).await;
    sites.mesh.network().heal_all();
    sleep(MINUTE).await;
    tokio::join!(send(&sensor, 2..5, false), expect(&mut lamp, 2..5));
    expect_nothing(&mut lamp).await;

    sites.mesh.crash(gateway).await;
    expect_nothing(&mut persistent("lamp").to(&replica).await).await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_returns_last_does_not_repeat_a_message_of_the_owners_own_client() {
    for (resent, late) in [(2..5, 0..0), (3..5, 2..3)] {
        let sites = Sites::new(10_000);
        let [gateway, replica] = sites.start().await;
        let mut lamp = subscriber(&gateway, persistent("lamp")).await;
        let mut switch = clean("switch").to(&gateway).await;
        sleep(MINUTE).await;
        tokio::join!(publish(&mut switch, 0..2), expect(&mut lamp, 0..2));
        drop(lamp);
        sleep(3 * MINUTE).await;
        copy_directory(&sites.data_dir(0), &sites.data_dir(3));
        publish(&mut switch, 2..3).await;
        sleep(MOMENT).await;
        sites.mesh.network().crash(replica.node().node_id());
        sites.mesh.crash(gateway).await;
        sites.mesh.crash(replica).await;

        let gateway = sites.mesh.gateway(sites.builder(3)).await;
        let mut lamp = persistent("lamp").to(&gateway).await;
        let mut switch = clean("switch").to(&gateway).await;
        tokio::join!(publish(&mut switch, resent.clone()), expect(&mut lamp, resent));
        let _replica = sites.mesh.gateway(sites.builder(1)).await;
        expect(&mut lamp, late).await;
        expect_nothing(&mut lamp).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_whose_id_the_outbox_knows_is_not_delivered_again_after_a_restart() {
    let sites = Sites::new(10_000);
    let [gateway] = sites.start().await;
    let mut lamp = subscriber(&gateway, persistent("lamp")).await;
    // A gateway's own messages pass through its outbox only if there is another gateway.
    let replica = sites.mesh.gateway(sites.builder(1)).await;
    sleep(MINUTE).await;
    tokio::join!(send(gateway.node(), 0..1, true), expect(&mut lamp, 0..1));
    sleep(MINUTE).await;
    sites.mesh.crash(replica).await;
    sites.mesh.crash(gateway).await;

    let gateway = sites.restart_first().await;
    let mut lamp = persistent("lamp").to(&gateway).await;
    sleep(MINUTE).await;
    tokio::join!(send(gateway.node(), 0..2, true), expect(&mut lamp, 1..2));
    expect_nothing(&mut lamp).await;
}
