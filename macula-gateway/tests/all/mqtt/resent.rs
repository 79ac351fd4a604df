//! A message that its publisher has forgotten in a crash keeps its place, and is not repeated if it is resent under its id.

use std::ops::Range;

use macula::{Node, Publish};
use tokio::time::{sleep, timeout};

use super::deferred_writes::copy_directory;
use super::outages::{MINUTE, SECOND, Sites, clean, expect, expect_nothing, persistent, publish, subscriber};
use super::probe::{Probe, block, text};

#[derive(Clone, Copy)]
enum Id {
    None,
    /// The message's number.
    Number,
}

/// Publishes on the topics `n/NUMBER`.
async fn send(sensor: &Node, numbers: Range<u32>, id: Id) {
    for number in numbers {
        let message = Publish::new(&format!("n.{number}"), "").unwrap();
        let message = match id {
            Id::None => message,
            Id::Number => message.id(&number.to_string()),
        };
        sensor.publish_acknowledged(message, 10 * SECOND).await.unwrap();
    }
}

/// Like [`publish`], with the DUP flag.
async fn resend(client: &mut Probe, numbers: Range<u32>) {
    for number in numbers {
        client.send(0x3A, &[text(&format!("n/{number}")), vec![0, 7], block(5, &[])].concat()).await;
        assert_eq!(client.next().await[0], 0x40, "PUBACK for {number}");
    }
}

/// Publishes message 2, and restarts the sensor from a disk that lacks it.
async fn send_and_forget(sites: &Sites, sensor: Node, id: Id) -> Node {
    copy_directory(&sites.data_dir(2), &sites.data_dir(3));
    send(&sensor, 2..3, id).await;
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
async fn a_forgotten_message_that_only_a_replica_has_precedes_its_successors() {
    for (id, resent, expected) in
        [(Id::Number, 2..5, [0..2, 2..5]), (Id::None, 2..5, [0..3, 2..5]), (Id::None, 3..5, [0..3, 3..5])]
    {
        let sites = Sites::new(10_000);
        let [gateway, _replica] = sites.start().await;
        let sensor = sites.mesh.node(sites.builder(2)).await;
        let lamp = subscriber(&gateway, persistent("lamp")).await;
        sleep(MINUTE).await;
        sites.mesh.crash(gateway).await;
        drop(lamp);
        sleep(MINUTE).await;
        send(&sensor, 0..2, id).await;
        let sensor = send_and_forget(&sites, sensor, id).await;
        send(&sensor, resent, id).await;

        let gateway = sites.restart_first().await;
        let mut lamp = persistent("lamp").to(&gateway).await;
        for numbers in expected {
            expect(&mut lamp, numbers).await;
        }
        let further = timeout(MINUTE, lamp.bytes()).await;
        assert!(further.is_err(), "{further:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_restarted_owner_still_refuses_the_first_copy_of_a_resent_message() {
    let sites = Sites::new(10_000);
    let [gateway, replica] = sites.start().await;
    let sensor = sites.mesh.node(sites.builder(2)).await;
    drop(subscriber(&gateway, persistent("lamp")).await);
    sleep(MINUTE).await;
    sites.mesh.crash(gateway).await;
    sleep(MINUTE).await;
    send(&sensor, 0..2, Id::Number).await;
    let sensor = send_and_forget(&sites, sensor, Id::Number).await;
    sites.mesh.crash(replica).await;
    send(&sensor, 2..5, Id::Number).await;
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

#[tokio::test(start_paused = true)]
async fn a_restarted_owner_refuses_the_second_copy_of_a_message_with_an_id() {
    let sites = Sites::new(10_000);
    let [gateway, replica] = sites.start().await;
    let sensor = sites.mesh.node(sites.builder(2)).await;
    let mut lamp = subscriber(&gateway, persistent("lamp")).await;
    sleep(MINUTE).await;
    sites.mesh.crash(replica).await;
    sleep(MINUTE).await;
    let (sensor, ()) = tokio::join!(send_and_forget(&sites, sensor, Id::Number), expect(&mut lamp, 2..3));
    sleep(MINUTE).await;

    sites.mesh.crash(gateway).await;
    let _replica = sites.mesh.gateway(sites.builder(1)).await;
    send(&sensor, 2..4, Id::Number).await;
    let gateway = sites.restart_first().await;
    let mut lamp = persistent("lamp").to(&gateway).await;
    expect(&mut lamp, 3..4).await;
    expect_nothing(&mut lamp).await;
}

#[tokio::test(start_paused = true)]
async fn a_connected_client_gets_a_forgotten_message_before_its_successors_or_never() {
    for (is_replica_slow, expected) in [(false, 3..6), (true, 4..6)] {
        let sites = Sites::new(10_000);
        let [gateway, replica] = sites.start().await;
        let network = sites.mesh.network();
        let sensor = sites.mesh.node(sites.builder(2)).await;
        let mut lamp = subscriber(&gateway, persistent("lamp")).await;
        sleep(MINUTE).await;
        tokio::join!(send(&sensor, 0..3, Id::None), expect(&mut lamp, 0..3));
        sleep(10 * SECOND).await;
        copy_directory(&sites.data_dir(2), &sites.data_dir(3));
        network.partition(sensor.node_id(), gateway.node().node_id());
        send(&sensor, 3..4, Id::None).await;
        let sensor = restart_from_copy(&sites, sensor).await;
        // The old connection has to time out, or the network would deliver its frames.
        sleep(MINUTE).await;
        network.heal_all();
        sleep(MINUTE).await;
        if is_replica_slow {
            network.partition(replica.node().node_id(), gateway.node().node_id());
        }
        tokio::join!(send(&sensor, 4..6, Id::None), expect(&mut lamp, expected));
        network.heal_all();
        assert!(timeout(MINUTE, lamp.bytes()).await.is_err());

        sites.mesh.crash(gateway).await;
        expect_nothing(&mut persistent("lamp").to(&replica).await).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_that_the_owner_has_forgotten_itself_precedes_its_successors() {
    let sites = Sites::new(10_000);
    let [gateway, _replica] = sites.start().await;
    drop(subscriber(&gateway, persistent("lamp")).await);
    sleep(MINUTE).await;
    send(gateway.node(), 0..2, Id::None).await;
    sleep(MINUTE).await;
    copy_directory(&sites.data_dir(0), &sites.data_dir(3));
    send(gateway.node(), 2..4, Id::None).await;
    sites.mesh.crash(gateway).await;

    let gateway = sites.mesh.gateway(sites.builder(3)).await;
    send(gateway.node(), 2..5, Id::None).await;
    let mut lamp = persistent("lamp").to(&gateway).await;
    expect(&mut lamp, 0..4).await;
    expect(&mut lamp, 2..5).await;
    expect_nothing(&mut lamp).await;
}

#[tokio::test(start_paused = true)]
async fn a_message_whose_id_the_outbox_knows_is_not_delivered_again_after_a_restart() {
    let sites = Sites::new(10_000);
    let [gateway] = sites.start().await;
    let mut lamp = subscriber(&gateway, persistent("lamp")).await;
    // A gateway's own messages pass through its outbox only if there is another gateway.
    let replica = sites.mesh.gateway(sites.builder(1)).await;
    sleep(MINUTE).await;
    tokio::join!(send(gateway.node(), 0..1, Id::Number), expect(&mut lamp, 0..1));
    sleep(MINUTE).await;
    sites.mesh.crash(replica).await;
    sites.mesh.crash(gateway).await;

    let gateway = sites.restart_first().await;
    let mut lamp = persistent("lamp").to(&gateway).await;
    sleep(MINUTE).await;
    tokio::join!(send(gateway.node(), 0..2, Id::Number), expect(&mut lamp, 1..2));
    expect_nothing(&mut lamp).await;
}

#[tokio::test(start_paused = true)]
async fn forgotten_messages_arrive_although_a_later_one_has_the_same_content() {
    let sites = Sites::new(10_000);
    let [gateway, _replica] = sites.start().await;
    let sensor = sites.mesh.node(sites.builder(2)).await;
    drop(subscriber(&gateway, persistent("lamp")).await);
    sleep(MINUTE).await;
    sites.mesh.crash(gateway).await;
    sleep(MINUTE).await;
    send(&sensor, 0..1, Id::None).await;
    copy_directory(&sites.data_dir(2), &sites.data_dir(3));
    for _ in 0..3 {
        send(&sensor, 1..2, Id::None).await;
    }
    let sensor = restart_from_copy(&sites, sensor).await;
    send(&sensor, 1..2, Id::None).await;

    let gateway = sites.restart_first().await;
    let mut lamp = persistent("lamp").to(&gateway).await;
    expect(&mut lamp, 0..2).await;
    for _ in 0..3 {
        expect(&mut lamp, 1..2).await;
    }
    expect_nothing(&mut lamp).await;
}

#[tokio::test(start_paused = true)]
async fn a_message_with_the_dup_flag_does_not_replace_an_equal_one() {
    let sites = Sites::new(10_000);
    let [gateway, other] = sites.start().await;
    let _logger = subscriber(&other, persistent("logger")).await;
    sleep(MINUTE).await;
    sites.mesh.crash(gateway).await;
    drop(subscriber(&other, persistent("lamp")).await);
    sleep(MINUTE).await;
    sites.mesh.crash(other).await;
    let gateway = sites.restart_first().await;
    sleep(MINUTE).await;
    publish(&mut clean("switch").to(&gateway).await, 0..1).await;
    sites.mesh.crash(gateway).await;

    let gateway = sites.restart_first().await;
    let mut lamp = subscriber(&gateway, persistent("lamp")).await;
    let mut switch = clean("switch").to(&gateway).await;
    tokio::join!(resend(&mut switch, 0..1), expect(&mut lamp, 0..1));
    let _other = sites.mesh.gateway(sites.builder(1)).await;
    expect(&mut lamp, 0..1).await;
    expect_nothing(&mut lamp).await;
}

#[tokio::test(start_paused = true)]
async fn a_session_fetches_forgotten_messages_although_the_next_run_begins_with_another_session() {
    let sites = Sites::new(10_000);
    let [gateway, _replica] = sites.start().await;
    let sensor = sites.mesh.node(sites.builder(2)).await;
    let mut logger = subscriber(&gateway, persistent("logger")).await;
    let mut lamp = persistent("lamp").to(&gateway).await;
    for filter in ["n/2/#", "n/3/#"] {
        assert_eq!(lamp.try_subscribe(filter).await, 1);
    }
    sleep(MINUTE).await;
    tokio::join!(send(&sensor, 0..1, Id::None), expect(&mut logger, 0..1));
    sleep(10 * SECOND).await;
    sites.mesh.network().partition(sensor.node_id(), gateway.node().node_id());
    let sensor = send_and_forget(&sites, sensor, Id::None).await;
    sleep(MINUTE).await;
    sites.mesh.network().heal_all();
    sleep(MINUTE).await;
    send(&sensor, 1..2, Id::None).await;
    tokio::join!(send(&sensor, 3..4, Id::None), expect(&mut lamp, 2..4));
}

#[tokio::test(start_paused = true)]
async fn a_message_that_the_restarted_owner_has_no_record_of_precedes_its_successors() {
    let sites = Sites::new(10_000);
    let [gateway, _replica] = sites.start().await;
    let sensor = sites.mesh.node(sites.builder(2)).await;
    drop(subscriber(&gateway, persistent("lamp")).await);
    sleep(MINUTE).await;
    let restore_store = sites.save_store();
    send(&sensor, 0..1, Id::None).await;
    sleep(MINUTE).await;
    sites.mesh.crash(gateway).await;
    restore_store();

    let gateway = sites.restart_first().await;
    let mut lamp = persistent("lamp").to(&gateway).await;
    tokio::join!(send(&sensor, 1..2, Id::None), expect(&mut lamp, 0..2));
    expect_nothing(&mut lamp).await;
}
