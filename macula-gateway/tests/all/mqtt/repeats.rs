//! A crash repeats a message only together with those that have followed it.

use std::time::Duration;

use macula::Publish;
use tokio::time::{sleep, timeout};

use super::deferred_writes::copy_directory;
use super::outages::{MINUTE, SECOND, Sites, clean, expect, persistent, publish, subscriber};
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
