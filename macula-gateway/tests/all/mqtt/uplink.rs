//! A scoped site whose uplink is slow, lossy or cut, with paused time.

use std::time::Duration;

use macula::testing::{Bottleneck, Injected, LineFaults, MemoryUdp, Router};
use macula::{Node, NodeBuilder};
use macula_gateway::testing::TestGateway;
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};

use super::outages::{MINUTE, SECOND, clean, expect_disconnect, persistent};
use super::probe::{Connect, Probe, block, text};

const SERVER: &str = "203.0.113.1:4000";

/// Time allowed for a delivery within the site, and for an acknowledgement.
const DELIVERY_MAX: Duration = Duration::from_millis(50);
const ACK_MAX: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug)]
enum Uplink {
    Good,
    Slow,
    Lossy,
    Cut,
}

struct Site {
    server: TestGateway,
    lan: MemoryUdp,
    faults: LineFaults,
    directory: TempDir,
}

impl Site {
    async fn new() -> Self {
        let internet = MemoryUdp::default();
        let directory = tempfile::tempdir().unwrap();
        let lan = internet.site(Router::home([198, 51, 100, 1].into()));
        let injected = Injected { network: Some(internet), ..Injected::default() };
        let server =
            Node::builder().data_dir(directory.path().join("server")).injected(injected).listen(SERVER);
        Self { server: start(server).await, lan, faults: LineFaults::default(), directory }
    }

    fn builder(&self, host: u8) -> NodeBuilder {
        let line_faults = Some(self.faults.clone());
        Node::builder()
            .data_dir(self.directory.path().join(host.to_string()))
            .injected(Injected { network: Some(self.lan.clone()), line_faults, ..Injected::default() })
            .listen(&format!("192.168.1.{host}:4000"))
            .seed(SERVER)
            .set("scope.enabled", "true")
            .set("scope.name", "van")
            .set("scope.export", "z/#")
            .set("scope.import", "z/#")
            .set("scope.shared", "fleet/#")
    }

    async fn settled(&self, host: u8) -> TestGateway {
        let gateway = start(self.builder(host)).await;
        sleep(MINUTE).await;
        gateway
    }

    async fn stop(&self, gateway: TestGateway) {
        let addr = gateway.node().listen_addrs()[0];
        gateway.node().shutdown().await;
        self.lan.unbind(addr);
        sleep(10 * SECOND).await;
    }

    fn set(&self, uplink: Uplink) {
        let server = SERVER.parse().unwrap();
        let delay = 6 * SECOND / 10;
        match uplink {
            Uplink::Good => self.faults.heal(),
            Uplink::Slow => self.faults.slow(server, delay),
            Uplink::Lossy => {
                self.faults
                    .narrow(server, Bottleneck { delay, bytes_per_sec: 100_000, queue: SECOND, loss: 0.1 });
            }
            Uplink::Cut => self.faults.cut(server),
        }
    }

    /// Returns a persistent session at the server, and a persistent member of a shared subscription.
    async fn backends(&self) -> [Probe; 2] {
        [
            subscriber(&self.server, persistent("backend"), "sites/#").await,
            subscriber(&self.server, persistent("worker"), "$share/workers/sites/#").await,
        ]
    }
}

async fn start(builder: NodeBuilder) -> TestGateway {
    TestGateway::start(builder.on_this_runtime().start().await.unwrap()).await
}

async fn connect(gateway: &TestGateway, connect: Connect<'_>) -> Probe {
    timeout(ACK_MAX, connect.to(gateway)).await.expect("a prompt CONNACK")
}

/// Subscribes at QoS 1, without retained values.
async fn subscriber(gateway: &TestGateway, client: Connect<'_>, filter: &str) -> Probe {
    let mut client = connect(gateway, client).await;
    client.subscribe(filter, 0x21, 0, &mut Vec::new()).await;
    let ack = timeout(ACK_MAX, client.next()).await.expect("a prompt SUBACK");
    assert_eq!((ack[0], ack[ack.len() - 1]), (0x90, 1));
    client
}

/// Acknowledges the next message, and returns its topic without the scope's prefix.
async fn receive(client: &mut Probe) -> String {
    let packet = timeout(10 * MINUTE, client.bytes()).await.expect("a message").expect("a connection");
    assert_eq!(packet[0] >> 4, 3, "{packet:?}");
    let body = &packet[2 + packet[1..].iter().take_while(|byte| **byte >= 0x80).count()..];
    let (topic, rest) = body[2..].split_at(body[1].into());
    if packet[0] & 0b110 != 0 {
        client.send(0x40, &rest[..2]).await;
    }
    str::from_utf8(topic).unwrap().trim_start_matches("sites/van/").into()
}

/// Publishes on each topic, and checks that neither the `local` subscribers nor the publisher wait.
async fn publish(gateway: &TestGateway, qos: u8, topics: &[String], bytes: usize, local: &mut [Probe]) {
    let mut sensor = connect(gateway, persistent("sensor")).await;
    for topic in topics {
        let id = if qos == 0 { vec![] } else { vec![0, 7] };
        let begun = Instant::now();
        sensor.send(0x30 | qos << 1, &[text(topic), id, block(5, &[]), vec![0; bytes]].concat()).await;
        for client in &mut *local {
            assert_eq!(receive(client).await, *topic);
        }
        assert!(begun.elapsed() < DELIVERY_MAX, "{topic} was delivered after {:?}", begun.elapsed());
        if qos > 0 {
            let ack = sensor.next().await;
            assert!(ack[0] == 0x40 && ack.get(4).is_none_or(|reason| *reason == 0), "{topic}: {ack:?}");
            assert!(begun.elapsed() < ACK_MAX, "{topic} was acknowledged after {:?}", begun.elapsed());
        }
        sleep(SECOND / 10).await;
    }
}

async fn expect_exactly(clients: &mut [Probe], topics: &[String]) {
    for (index, client) in clients.iter_mut().enumerate() {
        for topic in topics {
            assert_eq!(receive(client).await, *topic, "client {index}");
        }
        assert_eq!(timeout(15 * SECOND, client.packet()).await.ok(), None, "client {index}");
    }
}

/// Returns new topics, which alternate with one that is used repeatedly.
fn topics(prefix: &str) -> Vec<String> {
    (0..15).flat_map(|number| [format!("{prefix}/{number}"), "z/again".into()]).collect()
}

#[tokio::test(start_paused = true)]
async fn two_gateways_serve_their_site_whatever_the_uplink_does() {
    let site = Site::new().await;
    let mut backends = site.backends().await;
    let main = site.settled(2).await;
    let spare = site.settled(3).await;
    let mut exported = Vec::new();
    for (round, uplink) in [Uplink::Cut, Uplink::Lossy, Uplink::Cut, Uplink::Good].into_iter().enumerate() {
        site.set(uplink);
        let mut local = [
            subscriber(&main, clean("lamp"), "#").await,
            subscriber(&spare, clean("display"), "#").await,
            subscriber(&spare, persistent(&format!("logger-{round}")), "#").await,
            subscriber(&main, persistent(&format!("rule-{round}")), &format!("$share/{round}/#")).await,
        ];
        for prefix in ["z", "fleet", "home"] {
            let topics = topics(&format!("{prefix}/{round}"));
            publish(&main, 1, &topics, 0, &mut local).await;
            exported.extend(topics.into_iter().filter(|topic| topic.starts_with('z')));
        }
        expect_exactly(&mut local, &[]).await;
    }
    expect_exactly(&mut backends, &exported).await;
}

#[tokio::test(start_paused = true)]
async fn live_subscribers_beyond_a_slow_uplink_get_new_topics_in_order() {
    let site = Site::new().await;
    let mut remote = [
        subscriber(&site.server, clean("dashboard"), "sites/#").await,
        subscriber(&site.server, clean("worker"), "$share/workers/sites/#").await,
    ];
    let van = site.settled(2).await;
    site.set(Uplink::Slow);
    let mut local = [subscriber(&van, clean("lamp"), "z/#").await];
    for qos in [1, 0] {
        let topics = topics(&format!("z/{qos}"));
        publish(&van, qos, &topics, 0, &mut local).await;
        expect_exactly(&mut remote, &topics).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_burst_that_exceeds_the_uplink_does_not_wait_for_it() {
    let site = Site::new().await;
    let mut backends = site.backends().await;
    let van = site.settled(2).await;
    site.set(Uplink::Lossy);
    let mut local = [subscriber(&van, persistent("recorder"), "z/#").await];
    publish(&van, 1, &topics("z"), 30_000, &mut local).await;
    site.set(Uplink::Good);
    expect_exactly(&mut backends, &topics("z")).await;
}

#[tokio::test(start_paused = true)]
async fn a_gateway_serves_its_site_as_soon_as_it_starts() {
    for uplink in [Uplink::Good, Uplink::Lossy, Uplink::Cut] {
        let site = Site::new().await;
        let mut backends = [subscriber(&site.server, persistent("backend"), "sites/#").await];
        let mut worker = subscriber(&site.server, persistent("worker"), "$share/workers/sites/#").await;
        for run in 0..2 {
            println!("{uplink:?}, run {run}");
            site.set(uplink);
            let van = start(site.builder(2)).await;
            let mut local = [
                subscriber(&van, persistent("lamp"), "z/#").await,
                subscriber(&van, persistent("rule"), "$share/rules/z/#").await,
            ];
            for _ in 0..3 {
                publish(&van, 1, &topics("z"), 0, &mut local).await;
            }
            site.set(Uplink::Good);
            let mut expected = vec![topics("z"); 3].concat();
            expect_exactly(&mut backends, &expected).await;
            // A group may get a new node's stored messages after its live ones.
            while run == 0 && !expected.is_empty() {
                let topic = receive(&mut worker).await;
                expected.remove(expected.iter().position(|it| *it == topic).expect("no duplicate"));
            }
            expect_exactly(std::slice::from_mut(&mut worker), &expected).await;
            site.stop(van).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn messages_from_before_the_join_reach_live_subscribers() {
    let site = Site::new().await;
    let mut remote = [subscriber(&site.server, clean("dashboard"), "sites/#").await];
    site.faults.slow(SERVER.parse().unwrap(), SECOND / 5);
    let van = start(site.builder(2)).await;
    publish(&van, 0, &vec![topics("z"); 3].concat(), 0, &mut []).await;
    expect_exactly(&mut remote, &vec![topics("z"); 3].concat()).await;
}

#[tokio::test(start_paused = true)]
async fn a_live_subscriber_is_told_that_a_lookup_has_failed() {
    let site = Site::new().await;
    let mut dashboard = subscriber(&site.server, clean("dashboard"), "sites/van/z/door").await;
    let van = site.settled(2).await;
    site.set(Uplink::Cut);
    publish(&van, 1, &["z/door".into()], 0, &mut []).await;
    sleep(12 * SECOND).await;
    site.set(Uplink::Good);
    expect_disconnect(&mut dashboard, 0x83).await;
}

#[tokio::test(start_paused = true)]
async fn a_subscription_from_an_outage_is_announced_afterwards() {
    let site = Site::new().await;
    let van = site.settled(2).await;
    site.set(Uplink::Cut);
    let mut local = [
        subscriber(&van, clean("lamp"), "fleet/#").await,
        subscriber(&van, clean("rule"), "$share/rules/fleet/#").await,
    ];
    sleep(20 * SECOND).await;
    site.set(Uplink::Good);
    sleep(MINUTE).await;
    publish(&site.server, 1, &["fleet/firmware".into()], 0, &mut local).await;
}

#[tokio::test(start_paused = true)]
async fn two_new_boards_keep_their_messages_until_they_have_met_the_server() {
    let site = Site::new().await;
    let mut backends = site.backends().await;
    site.set(Uplink::Cut);
    let main = start(site.builder(2)).await;
    let spare = || start(site.builder(3).seed("192.168.1.2:4000"));
    let first_run = spare().await;
    sleep(MINUTE).await;
    let mut local = [subscriber(&main, persistent("logger"), "z/#").await];
    site.stop(first_run).await;

    let spare = spare().await;
    sleep(MINUTE).await;
    publish(&spare, 1, &topics("z"), 0, &mut local).await;
    site.set(Uplink::Good);
    expect_exactly(&mut backends, &topics("z")).await;
    expect_exactly(&mut local, &[]).await;
}
