//! Timeouts, expiry and failover with the default configuration, on the in-memory network with paused time.

use std::time::Duration;

use macula::Node;
use macula_gateway::testing::{TestGateway, TestMesh};
use macula_testkit::wait_until;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, advance, sleep, timeout};

use super::probe::{Connect, Probe, block, text};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(86_400);

/// Returns the CONNECT of a client that never pings, and asks for a session that never expires.
fn device(id: &str) -> Connect<'_> {
    Connect { keep_alive_secs: 0, ..Connect::new(id) }.persistent(u32::MAX)
}

async fn subscriber(gateway: &TestGateway, connect: Connect<'_>, filter: &str) -> Probe {
    let mut client = connect.to(gateway).await;
    assert_eq!(client.try_subscribe(filter).await, 1);
    client
}

/// Publishes an empty message at QoS 1 with a Message Expiry Interval, and waits for the PUBACK.
async fn publish(gateway: &TestGateway, topic: &str, expiry: Duration) {
    let mut client = Connect::new("publisher").to(gateway).await;
    let expiry = [&[0x02][..], &(expiry.as_secs() as u32).to_be_bytes()].concat();
    client.send(0x32, &[text(topic), vec![0, 7], block(5, &expiry)].concat()).await;
    assert_eq!(client.next().await[0], 0x40);
}

async fn assert_silent(client: &mut Probe, duration: Duration) {
    let packet = timeout(duration, client.packet()).await;
    assert!(packet.is_err(), "expected no packet, got {packet:?}");
}

#[tokio::test(start_paused = true)]
async fn connection_without_connect_is_closed_after_15_seconds() {
    let [gateway] = TestMesh::default().gateways().await;
    let start = Instant::now();
    timeout(MINUTE, gateway.connect().read_u8()).await.unwrap().unwrap_err();
    assert_eq!(start.elapsed().as_secs(), 15);
}

#[tokio::test(start_paused = true)]
async fn silent_client_is_disconnected_after_one_and_a_half_keep_alives() {
    let [gateway] = TestMesh::default().gateways().await;
    let mut watcher = subscriber(&gateway, device("watcher"), "gone").await;
    let mut client = Connect { will: Some("gone"), ..Connect::new("silent") }.to(&gateway).await;
    let start = Instant::now();
    assert_silent(&mut client, 89 * SECOND).await;
    assert_eq!(client.next().await, [0xE0, 1, 0x8D], "DISCONNECT with Keep Alive timeout");
    assert_eq!(watcher.topic().await, "gone");
    assert_eq!(start.elapsed().as_secs(), 90);
}

#[tokio::test(start_paused = true)]
async fn a_long_packet_may_take_longer_than_the_keep_alive() {
    let [gateway] = TestMesh::default().gateways().await;
    let mut client = Connect { level: 4, ..Connect::new("slow") }.to(&gateway).await;
    // The Keep Alive expires after 90 s of silence, and this message takes 180 s to send.
    client.stream.write_all(b"\x30\x09\0\x01a").await.unwrap();
    for _ in 0..6 {
        assert_silent(&mut client, 30 * SECOND).await;
        client.stream.write_all(b"x").await.unwrap();
    }
    client.send(0xC0, &[]).await;
    assert_eq!(client.next().await, [0xD0, 0], "a ping is answered");
}

#[tokio::test(start_paused = true)]
async fn will_expiry_starts_at_publication() {
    let [gateway] = TestMesh::default().gateways().await;
    let mut watcher = subscriber(&gateway, device("watcher"), "gone").await;
    let mortal =
        Connect { will: Some("gone"), will_delay_secs: 120, will_expiry_secs: 60, ..device("mortal") };
    drop(mortal.to(&gateway).await);
    let start = Instant::now();
    assert_silent(&mut watcher, 119 * SECOND).await;
    assert!(watcher.next().await.ends_with(b"bye"));
    assert_eq!(start.elapsed().as_secs(), 120);
}

#[tokio::test(start_paused = true)]
async fn reconnecting_within_the_will_delay_cancels_the_will() {
    let [gateway] = TestMesh::default().gateways().await;
    let mut watcher = subscriber(&gateway, device("watcher"), "gone").await;
    drop(Connect { will: Some("gone"), will_delay_secs: 60, ..device("mortal") }.to(&gateway).await);
    sleep(59 * SECOND).await;
    let _client = device("mortal").to(&gateway).await;
    assert_silent(&mut watcher, 2 * MINUTE).await;
}

#[tokio::test(start_paused = true)]
async fn publish_is_acknowledged_after_10_seconds_if_a_subscriber_stalls() {
    let [gateway] = TestMesh::default().gateways().await;
    let mut stalled = gateway.node().subscribe("light").await.unwrap();
    let mut client = Connect::new("publisher").to(&gateway).await;
    for (publish, acknowledgement) in [(0x32, 0x40), (0x34, 0x50)] {
        let start = Instant::now();
        client.send(publish, &[text("light"), vec![0, 7], block(5, &[])].concat()).await;
        assert_eq!(client.next().await[0], acknowledgement);
        assert_eq!(start.elapsed().as_secs(), 10);
        assert_eq!(stalled.recv().await.unwrap().topic.as_str(), "light");
    }
}

#[tokio::test(start_paused = true)]
async fn queued_message_expires() {
    let [gateway] = TestMesh::default().gateways().await;
    drop(subscriber(&gateway, device("lamp"), "#").await);
    publish(&gateway, "expired", MINUTE).await;
    publish(&gateway, "current", 3 * MINUTE).await;
    sleep(2 * MINUTE).await;
    assert_eq!(device("lamp").to(&gateway).await.topic().await, "current");
}

#[tokio::test(start_paused = true)]
async fn session_outlives_a_month_offline() {
    let [gateway] = TestMesh::default().gateways().await;
    drop(device("seasonal").to(&gateway).await);
    sleep(SECOND).await;
    advance(31 * DAY).await;
    sleep(SECOND).await;
    assert!(device("seasonal").to(&gateway).await.has_session());
}

#[tokio::test(start_paused = true)]
async fn session_expires_after_the_configured_maximum() {
    let mesh = TestMesh::default();
    let gateway = mesh.gateway(Node::builder().set("gateway.session_expiry_max", "30d")).await;
    for id in ["early", "late"] {
        drop(device(id).to(&gateway).await);
    }
    sleep(SECOND).await;
    advance(30 * DAY - MINUTE).await;
    assert!(device("early").to(&gateway).await.has_session());
    sleep(MINUTE).await;
    assert!(!device("late").to(&gateway).await.has_session());
}

#[tokio::test(start_paused = true)]
async fn outage_counts_towards_session_and_message_expiry() {
    let mesh = TestMesh::default();
    let directory = tempfile::tempdir().unwrap();
    let builder = || Node::builder().data_dir(directory.path());
    let gateway = mesh.gateway(builder()).await;
    drop(device("brief").persistent(3_600).to(&gateway).await);
    drop(subscriber(&gateway, device("lamp"), "#").await);
    publish(&gateway, "expired", DAY / 2).await;
    publish(&gateway, "current", 2 * DAY).await;
    mesh.crash(gateway).await;

    sleep(DAY).await;
    let gateway = mesh.gateway(builder()).await;
    assert_eq!(device("lamp").to(&gateway).await.topic().await, "current");
    assert!(!device("brief").to(&gateway).await.has_session());
}

#[tokio::test(start_paused = true)]
async fn connecting_to_another_gateway_takes_over_the_session() {
    let [a, b] = TestMesh::default().gateways().await;
    let mut first = subscriber(&a, device("lamp"), "light").await;
    let mut second = device("lamp").to(&b).await;
    assert!(second.has_session());
    assert_eq!(first.next().await, [0xE0, 1, 0x8E], "DISCONNECT with Session taken over");
    publish(&a, "light", DAY).await;
    assert_eq!(second.topic().await, "light");
}

#[tokio::test(start_paused = true)]
async fn replica_publishes_the_will_and_queues_messages_after_a_crash() {
    let mesh = TestMesh::default();
    let [a, b, c] = mesh.gateways().await;
    let mut watcher = subscriber(&b, device("watcher"), "gone").await;
    let _lamp = subscriber(&a, Connect { will: Some("gone"), ..device("lamp") }, "light").await;
    sleep(SECOND).await;
    mesh.crash(a).await;
    assert_eq!(watcher.topic().await, "gone");
    publish(&b, "light", DAY).await;
    assert_eq!(device("lamp").to(&c).await.topic().await, "light");
    assert_silent(&mut watcher, MINUTE).await;
}

#[tokio::test(start_paused = true)]
async fn client_of_a_partitioned_gateway_resumes_on_the_other_side() {
    let mesh = TestMesh::default();
    let [a, b, c] = mesh.gateways().await;
    drop(subscriber(&a, device("lamp"), "light").await);
    sleep(SECOND).await;
    mesh.partition(&[&a], &[&b, &c]);
    sleep(MINUTE).await;
    assert_eq!([&a, &b, &c].map(TestGateway::other_gateways), [0, 1, 1]);
    publish(&b, "light", DAY).await;
    assert_eq!(device("lamp").to(&c).await.topic().await, "light");

    advance(DAY).await;
    sleep(MINUTE).await;
    mesh.network().heal_all();
    wait_until("the partition to heal", || [&a, &b, &c].map(TestGateway::other_gateways) == [2; 3]).await;
}

#[tokio::test(start_paused = true)]
async fn hundreds_of_shared_subscriptions_work_across_gateways() {
    let [a, b] = TestMesh::default().gateways().await;
    let mut service = device("service").to(&a).await;
    for n in 0..100 {
        for filter in [format!("$share/service/site/{n}/#"), format!("$share/service/site/+/sensor{n}")] {
            assert_eq!(service.try_subscribe(&filter).await, 1, "{filter}");
        }
    }
    for topic in ["site/99/door", "site/x/sensor0", "site/x/sensor99"] {
        publish(&b, topic, DAY).await;
        assert_eq!(service.topic().await, topic);
    }
    assert_silent(&mut service, MINUTE).await;
}

#[tokio::test(start_paused = true)]
async fn clearing_message_keeps_its_retain_flag_as_published() {
    let [a, b] = TestMesh::default().gateways().await;
    let mut subscribers = Vec::new();
    for (id, gateway, options, flag) in [("near", &a, 0b1000, 1), ("far", &b, 0b1000, 1), ("plain", &b, 0, 0)]
    {
        let mut client = Connect::new(id).to(gateway).await;
        client.subscribe("lamp", options, 1, &mut vec![]).await;
        subscribers.push((client, flag));
    }
    let mut lamp = Connect::new("lamp").to(&a).await;
    for flags in [0b001, 0b011, 0b101, 0b000] {
        lamp.publish(flags, "lamp", b"", &mut vec![]).await;
        for (client, flag) in &mut subscribers {
            let expected = [vec![0x30 | (flags & *flag), 7], text("lamp"), block(5, &[])].concat();
            assert_eq!(client.next().await, expected, "flags {flags:b}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn client_that_exceeds_the_receive_maximum_stays_connected() {
    const COUNT: u8 = 200;
    let [gateway] = TestMesh::default().gateways().await;
    let mut client = Connect::new("flow").to(&gateway).await;
    // All PUBRELs are queued behind the messages.
    for id in 1..=COUNT {
        client.send(0x34, &[text("out"), vec![0, id], block(5, &[])].concat()).await;
    }
    for id in 1..=COUNT {
        assert_eq!(client.next().await, [0x50, 2, 0, id]);
    }
    for id in 1..=COUNT {
        client.send(0x62, &[0, id]).await;
        assert_eq!(client.next().await, [0x70, 2, 0, id]);
    }
}

#[tokio::test(start_paused = true)]
async fn shared_client_id_and_refusal_are_reported_once() {
    let [gateway] = TestMesh::default().gateways().await;
    let mut events = gateway.node().operator().events();
    let mut earlier = Connect::new("ESP8266Client").to(&gateway).await;
    for _ in 0..3 {
        let later = Connect::new("ESP8266Client").to(&gateway).await;
        assert_eq!(earlier.next().await, [0xE0, 1, 0x8E]);
        earlier = later;
    }
    let without_id = Connect { level: 4, user: Some("anna"), ..device("") };
    assert!(!without_id.to(&gateway).await.is_accepted());
    let mut reports = Vec::new();
    while !reports.last().is_some_and(|last: &String| last.contains("client_refused")) {
        reports.push(format!("{:?}", timeout(MINUTE, events.recv()).await.unwrap()));
    }
    assert!(reports.last().unwrap().contains("anna"), "{reports:?}");
    let replaced: Vec<_> = reports.iter().filter(|report| report.contains("client_replaced")).collect();
    assert!(matches!(replaced[..], [only] if only.contains("ESP8266Client")), "{reports:?}");
}

#[tokio::test(start_paused = true)]
async fn statistics_are_retained_and_then_sent_when_they_change() {
    const CONNECTED: &str = "$SYS/broker/clients/connected";
    let [a, b] = TestMesh::default().gateways().await;
    let message =
        |first: u8, value: u8| [vec![first, 33], text(CONNECTED), block(5, &[]), vec![value]].concat();
    let mut monitor = subscriber(&a, device("monitor"), CONNECTED).await;
    assert_eq!(monitor.next().await, message(0x31, b'1'));
    let _elsewhere = device("elsewhere").to(&b).await;
    assert_silent(&mut monitor, MINUTE).await;
    let _lamp = device("lamp").to(&a).await;
    assert_eq!(timeout(11 * SECOND, monitor.next()).await.unwrap(), message(0x30, b'2'));

    drop(monitor);
    let mut resumed = device("monitor").to(&a).await;
    assert_eq!(resumed.next().await, message(0x30, b'2'));
}

#[tokio::test(start_paused = true)]
async fn only_sent_messages_are_duplicates_after_a_restart() {
    let mesh = TestMesh::default();
    let directory = tempfile::tempdir().unwrap();
    let builder = || Node::builder().data_dir(directory.path());
    let gateway = mesh.gateway(builder()).await;
    let mut lamp = subscriber(&gateway, device("lamp"), "#").await;
    publish(&gateway, "sent", DAY).await;
    assert_eq!(lamp.topic().await, "sent");
    drop(lamp);
    sleep(SECOND).await;
    publish(&gateway, "queued", DAY).await;
    mesh.crash(gateway).await;

    let gateway = mesh.gateway(builder()).await;
    let mut lamp = device("lamp").to(&gateway).await;
    assert_eq!([lamp.next().await[0], lamp.next().await[0]], [0x3A, 0x32]);
}
