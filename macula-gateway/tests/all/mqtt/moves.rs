//! Sessions that move between sites while a publisher is cut off, over QUIC behind modelled routers.

use std::ops::Range;
use std::time::Duration;

use macula::testing::{Injected, MemoryUdp, Router};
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
}

fn builder(network: &MemoryUdp, directory: &TempDir, name: &str) -> NodeBuilder {
    let injected = Injected { network: Some(network.clone()), ..Injected::default() };
    Node::builder().name(name).data_dir(directory.path().join(name)).injected(injected).on_this_runtime()
}

impl Home {
    async fn start(internet: &MemoryUdp, directory: &TempDir, host: u8) -> Self {
        let network = internet.site(Router::home([198, 51, 100, host].into()));
        Self::start_on(network, directory, host).await
    }

    async fn start_on(network: MemoryUdp, directory: &TempDir, host: u8) -> Self {
        let builder = builder(&network, directory, &format!("home{host}")).set("node.metered", "true");
        let node = builder.listen("192.168.1.2:0").seed(SERVER).start().await.unwrap();
        Self { gateway: TestGateway::start(node).await, network }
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
        let server = builder(&internet, &directory, "server").listen(SERVER).start().await.unwrap();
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

    /// Expects that the publisher has no backlog, and stores nothing more for `former`.
    async fn expect_settled(&self, former: &TestGateway) {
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
    let mut received = Vec::new();
    let mut released = 0;
    while released < expected.len()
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
    assert_eq!(received, expected);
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
    mesh.expect_settled(from).await;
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
