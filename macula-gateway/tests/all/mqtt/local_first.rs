//! Publishing while the members of a queue group are unreachable, on the in-memory network with paused time.

use std::ops::Range;
use std::time::Duration;

use macula::pubsub::durable::DurableSubscription;
use macula::pubsub::{MissHandler, SubscribeOptions};
use macula::testing::Faults;
use macula::{Node, NodeId, Publish};
use macula_gateway::testing::TestGateway;
use macula_testkit::wait_until;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::outages::{
    MINUTE, SECOND, Sites, clean, expect, expect_nothing, expect_unordered, member, persistent, publish,
    subscriber,
};
use super::probe::{Connect, Probe, block, text};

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
async fn a_clients_messages_stay_in_order_while_a_second_gateway_starts_behind_a_slow_link() {
    const COUNT: u8 = 60;
    let sites = Sites::new(10_000);
    let [server] = sites.start().await;
    let site = sites.mesh.node(sites.builder(1)).await;
    site.arrived().await;
    let mut archive = subscriber(&server, persistent("archive")).await;
    let mut control = clean("control").to(&server).await;
    sleep(MINUTE).await;
    sites.mesh.network().set_faults(Faults { latency: Duration::from_millis(300), ..Faults::default() });

    // Each message waits for the lookup of its topic.
    let publishing = async {
        for number in 0..COUNT {
            let id = vec![1, number];
            control.send(0x32, &[text(&format!("n/{number}")), id, block(5, &[])].concat()).await;
            sleep(Duration::from_millis(200)).await;
        }
    };
    let starting = async {
        sleep(2 * SECOND).await;
        TestGateway::start(site).await
    };
    tokio::join!(publishing, starting, expect(&mut archive, 0..COUNT.into()));
}

#[tokio::test(start_paused = true)]
async fn a_message_is_not_both_offered_to_a_member_and_handed_back_with_its_session() {
    let sites = Sites::new(10_000);
    let [home, server] = sites.start().await;
    let mut worker = member(&server, persistent("worker")).await;
    let mut sensor = start_sensor(&home, &mut worker).await;

    // The home takes the session over, and queues the messages.
    sites.split(&[&home], &[&server]).await;
    publish(&mut sensor, 0..3).await;
    sleep(10 * SECOND).await;
    sites.mesh.network().heal_all();
    // On a slow link, an offer is under way when the server reclaims the session.
    sites.mesh.network().set_faults(Faults { latency: Duration::from_millis(800), ..Faults::default() });
    expect_unordered(&mut worker, 0..3).await;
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
async fn a_gateway_without_a_disk_does_not_acknowledge_for_a_silent_persistent_member() {
    let sites = Sites::new(10_000);
    let [server] = sites.start().await;
    let home = sites.mesh.gateway(Node::builder()).await;
    let mut worker = member(&server, persistent("worker")).await;
    let mut sensor = start_sensor(&home, &mut worker).await;

    sites.mesh.partition(&[&home], &[&server]);
    sensor.send(0x32, &[text("n/0"), vec![0, 7], block(5, &[])].concat()).await;
    assert_eq!(sensor.next().await, [0xE0, 1, 0x89]);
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

    let publish = async |node: &Node, numbers: Range<u32>| {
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

#[tokio::test(start_paused = true)]
async fn a_new_gateway_keeps_its_messages_for_sessions_that_it_does_not_know_yet() {
    for (latency_ms, has_disk) in [(100, true), (600, true), (600, false)] {
        let sites = Sites::new(10_000);
        let [server] = sites.start().await;
        let mut backend = subscriber(&server, persistent("backend")).await;
        let mut worker = member(&server, persistent("worker")).await;
        sites
            .mesh
            .network()
            .set_faults(Faults { latency: Duration::from_millis(latency_ms), ..Faults::default() });

        let home = sites.mesh.gateway(if has_disk { sites.builder(1) } else { Node::builder() }).await;
        let mut sensor = clean("sensor").to(&home).await;
        for number in 0..40 {
            publish(&mut sensor, number..number + 1).await;
            sleep(SECOND / 4).await;
        }
        expect(&mut backend, 0..40).await;
        expect_nothing(&mut backend).await;
        expect_unordered(&mut worker, 0..40).await;
        expect_nothing(&mut worker).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_running_gateway_keeps_its_messages_while_it_joins() {
    let sites = Sites::new(10_000);
    let [server] = sites.start().await;
    let mut backend = subscriber(&server, persistent("backend")).await;
    let home =
        TestGateway::start(sites.builder(1).in_memory(sites.mesh.network()).start().await.unwrap()).await;
    let mut sensor = clean("sensor").to(&home).await;
    sites.mesh.network().set_faults(Faults { latency: SECOND / 2, ..Faults::default() });

    let joining = tokio::spawn(home.node().join(&server.node().listen_addrs()[0].to_string()));
    wait_until("the server to see the node", || server.node().members().len() == 2).await;
    publish(&mut sensor, 0..10).await;
    joining.await.unwrap().unwrap();
    publish(&mut sensor, 10..20).await;
    expect(&mut backend, 0..20).await;
    expect_nothing(&mut backend).await;
}

#[tokio::test(start_paused = true)]
async fn a_message_does_not_expire_because_its_publishers_clock_is_behind() {
    let sites = Sites::new(10_000);
    let [home, server] = sites.start().await;
    let mut backend = subscriber(&server, persistent("backend")).await;
    let publish = async |topic| {
        let message =
            Publish::new(topic, "").unwrap().header("mqtt-expires", "600").header("mqtt-lifetime", "600");
        home.node().publish_acknowledged(message, SECOND).await.unwrap();
    };
    publish("n.0").await;
    sites.split(&[&home], &[&server]).await;
    publish("n.1").await;
    sites.mesh.network().heal_all();
    assert_eq!(backend.topic().await, "n/0");
    sleep(MINUTE).await;
    assert_eq!(backend.topic().await, "n/1");
}

#[tokio::test(start_paused = true)]
async fn a_message_for_a_group_expires_by_its_age() {
    let sites = Sites::new(10_000);
    let [home, server] = sites.start().await;
    let mut worker = member(&server, persistent("worker")).await;
    let publish = async |topic, expires: &'static str, lifetime: &'static str| {
        let message = Publish::new(topic, "")
            .unwrap()
            .header("mqtt-expires", expires)
            .header("mqtt-lifetime", lifetime);
        home.node().publish_acknowledged(message, SECOND).await.unwrap();
    };
    publish("n.0", "600", "600").await;
    expect(&mut worker, 0..1).await;
    sites.split(&[&home], &[&server]).await;
    publish("n.expired", "9000000000", "30").await;
    publish("n.1", "600", "600").await;
    sleep(MINUTE).await;
    sites.mesh.network().heal_all();
    expect(&mut worker, 1..2).await;
    expect_nothing(&mut worker).await;
}

/// Fills the backlog of a subscription to `n.0`, so that it refuses publishers, and returns its consumer.
async fn block_first_topic(node: &Node) -> DurableSubscription {
    let options = SubscribeOptions::default().durable("archive").unwrap().backlog_bytes_max(1);
    let archive = node.subscribe_durable(node.realm(), "n.0", options).await.unwrap();
    node.publish_acknowledged(Publish::new("n.0", vec![0_u8; 70_000]).unwrap(), SECOND).await.unwrap();
    archive
}

#[tokio::test(start_paused = true)]
async fn no_message_is_stored_after_one_that_the_client_has_to_resend() {
    let sites = Sites::new(10_000);
    let [home] = sites.start().await;
    let _archive = block_first_topic(home.node()).await;
    let options = SubscribeOptions::default().durable("later").unwrap();
    let later = home.node().subscribe_durable(home.node().realm(), "n.1", options).await.unwrap();
    let _slow = home.node().subscribe("slow").await.unwrap();

    let mut sensor = clean("sensor").to(&home).await;
    for (id, topic) in [(1, "slow"), (2, "n/0"), (3, "n/1")] {
        sensor.send(0x32, &[text(topic), vec![0, id], block(5, &[])].concat()).await;
    }
    sleep(MINUTE).await;
    assert_eq!(later.queued(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_refused_will_is_listed_as_lost_until_it_is_published() {
    let sites = Sites::new(10_000);
    let [home] = sites.start().await;
    let mut archive = block_first_topic(home.node()).await;
    drop(Connect { will: Some("n/0"), ..clean("device") }.to(&home).await);
    sleep(MINUTE).await;
    assert_eq!(home.node().operator().losses()[0].name, "wills");

    drop(archive.recv().await.unwrap());
    sleep(MINUTE).await;
    assert_eq!(archive.queued(), 1);
    assert_eq!(home.node().operator().losses(), []);
}
