//! Clients at private sites behind modelled routers, which find each other's sessions through the server.

use std::sync::Arc;
use std::time::Duration;

use macula::gateway::SESSIONS_PROCEDURE;
use macula::testing::{Injected, MemoryUdp, Router};
use macula::{Node, NodeBuilder};
use macula_gateway::testing::{TestGateway, TestMesh};
use macula_proto::{Access, Action, Forbidden, Gate, NodeId};
use tempfile::TempDir;
use tokio::time::sleep;

use super::outages::{
    MINUTE, SECOND, clean, expect, expect_disconnect, expect_nothing, persistent, promptly, publish,
    subscriber, with_status,
};
use super::probe::Probe;

const SERVER: &str = "203.0.113.1:4000";

/// Reason code of a DISCONNECT after a takeover.
const TAKEN_OVER: u8 = 0x8E;

/// One server, and metered sites whose sessions therefore have no replica.
pub(super) struct Fleet {
    internet: MemoryUdp,
    directory: TempDir,
    server_has_listener: bool,
    /// The settings of sites that start from now on.
    pub(super) settings: &'static [(&'static str, &'static str)],
    pub(super) server: TestGateway,
    pub(super) sites: Vec<Site>,
}

pub(super) struct Site {
    pub(super) network: MemoryUdp,
    pub(super) gateway: TestGateway,
}

impl Fleet {
    pub(super) async fn start(sites: usize) -> Self {
        Self::with_server(sites, true).await
    }

    async fn with_server(sites: usize, server_has_listener: bool) -> Self {
        let internet = MemoryUdp::default();
        let directory = tempfile::tempdir().unwrap();
        let server = start_server(&internet, &directory, server_has_listener).await;
        let mut fleet =
            Self { internet, directory, server_has_listener, settings: &[], server, sites: Vec::new() };
        for _ in 0..sites {
            fleet.add_site().await;
            sleep(2 * SECOND).await;
        }
        sleep(90 * SECOND).await;
        let others = sites - usize::from(!server_has_listener);
        assert!(fleet.sites.iter().all(|site| site.gateway.other_gateways() == others));
        fleet
    }

    pub(super) async fn add_site(&mut self) {
        let index = self.sites.len();
        let network =
            self.internet.site(Router::home([198, 51, (index / 250) as u8, (index % 250) as u8 + 1].into()));
        let gateway = self.start_site(index, &network).await;
        self.sites.push(Site { network, gateway });
    }

    async fn start_site(&self, index: usize, network: &MemoryUdp) -> TestGateway {
        let builder = builder(network, &self.directory, &format!("site{index}"));
        let builder = builder.listen("192.168.1.2:4000").seed(SERVER).set("node.metered", "true");
        let builder = self.settings.iter().fold(builder, |builder, (key, value)| builder.set(key, *value));
        TestGateway::start(builder.start().await.unwrap()).await
    }

    pub(super) async fn restart_site(&mut self, index: usize) {
        let Site { network, gateway } = self.sites.remove(index);
        stop(gateway, &network, 5 * SECOND).await;
        let gateway = self.start_site(index, &network).await;
        self.sites.insert(index, Site { network, gateway });
    }

    pub(super) async fn restart_server(mut self, downtime: Duration) -> Self {
        stop(self.server, &self.internet, downtime).await;
        self.server = start_server(&self.internet, &self.directory, self.server_has_listener).await;
        self
    }

    fn site(&self, index: usize) -> &TestGateway {
        &self.sites[index].gateway
    }
}

impl Site {
    /// Returns the values of some of the transport's counters.
    pub(super) fn counters<const N: usize>(&self, names: [&str; N]) -> [u64; N] {
        let metrics = self.gateway.node().operator().metrics();
        let value =
            |prefix: String| metrics.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok());
        names.map(|name| value(format!("macula_transport_{name} ")).unwrap())
    }

    pub(super) fn connections_opened(&self) -> u64 {
        self.counters(["connections_opened_total"])[0]
    }

    pub(super) fn cut_off(&self) {
        self.network.change_router(|router| router.blocks = |_| true);
    }

    pub(super) fn reconnect(&self) {
        self.network.change_router(|router| router.blocks = |_| false);
    }
}

fn builder(network: &MemoryUdp, directory: &TempDir, name: &str) -> NodeBuilder {
    let injected = Injected { network: Some(network.clone()), ..Injected::default() };
    Node::builder().name(name).data_dir(directory.path().join(name)).injected(injected).on_this_runtime()
}

async fn start_server(internet: &MemoryUdp, directory: &TempDir, has_listener: bool) -> TestGateway {
    // Like a real server's, its pool is smaller than a large fleet.
    let builder = builder(internet, directory, "server").set("quic.connections_max", "12");
    let node = builder.listen(SERVER).start().await.unwrap();
    if has_listener { TestGateway::start(node).await } else { TestGateway::without_listeners(node).await }
}

async fn stop(gateway: TestGateway, network: &MemoryUdp, downtime: Duration) {
    let addr = gateway.node().listen_addrs()[0];
    gateway.node().shutdown().await;
    network.unbind(addr);
    sleep(downtime).await;
}

/// Reads until the gateway closes the connection.
async fn expect_closed(client: &mut Probe) {
    let closed = async { while client.bytes().await.is_some() {} };
    tokio::time::timeout(5 * MINUTE, closed).await.expect("the client should be disconnected");
}

#[tokio::test(start_paused = true)]
async fn a_persistent_session_moves_between_sites_and_the_server() {
    let mut fleet = Fleet::start(3).await;
    let mut sensor = clean("sensor").to(fleet.site(2)).await;
    drop(subscriber(fleet.site(0), persistent("van")).await);
    sleep(5 * SECOND).await;
    publish(&mut sensor, 0..3).await;
    let mut van = persistent("van").to(fleet.site(1)).await;
    assert!(van.has_session());
    expect(&mut van, 0..3).await;
    sleep(SECOND).await;
    drop(van);

    // The server keeps its registry only in memory.
    fleet = fleet.restart_server(MINUTE).await;
    sleep(2 * MINUTE).await;
    publish(&mut sensor, 3..6).await;
    let mut van = persistent("van").to(&fleet.server).await;
    assert!(van.has_session());
    expect(&mut van, 3..6).await;
    expect_nothing(&mut van).await;
}

#[tokio::test(start_paused = true)]
async fn a_clean_start_ends_the_connection_at_another_site() {
    let fleet = Fleet::start(2).await;
    let mut monitor = subscriber(&fleet.server, clean("monitor")).await;
    let mut before = with_status().to(fleet.site(0)).await;
    sleep(5 * SECOND).await;
    let mut after = with_status().to(fleet.site(1)).await;
    promptly("the takeover", expect_disconnect(&mut before, TAKEN_OVER)).await;
    publish(&mut after, 1..2).await;
    expect(&mut monitor, 1..2).await;
    expect_nothing(&mut monitor).await;
}

#[tokio::test(start_paused = true)]
async fn an_offline_site_delays_no_client_of_another() {
    let fleet = Fleet::start(2).await;
    fleet.sites[1].cut_off();
    for gateway in [fleet.site(0), &fleet.server] {
        let id = gateway.node().name().to_string();
        promptly("a new persistent session", persistent(&id).to(gateway)).await;
    }
    promptly("a clean start with a will", with_status().to(fleet.site(0))).await;

    // The first new filter reveals that the other site cannot confirm it.
    let mut client = persistent("lamp").to(fleet.site(0)).await;
    assert_eq!(client.try_subscribe("first").await, 1);
    assert_eq!(promptly("a new filter", client.try_subscribe("second")).await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_moves_to_an_offline_site_loses_no_message() {
    let fleet = Fleet::start(2).await;
    let mut sensor = clean("sensor").to(&fleet.server).await;
    let mut before = subscriber(fleet.site(0), persistent("van")).await;
    fleet.sites[1].cut_off();
    sleep(2 * MINUTE).await;
    let mut after = subscriber(fleet.site(1), persistent("van")).await;
    publish(&mut sensor, 0..3).await;
    sleep(10 * MINUTE).await;
    fleet.sites[1].reconnect();
    expect_closed(&mut before).await;
    expect(&mut after, 0..3).await;
}

#[tokio::test(start_paused = true)]
async fn a_will_that_a_client_at_an_offline_site_has_outlived_makes_it_reconnect() {
    let mut fleet = Fleet::start(2).await;
    let before = with_status().to(fleet.site(0)).await;
    fleet.sites[1].cut_off();
    sleep(2 * MINUTE).await;
    let mut after = with_status().to(fleet.site(1)).await;
    sleep(SECOND).await;
    drop(before);
    // The new registry gets the name although its session has long ended.
    sleep(3 * MINUTE).await;
    fleet = fleet.restart_server(5 * SECOND).await;
    sleep(2 * MINUTE).await;
    fleet.sites[1].reconnect();
    expect_closed(&mut after).await;
}

#[tokio::test(start_paused = true)]
async fn only_the_site_that_has_missed_messages_gets_a_report() {
    let fleet = Fleet::start(3).await;
    let mut display = subscriber(fleet.site(1), clean("display")).await;
    fleet.sites[1..].iter().for_each(Site::cut_off);
    sleep(2 * MINUTE).await;
    publish(&mut clean("sensor").to(fleet.site(0)).await, 0..1).await;
    sleep(2 * MINUTE).await;
    fleet.sites[1..].iter().for_each(Site::reconnect);
    expect_closed(&mut display).await;
    for _ in 0..30 {
        let peers = fleet.site(2).node().operator().peers();
        assert!(peers.len() <= 1, "{}", fleet.site(2).node().node_id().short());
        sleep(5 * SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_without_listeners_keeps_the_registry() {
    let mut fleet = Fleet::with_server(4, false).await;
    fleet.sites[3].cut_off();
    promptly("a new session", persistent("lamp").to(fleet.site(0))).await;
    drop(subscriber(fleet.site(0), persistent("van")).await);
    let mut before = with_status().to(fleet.site(0)).await;
    fleet = fleet.restart_server(5 * SECOND).await;
    sleep(2 * MINUTE).await;
    publish(&mut clean("sensor").to(fleet.site(0)).await, 0..3).await;
    let mut van = persistent("van").to(fleet.site(1)).await;
    assert!(van.has_session());
    expect(&mut van, 0..3).await;
    sleep(SECOND).await;
    drop(van);
    let _after = with_status().to(fleet.site(1)).await;
    promptly("the takeover", expect_disconnect(&mut before, TAKEN_OVER)).await;

    // Older releases would take a provider of this procedure for a gateway.
    let providers = fleet.server.node().operator().providers(SESSIONS_PROCEDURE).await.unwrap();
    assert!(providers.iter().all(|provider| !provider.local));

    fleet.server.open_listener();
    assert!(persistent("van").to(&fleet.server).await.has_session());
    sleep(MINUTE).await;
    assert_eq!(fleet.sites[2].connections_opened(), 2, "one for each run of the server");
}

#[tokio::test(start_paused = true)]
async fn a_member_that_may_not_serve_sessions_is_not_taken_for_a_gateway() {
    struct Excludes(NodeId);

    impl Gate for Excludes {
        fn check(&self, access: Access<'_>) -> Result<(), Forbidden> {
            self.check_further(access)
        }

        fn check_further(&self, access: Access<'_>) -> Result<(), Forbidden> {
            let is_denied = access.peer == self.0 && matches!(access.action, Action::Register(_));
            if is_denied { Err(access.forbidden()) } else { Ok(()) }
        }
    }

    let mesh = TestMesh::default();
    let [excluded, _allowed] = mesh.gateways().await;
    let gateway = mesh.gateway(Node::builder().gate(Arc::new(Excludes(excluded.node().node_id())))).await;
    sleep(MINUTE).await;
    assert_eq!((gateway.node().members().len(), gateway.other_gateways()), (3, 1));
}

#[tokio::test(start_paused = true)]
async fn sites_that_join_together_do_not_connect_to_each_other() {
    let mut fleet = Fleet::start(1).await;
    for _ in 0..8 {
        fleet.add_site().await;
        sleep(SECOND / 20).await;
    }
    sleep(2 * MINUTE).await;
    assert!(fleet.sites.iter().all(|site| site.gateway.other_gateways() == 9));
    assert_eq!(fleet.sites.iter().map(Site::connections_opened).collect::<Vec<_>>(), [1; 9]);
}
