//! The bytes and syncs that a home's gateway writes in a day, counted under a paused clock.
//!
//! The home has 60 devices and 300 topics, and publishes five messages a second at random times. One persistent and one
//! clean client subscribe to all of them. As a site, it exports half of its topics to its server's history.
//! A sync that changes metadata is charged for it.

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
    /// The round trip to the server, or `None` if the home is alone.
    round_trip_ms: Option<u64>,
    /// Whether the server has a persistent client beside its history.
    has_archive: bool,
    /// Length of the measurement, which has to include a fold of each journal that is in use.
    messages: u32,
    settings: &'static [(&'static str, &'static str)],
}

/// Size of a commit of ext4's journal: a descriptor, an inode, a bitmap and a commit block.
const METADATA_BYTES: u64 = 4 * 4_096;

const PROMPT: Workload = Workload {
    qos: 1,
    retains: false,
    delay_ms: Some(100),
    round_trip_ms: Some(40),
    has_archive: false,
    messages: 300,
    settings: &[],
};
const RETAINED: Workload = Workload { retains: true, messages: 1_100, ..PROMPT };
const PLAIN: Workload = Workload { qos: 0, messages: 1_800, ..RETAINED };
const DEFERRED: &[(&str, &str)] = &[("state.defer_retained_sync", "true")];

/// Each workload with its budget for a day, in megabytes.
const BUDGETS: &[(Workload, u64)] = &[
    (Workload { round_trip_ms: None, ..PLAIN }, 150),
    (Workload { round_trip_ms: Some(600), has_archive: true, ..PLAIN }, 150),
    (Workload { has_archive: true, ..RETAINED }, 1_200),
    (Workload { round_trip_ms: Some(300), ..RETAINED }, 2_100),
    (Workload { qos: 2, messages: 300, ..RETAINED }, 1_200),
    (Workload { qos: 1, settings: DEFERRED, ..PLAIN }, 150),
    (Workload { round_trip_ms: None, ..PROMPT }, 75),
    (Workload { delay_ms: Some(400), ..PROMPT }, 2_600),
    (Workload { delay_ms: None, ..PROMPT }, 2_600),
];

/// This is a single test, because a process runs only one simulation.
#[test]
fn a_home_stays_within_its_budgets() {
    let exceeded = macula_simulated_os::run(1, async || {
        let mut exceeded = Vec::new();
        for (workload, budget) in BUDGETS {
            let DiskUsage { bytes, syncs, metadata_syncs } = Box::pin(workload.daily_usage()).await;
            let megabytes = (bytes + metadata_syncs * METADATA_BYTES) / MB;
            let line = format!("{megabytes} MB in {syncs} syncs, {workload:?}");
            println!("{line}");
            exceeded.extend((megabytes > *budget).then_some(line));
        }
        exceeded
    });
    assert!(exceeded.is_empty(), "{exceeded:#?}");
}

impl Workload {
    async fn daily_usage(self) -> DiskUsage {
        let warm_up = if self.retains { 2 * TOPICS } else { DEVICES };
        let total = warm_up + self.messages;
        let directory = tempfile::tempdir().expect("a temporary directory");
        let data_dir = directory.path().join("home");
        let disk = Disk::mount(&data_dir).expect("the data directory should be created");
        let mesh = TestMesh::default();
        mesh.network().set_faults(Faults {
            latency: Duration::from_millis(self.round_trip_ms.unwrap_or(0) / 2),
            ..Faults::lan()
        });
        let mut builder = Node::builder().data_dir(data_dir);
        builder = self.settings.iter().fold(builder, |builder, (key, value)| builder.set(key, *value));
        let mut gateways = Vec::new();
        let mut subscribers = Vec::new();
        if self.round_trip_ms.is_some() {
            let server = mesh.gateway(Node::builder().data_dir(directory.path().join("server"))).await;
            if self.has_archive {
                let archive = subscribe(&server, client("archive").persistent(0), "sites/+/house/#").await;
                subscribers.push(receive(archive, total / 2, 0));
            }
            let history = server.node().log("readings").expect("a valid name");
            history.capture("sites.#").await.expect("the capture should start");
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
        DiskUsage {
            bytes: daily(after.bytes - before.bytes),
            syncs: daily(after.syncs - before.syncs),
            metadata_syncs: daily(after.metadata_syncs - before.metadata_syncs),
        }
    }

    async fn publish(self, devices: &mut [Probe], messages: u32) {
        let start = Instant::now();
        for number in 0..messages {
            sleep_until(start + INTERVAL * number + INTERVAL.mul_f64(rand::random())).await;
            let topic = number / 2 % TOPICS;
            let topic = text(&format!("house/{}/sensor{topic}", topic % 2));
            let id = if self.qos == 0 { Vec::new() } else { (number as u16 + 1).to_be_bytes().to_vec() };
            let (celsius, humidity) = rand::random::<(u8, u8)>();
            let json =
                format!(r#"{{"battery":97,"humidity":{humidity},"linkquality":84,"temperature":{celsius}}}"#);
            let payload = format!("{json:PAYLOAD_BYTES$}").into_bytes();
            let flags = self.qos << 1 | u8::from(self.retains && number % 2 == 0);
            let device = &mut devices[(number % DEVICES) as usize];
            device.send(0x30 | flags, &[&topic[..], &id, &payload].concat()).await;
            if self.qos == 2 {
                assert_eq!(device.next().await[0], 0x50);
                device.send(0x62, &id).await;
                assert_eq!(device.next().await[0], 0x70);
            }
        }
        for number in (0..messages).filter(|_| self.qos == 1) {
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
