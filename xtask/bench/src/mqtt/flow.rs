//! Throughput and latency from publishers to their subscribers.

use std::cell::Cell;
use std::convert::Infallible;
use std::io;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use hdrhistogram::Histogram;
use tokio::io::AsyncWriteExt as _;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::broker::Broker;
use super::client::{Client, Packet, Reader, Template, acknowledge};
use super::table::Figure;
use crate::usage;

/// Maximum number of messages in flight, small enough that no broker drops any.
pub(super) const WINDOW: u64 = 256;

const PAYLOAD: [u8; 64] = [7; 64];

/// Time to wait for outstanding messages before they count as lost.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Parameters of a throughput or latency case.
#[derive(Clone, Copy)]
pub(super) struct Flow {
    pub(super) qos: u8,
    /// Number of connections that take turns to publish.
    pub(super) publishers: usize,
    pub(super) subscribers: usize,
    /// Number of messages in flight. A window of 1 measures latency instead of throughput.
    pub(super) window: u64,
    /// Whether subscribers use persistent sessions.
    pub(super) persistent: bool,
    /// Whether each message has a topic of its own.
    pub(super) has_new_topics: bool,
    pub(super) span: Duration,
}

/// Delivery progress, shared by the publishers and the subscribers.
struct Progress {
    sent: Cell<u64>,
    /// Delivery count of each message in flight, indexed by its number modulo the window.
    copies: Vec<Cell<usize>>,
    /// Number of messages that reached all subscribers. `completed` is the time of the latest.
    complete: Cell<u64>,
    completed: Cell<Instant>,
    acknowledged: Cell<u64>,
    /// Notified when `complete` or `acknowledged` increases.
    grown: Notify,
}

impl Flow {
    pub(super) fn name(&self) -> String {
        let Self { qos, publishers, subscribers, window, persistent, .. } = self;
        let alone = if *window == 1 { ", one at a time" } else { "" };
        let session = if *persistent { ", persistent session" } else { "" };
        let topics = if self.has_new_topics { ", new topics" } else { "" };
        format!("QoS {qos}, {publishers} to {subscribers}{alone}{session}{topics}")
    }

    pub(super) async fn measure(&self, broker: &Broker) -> io::Result<Vec<Figure>> {
        // Use unique client ids, because sessions from earlier runs persist.
        let run = rand::random::<u64>();
        let topic = format!("bench/{}", rand::random::<u32>());
        let filter = if self.has_new_topics { format!("{topic}/#") } else { topic.clone() };
        let mut readers = Vec::new();
        for at in 0..self.subscribers {
            let id = format!("sub-{run}-{at}");
            let mut client = Client::connect(broker.subscribers_at(), &id, self.persistent).await?;
            client.subscribe(&filter, self.qos).await?;
            readers.push(client);
        }
        let progress = Progress::new(self.window);
        let mut writers = Vec::new();
        let mut pubacks = Vec::new();
        for at in 0..self.publishers {
            let client = Client::connect(broker.publishers_at(), &format!("pub-{run}-{at}"), false).await?;
            writers.push(client.writer);
            pubacks.push(count_pubacks(client.reader, &progress));
        }
        let started = Instant::now();
        let cpu = usage::cpu();
        let brokers_cpu = broker.cpu();
        let subscribe = try_join_all(readers.into_iter().map(|client| self.receive(client, &progress)));
        let latency_max = TIMEOUT.as_nanos() as u64;
        let mut latency = Histogram::new_with_bounds(1, latency_max, 3).expect("the bounds are constant");
        tokio::select! {
            published = self.publish(writers, &topic, &progress, &mut latency) => published?,
            Err(ended) = subscribe => return Err(ended),
            Err(ended) = try_join_all(pubacks) => return Err(ended),
        }
        let took = started.elapsed().as_secs_f64();
        let cpu = usage::cpu().saturating_sub(cpu);
        let brokers_cpu = broker.cpu().saturating_sub(brokers_cpu);
        if self.window == 1 {
            let micros = |quantile| latency.value_at_quantile(quantile) as f64 / 1e3;
            return Ok(vec![
                Figure { what: "µs to the last subscriber (median)", value: micros(0.5) },
                Figure { what: "µs to the last subscriber (99th percentile)", value: micros(0.99) },
            ]);
        }
        let delivered = (progress.complete.get() * self.subscribers as u64) as f64;
        Ok(vec![
            Figure { what: "deliveries a second", value: delivered / took },
            Figure {
                what: "µs of CPU time per delivery",
                value: brokers_cpu.as_secs_f64() * 1e6 / delivered,
            },
            Figure { what: "cores used by the clients", value: cpu.as_secs_f64() / took },
        ])
    }

    /// Keeps the window full until the time is up, then waits for the outstanding messages.
    async fn publish(
        &self,
        mut writers: Vec<OwnedWriteHalf>,
        topic: &str,
        progress: &Progress,
        latency: &mut Histogram<u64>,
    ) -> io::Result<()> {
        let started = Instant::now();
        let mut template = Template::new(topic, self.qos, false, &PAYLOAD);
        let mut packets = vec![Vec::new(); writers.len()];
        while started.elapsed() < self.span {
            for _ in 0..progress.room(self.qos) {
                let number = progress.send();
                if self.has_new_topics {
                    template = Template::new(&format!("{topic}/{number}"), self.qos, false, &PAYLOAD);
                }
                template.put(number, &mut packets[number as usize % writers.len()]);
            }
            let sent = Instant::now();
            for (writer, packets) in writers.iter_mut().zip(&mut packets) {
                writer.write_all(packets).await?;
                packets.clear();
            }
            // Wait for half the window to be free, to avoid a wakeup per message.
            let next = progress.until(|| progress.room(self.qos) >= self.window.div_ceil(2));
            timeout(TIMEOUT, next).await.map_err(|_| progress.lost())?;
            let took = progress.completed.get().saturating_duration_since(sent);
            latency.saturating_record(took.as_nanos() as u64);
        }
        let all = progress.until(|| progress.room(self.qos) == self.window);
        timeout(TIMEOUT, all).await.map_err(|_| progress.lost())
    }

    async fn receive(&self, client: Client, progress: &Progress) -> io::Result<Infallible> {
        let Client { mut reader, mut writer } = client;
        let mut count = 0;
        let mut answers = Vec::new();
        loop {
            let take = |packet: Packet<'_>| {
                if let Packet::Message(id) = packet {
                    progress.arrived(count, self.subscribers);
                    count += 1;
                    id.into_iter().for_each(|id| acknowledge(id, &mut answers));
                }
            };
            reader.read(take).await?;
            if !answers.is_empty() {
                writer.write_all(&answers).await?;
                answers.clear();
            }
        }
    }
}

/// Counts PUBACKs until the connection fails.
async fn count_pubacks(mut reader: Reader, progress: &Progress) -> io::Result<Infallible> {
    loop {
        let mut count = 0;
        reader.read(|packet| count += u64::from(packet == Packet::Puback)).await?;
        progress.acknowledged.set(progress.acknowledged.get() + count);
        progress.grown.notify_one();
    }
}

impl Progress {
    fn new(window: u64) -> Self {
        Self {
            sent: Cell::new(0),
            copies: (0..window).map(|_| Cell::new(0)).collect(),
            complete: Cell::new(0),
            completed: Cell::new(Instant::now()),
            acknowledged: Cell::new(0),
            grown: Notify::new(),
        }
    }

    /// Allocates the next message number.
    fn send(&self) -> u64 {
        self.sent.replace(self.sent.get() + 1)
    }

    /// Records that one subscriber received message `number`.
    fn arrived(&self, number: u64, subscribers: usize) {
        let copies = &self.copies[(number % self.copies.len() as u64) as usize];
        copies.set(copies.get() + 1);
        if copies.get() == subscribers {
            copies.set(0);
            self.complete.set(self.complete.get() + 1);
            self.completed.set(Instant::now());
            self.grown.notify_one();
        }
    }

    /// Returns the free space in the window.
    fn room(&self, qos: u8) -> u64 {
        let done =
            if qos == 0 { self.complete.get() } else { self.complete.get().min(self.acknowledged.get()) };
        self.copies.len() as u64 - (self.sent.get() - done)
    }

    async fn until(&self, condition: impl Fn() -> bool) {
        while !condition() {
            self.grown.notified().await;
        }
    }

    fn lost(&self) -> io::Error {
        let sent = self.sent.get();
        let complete = self.complete.get();
        let acknowledged = self.acknowledged.get();
        io::Error::other(format!(
            "of {sent} messages, {complete} reached all subscribers and {acknowledged} were acknowledged"
        ))
    }
}
