//! Retained values that change while their subscribers' gateway is unreachable.

use std::time::Duration;

use futures_util::future::join_all;
use macula::{Node, Publish};
use macula_gateway::testing::TestGateway;
use macula_testkit::wait_until;
use tokio::time::{sleep, timeout};

use super::outages::{
    MINUTE, SECOND, Sites, clean, expect_nothing, persistent, subscriber, subscriber_without_retained,
};
use super::probe::{Connect, Probe, block, text};

const RETAIN_AT_QOS_0: u8 = 0b001;
const RETAIN_AT_QOS_1: u8 = 0b011;

async fn subscriber_at_qos_0(gateway: &TestGateway, connect: Connect<'_>, filter: &str) -> Probe {
    let mut client = connect.to(gateway).await;
    client.subscribe(filter, 0, 1, &mut Vec::new()).await;
    sleep(SECOND).await;
    client
}

async fn retain(client: &mut Probe, flags: u8, topic: &str, payload: &str) {
    let id: &[u8] = if flags == RETAIN_AT_QOS_0 { &[] } else { &[0, 7] };
    client.send(0x30 | flags, &[&text(topic)[..], id, &block(5, &[]), payload.as_bytes()].concat()).await;
    if flags == RETAIN_AT_QOS_1 {
        assert_eq!(client.next().await[0], 0x40);
    }
    sleep(3 * SECOND).await;
}

/// Acknowledges messages until none has arrived for two minutes. Returns each as `TOPIC=PAYLOAD`, followed by `!` if
/// it has the retain flag.
async fn received(client: &mut Probe) -> Vec<String> {
    let mut messages = Vec::new();
    while let Ok(packet) = timeout(2 * MINUTE, client.bytes()).await {
        let packet = packet.expect("the connection is open");
        assert_eq!(packet[0] >> 4, 3, "{}", packet.escape_ascii());
        let (topic, rest) = packet[4..].split_at(packet[3].into());
        let (id, rest) = rest.split_at(if packet[0] & 0b110 == 0 { 0 } else { 2 });
        if !id.is_empty() {
            client.send(0x40, id).await;
        }
        let payload = &rest[1 + usize::from(rest[0])..];
        let flag = if packet[0] & 1 == 1 { "!" } else { "" };
        messages.push(format!("{}={}{flag}", topic.escape_ascii(), payload.escape_ascii()));
    }
    messages
}

async fn received_sorted(client: &mut Probe) -> Vec<String> {
    let mut messages = received(client).await;
    messages.sort();
    messages
}

async fn set(node: &Node, topic: &str, payload: &'static str) {
    node.publish_retained(Publish::new(topic, payload).unwrap()).await.unwrap();
}

async fn clear(node: &Node, topic: &str) {
    assert!(node.clear_retained(node.realm(), topic).await.unwrap());
}

/// A gateway, and a program on a node that has none.
struct HomeAndServer {
    home: TestGateway,
    server: Node,
    sites: Sites,
}

impl HomeAndServer {
    /// Starts both nodes, and retains `closed` on `n/0`, `n/1` and `n/2`.
    async fn start(is_home_a_replica: bool) -> Self {
        let sites = Sites::new(10_000);
        let server = sites.mesh.node(sites.builder(1)).await;
        let home =
            sites.mesh.gateway(sites.builder(0).set("state.keep", is_home_a_replica.to_string())).await;
        home.node().arrived().await;
        for topic in ["n.0", "n.1", "n.2"] {
            set(&server, topic, "closed").await;
        }
        Self { home, server, sites }
    }

    /// Connects a QoS 0 subscriber that has received the initial values.
    async fn display(&self) -> Probe {
        let mut display = subscriber_at_qos_0(&self.home, clean("display"), "n/#").await;
        assert_eq!(received(&mut display).await, ["n/0=closed!", "n/1=closed!", "n/2=closed!"]);
        display
    }

    async fn split(&self) {
        self.sites.mesh.network().partition_sides(&[self.server.node_id()], &[self.home.node().node_id()]);
        sleep(MINUTE).await;
    }

    fn heal(&self) {
        self.sites.mesh.network().heal_all();
    }
}

async fn qos_0_subscribers_catch_up_after(outage: Duration) {
    let sites = Sites::new(10_000);
    let [a, b, c] = sites.start().await;
    let mut display = subscriber_at_qos_0(&c, clean("display"), "n/#").await;
    let mut logger = subscriber_at_qos_0(&c, persistent("logger"), "n/#").await;
    let mut unaffected = subscriber_at_qos_0(&c, clean("unaffected"), "n/3").await;
    let mut sensor = clean("sensor").to(&a).await;
    for topic in ["n/0", "n/1", "n/2", "n/3"] {
        retain(&mut sensor, RETAIN_AT_QOS_0, topic, "closed").await;
    }
    assert_eq!(received(&mut display).await.len(), 4);
    assert_eq!(received(&mut logger).await.len(), 4);
    assert_eq!(received(&mut unaffected).await, ["n/3=closed"]);

    sites.mesh.partition(&[&a, &b], &[&c]);
    sleep(outage).await;
    retain(&mut sensor, RETAIN_AT_QOS_0, "n/0", "open").await;
    retain(&mut sensor, RETAIN_AT_QOS_1, "n/1", "open").await;
    retain(&mut sensor, RETAIN_AT_QOS_0, "n/2", "").await;
    retain(&mut sensor, RETAIN_AT_QOS_0, "n/4", "new").await;
    sites.mesh.network().heal_all();

    for client in [&mut display, &mut logger] {
        assert_eq!(received_sorted(client).await, ["n/0=open", "n/1=open", "n/2=", "n/4=new"]);
    }
    expect_nothing(&mut unaffected).await;
}

#[tokio::test(start_paused = true)]
async fn qos_0_subscribers_catch_up_after_a_short_partition() {
    qos_0_subscribers_catch_up_after(5 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn qos_0_subscribers_catch_up_after_a_long_partition() {
    qos_0_subscribers_catch_up_after(2 * MINUTE).await;
}

#[tokio::test(start_paused = true)]
async fn a_programs_value_is_sent_once_although_the_link_flaps() {
    let sites = Sites::new(10_000);
    let [a, b] = sites.start().await;
    let mut display = subscriber_at_qos_0(&b, clean("display"), "n/#").await;
    sites.split(&[&a], &[&b]).await;
    a.node().publish_retained(Publish::new("n.0", "open").unwrap()).await.unwrap();
    sites.mesh.network().heal_all();
    assert_eq!(received(&mut display).await, ["n/0=open"]);

    sites.split(&[&a], &[&b]).await;
    sites.mesh.network().heal_all();
    expect_nothing(&mut display).await;
}

#[tokio::test(start_paused = true)]
async fn a_client_that_looked_up_a_stale_value_gets_the_current_one() {
    let sites = Sites::new(10_000);
    let [a, b] = sites.start().await;
    let mut sensor = clean("sensor").to(&a).await;
    retain(&mut sensor, RETAIN_AT_QOS_1, "n/0", "closed").await;
    sleep(MINUTE).await;
    sites.split(&[&a], &[&b]).await;
    retain(&mut sensor, RETAIN_AT_QOS_1, "n/0", "open").await;

    // This client reads the old value, as one does that resubscribes before the replica is repaired.
    let mut late = subscriber(&b, clean("late")).await;
    assert_eq!(received(&mut late).await, ["n/0=closed!"]);
    sites.mesh.network().heal_all();
    assert_eq!(received(&mut late).await, ["n/0=open"]);
}

#[tokio::test(start_paused = true)]
async fn a_persistent_session_ends_with_the_newer_of_two_conflicting_values() {
    let sites = Sites::new(10_000);
    let [a, b] = sites.start().await;
    let mut logger = subscriber(&b, persistent("logger")).await;
    sleep(SECOND).await;
    sites.split(&[&a], &[&b]).await;
    retain(&mut clean("far").to(&a).await, RETAIN_AT_QOS_1, "n/0", "older").await;
    // The second value is dated after the first, even if the system's clock has not advanced.
    let mut near = clean("near").to(&b).await;
    retain(&mut near, RETAIN_AT_QOS_1, "n/0", "newer").await;
    retain(&mut near, RETAIN_AT_QOS_1, "n/0", "newest").await;
    sites.mesh.network().heal_all();
    assert_eq!(received(&mut logger).await.last().unwrap(), "n/0=newest");
}

#[tokio::test(start_paused = true)]
async fn changes_by_a_node_without_a_gateway_are_sent_once() {
    for is_replica in [true, false] {
        let mesh = HomeAndServer::start(is_replica).await;
        let mut display = mesh.display().await;
        // Outlast the refreshes that follow the join.
        sleep(8 * MINUTE).await;
        mesh.split().await;
        set(&mesh.server, "n.0", "open").await;
        clear(&mesh.server, "n.1").await;
        set(&mesh.server, "n.3", "new").await;
        set(&mesh.server, "n.4", "never seen").await;
        clear(&mesh.server, "n.4").await;
        mesh.heal();
        assert_eq!(received_sorted(&mut display).await, ["n/0=open", "n/1=", "n/3=new"], "{is_replica}");

        mesh.split().await;
        mesh.heal();
        expect_nothing(&mut display).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_expired_value_is_not_sent_as_cleared() {
    let mesh = HomeAndServer::start(true).await;
    let mut display = mesh.display().await;
    let brief = Publish::new("n.0", "brief").unwrap().retain_for(Duration::from_millis(1));
    mesh.server.publish_retained(brief).await.unwrap();
    assert_eq!(received(&mut display).await, ["n/0=brief"]);
    mesh.split().await;
    assert!(mesh.server.retained(mesh.server.realm(), "n.0").await.unwrap().values.is_empty());
    clear(&mesh.server, "n.1").await;
    mesh.heal();
    assert_eq!(received(&mut display).await, ["n/1="]);
}

#[tokio::test(start_paused = true)]
async fn older_remote_changes_do_not_follow_newer_local_values() {
    for is_replica in [true, false] {
        let mesh = HomeAndServer::start(is_replica).await;
        let mut display = mesh.display().await;
        mesh.split().await;
        set(&mesh.server, "n.0", "older").await;
        clear(&mesh.server, "n.1").await;
        sleep(MINUTE).await;
        for topic in ["n.0", "n.1", "n.2"] {
            set(mesh.home.node(), topic, "newer").await;
        }
        assert_eq!(received(&mut display).await, ["n/0=newer", "n/1=newer", "n/2=newer"]);
        mesh.heal();
        expect_nothing(&mut display).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_looked_up_the_current_value_does_not_get_it_again() {
    let mesh = HomeAndServer::start(false).await;
    let mut display = mesh.display().await;
    mesh.split().await;
    set(&mesh.server, "n.0", "open").await;
    mesh.heal();
    wait_until("the partition to heal", || mesh.home.node().members().len() == 2).await;
    let mut late = subscriber_at_qos_0(&mesh.home, clean("late"), "n/0").await;
    assert_eq!(received(&mut late).await, ["n/0=open!"]);
    assert_eq!(received(&mut display).await, ["n/0=open"]);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_declined_retained_values_gets_only_the_changes() {
    let mesh = HomeAndServer::start(true).await;
    let mut display = subscriber_without_retained(&mesh.home, clean("display")).await;
    mesh.split().await;
    set(&mesh.server, "n.0", "open").await;
    clear(&mesh.server, "n.1").await;
    mesh.heal();
    assert_eq!(received_sorted(&mut display).await, ["n/0=open", "n/1="]);
}

#[tokio::test(start_paused = true)]
async fn a_persistent_session_gets_no_copies_of_its_backlog() {
    let sites = Sites::new(10_000);
    let [a, b] = sites.start().await;
    let mut logger = subscriber(&b, persistent("logger")).await;
    let mut sensor = clean("sensor").to(&a).await;
    retain(&mut sensor, RETAIN_AT_QOS_1, "n/0", "closed").await;
    assert_eq!(received(&mut logger).await, ["n/0=closed"]);
    sites.split(&[&a], &[&b]).await;
    retain(&mut sensor, RETAIN_AT_QOS_1, "n/0", "").await;
    retain(&mut sensor, RETAIN_AT_QOS_1, "n/1", "queued").await;
    retain(&mut sensor, RETAIN_AT_QOS_1, "n/2", "queued").await;
    retain(&mut sensor, RETAIN_AT_QOS_0, "n/2", "latest").await;
    sites.mesh.network().heal_all();
    assert_eq!(received(&mut logger).await, ["n/0=", "n/1=queued", "n/2=queued", "n/2=latest"]);
}

#[tokio::test(start_paused = true)]
async fn a_persistent_session_catches_up_under_steady_traffic() {
    let sites = Sites::new(10_000);
    let [a, b] = sites.start().await;
    let mut logger = subscriber(&b, persistent("logger")).await;
    let mut sensor = clean("sensor").to(&a).await;
    sites.split(&[&a], &[&b]).await;
    retain(&mut sensor, RETAIN_AT_QOS_0, "n/0", "open").await;
    retain(&mut sensor, RETAIN_AT_QOS_1, "n/1", "first").await;
    sites.mesh.network().heal_all();
    let traffic = async {
        for number in 0..60 {
            retain(&mut sensor, RETAIN_AT_QOS_1, "n/1", &number.to_string()).await;
        }
    };
    let (messages, ()) = tokio::join!(received(&mut logger), traffic);
    let position = |wanted: &str| messages.iter().position(|message| message == wanted).expect(wanted);
    assert!(position("n/0=open") < position("n/1=59"), "{messages:?}");
    assert_eq!(messages.len(), 62, "{messages:?}");
}

#[tokio::test(start_paused = true)]
async fn thousands_of_values_are_cleared_although_their_gateway_restarted() {
    let sites = Sites::new(10_000);
    let [a, b] = sites.start().await;
    let topics: Vec<String> = (0..4_200).map(|number| format!("n.{number}")).collect();
    for topics in topics.chunks(200) {
        join_all(topics.iter().map(|topic| set(a.node(), topic, "on"))).await;
    }
    let mut display = subscriber_at_qos_0(&b, clean("display"), "n/#").await;
    assert_eq!(received(&mut display).await.len(), topics.len());
    sites.split(&[&a], &[&b]).await;
    for topics in topics.chunks(200) {
        join_all(topics.iter().map(|topic| clear(a.node(), topic))).await;
    }
    sites.mesh.crash(a).await;
    let _a = sites.restart_first().await;
    sites.mesh.network().heal_all();

    let mut expected: Vec<String> = topics.iter().map(|topic| topic.replace('.', "/") + "=").collect();
    expected.sort();
    assert_eq!(received_sorted(&mut display).await, expected);
}
