//! A long outage with power cuts, lost acknowledgements, restored disks and clock steps.
//!
//! `OUTAGE_READINGS`, `OUTAGE_PUBLISHERS` and `OUTAGE_SEED` set the parameters. See docs/internals/testing.md.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use macula_pubsub::Payload;
use macula_stream::{Delivery, DurableSubscription, MemoryDisk, Placement, Recorded};
use macula_testkit::process::status_kib;
use macula_transport::memory::Faults;
use rand::RngExt as _;
use tokio::time::{Instant, interval, sleep, timeout};

use crate::history::{History, Violations};
use crate::mesh::{Mesh, backlog, id, record, subscribe};

const SUBSCRIBER: u16 = 0;
/// The publisher whose disk is restored from backups.
const RESTORED: u16 = 1;
const READING_BYTES: usize = 256;
/// Interval between the readings of all publishers together, which makes 864,000 a day.
const READING_INTERVAL: Duration = Duration::from_millis(100);
/// Number of faults that interrupt the drain.
const DRAIN_FAULTS: usize = 6;
const POWER_CUT_ATTEMPTS: usize = 5;
/// Time without a delivery after which all backlogs count as drained.
const QUIET: Duration = Duration::from_secs(300);
/// Paused time advances only after pending disk operations, so any sleep lets them finish.
const DISK_DELAY: Duration = Duration::from_millis(1);
/// Allowance for bounded buffers, of which the largest holds one segment during recovery.
const MEMORY_GROWTH_MAX_MIB: usize = 32;

struct Scenario {
    mesh: Mesh,
    publishers: u16,
    archive: DurableSubscription,
    history: History,
    /// A copy of the disk of [`RESTORED`].
    backup: MemoryDisk,
    faults: BTreeMap<&'static str, FaultCount>,
    /// Highest memory use that has been sampled.
    memory_peak_mib: usize,
}

#[derive(Default)]
struct FaultCount {
    injected: usize,
    effective: usize,
}

#[tokio::test(start_paused = true)]
async fn readings_survive_a_long_outage() {
    let custom_readings = parameter("OUTAGE_READINGS");
    let readings: usize = custom_readings.unwrap_or(6_000);
    let publishers = parameter("OUTAGE_PUBLISHERS").unwrap_or(3);
    let seed = parameter("OUTAGE_SEED").unwrap_or(1);
    let mut scenario = Scenario::start(publishers, seed).await;
    let began = Instant::now();
    let baseline_mib = scenario.publish_offline(readings).await;
    let offline = began.elapsed();
    let growth_mib = scenario.memory_peak_mib - baseline_mib;
    scenario.drain().await;

    let Scenario { history, faults, memory_peak_mib, .. } = scenario;
    let violations = history.violations();
    println!("{publishers} publishers, seed {seed}, {offline:.0?} offline");
    println!("readings: {} published, {} delivered", history.required.len(), history.delivered.len());
    println!("{violations:?}; target: none");
    println!("memory growth while offline: {growth_mib} MiB; target: at most {MEMORY_GROWTH_MAX_MIB} MiB");
    println!("memory growth including the drain: {} MiB", memory_peak_mib - baseline_mib);
    for (name, count) in &faults {
        println!("{name}: {} of {}", count.effective, count.injected);
    }
    assert_eq!(violations, Violations::default());
    assert!(faults.len() == 6 && faults.values().all(|count| count.effective > 0), "a fault had no effect");
    // At the default size, other tests may share the process.
    assert!(custom_readings.is_none() || growth_mib <= MEMORY_GROWTH_MAX_MIB, "memory grew with the backlog");
}

fn parameter<T: FromStr>(name: &str) -> Option<T> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

impl Scenario {
    async fn start(publishers: u16, seed: u64) -> Self {
        let mut mesh = Mesh::new(seed);
        let archive = subscribe(&mesh.start(SUBSCRIBER), "archive", "#").await;
        for n in 1..=publishers {
            mesh.start(n);
            mesh.connect(n, SUBSCRIBER).await;
        }
        sleep(Duration::from_secs(2)).await;
        Self {
            mesh,
            publishers,
            archive,
            history: History::new(publishers.into()),
            backup: MemoryDisk::default(),
            faults: BTreeMap::new(),
            memory_peak_mib: 0,
        }
    }

    /// Publishes while the subscriber is cut off. Returns the memory in use after a tenth of the readings.
    async fn publish_offline(&mut self, readings: usize) -> usize {
        let publishers: Vec<_> = self.all_publishers().map(id).collect();
        self.mesh.network.partition_sides(&[id(SUBSCRIBER)], &publishers);
        self.mesh.set_alive(SUBSCRIBER, false);
        let mut ticks = interval(READING_INTERVAL);
        let mut baseline_mib = 0;
        let mut backed_up = 0;
        for percent in 1..=100 {
            while self.history.required.len() < readings * percent / 100 {
                ticks.tick().await;
                self.publish_with_faults(readings).await;
            }
            match percent {
                40 | 60 => {
                    self.back_up().await;
                    backed_up = self.history.required.len();
                }
                45 => {
                    self.restore("restored disks that lacked readings").await;
                    // Only the replaced disk held these readings.
                    for reading in backed_up..self.history.required.len() {
                        let has_survived = self.publisher_of(reading) != RESTORED;
                        self.history.required[reading] &= has_survived;
                    }
                }
                _ => {}
            }
            self.sample_memory();
            if percent == 10 {
                baseline_mib = self.memory_peak_mib;
            }
        }
        baseline_mib
    }

    async fn publish_with_faults(&mut self, readings: usize) {
        let power_cuts = 20 + u32::from(self.publishers / 2);
        if self.mesh.rng.random_ratio(power_cuts, readings as u32) {
            return self.publish_and_cut_power().await;
        }
        let n = self.publish().await;
        if self.mesh.rng.random_ratio(20, readings as u32) {
            let age = |mesh: &Mesh| backlog(mesh.node(n), "archive").unwrap().age;
            let before = age(&self.mesh);
            let offset_millis = self.mesh.rng.random_range(-1 << 38..1 << 38);
            self.mesh.clock.offset_millis.store(offset_millis, Relaxed);
            self.count("clock steps that changed a backlog's age", age(&self.mesh) != before);
        }
    }

    /// Ends the outage, and consumes the backlogs while faults interrupt their transfer.
    async fn drain(&mut self) {
        let total = self.history.required.len();
        // Without faults, a large backlog takes about a minute.
        let bandwidth = (total * READING_BYTES / usize::from(self.publishers) / 60).max(16 * 1024);
        self.mesh.network.set_faults(Faults {
            latency: Duration::from_millis(20),
            bandwidth_bytes_per_s: Some(bandwidth as u64),
            ..Faults::default()
        });
        self.mesh.network.heal_all();
        self.mesh.set_alive(SUBSCRIBER, true);
        for round in 1..=DRAIN_FAULTS {
            self.consume(total * round / (DRAIN_FAULTS + 2)).await;
            match round % 3 {
                1 => self.cut_subscriber_power().await,
                2 => self.lose_acknowledgements().await,
                _ => {
                    for _ in self.all_publishers() {
                        self.publish_and_cut_power().await;
                    }
                }
            }
            self.publish_on_all().await;
        }
        self.consume(usize::MAX).await;
        self.restore("restored disks that held delivered readings").await;
        self.publish_on_all().await;
        self.consume(usize::MAX).await;
    }

    /// Consumes at least one new reading, and continues until `total` have been delivered or none arrives.
    async fn consume(&mut self, total: usize) {
        let total = total.max(self.history.delivered.len() + 1);
        while self.history.delivered.len() < total {
            let Ok(delivery) = timeout(QUIET, self.archive.recv()).await else { return };
            let Delivery::Message(message) = delivery.unwrap() else { panic!("nothing was dropped") };
            let reading = usize::from_le_bytes(*message.payload.first_chunk().unwrap());
            self.history.deliver(message.sequence, reading);
            if message.sequence.is_multiple_of(10_000) {
                self.sample_memory();
            }
        }
    }

    /// Records the next reading, which consists of its number and random bytes. Also returns its publisher.
    fn record(&mut self, is_acknowledged: bool) -> (u16, Recorded) {
        let reading = self.history.required.len();
        self.history.required.push(is_acknowledged);
        let mut bytes = reading.to_le_bytes().to_vec();
        bytes.resize_with(READING_BYTES, || self.mesh.rng.random());
        let n = self.publisher_of(reading);
        let recorded = record(self.mesh.node(n), "meter", Payload::new(bytes), is_acknowledged).unwrap();
        (n, recorded.expect("the publisher knows the subscription"))
    }

    /// Publishes the next reading with an acknowledgement, and returns its publisher.
    async fn publish(&mut self) -> u16 {
        let (n, recorded) = self.record(true);
        let placements = recorded.stored(Duration::from_secs(5)).await.unwrap();
        assert!(placements.into_values().min() >= Some(Placement::Outbox));
        n
    }

    async fn publish_on_all(&mut self) {
        for _ in self.all_publishers() {
            self.publish().await;
        }
    }

    /// Restarts the next reading's publisher between writing the reading and syncing it.
    async fn publish_and_cut_power(&mut self) {
        let (n, _) = self.record(false);
        let has_lost_writes = self.power_cycle(n).await;
        self.count("power cuts of a publisher that lost writes", has_lost_writes);
    }

    /// Restarts the subscriber between writing its consumer's acknowledgement and syncing it.
    /// Tries again if the disk lost nothing, because the traffic of many publishers causes frequent syncs.
    async fn cut_subscriber_power(&mut self) {
        for _ in 0..POWER_CUT_ATTEMPTS {
            sleep(DISK_DELAY).await;
            self.consume(0).await;
            let has_lost_writes = self.power_cycle(SUBSCRIBER).await;
            self.count("power cuts of the subscriber that lost writes", has_lost_writes);
            self.archive = subscribe(self.mesh.node(SUBSCRIBER), "archive", "#").await;
            if has_lost_writes {
                return;
            }
        }
    }

    /// Cuts a node's power and starts it again. Returns whether its disk lost data.
    async fn power_cycle(&mut self, n: u16) -> bool {
        sleep(DISK_DELAY).await;
        let written = self.mesh.disks[&n].used_bytes();
        self.mesh.cut_power(n).await;
        let has_lost_writes = self.mesh.disks[&n].used_bytes() < written;
        self.mesh.start(n);
        has_lost_writes
    }

    /// Blocks the subscriber's packets until its connections time out.
    async fn lose_acknowledgements(&mut self) {
        let received = self.mesh.node(SUBSCRIBER).metrics().received.clone();
        let before = received.get();
        for n in self.all_publishers() {
            self.mesh.network.partition_one_way(id(SUBSCRIBER), id(n));
        }
        self.publish_on_all().await;
        sleep(Duration::from_secs(15)).await;
        self.count("one-way cuts that lost acknowledgements", received.get() > before);
        self.mesh.network.heal_all();
    }

    async fn back_up(&mut self) {
        // After a restart everything is synced, so the copy is exact.
        self.power_cycle(RESTORED).await;
        self.backup = self.mesh.disks[&RESTORED].after_power_cut(&mut self.mesh.rng);
    }

    async fn restore(&mut self, fault: &'static str) {
        let queued = |mesh: &Mesh| backlog(mesh.node(RESTORED), "archive").unwrap().messages;
        let before = queued(&self.mesh);
        self.mesh.cut_power(RESTORED).await;
        self.mesh.disks.insert(RESTORED, std::mem::take(&mut self.backup));
        self.mesh.start(RESTORED);
        self.count(fault, queued(&self.mesh) != before);
    }

    fn count(&mut self, fault: &'static str, is_effective: bool) {
        let count = self.faults.entry(fault).or_default();
        count.injected += 1;
        count.effective += usize::from(is_effective);
    }

    /// Samples the resident memory of this process, excluding the contents of the simulated disks.
    fn sample_memory(&mut self) {
        let resident = status_kib(std::process::id(), "VmRSS:").unwrap_or(0) as usize * 1024;
        let disks: usize = self.mesh.disks.values().chain([&self.backup]).map(MemoryDisk::used_bytes).sum();
        self.memory_peak_mib = self.memory_peak_mib.max(resident.saturating_sub(disks) >> 20);
    }

    const fn all_publishers(&self) -> RangeInclusive<u16> {
        1..=self.publishers
    }

    fn publisher_of(&self, reading: usize) -> u16 {
        (reading % usize::from(self.publishers)) as u16 + 1
    }
}
