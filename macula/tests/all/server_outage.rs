//! Homes that can reach each other keep exchanging messages and calls while the directory's only server is away.

use std::time::Duration;

use macula::network::{PathKind, Reachability};
use macula::pubsub::MissHandler;
use macula::testing::{Injected, MemoryUdp};
use macula::{Call, HandlerError, Node, NodeBuilder, Publish, Registration, Reply, Subscription};
use macula_testkit::{wait_until, wait_until_within};
use macula_transport::Router;
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};

const SERVER: &str = "203.0.113.1:4000";

/// Time after which the nodes rely on a new server alone.
const SETTLED: Duration = Duration::from_secs(90);

/// A server, a home with two nodes, and a home with one.
struct Homes {
    internet: MemoryUdp,
    server: Node,
    server_network: MemoryUdp,
    server_data: TempDir,
    east_network: MemoryUdp,
    east: [Node; 2],
    west: Node,
}

/// A node's subscription to `NAME.#`, and its procedure `NAME`.
struct Service {
    name: String,
    subscription: Subscription,
    _registration: Registration,
}

fn builder(network: &MemoryUdp, listen: &str) -> NodeBuilder {
    let injected = Injected { network: Some(network.clone()), ..Injected::default() };
    Node::builder().listen(listen).injected(injected).on_this_runtime()
}

/// Starts the server behind a router that passes everything, so that it can be cut off.
async fn start_server(internet: &MemoryUdp, data: &TempDir) -> (Node, MemoryUdp) {
    let mut open = Router::home([203, 0, 113, 1].into());
    open.translates = false;
    open.forwards_to = Some(SERVER.parse().unwrap());
    let network = internet.site(open);
    let server = builder(&network, SERVER).name("server").data_dir(data.path()).start().await.unwrap();
    (server, network)
}

fn cut_off(site: &MemoryUdp) {
    site.change_router(|router| router.blocks = |_| true);
}

impl Homes {
    async fn start() -> Self {
        let internet = MemoryUdp::default();
        let server_data = TempDir::new().unwrap();
        let (server, server_network) = start_server(&internet, &server_data).await;
        let east_network = internet.site(Router::home([198, 51, 100, 1].into()));
        let west_network = internet.site(Router::home([198, 51, 100, 2].into()));
        let join = async |network, listen| builder(network, listen).seed(SERVER).start().await.unwrap();
        let east =
            [join(&east_network, "192.168.1.2:4000").await, join(&east_network, "192.168.1.3:4001").await];
        let west = join(&west_network, "192.168.2.2:4000").await;
        sleep(SETTLED).await;
        assert_eq!(server.operator().network().info.reachability, Reachability::Public);
        Self { internet, server, server_network, server_data, east_network, east, west }
    }

    /// Opens a direct path between the first node in the east and the one in the west.
    async fn connect(&self) {
        Service::on(&self.west, "hello").await.is_reached_from(&self.east[0]).await;
        let path = || self.east[0].operator().path_to(&self.west.node_id());
        wait_until("the path is direct", || path().is_some_and(|path| path.kind == PathKind::Direct)).await;
        sleep(Duration::from_secs(5)).await;
    }

    /// Restarts the server without notice to its peers.
    async fn restart_server(&mut self) {
        cut_off(&self.server_network);
        self.server.shutdown().await;
        self.server_network.change_router(|router| router.external = [203, 0, 113, 2].into());
        (self.server, self.server_network) = start_server(&self.internet, &self.server_data).await;
    }
}

impl Service {
    async fn on(node: &Node, name: &str) -> Self {
        let echo = async |call: Call| Ok::<_, HandlerError>(Reply::new(call.payload));
        let (subscription, registration) =
            tokio::join!(node.subscribe(&format!("{name}.#")), node.register(name, echo));
        Self { name: name.into(), subscription: subscription.unwrap(), _registration: registration.unwrap() }
    }

    /// Creates services with distinct names, so that each needs lookups of its own.
    async fn many(node: &Node, prefix: &str, count: usize) -> Vec<Self> {
        let mut services = Vec::new();
        for n in 0..count {
            services.push(Self::on(node, &format!("{prefix}{n}")).await);
        }
        services
    }

    /// Checks that one message and one call from `node` arrive. Returns the time that both took.
    async fn is_reached_from(&mut self, node: &Node) -> Duration {
        let started = Instant::now();
        let name = &self.name;
        let receive = async { timeout(Duration::from_secs(5), self.subscription.recv()).await.is_ok() };
        let ((), is_received, reply) = tokio::join!(publish(node, name), receive, node.call(name, "x"));
        assert!(is_received, "the message to {name} was lost");
        assert!(reply.is_ok(), "the call of {name} failed: {reply:?}");
        started.elapsed()
    }
}

/// Publishes as the gateway does for an MQTT client at QoS 1.
async fn publish(node: &Node, name: &str) {
    let message = Publish::new(&format!("{name}.smoke"), "x").unwrap();
    let message = message.local_first(MissHandler::new(|_, _| {}));
    node.publish_acknowledged(message, Duration::from_secs(10)).await.unwrap();
}

fn is_member(node: &Node, of: &Node) -> bool {
    of.members().iter().any(|member| member.id() == node.node_id())
}

#[tokio::test(start_paused = true)]
async fn new_topics_and_procedures_are_found_from_the_servers_death_until_after_it_is_declared() {
    const ROUNDS: usize = 100;
    let homes = Homes::start().await;
    let in_west = Service::many(&homes.west, "west", ROUNDS).await;
    let in_east = Service::many(&homes.east[0], "east", ROUNDS).await;
    let next_door = Service::many(&homes.east[1], "door", ROUNDS).await;
    homes.connect().await;
    cut_off(&homes.server_network);
    for (round, ((mut west, mut east), mut door)) in
        in_west.into_iter().zip(in_east).zip(next_door).enumerate()
    {
        let took = tokio::join!(
            west.is_reached_from(&homes.east[0]),
            east.is_reached_from(&homes.west),
            door.is_reached_from(&homes.east[0]),
        );
        // Only the first lookups wait for the server.
        let limit = Duration::from_millis(if round == 0 { 3_500 } else { 1_500 });
        assert!(took.0.max(took.1).max(took.2) < limit, "round {round} took {took:?}");
        sleep(Duration::from_millis(400)).await;
    }
    assert!(!is_member(&homes.server, &homes.east[0]) && !is_member(&homes.server, &homes.west));
}

#[tokio::test(start_paused = true)]
async fn subscription_made_during_the_outage_reaches_a_cached_route() {
    let homes = Homes::start().await;
    homes.connect().await;
    for name in ["first", "second"] {
        publish(&homes.east[0], name).await;
        homes.east[0].call(name, "x").await.unwrap_err();
    }
    cut_off(&homes.server_network);
    // The subscriber has yet to notice the outage the first time, and knows of it the second time.
    for name in ["first", "second"] {
        Service::on(&homes.west, name).await.is_reached_from(&homes.east[0]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn connected_homes_do_not_trust_a_restarted_servers_empty_store() {
    let mut homes = Homes::start().await;
    let in_west = Service::many(&homes.west, "west", 60).await;
    homes.connect().await;
    homes.restart_server().await;
    for mut service in in_west {
        service.is_reached_from(&homes.east[0]).await;
        sleep(Duration::from_millis(400)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn homes_are_found_as_soon_as_they_have_reconnected_to_a_restarted_server() {
    let mut homes = Homes::start().await;
    let mut for_server = Service::on(&homes.west, "first").await;
    let mut for_east = Service::on(&homes.west, "second").await;
    homes.restart_server().await;
    let is_back = |node: &Node| homes.server.operator().path_to(&node.node_id()).is_some();
    wait_until_within(SETTLED, "the west has reconnected", || is_back(&homes.west)).await;
    tokio::join!(for_server.is_reached_from(&homes.server), for_east.is_reached_from(&homes.east[0]));
}

#[tokio::test(start_paused = true)]
async fn first_lookup_after_an_unnoticed_restart_finds_the_servers_own_records() {
    let mut homes = Homes::start().await;
    homes.restart_server().await;
    Service::on(&homes.server, "server").await.is_reached_from(&homes.west).await;
}

#[tokio::test(start_paused = true)]
async fn home_without_uplink_does_not_wait_for_other_homes() {
    let homes = Homes::start().await;
    let next_door = Service::many(&homes.east[1], "door", 30).await;
    homes.connect().await;
    cut_off(&homes.east_network);
    for (round, mut service) in next_door.into_iter().enumerate() {
        let took = service.is_reached_from(&homes.east[0]).await;
        let limit = Duration::from_millis(if round == 0 { 2_000 } else { 500 });
        assert!(took < limit, "round {round} took {took:?}");
        sleep(Duration::from_secs(1)).await;
    }
}
