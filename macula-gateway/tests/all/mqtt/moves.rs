//! Sessions that move between sites while a publisher is cut off, over QUIC behind modelled routers.

use std::ops::Range;
use std::time::Duration;

use macula::testing::{Injected, LineFaults, MemoryUdp, Router};
use macula::{Node, NodeBuilder};
use macula_gateway::testing::TestGateway;
use macula_testkit::wait_until;
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use super::outages::{MINUTE, SECOND, clean, expect_nothing, persistent};
use super::probe::{Probe, block, text};

const SERVER: &str = "203.0.113.1:4000";

/// A public server, and homes of which none replicates the sessions of another site.
struct Mesh {
    server: TestGateway,
    home: Home,
    publisher: Home,
    internet: MemoryUdp,
    directory: TempDir,
}

struct Home {
    gateway: TestGateway,
    network: MemoryUdp,
    faults: LineFaults,
}

fn builder(
    network: &MemoryUdp,
    line_faults: Option<LineFaults>,
    directory: &TempDir,
    name: &str,
) -> NodeBuilder {
    let injected = Injected { network: Some(network.clone()), line_faults, ..Injected::default() };
    Node::builder().name(name).data_dir(directory.path().join(name)).injected(injected).on_this_runtime()
}

impl Home {
    async fn start(internet: &MemoryUdp, directory: &TempDir, host: u8) -> Self {
        let network = internet.site(Router::home([198, 51, 100, host].into()));
        Self::start_on(network, directory, host).await
    }

    async fn start_on(network: MemoryUdp, directory: &TempDir, host: u8) -> Self {
        let faults = LineFaults::default();
        let builder = builder(&network, Some(faults.clone()), directory, &format!("home{host}"));
        let node =
            builder.set("node.metered", "true").listen("192.168.1.2:0").seed(SERVER).start().await.unwrap();
        Self { gateway: TestGateway::start(node).await, network, faults }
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
        let internet = MemoryUdp::default();
        let directory = tempfile::tempdir().unwrap();
        let server = builder(&internet, None, &directory, "server").listen(SERVER).start().await.unwrap();
        let server = TestGateway::start(server).await;
        let home = Home::start(&internet, &directory, 1).await;
        let publisher = Home::start(&internet, &directory, 2).await;
        let all = [&server, &home.gateway, &publisher.gateway];
        wait_until("the gateways to meet", || all.iter().all(|it| it.other_gateways() == 2)).await;
        sleep(MINUTE).await;
        Self { server, home, publisher, internet, directory }
    }

    /// Publishes at QoS 2 on the [topics](topic) of `numbers`.
    async fn publish(&self, numbers: Range<u32>) {
        let mut sensor = clean("sensor").to(&self.publisher.gateway).await;
        for number in numbers {
            sensor.send(0x34, &[text(&topic(number)), vec![0, 7], block(5, &[])].concat()).await;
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
    let mut released = 0;
    while released < count
        && let Ok(Some(packet)) = timeout(5 * MINUTE, client.bytes()).await
    {
        if packet[0] == 0x62 {
            client.send(0x70, &packet[2..4]).await;
            released += 1;
        } else {
            let (topic, rest) = packet[4..].split_at(packet[3].into());
            received.push(String::from_utf8_lossy(topic).into_owned());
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
    let last = Home::start(&mesh.internet, &mesh.directory, 3).await;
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
    mesh.publisher = Home::start_on(mesh.publisher.network.clone(), &mesh.directory, 2).await;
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
    mesh.publisher.faults.slow(SERVER.parse().unwrap(), SECOND / 2);
    mesh.publisher.reconnect();
    let queued = || {
        let backlogs = mesh.publisher.gateway.node().operator().backlogs();
        backlogs
            .iter()
            .filter(|it| it.owner == mesh.server.node().node_id())
            .map(|it| it.messages)
            .sum::<u64>()
    };
    while queued() == 52 || mesh.publisher.gateway.other_gateways() == 0 {
        sleep(SECOND / 10).await;
    }
    let mut client = resume(&mesh.publisher.gateway).await;
    assert!(queued() >= 20, "the session has moved before its messages");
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
