//! Delivery and wills through partitions and restarts, on the in-memory network with paused time.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use macula::{Node, NodeBuilder, Publish};
use macula_gateway::testing::{TestGateway, TestMesh};
use macula_testkit::wait_until;
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};

use super::probe::{Connect, Probe, block, text};

pub(super) const SECOND: Duration = Duration::from_secs(1);
pub(super) const MINUTE: Duration = Duration::from_secs(60);

/// Gateways with data directories.
pub(super) struct Sites {
    pub(super) mesh: TestMesh,
    directory: TempDir,
    queue_messages_max: u32,
}

impl Sites {
    pub(super) fn new(queue_messages_max: u32) -> Self {
        Self { mesh: TestMesh::default(), directory: tempfile::tempdir().unwrap(), queue_messages_max }
    }

    pub(super) fn data_dir(&self, index: usize) -> PathBuf {
        self.directory.path().join(index.to_string())
    }

    pub(super) fn builder(&self, index: usize) -> NodeBuilder {
        let builder = Node::builder().data_dir(self.data_dir(index));
        builder.set("gateway.queue_messages_max", self.queue_messages_max.to_string())
    }

    pub(super) async fn start<const N: usize>(&self) -> [TestGateway; N] {
        let mut gateways = Vec::new();
        for index in 0..N {
            gateways.push(self.mesh.gateway(self.builder(index)).await);
        }
        wait_until("the gateways to meet", || gateways.iter().all(|it| it.other_gateways() + 1 == N)).await;
        gateways.try_into().unwrap_or_else(|_| unreachable!())
    }

    /// Starts a gateway with a persistent member of a shared subscription, and a publishing node that knows the group.
    async fn member_and_sensor(&self) -> (TestGateway, Probe, Node) {
        let [gateway] = self.start().await;
        let sensor = self.mesh.node(self.builder(1)).await;
        sensor.arrived().await;
        let worker = member(&gateway, persistent("worker")).await;
        sleep(MINUTE).await;
        (gateway, worker, sensor)
    }

    /// Reads the first gateway's session store, and returns a function that writes it back.
    pub(super) fn save_store(&self) -> impl FnOnce() + use<> {
        let files = ["gateway.redb", "gateway.redb.journal"].map(|name| self.data_dir(0).join(name));
        let stored = files.map(|file| (std::fs::read(&file).unwrap(), file));
        move || {
            for (content, file) in stored {
                std::fs::write(file, content).unwrap();
            }
        }
    }

    /// Stops the first gateway as a power cut would: it publishes no will for `device`, and its session store stays
    /// as it was while the device was connected.
    async fn cut_power(&self, gateway: TestGateway, mut device: Probe) {
        sleep(SECOND).await;
        let restore_store = self.save_store();
        device.send(0xE0, &[]).await;
        self.mesh.network().crash(gateway.node().node_id());
        sleep(SECOND).await;
        self.mesh.crash(gateway).await;
        restore_store();
    }

    /// Returns a lone gateway that has just restarted after losing power while a device [`with_status`] was connected.
    async fn gateway_with_restored_will(&self) -> TestGateway {
        let [gateway] = self.start().await;
        let device = with_status().to(&gateway).await;
        self.cut_power(gateway, device).await;
        self.restart_first().await
    }

    /// Starts the first gateway again from its data directory.
    pub(super) async fn restart_first(&self) -> TestGateway {
        self.mesh.gateway(self.builder(0)).await
    }

    /// Partitions the mesh for long enough that each side declares the other dead.
    pub(super) async fn split(&self, one: &[&TestGateway], other: &[&TestGateway]) {
        self.mesh.partition(one, other);
        sleep(MINUTE).await;
        assert!(one.iter().all(|gateway| gateway.other_gateways() + 1 == one.len()));
    }
}

pub(super) fn clean(id: &str) -> Connect<'_> {
    Connect { keep_alive_secs: 0, ..Connect::new(id) }
}

pub(super) fn persistent(id: &str) -> Connect<'_> {
    clean(id).persistent(u32::MAX)
}

/// Returns the CONNECT of a device with a clean session and a retained will on `n/0`.
pub(super) fn with_status() -> Connect<'static> {
    Connect { will: Some("n/0"), will_retain: true, ..clean("device") }
}

pub(super) async fn subscriber(gateway: &TestGateway, connect: Connect<'_>) -> Probe {
    let mut client = connect.to(gateway).await;
    assert_eq!(client.try_subscribe("n/#").await, 1);
    client
}

/// Like [`subscriber`], with Retain Handling 2.
pub(super) async fn subscriber_without_retained(gateway: &TestGateway, connect: Connect<'_>) -> Probe {
    let mut client = connect.to(gateway).await;
    client.subscribe("n/#", 0x21, 1, &mut Vec::new()).await;
    client
}

/// Publishes at QoS 1 on the topics `n/NUMBER`, and waits for each PUBACK.
pub(super) async fn publish(client: &mut Probe, numbers: Range<u32>) {
    for number in numbers {
        client.send(0x32, &[text(&format!("n/{number}")), vec![0, 7], block(5, &[])].concat()).await;
        assert_eq!(client.next().await[0], 0x40, "PUBACK for {number}");
    }
}

/// Returns the next packet, which may take as long as a partition takes to heal.
async fn packet(client: &mut Probe) -> Vec<u8> {
    timeout(5 * MINUTE, client.bytes()).await.expect("a packet").expect("the connection is open")
}

/// Acknowledges exactly these messages in order.
pub(super) async fn expect(client: &mut Probe, numbers: Range<u32>) {
    for number in numbers {
        let packet = packet(client).await;
        assert_eq!(packet[0] >> 4, 3, "expected message {number}, got {}", packet.escape_ascii());
        let (topic, rest) = packet[4..].split_at(packet[3].into());
        assert_eq!(topic, format!("n/{number}").as_bytes(), "{}", packet.escape_ascii());
        client.send(0x40, &rest[..2]).await;
    }
}

/// Joins a shared subscription to `n/#`.
pub(super) async fn member(gateway: &TestGateway, connect: Connect<'_>) -> Probe {
    let mut client = connect.to(gateway).await;
    assert_eq!(client.try_subscribe("$share/workers/n/#").await, 1);
    client
}

/// Makes `x` and `y` offline members at their gateways, and then publishes the messages `0..40`.
async fn publish_to_offline_members(x: (&TestGateway, Connect<'_>), y: (&TestGateway, Connect<'_>)) {
    let mut sensor = clean("sensor").to(x.0).await;
    for (gateway, connect) in [x, y] {
        drop(member(gateway, connect).await);
    }
    sleep(10 * SECOND).await;
    publish(&mut sensor, 0..40).await;
}

/// Publishes on the topics `n/NUMBER` from a program, and expects each message to be delivered or stored.
pub(super) async fn publish_from(node: &Node, numbers: Range<u32>) {
    for number in numbers {
        let message = Publish::new(&format!("n.{number}"), "").unwrap();
        let acknowledged = node.publish_acknowledged(message, 10 * SECOND).await.unwrap();
        assert!(acknowledged.is_complete(), "{number}: {acknowledged:?}");
    }
}

/// Acknowledges exactly these messages, in any order.
pub(super) async fn expect_unordered(client: &mut Probe, numbers: Range<u32>) {
    let mut missing: BTreeSet<Vec<u8>> = numbers.map(|number| format!("n/{number}").into_bytes()).collect();
    while !missing.is_empty() {
        let packet = packet(client).await;
        assert_eq!(packet[0] >> 4, 3, "{}", packet.escape_ascii());
        let (topic, rest) = packet[4..].split_at(packet[3].into());
        assert!(missing.remove(topic), "{}", packet.escape_ascii());
        client.send(0x40, &rest[..2]).await;
    }
}

pub(super) async fn promptly<T>(what: &str, action: impl Future<Output = T>) -> T {
    let start = Instant::now();
    let output = action.await;
    assert!(start.elapsed() < SECOND, "{what} took {:?}", start.elapsed());
    output
}

pub(super) async fn expect_nothing(client: &mut Probe) {
    let packet = timeout(2 * MINUTE, client.packet()).await;
    assert!(packet.is_err(), "expected no packet, got {packet:?}");
}

pub(super) async fn expect_disconnect(client: &mut Probe, reason: u8) {
    assert_eq!(packet(client).await, [0xE0, 1, reason]);
}

#[tokio::test(start_paused = true)]
async fn a_reading_for_a_persistent_session_crosses_the_uplink_once() {
    const READINGS: usize = 50;
    let sites = Sites::new(100);
    let [server] = sites.start().await;
    let mut database = subscriber(&server, persistent("database")).await;
    let sensor = sites.mesh.node(sites.builder(1)).await;
    sleep(MINUTE).await;
    let payload: Vec<u8> = (0..100).collect();
    for _ in 0..READINGS {
        sensor.publish_acknowledged(Publish::new("n.0", payload.clone()).unwrap(), SECOND).await.unwrap();
        let packet = packet(&mut database).await;
        assert!(packet.ends_with(&payload));
        database.send(0x40, &packet[7..9]).await;
    }
    let metrics = sensor.operator().metrics();
    let [entries, bytes] = ["total", "bytes_total"].map(|name| {
        let prefix = format!("macula_durable_forwarded_{name} ");
        metrics.lines().find_map(|line| line.strip_prefix(&prefix)?.parse::<usize>().ok()).unwrap()
    });
    assert_eq!(entries, READINGS);
    assert!(bytes / entries < payload.len() / 2, "the outbox has sent {bytes} bytes");
}

#[tokio::test(start_paused = true)]
async fn persistent_sessions_on_both_sides_of_a_partition_get_each_message_once() {
    let sites = Sites::new(10_000);
    let [a, b, c] = sites.start().await;
    let mut near = subscriber(&a, persistent("near")).await;
    let mut far = subscriber(&b, persistent("far")).await;
    let mut sensor = clean("sensor").to(&a).await;
    publish(&mut sensor, 0..3).await;

    sites.mesh.partition(&[&a], &[&b, &c]);
    publish(&mut sensor, 3..6).await;
    sleep(MINUTE).await;
    // More than the number of keys by which a session recognizes a message.
    publish(&mut sensor, 6..1_100).await;
    expect(&mut near, 0..1_100).await;
    sites.mesh.network().heal_all();
    publish(&mut sensor, 1_100..1_103).await;

    expect(&mut far, 0..1_103).await;
    expect(&mut near, 1_100..1_103).await;
    expect_nothing(&mut near).await;
    expect_nothing(&mut far).await;
    // The replicas have also received the backlog, and must know that it is completed.
    sites.mesh.crash(a).await;
    let mut near = persistent("near").to(&c).await;
    assert!(near.has_session());
    expect_nothing(&mut near).await;
}

#[tokio::test(start_paused = true)]
async fn a_backlog_may_exceed_the_queue_of_a_connected_client() {
    let sites = Sites::new(20);
    let [home, server] = sites.start().await;
    let mut database = subscriber(&server, persistent("database")).await;
    sleep(SECOND).await;
    sites.split(&[&home], &[&server]).await;
    publish(&mut clean("sensor").to(&home).await, 0..300).await;
    sites.mesh.network().heal_all();
    expect(&mut database, 0..300).await;
    expect_nothing(&mut database).await;
}

#[tokio::test(start_paused = true)]
async fn a_gateway_that_starts_without_its_uplink_serves_its_clients_at_once() {
    let sites = Sites::new(10_000);
    let [home, server] = sites.start().await;
    let mut database = subscriber(&server, persistent("database")).await;
    drop(subscriber(&home, persistent("lamp")).await);
    sleep(SECOND).await;
    sites.mesh.partition(&[&home], &[&server]);
    sites.mesh.crash(home).await;
    let home = sites.restart_first().await;
    sleep(2 * SECOND).await;

    let mut lamp = promptly("resuming a session", persistent("lamp").to(&home)).await;
    assert!(lamp.has_session());
    let mut switch = promptly("creating a session", persistent("switch").to(&home)).await;
    promptly("publishing", publish(&mut switch, 0..3)).await;
    promptly("delivery", expect(&mut lamp, 0..3)).await;

    sites.mesh.network().heal_all();
    expect(&mut database, 0..3).await;
    expect_nothing(&mut lamp).await;
}

#[tokio::test(start_paused = true)]
async fn only_a_clean_session_that_missed_a_message_is_disconnected() {
    let sites = Sites::new(10_000);
    let [a, b] = sites.start().await;
    let mut affected = subscriber(&b, clean("affected")).await;
    let mut unaffected = clean("unaffected").to(&b).await;
    assert_eq!(unaffected.try_subscribe("other").await, 1);
    sites.split(&[&a], &[&b]).await;
    publish(&mut clean("sensor").to(&a).await, 0..1).await;
    sites.mesh.network().heal_all();
    expect_disconnect(&mut affected, 0x83).await;
    expect_nothing(&mut unaffected).await;
}

#[tokio::test(start_paused = true)]
async fn a_client_whose_queue_overflows_is_disconnected_at_the_gap() {
    let sites = Sites::new(5);
    let [gateway] = sites.start().await;
    let mut slow = subscriber(&gateway, clean("slow")).await;
    publish(&mut clean("sensor").to(&gateway).await, 0..6).await;
    expect(&mut slow, 0..5).await;
    expect_disconnect(&mut slow, 0x83).await;
}

#[tokio::test(start_paused = true)]
async fn the_replica_of_a_clean_sessions_will_queues_no_messages() {
    let sites = Sites::new(10_000);
    let [first] = sites.start().await;
    let mut display = subscriber(&first, Connect { will: Some("status"), ..clean("display") }).await;
    let _second = sites.mesh.gateway(sites.builder(1)).await;
    sleep(MINUTE).await;
    publish(&mut clean("sensor").to(&first).await, 0..3).await;
    expect(&mut display, 0..3).await;
    expect_nothing(&mut display).await;
}

#[tokio::test(start_paused = true)]
async fn a_client_whose_will_was_published_by_mistake_is_disconnected() {
    let sites = Sites::new(10_000);
    let [a, b, c] = sites.start().await;
    let mut watcher = subscriber(&b, clean("watcher")).await;
    let mut device = Connect { will: Some("n/0"), ..clean("device") }.to(&a).await;
    sleep(SECOND).await;
    sites.split(&[&a], &[&b, &c]).await;
    expect(&mut watcher, 0..1).await;
    sites.mesh.network().heal_all();
    expect_disconnect(&mut device, 0x83).await;
    expect_nothing(&mut Connect { will: Some("n/0"), ..clean("device") }.to(&a).await).await;
}

#[tokio::test(start_paused = true)]
async fn the_retained_will_of_a_clean_session_is_published_once_after_a_power_cut() {
    let sites = Sites::new(10_000);
    let gateway = sites.gateway_with_restored_will().await;
    let restarted = Instant::now();
    let mut watcher = subscriber(&gateway, clean("watcher")).await;
    expect(&mut watcher, 0..1).await;
    assert!(restarted.elapsed() > 25 * SECOND, "the device needs time to reconnect");
    drop(watcher);
    sleep(SECOND).await;
    expect(&mut subscriber(&gateway, clean("latecomer")).await, 0..1).await;

    sites.mesh.crash(gateway).await;
    let gateway = sites.restart_first().await;
    let mut watcher = subscriber_without_retained(&gateway, clean("watcher")).await;
    expect_nothing(&mut watcher).await;
}

#[tokio::test(start_paused = true)]
async fn a_will_that_was_discarded_is_not_restored() {
    let sites = Sites::new(10_000);
    let [gateway] = sites.start().await;
    let mut device = with_status().to(&gateway).await;
    sleep(SECOND).await;
    device.send(0xE0, &[]).await;
    let bystander = clean("bystander").to(&gateway).await;
    sites.cut_power(gateway, bystander).await;

    let gateway = sites.restart_first().await;
    expect_nothing(&mut subscriber(&gateway, clean("watcher")).await).await;
}

#[tokio::test(start_paused = true)]
async fn a_restored_will_precedes_the_messages_of_a_device_that_returns() {
    let sites = Sites::new(10_000);
    let gateway = sites.gateway_with_restored_will().await;
    let mut watcher = subscriber(&gateway, clean("watcher")).await;
    let mut device = Connect { clean_start: false, ..with_status() }.to(&gateway).await;
    assert!(!device.has_session());
    publish(&mut device, 1..2).await;
    expect(&mut watcher, 0..2).await;
    expect_nothing(&mut watcher).await;
    expect_nothing(&mut device).await;
}

#[tokio::test(start_paused = true)]
async fn a_restored_will_is_discarded_if_the_device_returns_with_another_id() {
    let sites = Sites::new(10_000);
    let gateway = sites.gateway_with_restored_will().await;
    let mut watcher = subscriber(&gateway, clean("watcher")).await;
    let device = Connect { id: "restarted", ..with_status() }.to(&gateway).await;
    expect_nothing(&mut watcher).await;
    drop(device);
    expect(&mut watcher, 0..1).await;
}

#[tokio::test(start_paused = true)]
async fn a_restored_will_is_discarded_if_its_anonymous_device_returns_with_a_user() {
    let sites = Sites::new(10_000);
    let gateway = sites.gateway_with_restored_will().await;
    gateway.node().operator().gateway().unwrap().set_user("plug", Some("secret")).unwrap();
    let mut watcher = subscriber(&gateway, Connect { user: Some("plug"), ..clean("watcher") }).await;
    let device = Connect { user: Some("plug"), ..with_status() }.to(&gateway).await;
    expect_nothing(&mut watcher).await;
    drop(device);
    expect(&mut watcher, 0..1).await;
}

#[tokio::test(start_paused = true)]
async fn a_client_whose_name_was_ignored_is_disconnected_once_that_user_exists() {
    let sites = Sites::new(10_000);
    let [gateway] = sites.start().await;
    let mut plug = subscriber(&gateway, Connect { user: Some("plug"), ..persistent("plug") }).await;
    let mut other = subscriber(&gateway, Connect { user: Some("other"), ..persistent("other") }).await;
    gateway.node().operator().gateway().unwrap().set_user("plug", Some("secret")).unwrap();
    assert_eq!(plug.next().await[0], 0xE0);
    expect_nothing(&mut other).await;
}

#[tokio::test(start_paused = true)]
async fn a_replicated_will_is_discarded_if_the_device_returns_with_another_id() {
    let sites = Sites::new(10_000);
    let [a, b, c] = sites.start().await;
    let mut watcher = subscriber(&b, clean("watcher")).await;
    let device = with_status().to(&a).await;
    sleep(SECOND).await;
    let mut restarted = Connect { id: "restarted", ..with_status() }.to(&c).await;
    sites.cut_power(a, device).await;
    expect_nothing(&mut watcher).await;

    let _a = sites.restart_first().await;
    expect_nothing(&mut watcher).await;
    expect_nothing(&mut restarted).await;
}

#[tokio::test(start_paused = true)]
async fn connected_clients_with_the_same_will_do_not_affect_each_other() {
    let sites = Sites::new(10_000);
    let [gateway] = sites.start().await;
    let mut watcher = subscriber(&gateway, clean("watcher")).await;
    let first = with_status().to(&gateway).await;
    let _second = Connect { id: "second", ..with_status() }.to(&gateway).await;
    drop(first);
    expect(&mut watcher, 0..1).await;
}

#[tokio::test(start_paused = true)]
async fn a_restored_will_is_discarded_if_the_device_has_moved() {
    let sites = Sites::new(10_000);
    let [a, b] = sites.start().await;
    // Only `a` knows the will.
    sites.split(&[&a], &[&b]).await;
    let device = with_status().to(&a).await;
    sites.cut_power(a, device).await;
    sites.mesh.network().heal_all();
    let mut device = with_status().to(&b).await;
    let mut watcher = subscriber(&b, clean("watcher")).await;

    let _a = sites.restart_first().await;
    expect_nothing(&mut watcher).await;
    expect_nothing(&mut device).await;
}

#[tokio::test(start_paused = true)]
async fn a_restored_will_is_discarded_if_another_gateway_has_published_it() {
    let sites = Sites::new(10_000);
    let [a, b] = sites.start().await;
    let mut watcher = subscriber(&b, clean("watcher")).await;
    let device = with_status().to(&a).await;
    sites.cut_power(a, device).await;
    expect(&mut watcher, 0..1).await;
    sleep(MINUTE).await;

    let a = sites.restart_first().await;
    let mut watcher = subscriber_without_retained(&a, clean("newcomer")).await;
    expect_nothing(&mut watcher).await;
}

#[tokio::test(start_paused = true)]
async fn a_device_that_has_moved_is_disconnected_if_its_restored_will_was_published() {
    let sites = Sites::new(10_000);
    let [a, b] = sites.start().await;
    let device = with_status().to(&a).await;
    sleep(SECOND).await;
    sites.mesh.partition(&[&a], &[&b]);
    sites.cut_power(a, device).await;
    sleep(MINUTE).await;
    let mut device = with_status().to(&b).await;

    let _a = sites.restart_first().await;
    sleep(MINUTE).await;
    sites.mesh.network().heal_all();
    expect_disconnect(&mut device, 0x83).await;
}

#[tokio::test(start_paused = true)]
async fn the_lower_epoch_is_disconnected_when_a_partition_heals() {
    let sites = Sites::new(10_000);
    let [a, b] = sites.start().await;
    sites.split(&[&a], &[&b]).await;
    let mut earlier = clean("device").to(&a).await;
    sleep(SECOND).await;
    let mut later = clean("device").to(&b).await;
    sites.mesh.network().heal_all();
    expect_disconnect(&mut earlier, 0x8E).await;
    expect_nothing(&mut later).await;
}

#[tokio::test(start_paused = true)]
async fn queued_messages_follow_a_client_that_moved_during_a_partition() {
    let sites = Sites::new(10_000);
    let [a, b] = sites.start().await;
    sites.split(&[&a], &[&b]).await;
    drop(subscriber(&a, persistent("van")).await);
    publish(&mut clean("depot").to(&a).await, 0..3).await;
    sleep(SECOND).await;

    let mut van = subscriber(&b, persistent("van")).await;
    assert!(!van.has_session());
    sites.mesh.network().heal_all();
    expect(&mut van, 0..3).await;
    expect_nothing(&mut van).await;
}

#[tokio::test(start_paused = true)]
async fn a_stand_in_does_not_pass_on_a_message_that_the_client_has_received() {
    let sites = Sites::new(10_000);
    let [a, b, c] = sites.start().await;
    sites.split(&[&a, &b], &[&c]).await;
    let mut van = persistent("van").to(&a).await;
    van.subscribe("n/#", 2, 1, &mut Vec::new()).await;
    let mut depot = clean("depot").to(&b).await;
    depot.send(0x34, &[text("n/0"), vec![0, 7], block(5, &[])].concat()).await;
    let message = packet(&mut van).await;
    van.send(0x50, &message[7..9]).await;
    let release = packet(&mut van).await;
    assert_eq!(release[0], 0x62);
    sleep(SECOND).await;
    sites.mesh.crash(a).await;
    sleep(MINUTE).await;

    let mut van = persistent("van").to(&c).await;
    assert!(!van.has_session());
    van.subscribe("n/#", 2, 1, &mut Vec::new()).await;
    sites.mesh.network().heal_all();
    assert_eq!(packet(&mut van).await, release);
    van.send(0x70, &release[2..4]).await;
    expect_nothing(&mut van).await;
}

#[tokio::test(start_paused = true)]
async fn a_publisher_that_moves_keeps_its_order_for_a_subscriber_that_is_cut_off() {
    let sites = Sites::new(10_000);
    let [a, b, c, far] = sites.start().await;
    let mut display = subscriber(&far, persistent("display")).await;
    sleep(SECOND).await;
    sites.split(&[&a, &b, &c], &[&far]).await;
    // The client publishes nothing at `b`, and `a` and `c` each have to follow the other.
    for (gateway, numbers) in [(&a, 0..20), (&b, 20..20), (&c, 20..23), (&a, 23..26), (&c, 26..29)] {
        publish(&mut persistent("sensor").to(gateway).await, numbers).await;
    }

    sites.mesh.network().heal(c.node().node_id(), far.node().node_id());
    let has_met = async {
        while far.node().members().len() < 2 {
            sleep(SECOND).await;
        }
    };
    timeout(5 * MINUTE, has_met).await.expect("the partition heals");
    sleep(5 * SECOND).await;
    sites.mesh.network().heal_all();
    expect(&mut display, 0..29).await;
    expect_nothing(&mut display).await;
}

#[tokio::test(start_paused = true)]
async fn a_clean_session_at_another_gateway_is_not_present() {
    let [a, b] = TestMesh::default().gateways().await;
    let mut earlier = subscriber(&a, clean("device")).await;
    assert!(!persistent("device").to(&b).await.has_session());
    expect_disconnect(&mut earlier, 0x8E).await;
}

#[tokio::test(start_paused = true)]
async fn a_shared_subscription_gets_the_messages_of_a_publisher_that_restarted_offline() {
    let sites = Sites::new(10_000);
    let (server, mut worker, sensor) = sites.member_and_sensor().await;
    publish_from(&sensor, 0..1).await;
    expect(&mut worker, 0..1).await;

    let network = sites.mesh.network();
    network.partition_sides(&[sensor.node_id()], &[server.node().node_id()]);
    sleep(MINUTE).await;
    publish_from(&sensor, 1..100).await;
    network.crash(sensor.node_id());
    sensor.shutdown().await;
    let sensor = sites.mesh.node(sites.builder(1)).await;
    publish_from(&sensor, 100..103).await;

    network.heal_all();
    expect_unordered(&mut worker, 1..103).await;
    expect_nothing(&mut worker).await;
}

#[tokio::test(start_paused = true)]
async fn the_first_reachable_member_gets_the_backlog_of_a_shared_subscription() {
    let sites = Sites::new(10_000);
    let (far, mut absent, sensor) = sites.member_and_sensor().await;
    let network = sites.mesh.network();
    network.partition_sides(&[sensor.node_id()], &[far.node().node_id()]);
    sleep(MINUTE).await;
    publish_from(&sensor, 0..3).await;

    let near = sites.mesh.gateway(sites.builder(2)).await;
    sites.mesh.partition(&[&near], &[&far]);
    let mut present = member(&near, clean("present")).await;
    expect_unordered(&mut present, 0..3).await;
    network.heal_all();
    expect_nothing(&mut absent).await;
    expect_nothing(&mut present).await;
}

#[tokio::test(start_paused = true)]
async fn the_first_member_that_returns_gets_the_messages_of_all_offline_members() {
    let sites = Sites::new(10_000);
    let [a, b] = sites.start().await;
    for other in [&a, &b] {
        publish_to_offline_members((&a, persistent("x")), (other, persistent("y"))).await;
        sleep(MINUTE).await;
        let mut first = persistent("y").to(other).await;
        timeout(5 * SECOND, expect_unordered(&mut first, 0..40)).await.expect("a prompt handover");
        sleep(SECOND).await;
        expect_nothing(&mut persistent("x").to(&a).await).await;
        expect_nothing(&mut first).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_messages_of_an_expired_member_reach_an_offline_member_on_another_node() {
    let sites = Sites::new(10_000);
    let [a, b] = sites.start().await;
    publish_to_offline_members((&a, clean("x").persistent(30)), (&b, persistent("y"))).await;
    sleep(2 * MINUTE).await;
    let mut survivor = persistent("y").to(&b).await;
    expect_unordered(&mut survivor, 0..40).await;
    expect_nothing(&mut survivor).await;
}

#[tokio::test(start_paused = true)]
async fn the_messages_of_an_offline_member_are_passed_on_after_a_restart() {
    let sites = Sites::new(10_000);
    let [gateway] = sites.start().await;
    publish_to_offline_members((&gateway, persistent("x")), (&gateway, persistent("y"))).await;
    sites.mesh.crash(gateway).await;
    let gateway = sites.restart_first().await;
    expect_unordered(&mut persistent("y").to(&gateway).await, 0..40).await;
}

#[tokio::test(start_paused = true)]
async fn the_only_member_keeps_its_messages_in_order_while_it_is_offline() {
    let sites = Sites::new(10_000);
    let (gateway, worker, sensor) = sites.member_and_sensor().await;
    drop(worker);
    sleep(SECOND).await;
    publish_from(&sensor, 0..100).await;
    sleep(5 * MINUTE + SECOND / 2).await;
    let mut worker = persistent("worker").to(&gateway).await;
    promptly("delivery", expect(&mut worker, 0..100)).await;
    expect_nothing(&mut worker).await;
}

#[tokio::test(start_paused = true)]
async fn the_unacknowledged_messages_of_a_clean_member_reach_another_node() {
    let sites = Sites::new(10_000);
    let [a, b] = sites.start().await;
    let leaving = member(&a, clean("leaving")).await;
    publish(&mut clean("sensor").to(&a).await, 0..3).await;
    let mut staying = member(&b, clean("staying")).await;
    sleep(10 * SECOND).await;
    drop(leaving);
    expect_unordered(&mut staying, 0..3).await;
    expect_nothing(&mut staying).await;
}

#[tokio::test(start_paused = true)]
async fn the_messages_of_the_last_member_are_counted_when_its_session_expires() {
    let sites = Sites::new(10_000);
    let [gateway] = sites.start().await;
    drop(member(&gateway, clean("last").persistent(30)).await);
    publish(&mut clean("sensor").to(&gateway).await, 0..3).await;
    sleep(2 * MINUTE).await;
    assert_eq!(gateway.dropped(), 3);
}
