//! The bytes and syncs that a home's gateway writes in a day, counted under a paused clock.
//!
//! The home has 60 devices and 300 topics, and publishes five messages a second at random times. One persistent and one
//! clean client subscribe to all of them. As a site, it exports half of its topics to a persistent client at its server.

use std::collections::VecDeque;
use std::time::Duration;

use macula::Node;
use macula_gateway::testing::probe::{Connect, Probe, text};
use macula_gateway::testing::{TestGateway, TestMesh};
use macula_simulated_os::{Disk, DiskUsage};
use macula_transport::memory::Faults;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

const DEVICES: u32 = 60;
const TOPICS: u32 = 300;
const PAYLOAD_BYTES: usize = 100;
const INTERVAL: Duration = Duration::from_millis(200);
const DAILY_MESSAGES: u64 = 5 * 86_400;

const MB: u64 = 1_000_000;

#[derive(Clone, Copy, Debug)]
struct Workload {
    qos: u8,
    /// Whether every second message is retained.
    retains: bool,
    /// The time after which the persistent client acknowledges a message, or `None` if it is offline.
    delay_ms: Option<u64>,
    /// Length of the measurement, which has to include a fold of each journal that is in use.
    messages: u32,
    settings: &'static [(&'static str, &'static str)],
}

const PROMPT: Workload =
    Workload { qos: 1, retains: false, delay_ms: Some(100), messages: 600, settings: &[] };
const RETAINED: Workload = Workload { retains: true, messages: 3_000, ..PROMPT };

/// Each workload with its budget for a day.
const BUDGETS: &[(Workload, DiskUsage)] = &[
    (Workload { qos: 0, ..RETAINED }, DiskUsage { bytes: 150 * MB, syncs: 10_000 }),
    (Workload { messages: 1_200, ..RETAINED }, DiskUsage { bytes: 1_200 * MB, syncs: 230_000 }),
    (
        Workload { settings: &[("state.defer_retained_sync", "true")], ..RETAINED },
        DiskUsage { bytes: 150 * MB, syncs: 20_000 },
    ),
    (PROMPT, DiskUsage { bytes: 75 * MB, syncs: 10_000 }),
    (Workload { delay_ms: Some(400), ..PROMPT }, DiskUsage { bytes: 6_000 * DAILY_MESSAGES, syncs: 450_000 }),
    (Workload { delay_ms: None, ..PROMPT }, DiskUsage { bytes: 6_000 * DAILY_MESSAGES, syncs: 450_000 }),
];

/// This is a single test, because a process runs only one simulation.
#[test]
fn a_home_stays_within_its_budgets() {
    let exceeded = macula_simulated_os::run(1, async || {
        let mut exceeded = Vec::new();
        for (workload, budget) in BUDGETS {
            for is_site in [false, true] {
                let DiskUsage { bytes, syncs } = Box::pin(workload.daily_usage(is_site)).await;
                let line = format!("{} MB in {syncs} syncs, site: {is_site}, {workload:?}", bytes / MB);
                println!("{line}");
                exceeded.extend((bytes > budget.bytes || syncs > budget.syncs).then_some(line));
            }
        }
        exceeded
    });
    assert!(exceeded.is_empty(), "{exceeded:#?}");
}

impl Workload {
    async fn daily_usage(self, is_site: bool) -> DiskUsage {
        let warm_up = if self.retains { 2 * TOPICS } else { DEVICES };
        let total = warm_up + self.messages;
        let directory = tempfile::tempdir().expect("a temporary directory");
        let data_dir = directory.path().join("home");
        let disk = Disk::mount(&data_dir).expect("the data directory should be created");
        let mesh = TestMesh::default();
        mesh.network().set_faults(Faults { latency: Duration::from_millis(20), ..Faults::lan() });
        let mut builder = Node::builder().data_dir(data_dir);
        builder = self.settings.iter().fold(builder, |builder, (key, value)| builder.set(key, *value));
        let mut gateways = Vec::new();
        let mut subscribers = Vec::new();
        if is_site {
            let server = mesh.gateway(Node::builder().data_dir(directory.path().join("server"))).await;
            let archive = subscribe(&server, client("archive").persistent(0), "sites/+/house/#").await;
            subscribers.push(receive(archive, total / 2, 0));
            gateways.push(server);
            builder = builder
                .set("scope.enabled", "true")
                .set("scope.name", "van")
                .set("scope.export", "house/0/#");
        }
        let home = mesh.gateway(builder).await;
        // tidy: allow(sleep): the simulation pauses time
        sleep(Duration::from_secs(10)).await;
        subscribers.push(receive(subscribe(&home, client("dashboard"), "house/#").await, total, 0));
        let automation = subscribe(&home, client("automation").persistent(0), "house/#").await;
        subscribers.extend(self.delay_ms.map(|delay_ms| receive(automation, total, delay_ms)));
        let mut devices = Vec::new();
        for number in 0..DEVICES {
            devices.push(client(&format!("device{number}")).to(&home).await);
        }

        self.publish(&mut devices, warm_up).await;
        let before = disk.usage();
        self.publish(&mut devices, self.messages).await;
        let after = disk.usage();

        if self.delay_ms.is_none() {
            subscribers.push(receive(client("automation").persistent(0).to(&home).await, total, 0));
        }
        for subscriber in subscribers {
            let finished = timeout(Duration::from_secs(60), subscriber).await;
            assert!(matches!(finished, Ok(Ok(()))), "a subscriber has missed messages: {self:?}");
        }
        for gateway in [home].into_iter().chain(gateways) {
            gateway.node().shutdown().await;
        }
        let daily = |count: u64| count * DAILY_MESSAGES / u64::from(self.messages);
        DiskUsage { bytes: daily(after.bytes - before.bytes), syncs: daily(after.syncs - before.syncs) }
    }

    async fn publish(self, devices: &mut [Probe], messages: u32) {
        let start = Instant::now();
        for number in 0..messages {
            sleep_until(start + INTERVAL * number + INTERVAL.mul_f64(rand::random())).await;
            let topic = number / 2 % TOPICS;
            let topic = text(&format!("house/{}/sensor{topic}", topic % 2));
            let id = if self.qos == 0 { Vec::new() } else { (number as u16 + 1).to_be_bytes().to_vec() };
            let payload = format!("{:0PAYLOAD_BYTES$}", rand::random::<u64>()).into_bytes();
            let flags = self.qos << 1 | u8::from(self.retains && number % 2 == 0);
            devices[(number % DEVICES) as usize].send(0x30 | flags, &[topic, id, payload].concat()).await;
        }
        for number in (0..messages).filter(|_| self.qos > 0) {
            assert_eq!(devices[(number % DEVICES) as usize].next().await[0], 0x40);
        }
    }
}

fn client(id: &str) -> Connect<'_> {
    Connect { level: 4, keep_alive_secs: 0, ..Connect::new(id) }
}

async fn subscribe(gateway: &TestGateway, connect: Connect<'_>, filter: &str) -> Probe {
    let mut client = connect.to(gateway).await;
    assert_eq!(client.try_subscribe(filter).await, 1);
    client
}

/// Receives a number of messages, and acknowledges each after a delay.
fn receive(mut client: Probe, mut messages: u32, delay_ms: u64) -> JoinHandle<()> {
    tokio::spawn(async move {
        let mut unacknowledged: VecDeque<(Instant, Vec<u8>)> = VecDeque::new();
        while messages > 0 || !unacknowledged.is_empty() {
            if let Some((due, id)) = unacknowledged.front()
                && timeout_at(*due, client.readable()).await.is_err()
            {
                client.send(0x40, id).await;
                unacknowledged.pop_front();
                continue;
            }
            let packet = client.next().await;
            messages -= 1;
            if packet[0] & 0b110 != 0 {
                let id = packet[packet.len() - PAYLOAD_BYTES - 2..][..2].to_vec();
                unacknowledged.push_back((Instant::now() + Duration::from_millis(delay_ms), id));
            }
        }
    })
}
