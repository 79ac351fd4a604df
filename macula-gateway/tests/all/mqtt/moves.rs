//! Sessions that move between sites while a publisher is cut off, over QUIC behind modelled routers.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use macula::testing::{Injected, LineFaults, MemoryUdp, Router};
use macula::{Node, NodeBuilder};
use macula_gateway::testing::TestGateway;
use macula_testkit::{scaled, wait_until};
use macula_transport::Bottleneck;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};

use super::outages::{MINUTE, SECOND, clean, expect_nothing, persistent};
use super::probe::{Probe, block, text};

const SERVER: &str = "203.0.113.1:4000";

/// A public server, and homes of which none replicates the sessions of another site.
struct Mesh {
    server: TestGateway,
    server_faults: LineFaults,
    home: Home,
    publisher: Home,
    internet: MemoryUdp,
    setup: Setup,
}

/// The directory and settings that all nodes of a mesh share.
struct Setup {
    directory: TempDir,
    settings: &'static [(&'static str, &'static str)],
}

/// Settings with which nearly every backlog continues on disk.
const SHORT_QUEUES: &[(&str, &str)] = &[("gateway.queue_messages_max", "2")];

struct Home {
    gateway: TestGateway,
    network: MemoryUdp,
    faults: LineFaults,
}

fn builder(network: &MemoryUdp, faults: LineFaults, setup: &Setup, name: &str) -> NodeBuilder {
    let injected =
        Injected { network: Some(network.clone()), line_faults: Some(faults), ..Injected::default() };
    let builder = Node::builder().name(name).data_dir(setup.directory.path().join(name)).injected(injected);
    setup.settings.iter().fold(builder, |builder, (key, value)| builder.set(key, *value)).on_this_runtime()
}

impl Home {
    async fn start(internet: &MemoryUdp, setup: &Setup, host: u8) -> Self {
        let network = internet.site(Router::home([198, 51, 100, host].into()));
        Self::start_on(network, setup, host).await
    }

    async fn start_on(network: MemoryUdp, setup: &Setup, host: u8) -> Self {
        let faults = LineFaults::default();
        let builder = builder(&network, faults.clone(), setup, &format!("home{host}"));
        let node =
            builder.set("node.metered", "true").listen("192.168.1.2:0").seed(SERVER).start().await.unwrap();
        Self { gateway: TestGateway::start(node).await, network, faults }
    }

    async fn restart(self, setup: &Setup, host: u8) -> Self {
        self.gateway.node().shutdown().await;
        drop(self.gateway);
        Self::start_on(self.network, setup, host).await
    }

    fn disconnect(&self) {
        self.network.change_router(|router| router.blocks = |_| true);
    }

    fn reconnect(&self) {
        self.network.change_router(|router| router.blocks = |_| false);
    }
}

impl Mesh {
    async fn start() -> Self {
        Self::with(&[]).await
    }

    async fn with(settings: &'static [(&'static str, &'static str)]) -> Self {
        let internet = MemoryUdp::default();
        let setup = Setup { directory: tempfile::tempdir().unwrap(), settings };
        let server_faults = LineFaults::default();
        let server = builder(&internet, server_faults.clone(), &setup, "server").listen(SERVER);
        let server = TestGateway::start(server.start().await.unwrap()).await;
        let home = Home::start(&internet, &setup, 1).await;
        let publisher = Home::start(&internet, &setup, 2).await;
        let all = [&server, &home.gateway, &publisher.gateway];
        wait_until("the gateways to meet", || all.iter().all(|it| it.other_gateways() == 2)).await;
        sleep(MINUTE).await;
        Self { server, server_faults, home, publisher, internet, setup }
    }

    /// Publishes at QoS 2 on the [topics](topic) of `numbers`.
    async fn publish(&self, numbers: Range<u32>) {
        self.publish_sized(numbers, 0).await;
    }

    /// Like [`publish`](Self::publish), with incompressible payloads.
    async fn publish_sized(&self, numbers: Range<u32>, bytes: usize) {
        let mut sensor = clean("sensor").to(&self.publisher.gateway).await;
        for number in numbers {
            let payload = rand::random_iter().take(bytes).collect();
            sensor.send(0x34, &[text(&topic(number)), vec![0, 7], block(5, &[]), payload].concat()).await;
            assert_eq!(sensor.next().await[0], 0x50, "PUBREC for {number}");
            sensor.send(0x62, &[0, 7]).await;
            assert_eq!(sensor.next().await[0], 0x70, "PUBCOMP for {number}");
        }
    }

    /// Delivers the messages `0..4` to a new session at `gateway`, and leaves `4..20` in the publisher's outbox.
    async fn build_backlog(&self, gateway: &TestGateway) {
        let mut client = subscriber(gateway, "mover", &["even/#", "odd/#"]).await;
        sleep(5 * SECOND).await;
        self.publish(0..4).await;
        expect(&mut client, 0..4).await;
        self.publisher.disconnect();
        self.publish(4..20).await;
    }

    /// Publishes 6 MiB on `bulk` at QoS 1, which takes many round trips to forward.
    async fn publish_bulk(&self) {
        let mut sensor = clean("sensor").to(&self.publisher.gateway).await;
        let mut payload = vec![0; 192 * 1024];
        for _ in 0..32 {
            rand::fill(&mut payload[..]);
            sensor.send(0x32, &[&text("bulk")[..], &[0, 7], &block(5, &[]), &payload].concat()).await;
            assert_eq!(sensor.next().await[0], 0x40, "PUBACK");
        }
    }

    /// Limits the server's traffic to each site to 128 kbit/s.
    fn throttle(&self) {
        let link = Bottleneck { delay: SECOND / 50, bytes_per_sec: 16_000, queue: SECOND / 2, loss: 0.0 };
        for peer in self.server.node().operator().peers() {
            self.server_faults.narrow(peer.remote, link);
        }
    }

    fn queued_for_server(&self) -> u64 {
        let backlogs = self.publisher.gateway.node().operator().backlogs();
        backlogs.iter().filter(|it| it.owner == self.server.node().node_id()).map(|it| it.messages).sum()
    }

    /// Reconnects the publisher over a slow line, and waits until its backlog of `messages` has begun to drain.
    async fn drain_slowly(&self, messages: u64) {
        self.publisher.faults.slow(SERVER.parse().unwrap(), SECOND / 2);
        self.publisher.reconnect();
        while self.queued_for_server() >= messages || self.publisher.gateway.other_gateways() == 0 {
            sleep(SECOND / 10).await;
        }
    }

    /// Expects that the publisher has no backlog, and stores nothing more for `former`.
    fn expect_settled(&self, former: &TestGateway) {
        let backlogs = self.publisher.gateway.node().operator().backlogs();
        assert!(backlogs.iter().all(|it| it.messages == 0 && it.dropped == 0), "{backlogs:?}");
        let of_former = backlogs.iter().filter(|it| it.owner == former.node().node_id());
        assert_eq!(of_former.map(|it| it.patterns.len()).collect::<Vec<_>>(), [0]);
        for gateway in [&self.server, &self.home.gateway, &self.publisher.gateway] {
            assert_eq!(gateway.node().operator().losses(), []);
        }
    }
}

fn topic(number: u32) -> String {
    format!("{}/{number}", if number.is_multiple_of(2) { "even" } else { "odd" })
}

async fn subscriber(gateway: &TestGateway, id: &str, filters: &[&str]) -> Probe {
    let mut client = persistent(id).to(gateway).await;
    for filter in filters {
        client.subscribe(filter, 2, 1, &mut Vec::new()).await;
    }
    client
}

async fn resume(gateway: &TestGateway) -> Probe {
    let client = persistent("mover").to(gateway).await;
    assert!(client.has_session());
    client
}

/// Completes exactly these QoS 2 messages in order.
async fn expect(client: &mut Probe, numbers: impl Iterator<Item = u32>) {
    let expected: Vec<String> = numbers.map(topic).collect();
    assert_eq!(receive(client, expected.len()).await, expected);
}

/// Completes up to `count` QoS 2 messages, and returns their topics.
async fn receive(client: &mut Probe, count: usize) -> Vec<String> {
    let mut received = Vec::new();
    // A gateway also releases the identifiers that the session's former owner may have used.
    let mut unreleased = BTreeSet::new();
    while (received.len() < count || !unreleased.is_empty())
        && let Ok(Some(packet)) = timeout(5 * MINUTE, client.bytes()).await
    {
        if packet[0] == 0x62 {
            client.send(0x70, &packet[2..4]).await;
            unreleased.remove(&packet[2..4]);
        } else {
            let body = &packet[2 + packet[1..].iter().take_while(|length| **length >= 0x80).count()..];
            let (topic, rest) = body[2..].split_at(body[1].into());
            received.push(String::from_utf8_lossy(topic).into_owned());
            unreleased.insert(rest[..2].to_vec());
            client.send(0x50, &rest[..2]).await;
        }
    }
    received
}

/// Moves the session while the publisher is cut off, which returns `outage` later.
async fn move_session(mesh: &Mesh, from: &TestGateway, to: &TestGateway, outage: Duration) {
    mesh.build_backlog(from).await;
    let mut client = resume(to).await;
    sleep(outage).await;
    mesh.publisher.reconnect();
    expect(&mut client, 4..20).await;
    mesh.publish(20..24).await;
    expect(&mut client, 20..24).await;
    expect_nothing(&mut client).await;
    mesh.expect_settled(from);
}

#[tokio::test(start_paused = true)]
async fn a_backlog_follows_a_session_from_the_only_public_gateway_to_a_home() {
    let mesh = Mesh::start().await;
    move_session(&mesh, &mesh.server, &mesh.home.gateway, 3 * MINUTE).await;
}

#[tokio::test(start_paused = true)]
async fn a_backlog_follows_a_session_from_a_home_to_the_server() {
    let mesh = Mesh::start().await;
    move_session(&mesh, &mesh.home.gateway, &mesh.server, 3 * MINUTE).await;
}

#[tokio::test(start_paused = true)]
async fn a_backlog_follows_a_session_during_a_brief_outage() {
    let mesh = Mesh::start().await;
    move_session(&mesh, &mesh.server, &mesh.home.gateway, SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn a_backlog_follows_a_session_each_time_that_it_moves() {
    let mesh = Mesh::start().await;
    for _ in 0..2 {
        move_session(&mesh, &mesh.server, &mesh.home.gateway, 3 * MINUTE).await;
        drop(clean("mover").to(&mesh.server).await);
        sleep(MINUTE).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_is_merged_in_order_with_that_of_the_new_gateway() {
    let mesh = Mesh::start().await;
    let mut resident = subscriber(&mesh.home.gateway, "resident", &["odd/#"]).await;
    move_session(&mesh, &mesh.server, &mesh.home.gateway, 3 * MINUTE).await;
    expect(&mut resident, (1..24).step_by(2)).await;
    expect_nothing(&mut resident).await;
}

#[tokio::test(start_paused = true)]
async fn a_backlog_follows_a_session_through_several_gateways() {
    let mesh = Mesh::start().await;
    let last = Home::start(&mesh.internet, &mesh.setup, 3).await;
    drop(subscriber(&last.gateway, "resident", &["other"]).await);
    sleep(MINUTE).await;
    mesh.build_backlog(&mesh.home.gateway).await;
    drop(resume(&mesh.server).await);
    sleep(2 * MINUTE).await;
    let mut client = resume(&last.gateway).await;
    sleep(2 * MINUTE).await;
    mesh.publisher.reconnect();
    expect(&mut client, 4..20).await;
    expect_nothing(&mut client).await;
}

#[tokio::test(start_paused = true)]
async fn a_backlog_waits_for_the_new_gateway_across_a_restart_without_holding_up_the_old_one() {
    let mut mesh = Mesh::start().await;
    let mut resident = subscriber(&mesh.server, "resident", &["odd/#"]).await;
    mesh.build_backlog(&mesh.server).await;
    let mut client = resume(&mesh.home.gateway).await;
    sleep(2 * MINUTE).await;
    mesh.home.disconnect();
    mesh.publisher.reconnect();
    expect(&mut resident, (1..20).step_by(2)).await;
    sleep(MINUTE).await;

    mesh.publisher.gateway.node().shutdown().await;
    mesh.publisher = Home::start_on(mesh.publisher.network.clone(), &mesh.setup, 2).await;
    mesh.publish(20..24).await;
    expect(&mut resident, (21..24).step_by(2)).await;
    mesh.home.reconnect();
    expect(&mut client, 4..24).await;
    expect_nothing(&mut client).await;
}

#[tokio::test(start_paused = true)]
async fn a_draining_backlog_follows_a_session_to_its_publisher() {
    let mesh = Mesh::start().await;
    drop(subscriber(&mesh.server, "resident", &["bulk"]).await);
    drop(subscriber(&mesh.server, "mover", &["even/#", "odd/#"]).await);
    sleep(5 * SECOND).await;
    mesh.publisher.disconnect();
    mesh.publish_bulk().await;
    mesh.publish(0..20).await;
    mesh.drain_slowly(52).await;
    let mut client = resume(&mesh.publisher.gateway).await;
    assert!(mesh.queued_for_server() >= 20, "the session has moved before its messages");
    mesh.publisher.disconnect();
    expect(&mut client, 0..20).await;
    sleep(3 * MINUTE).await;
    mesh.publisher.faults.heal();
    mesh.publisher.reconnect();
    sleep(3 * MINUTE).await;
    mesh.publish(20..24).await;
    expect(&mut client, 20..24).await;
    expect_nothing(&mut client).await;
    let backlogs = mesh.publisher.gateway.node().operator().backlogs();
    assert!(backlogs.iter().all(|it| it.messages == 0 && it.parked.is_none()), "{backlogs:?}");
}

/// Leaves `4..20` in the publisher's outbox for a home that is offline, and starts the session anew at the server.
async fn restart_session(mesh: &Mesh) -> Probe {
    mesh.build_backlog(&mesh.home.gateway).await;
    mesh.home.disconnect();
    sleep(5 * MINUTE).await;
    let client = subscriber(&mesh.server, "mover", &["even/#", "odd/#"]).await;
    assert!(!client.has_session());
    client
}

#[tokio::test(start_paused = true)]
async fn a_backlog_follows_a_client_that_got_a_new_session() {
    let mesh = Mesh::start().await;
    let mut client = restart_session(&mesh).await;
    mesh.home.reconnect();
    sleep(5 * MINUTE).await;
    mesh.publisher.reconnect();
    expect(&mut client, 4..20).await;
    expect_nothing(&mut client).await;
    mesh.expect_settled(&mesh.home.gateway);
}

#[tokio::test(start_paused = true)]
async fn a_backlog_follows_a_client_whose_new_session_has_had_later_messages() {
    let mesh = Mesh::start().await;
    let mut client = restart_session(&mesh).await;
    mesh.publisher.reconnect();
    sleep(3 * MINUTE).await;
    mesh.publish(20..24).await;
    expect(&mut client, 20..24).await;
    mesh.publisher.disconnect();
    mesh.home.reconnect();
    sleep(5 * MINUTE).await;
    mesh.publisher.reconnect();
    expect(&mut client, 4..20).await;
    expect_nothing(&mut client).await;
}

#[tokio::test(start_paused = true)]
async fn a_backlog_follows_a_session_to_a_gateway_that_has_had_its_messages() {
    let mesh = Mesh::start().await;
    let mut resident = subscriber(&mesh.server, "resident", &["even/#", "odd/#"]).await;
    // The second move adds no pattern and no gateway to those that the publisher knows.
    for numbers in [0..20, 20..40] {
        drop(clean("mover").to(&mesh.home.gateway).await);
        drop(subscriber(&mesh.home.gateway, "mover", &["even/#", "odd/#"]).await);
        sleep(MINUTE).await;
        mesh.home.disconnect();
        mesh.publish(numbers.clone()).await;
        expect(&mut resident, numbers.clone()).await;
        mesh.publisher.disconnect();
        sleep(3 * MINUTE).await;
        mesh.home.reconnect();
        sleep(3 * MINUTE).await;
        let mut newcomer = subscriber(&mesh.server, "newcomer", &["odd/#"]).await;
        let mut client = resume(&mesh.server).await;
        sleep(3 * MINUTE).await;
        mesh.publisher.reconnect();
        expect(&mut client, numbers).await;
        for client in [&mut client, &mut resident, &mut newcomer] {
            expect_nothing(client).await;
        }
        drop(clean("newcomer").to(&mesh.server).await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_survives_an_outage_hides_no_message_of_a_moved_session() {
    for end in [8, 20] {
        let mesh = Mesh::start().await;
        let mut resident = subscriber(&mesh.server, "resident", &["odd/#"]).await;
        let mut client = subscriber(&mesh.home.gateway, "mover", &["even/#", "odd/#"]).await;
        sleep(5 * SECOND).await;
        mesh.publish(0..4).await;
        expect(&mut client, 0..4).await;
        mesh.publisher.disconnect();
        mesh.publish(4..end).await;
        let mut client = resume(&mesh.server).await;
        mesh.publisher.reconnect();
        let mut expected: Vec<String> = (4..end).map(topic).collect();
        let mut received = receive(&mut client, expected.len()).await;
        expected.sort();
        received.sort();
        assert_eq!(received, expected);
        expect(&mut resident, (1..end).step_by(2)).await;
        expect_nothing(&mut client).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_follows_a_client_to_a_gateway_that_never_knew_its_old_one() {
    let mesh = Mesh::start().await;
    mesh.build_backlog(&mesh.home.gateway).await;
    mesh.home.disconnect();
    sleep(5 * MINUTE).await;
    let other = Home::start(&mesh.internet, &mesh.setup, 3).await;
    sleep(MINUTE).await;
    let mut client = subscriber(&other.gateway, "mover", &["even/#", "odd/#"]).await;
    mesh.publisher.reconnect();
    sleep(3 * MINUTE).await;
    mesh.publish(20..24).await;
    expect(&mut client, 20..24).await;
    mesh.publisher.disconnect();
    mesh.home.reconnect();
    sleep(5 * MINUTE).await;
    mesh.publisher.reconnect();
    expect(&mut client, 4..20).await;
    expect_nothing(&mut client).await;
}

/// Starts a new session at a home, where it gets the odd messages of the backlog and all of `20..24`. The even ones
/// are stored for its old gateway only. Leaves that gateway and the publisher offline.
async fn complete_around_backlog(mesh: &Mesh) -> Home {
    let other = Home::start(&mesh.internet, &mesh.setup, 3).await;
    drop(subscriber(&other.gateway, "resident", &["odd/#"]).await);
    sleep(MINUTE).await;
    mesh.build_backlog(&mesh.home.gateway).await;
    mesh.home.disconnect();
    sleep(5 * MINUTE).await;
    let mut client = subscriber(&other.gateway, "mover", &["even/#", "odd/#"]).await;
    mesh.publisher.reconnect();
    expect(&mut client, (5..20).step_by(2)).await;
    sleep(MINUTE).await;
    mesh.publish(20..24).await;
    expect(&mut client, 20..24).await;
    sleep(MINUTE).await;
    mesh.publisher.disconnect();
    other
}

#[tokio::test(start_paused = true)]
async fn a_restart_hides_no_message_between_those_that_the_client_has_completed() {
    let mesh = Mesh::start().await;
    let other = complete_around_backlog(&mesh).await;
    mesh.home.reconnect();
    sleep(5 * MINUTE).await;
    let other = other.restart(&mesh.setup, 3).await;
    let mut client = resume(&other.gateway).await;
    mesh.publisher.reconnect();
    expect(&mut client, (4..20).step_by(2)).await;
    expect_nothing(&mut client).await;
}

#[tokio::test(start_paused = true)]
async fn a_second_move_hides_no_message_between_those_that_the_client_has_completed() {
    let mesh = Mesh::start().await;
    let _other = complete_around_backlog(&mesh).await;
    let mut client = resume(&mesh.server).await;
    sleep(MINUTE).await;
    mesh.home.reconnect();
    sleep(5 * MINUTE).await;
    mesh.publisher.reconnect();
    expect(&mut client, (4..20).step_by(2)).await;
    expect_nothing(&mut client).await;
}

#[tokio::test(start_paused = true)]
async fn the_old_gateway_forwards_messages_between_those_that_the_client_has_completed() {
    let mesh = Mesh::start().await;
    let other = complete_around_backlog(&mesh).await;
    other.disconnect();
    mesh.home.reconnect();
    mesh.publisher.reconnect();
    sleep(5 * MINUTE).await;
    other.reconnect();
    let mut client = resume(&other.gateway).await;
    expect(&mut client, (4..20).step_by(2)).await;
    expect_nothing(&mut client).await;
}

#[tokio::test(start_paused = true)]
async fn a_session_that_moves_while_a_backlog_drains_gets_all_of_its_topics() {
    let mesh = Mesh::start().await;
    drop(subscriber(&mesh.home.gateway, "first", &["odd/#", "bulk"]).await);
    drop(subscriber(&mesh.home.gateway, "mover", &["even/#", "odd/#"]).await);
    drop(subscriber(&mesh.server, "witness", &["odd/1"]).await);
    sleep(5 * SECOND).await;
    mesh.publisher.disconnect();
    for round in 0..3 {
        mesh.publish(round * 8..round * 8 + 8).await;
        mesh.publish_bulk().await;
    }
    drop(persistent("first").to(&mesh.server).await);
    let mut witness = persistent("witness").to(&mesh.server).await;
    sleep(3 * MINUTE).await;
    mesh.publisher.faults.slow(SERVER.parse().unwrap(), SECOND / 2);
    // The old gateway can hand the session over, but gets nothing from the publisher.
    mesh.home.faults.slow(SERVER.parse().unwrap(), SECOND);
    mesh.publisher.reconnect();
    expect(&mut witness, 1..2).await;
    let mut client = resume(&mesh.server).await;
    mesh.home.disconnect();
    expect(&mut client, 0..24).await;
    expect_nothing(&mut client).await;
}

#[tokio::test(start_paused = true)]
async fn a_queue_on_disk_hides_no_message_that_its_publisher_s_gateway_has_had() {
    let mesh = Mesh::with(SHORT_QUEUES).await;
    drop(subscriber(&mesh.publisher.gateway, "resident", &["even/#", "odd/#"]).await);
    drop(subscriber(&mesh.server, "resident of the server", &["bulk"]).await);
    drop(subscriber(&mesh.server, "mover", &["even/#", "odd/#"]).await);
    sleep(5 * SECOND).await;
    mesh.publish(0..8).await;
    sleep(5 * SECOND).await;
    mesh.publisher.disconnect();
    mesh.publish_bulk().await;
    mesh.publish(8..20).await;
    mesh.drain_slowly(44).await;
    drop(resume(&mesh.publisher.gateway).await);
    assert!(mesh.queued_for_server() >= 12, "the session has moved before its messages");
    mesh.publish(20..24).await;
    sleep(MINUTE).await;
    let mut client = resume(&mesh.publisher.gateway).await;
    let received: BTreeSet<String> = receive(&mut client, 24).await.into_iter().collect();
    assert_eq!(received, (0..24).map(topic).collect());
    expect_nothing(&mut client).await;
}

#[tokio::test(start_paused = true)]
async fn a_copy_of_a_queue_on_disk_resumes_after_a_restart_and_an_outage() {
    let mut mesh = Mesh::with(SHORT_QUEUES).await;
    drop(subscriber(&mesh.server, "mover", &["even/#", "odd/#"]).await);
    sleep(MINUTE).await;
    mesh.publish(0..20).await;
    sleep(MINUTE).await;
    mesh.publisher.faults.slow(SERVER.parse().unwrap(), SECOND / 5);
    drop(resume(&mesh.publisher.gateway).await);
    mesh.publisher.disconnect();
    mesh.publish(20..24).await;
    sleep(5 * SECOND).await;
    mesh.publisher = mesh.publisher.restart(&mesh.setup, 2).await;
    let mut client = resume(&mesh.publisher.gateway).await;
    expect(&mut client, (0..2).chain(20..24)).await;
    mesh.publisher.reconnect();
    expect(&mut client, 2..20).await;
    expect_nothing(&mut client).await;
}

/// Moves the session to the publisher's gateway while the silent client of a full session holds up `0..8` on the server.
/// Returns the client that has moved, and the silent one.
async fn move_past_held_messages() -> (Mesh, Probe, Probe) {
    let mesh =
        Mesh::with(&[("gateway.queue_messages_max", "20"), ("gateway.queue_disk_bytes_max", "0")]).await;
    let silent = subscriber(&mesh.server, "silent", &["bulk"]).await;
    drop(subscriber(&mesh.server, "mover", &["even/#", "odd/#"]).await);
    sleep(MINUTE).await;
    mesh.publish_bulk().await;
    mesh.publish(0..8).await;
    sleep(2 * SECOND).await;
    let client = resume(&mesh.publisher.gateway).await;
    (mesh, client, silent)
}

#[tokio::test(start_paused = true)]
async fn new_messages_wait_for_a_slow_handover() {
    let (mesh, mut client, _silent) = move_past_held_messages().await;
    mesh.publish(8..12).await;
    expect(&mut client, 0..12).await;
    expect_nothing(&mut client).await;
}

#[tokio::test(start_paused = true)]
async fn an_outage_ends_the_wait_for_a_handover() {
    let (mesh, mut client, _silent) = move_past_held_messages().await;
    mesh.publisher.disconnect();
    mesh.publish(8..12).await;
    timeout(5 * SECOND, expect(&mut client, 8..12)).await.unwrap();
    mesh.publisher.reconnect();
    expect(&mut client, 0..8).await;
    expect_nothing(&mut client).await;
}

#[tokio::test(start_paused = true)]
async fn a_session_moves_although_its_queue_takes_minutes_to_cross_the_uplink() {
    let mesh = Mesh::start().await;
    drop(subscriber(&mesh.server, "mover", &["even/#", "odd/#"]).await);
    sleep(MINUTE).await;
    mesh.publish_sized(0..200, 10_000).await;
    sleep(MINUTE).await;
    mesh.throttle();
    let moved_at = Instant::now();
    let mut client = timeout(10 * SECOND, resume(&mesh.publisher.gateway)).await.unwrap();
    mesh.publish(200..204).await;
    expect(&mut client, 0..204).await;
    assert!(moved_at.elapsed() > 2 * MINUTE, "the uplink was not slow");
    expect_nothing(&mut client).await;
}

#[tokio::test(start_paused = true)]
async fn a_session_that_returns_over_a_slow_uplink_repeats_no_message() {
    let mesh = Mesh::start().await;
    drop(subscriber(&mesh.publisher.gateway, "mover", &["even/#", "odd/#"]).await);
    sleep(MINUTE).await;
    mesh.publish(0..4).await;
    drop(resume(&mesh.server).await);
    sleep(5 * SECOND).await;
    expect(&mut resume(&mesh.server).await, 0..4).await;
    sleep(SECOND).await;
    mesh.publish_sized(4..24, 10_000).await;
    sleep(2 * SECOND).await;
    mesh.throttle();
    let mut client = resume(&mesh.publisher.gateway).await;
    expect(&mut client, 4..24).await;
    expect_nothing(&mut client).await;
}

/// A client with a persistent session, which subscribes again when it gets a new one.
struct Roamer {
    id: &'static str,
    filters: &'static [&'static str],
    received: BTreeSet<String>,
}

impl Roamer {
    /// Connects to `gateway`, and acknowledges messages until there are none for `idle_timeout`.
    async fn visit(&mut self, gateway: &TestGateway, idle_timeout: Duration) {
        let mut client = persistent(self.id).to(gateway).await;
        if !client.is_accepted() {
            return;
        }
        if !client.has_session() {
            let filters = self.filters.iter().flat_map(|filter| [text(filter), vec![1]].concat());
            client.send(0x82, &[vec![0, 1], block(5, &[]), filters.collect()].concat()).await;
        }
        let mut is_subscribed = client.has_session();
        while let Ok(Some(packet)) =
            timeout(if is_subscribed { idle_timeout } else { MINUTE }, client.bytes()).await
        {
            is_subscribed |= packet[0] == 0x90;
            if packet[0] >> 4 == 3 {
                let (topic, rest) = packet[4..].split_at(packet[3].into());
                self.received.insert(String::from_utf8_lossy(topic).into_owned());
                let _ = client.try_send(0x40, &rest[..2]).await;
            }
        }
    }
}

/// Moves two clients between three gateways and the publisher's, with random outages and restarts.
async fn roam(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let mesh = Mesh::with(if seed % 2 == 1 { SHORT_QUEUES } else { &[] }).await;
    let mut other = Home::start(&mesh.internet, &mesh.setup, 3).await;
    drop(subscriber(&other.gateway, "resident", &["odd/#"]).await);
    let mut roamers = [("both", &["even/#", "odd/#"][..]), ("odd", &["odd/#"][..])]
        .map(|(id, filters)| Roamer { id, filters, received: BTreeSet::new() });
    for roamer in &mut roamers {
        roamer.visit(&mesh.home.gateway, SECOND).await;
    }
    sleep(MINUTE).await;
    let mut published = 0;
    let mut places = [0, 0];
    for _ in 0..24 {
        let (action, index) = (random.random_range(0..10), random.random_range(0..12));
        let homes = [&mesh.home, &other, &mesh.publisher];
        let gateways = [&mesh.home.gateway, &other.gateway, &mesh.server, &mesh.publisher.gateway];
        println!("action {action}, index {index}, after {published} messages");
        match action {
            0..3 => {
                mesh.publish(published..published + 4).await;
                published += 4;
            }
            3..6 => {
                places[index / 6] = index % 4;
                roamers[index / 6].visit(gateways[index % 4], SECOND).await;
            }
            6 | 7 => homes[index % 3].disconnect(),
            8 => homes[index % 3].reconnect(),
            _ => other = other.restart(&mesh.setup, 3).await,
        }
        sleep([Duration::ZERO, SECOND, 20 * SECOND, 3 * MINUTE][random.random_range(0..4)]).await;
    }
    [&mesh.home, &other, &mesh.publisher].iter().for_each(|home| home.reconnect());
    sleep(5 * MINUTE).await;
    let gateways = [&mesh.home.gateway, &other.gateway, &mesh.server, &mesh.publisher.gateway];
    for (roamer, place) in roamers.iter_mut().zip(places) {
        roamer.visit(gateways[place], 4 * MINUTE).await;
        let wanted =
            |topic: &String| roamer.filters.iter().any(|it| topic.starts_with(it.trim_end_matches('#')));
        let lost: Vec<_> =
            (0..published).map(topic).filter(wanted).filter(|it| !roamer.received.contains(it)).collect();
        assert!(lost.is_empty(), "seed {seed}: `{}` lacks {lost:?}", roamer.id);
    }
}

/// `ROAMING_SEEDS=FIRST..END` selects other seeds.
#[tokio::test(start_paused = true)]
async fn roaming_clients_lose_no_message() {
    let range = std::env::var("ROAMING_SEEDS").ok().map(|seeds| {
        let (first, end) = seeds.split_once("..").unwrap();
        (first.parse().unwrap()..end.parse().unwrap()).collect()
    });
    for seed in range.unwrap_or_else(|| scaled(vec![17, 19, 29, 51], (0..40).collect())) {
        roam(seed).await;
    }
}
