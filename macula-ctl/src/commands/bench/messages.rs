//! `bench pubsub`: message throughput, loss and latency.

use std::time::{Duration, Instant};

use macula::pubsub::{LagPolicy, Published, SubscribeOptions};
use macula::tasks::TaskSet;
use macula::{Message, Node, Subscription};
use macula_proto::erase::boxed;
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use super::latency::{Latencies, Latency};
use super::{Mesh, Progress, RETRY, SETUP_TIMEOUT, all, count, failed, on_thread, prepared, shares, show};
use crate::cli::bench::Pubsub;
use crate::error::{CliError, Kind};
use crate::output;

/// After publishing ends, a subscriber stops once it has received nothing for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Size of the run id and timestamp at the start of each message. Shorter messages are not counted.
const STAMP_BYTES: usize = 16;
/// Number of messages after which a publisher yields to other tasks.
const YIELD_EVERY: u64 = 64;
/// Capacity of each subscriber's queue.
const QUEUE: std::num::NonZeroUsize = std::num::NonZeroUsize::new(8192).expect("not zero");

/// Results of `bench pubsub`.
#[derive(Debug, Serialize)]
struct Report {
    publishers: u32,
    subscribers: u32,
    message_bytes: u32,
    published: u64,
    /// Number of copies sent to nodes.
    copies: u64,
    /// Number of copies dropped because of a full queue or a missing connection.
    dropped: u64,
    /// Number of copies received by this run's subscribers.
    delivered: u64,
    /// Number of copies that this run's subscribers did not receive. `None` if the publishers or subscribers
    /// are external, since their counts are unknown.
    lost: Option<u64>,
    published_per_second: f64,
    delivered_per_second: f64,
    delivered_bytes_per_second: f64,
    /// Time from `publish` to delivery.
    latency_us: Option<Latency>,
}

/// Run id and time origin for message timestamps.
#[derive(Clone, Copy)]
struct Stamp {
    run: u64,
    began: Instant,
}

/// Counters of one publisher.
#[derive(Default)]
struct Sent {
    published: u64,
    copies: u64,
    dropped: u64,
    took: Duration,
}

/// Counters of one subscriber.
struct Received {
    received: u64,
    latencies: Latencies,
    /// Time between the first and the last message.
    took: Duration,
}

fn check(args: &Pubsub) -> Result<(), CliError> {
    if args.publishers + args.subscribers == 0 {
        return Err(CliError::usage(
            "there are neither publishers nor subscribers",
            "omit --publishers or --subscribers",
        ));
    }
    if args.publishers == 0 && args.topic.is_none() {
        return Err(CliError::usage(
            "`--publishers 0` needs the topic of an external publisher",
            "pass that topic with --topic NAME",
        ));
    }
    Ok(())
}

pub(super) async fn measure(args: &Pubsub, mesh: &mut Mesh) -> Result<(), CliError> {
    check(args)?;
    let stop = mesh.stop.clone();
    let stamp = Stamp { run: std::process::id().into(), began: Instant::now() };
    let topic = args.topic.clone().unwrap_or_else(|| format!("bench.run-{}", stamp.run));
    let total = args.messages.get();
    let copies = total * u64::from(args.subscribers.max(1));
    let progress = Progress::new(if args.publishers == 0 { total } else { copies }, &stop);
    // The end of external publishers cannot be detected, so wait for the stop signal.
    let published_all = if args.publishers == 0 { stop.clone() } else { CancellationToken::new() };

    let (subscriptions, publishers) = prepared(&stop, prepare(args, mesh, &topic)).await?;
    let mut receiving = TaskSet::default();
    for messages in subscriptions {
        let progress = progress.clone();
        let done = published_all.clone();
        let alone = (args.publishers == 0).then_some(total);
        receiving.spawn(boxed(on_thread(move || receive(messages, stamp, progress, done, alone))));
    }
    let mut sending = TaskSet::default();
    for (node, messages) in publishers.into_iter().zip(shares(total, args.publishers.max(1))) {
        let size = args.size as usize;
        let rate = args.rate.map(u32::from);
        let subscribers = args.subscribers.into();
        let wait = args.wait;
        let together = args.together.into();
        let plan = Plan { topic: topic.clone(), messages, size, wait, rate, together, stamp, subscribers };
        let progress = progress.clone();
        sending.spawn(boxed(on_thread(move || publish(node, plan, progress))));
    }
    let work = async {
        let sent = all(&mut sending).await?;
        if args.publishers > 0 {
            published_all.cancel();
        }
        Ok::<_, CliError>((sent, all(&mut receiving).await?))
    };
    let (sent, received) = progress.during(work).await?;
    let report = Report::of(args, &sent, &received);
    show(&stop, &report, || report.table())
}

/// Starts the subscribers and publishers, and waits until each publisher reaches all subscribers.
async fn prepare(
    args: &Pubsub,
    mesh: &mut Mesh,
    topic: &str,
) -> Result<(Vec<Subscription>, Vec<Node>), CliError> {
    let mut subscriptions = Vec::new();
    for _ in 0..args.subscribers {
        let node = mesh.node().await?;
        subscriptions.push(subscribe(&node, args, topic).await?);
    }
    let mut publishers = Vec::new();
    for _ in 0..args.publishers {
        let node = mesh.node().await?;
        find(&node, topic, args.subscribers as usize).await?;
        publishers.push(node);
    }
    Ok((subscriptions, publishers))
}

async fn subscribe(node: &Node, args: &Pubsub, topic: &str) -> Result<Subscription, CliError> {
    let lag = if args.wait.is_zero() { LagPolicy::DropOldest } else { LagPolicy::Wait };
    let options = SubscribeOptions { lag, queue_messages: QUEUE, ..SubscribeOptions::default() };
    node.subscribe_in(node.realm(), topic, options).await.map_err(failed)
}

/// Waits until a publisher on `node` reaches at least `subscribers` nodes.
async fn find(node: &Node, topic: &str, subscribers: usize) -> Result<(), CliError> {
    // An invalid topic fails immediately instead of being retried.
    let publisher = node.publisher(topic).map_err(failed)?;
    if subscribers == 0 {
        return Ok(());
    }
    let until = Instant::now() + SETUP_TIMEOUT;
    // The empty probe message has no stamp, so subscribers do not count it.
    while publisher.publish("").await.map_or(true, |published| published.peers < subscribers) {
        if Instant::now() >= until {
            let subscribers = output::count(subscribers, "subscriber");
            return Err(CliError::new(
                Kind::NotFound,
                format!("a publisher did not find {subscribers} of `{topic}`"),
            ));
        }
        tokio::time::sleep(RETRY).await;
    }
    Ok(())
}

/// Workload of one publisher.
struct Plan {
    topic: String,
    messages: u64,
    size: usize,
    wait: Duration,
    /// Messages per second.
    rate: Option<u32>,
    /// Batch size.
    together: u64,
    stamp: Stamp,
    /// Number of subscribers in this run. If zero, progress counts published messages instead of deliveries.
    subscribers: u64,
}

async fn publish(node: Node, plan: Plan, progress: Progress) -> Result<Sent, CliError> {
    let mut sent = Sent::default();
    let began = Instant::now();
    let published = progress.work(publish_all(&node, &plan, &progress, &mut sent)).await;
    sent.took = began.elapsed();
    published.unwrap_or(Ok(())).map(|()| sent)
}

async fn publish_all(node: &Node, plan: &Plan, progress: &Progress, sent: &mut Sent) -> Result<(), CliError> {
    let publisher = node.publisher(&plan.topic).map_err(failed)?.wait(plan.wait);
    let began = Instant::now();
    let mut since_turn = 0;
    while sent.published < plan.messages {
        if let Some(rate) = plan.rate {
            let due = Duration::from_secs_f64(sent.published as f64 / f64::from(rate));
            tokio::time::sleep_until((began + due).into()).await;
        } else if since_turn >= YIELD_EVERY {
            since_turn = 0;
            tokio::task::yield_now().await;
        }
        let messages = plan.together.min(plan.messages - sent.published);
        let payload = || plan.stamp.payload(plan.size);
        let published = match messages {
            1 => publisher.publish(payload()).await,
            _ => publisher.publish_many((0..messages).map(|_| payload())).await,
        };
        sent.add(messages, &published.map_err(failed)?, plan.subscribers);
        since_turn += messages;
        if plan.subscribers == 0 {
            progress.add(messages);
        }
    }
    Ok(())
}

impl Sent {
    fn add(&mut self, messages: u64, published: &Published, subscribers: u64) {
        let lost = (published.dropped + published.failed) as u64;
        let reached = (published.peers + published.local) as u64;
        self.published += messages;
        self.dropped += lost;
        self.copies += match subscribers {
            // For external subscribers, only the nodes that received the whole batch are known.
            0 => messages * reached,
            subscribers if messages > 1 => (messages * subscribers).saturating_sub(lost),
            _ => reached,
        };
    }
}

/// Receives until `until` messages have arrived, or until publishing has ended and the subscription is idle.
async fn receive(
    mut messages: Subscription,
    stamp: Stamp,
    progress: Progress,
    published_all: CancellationToken,
    until: Option<u64>,
) -> Result<Received, CliError> {
    let mut latencies = Latencies::new();
    let mut span: Option<(Instant, Instant)> = None;
    let mut received = 0;
    while until.is_none_or(|until| received < until) {
        let next = tokio::select! {
            biased;
            message = messages.recv() => message,
            () = quiet(&published_all) => None,
        };
        let Some(message) = next else { break };
        let Some(at) = stamp.of(&message) else { continue };
        let now = Instant::now();
        span = Some((span.map_or(now, |(first, _)| first), now));
        received += 1;
        // Timestamps from another process have a different origin and give no latency.
        if let Some(at) = at {
            latencies.record(now.saturating_duration_since(at));
        }
        progress.add(1);
    }
    Ok(Received { latencies, received, took: span.map_or(Duration::ZERO, |(first, last)| last - first) })
}

async fn quiet(published_all: &CancellationToken) {
    published_all.cancelled().await;
    tokio::time::sleep(IDLE_TIMEOUT).await;
}

impl Stamp {
    /// Builds a payload that starts with the run id and the current time.
    fn payload(self, size: usize) -> Vec<u8> {
        let mut payload = vec![0; size.max(STAMP_BYTES)];
        payload[..8].copy_from_slice(&self.run.to_be_bytes());
        let nanos = u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX);
        payload[8..STAMP_BYTES].copy_from_slice(&nanos.to_be_bytes());
        payload
    }

    /// Returns `None` for a message without a stamp, and otherwise its publication time if this run sent it.
    fn of(self, message: &Message) -> Option<Option<Instant>> {
        let run = message.payload.first_chunk::<8>()?;
        let nanos = message.payload.get(8..)?.first_chunk::<8>()?;
        let mine = u64::from_be_bytes(*run) == self.run;
        Some(mine.then(|| self.began + Duration::from_nanos(u64::from_be_bytes(*nanos))))
    }
}

impl Report {
    fn of(args: &Pubsub, sent: &[Sent], received: &[Received]) -> Self {
        let mut latencies = Latencies::new();
        received.iter().for_each(|one| latencies.add(&one.latencies));
        let sum = |of: fn(&Sent) -> u64| sent.iter().map(of).sum::<u64>();
        let delivered: u64 = received.iter().map(|one| one.received).sum();
        let rate =
            |count: u64, took: Duration| if took.is_zero() { 0.0 } else { count as f64 / took.as_secs_f64() };
        let delivered_per_second = received.iter().map(|one| rate(one.received, one.took)).sum();
        let is_known = args.publishers > 0 && args.subscribers > 0;
        let expected = sum(|one| one.published) * u64::from(args.subscribers);
        Self {
            publishers: args.publishers,
            subscribers: args.subscribers,
            message_bytes: args.size,
            published: sum(|one| one.published),
            copies: sum(|one| one.copies),
            dropped: sum(|one| one.dropped),
            delivered,
            lost: is_known.then(|| expected.saturating_sub(delivered)),
            published_per_second: sent.iter().map(|one| rate(one.published, one.took)).sum(),
            delivered_per_second,
            delivered_bytes_per_second: delivered_per_second * f64::from(args.size),
            latency_us: latencies.summary(),
        }
    }

    fn table(&self) -> String {
        let mut facts = Vec::new();
        if self.publishers > 0 {
            let published = format!(
                "{} of {} by {}, {}/s",
                output::count(self.published, "message"),
                output::count(self.message_bytes, "byte"),
                output::count(self.publishers, "publisher"),
                count(self.published_per_second)
            );
            facts.push(("published", published));
            let copies = output::count(self.copies + self.dropped, "copy");
            facts.push(("dropped", format!("{} of {copies}, at the publishers", self.dropped)));
        }
        if self.subscribers > 0 {
            let delivered = format!(
                "{} to {}, {}/s, {}B/s",
                output::count(self.delivered, "copy"),
                output::count(self.subscribers, "subscriber"),
                count(self.delivered_per_second),
                count(self.delivered_bytes_per_second)
            );
            facts.push(("delivered", delivered));
        }
        facts.push(match self.lost {
            Some(lost) => ("lost", output::count(lost, "copy")),
            None if self.subscribers == 0 => ("lost", "unknown: the subscribers are external".into()),
            None => ("lost", "unknown: the publishers are external".into()),
        });
        if let Some(latency) = &self.latency_us {
            facts.push(("latency", latency.line()));
        }
        output::facts(&facts)
    }
}
