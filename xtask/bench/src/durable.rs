//! Benchmarks of durable delivery: acknowledged throughput, and the cost to messages that are not durable.
//!
//! This process publishes, and a child process subscribes. Each runs its node on one thread.

pub(crate) mod nats;

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::{Args, ValueEnum};
use futures_util::future::try_join_all;
use macula::pubsub::{LagPolicy, Publisher, SubscribeOptions};
use macula::{Node, NodeBuilder, Publish};
use tokio::time::sleep;

use crate::child::Child;
use crate::report::median;
use crate::role::{Parent, discover_subscribers, print_line, text};

const TOPIC: &str = "bench.readings";
const PAYLOAD: &[u8] = &[b'x'; 256];
const TIMEOUT: Duration = Duration::from_secs(10);

const IN_FLIGHT: usize = 64;
const ACKNOWLEDGED_RUNS: usize = 5;
const RUN_TIME: Duration = Duration::from_secs(3);

/// Number of pairs of rounds, with and without a durable subscription. Many short rounds cancel out more noise
/// than a few long ones.
const PAIRS: usize = 400;
const ROUND_MESSAGES: usize = 50_000;
/// Pause before a round, in which the subscriber catches up.
const ROUND_PAUSE: Duration = Duration::from_millis(20);

/// Capacity of the live subscription's queue.
const QUEUE: NonZeroUsize = NonZeroUsize::new(8192).expect("not zero");

#[derive(Args)]
pub(crate) struct Options {
    /// Run only this part
    #[arg(long, value_enum)]
    only: Option<Part>,
    /// Directory on the disk to measure
    #[arg(long, value_name = "DIR", default_value = "target/bench")]
    dir: PathBuf,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Acknowledged messages per second, compared with NATS JetStream if `nats-server` is installed
    Acknowledged,
    /// Slowdown of messages that match no durable subscription
    Unmatched,
}

/// Arguments of the subscribing process.
#[derive(Args)]
pub(crate) struct SubscriberArgs {
    /// Subscribe durably, with this data directory
    #[arg(long)]
    dir: Option<PathBuf>,
}

/// Runs the selected parts and prints the results.
pub(crate) async fn run(options: &Options) -> Result<(), String> {
    std::fs::create_dir_all(&options.dir).map_err(text)?;
    if options.only != Some(Part::Unmatched) {
        compare_acknowledged(&options.dir).await?;
    }
    if options.only != Some(Part::Acknowledged) {
        compare_unmatched(&options.dir).await?;
    }
    Ok(())
}

/// Subscribes to the topic, prints the node's address, and runs until the parent exits.
pub(crate) async fn subscribe(arguments: SubscriberArgs) -> Result<(), String> {
    let node = match arguments.dir {
        Some(dir) => {
            let node = builder().data_dir(dir).start().await.map_err(text)?;
            create_durable(&node, TOPIC).await?;
            node
        }
        None => {
            let node = builder().start().await.map_err(text)?;
            let options = SubscribeOptions {
                lag: LagPolicy::Wait,
                queue_messages: QUEUE,
                ..SubscribeOptions::default()
            };
            let mut subscription = node.subscribe_in(node.realm(), TOPIC, options).await.map_err(text)?;
            tokio::spawn(async move {
                let mut messages = Vec::new();
                while subscription.recv_many(&mut messages, QUEUE.get()).await > 0 {
                    messages.clear();
                }
            });
            node
        }
    };
    print_line(&node.listen_addrs()[0].to_string());
    Parent::new().go().await
}

async fn compare_acknowledged(dir: &Path) -> Result<(), String> {
    let mut rates = Vec::new();
    let mut baselines = Vec::new();
    let version = nats::version();
    for _ in 0..ACKNOWLEDGED_RUNS {
        let folder = tempfile::tempdir_in(dir).map_err(text)?;
        rates.push(acknowledged_rate(folder.path()).await?);
        if version.is_some() {
            baselines.push(nats::acknowledged_rate(folder.path())?);
        }
    }
    let rate = median(rates);
    println!("acknowledged durable messages, {IN_FLIGHT} in flight: {rate:.0} per second");
    match version {
        Some(version) => {
            let baseline = median(baselines);
            println!("{version}, syncing every message: {baseline:.0} per second");
            println!("ratio: {:.1}", rate / baseline);
        }
        None => println!("install `nats-server` 2.10 or later to compare with NATS JetStream"),
    }
    Ok(())
}

/// Returns the number of messages per second that are acknowledged as being on the subscriber's disk.
async fn acknowledged_rate(dir: &Path) -> Result<f64, String> {
    let subscriber_dir = dir.join("subscriber").display().to_string();
    let mut subscriber = Child::start(&["durable-subscriber".into(), "--dir".into(), subscriber_dir])?;
    let node = start_publisher(dir, &mut subscriber).await?;
    let started = Instant::now();
    let counts = try_join_all((0..IN_FLIGHT).map(|_| publish_until(&node, started + RUN_TIME))).await?;
    let rate = counts.iter().sum::<usize>() as f64 / started.elapsed().as_secs_f64();
    node.shutdown().await;
    Ok(rate)
}

async fn publish_until(node: &Node, end: Instant) -> Result<usize, String> {
    let mut stored = 0;
    while Instant::now() < end {
        let message = Publish::new(TOPIC, Bytes::from_static(PAYLOAD)).map_err(text)?;
        stored += node.publish_acknowledged(message, TIMEOUT).await.map_err(text)?.taken.len();
    }
    Ok(stored)
}

async fn compare_unmatched(dir: &Path) -> Result<(), String> {
    let folder = tempfile::tempdir_in(dir).map_err(text)?;
    let mut subscriber = Child::start(&["durable-subscriber".into()])?;
    let node = start_publisher(folder.path(), &mut subscriber).await?;
    let publisher = node.publisher(TOPIC).map_err(text)?.wait(TIMEOUT);
    let mut slowdowns = Vec::new();
    for pair in 0..PAIRS {
        // Alternate the order, so that a trend in the machine's speed favours neither round.
        let earlier = if pair.is_multiple_of(2) { Some(time_round(&publisher).await?) } else { None };
        create_durable(&node, "bench.other.#").await?;
        let with = time_round(&publisher).await?;
        node.operator().delete_durable(node.realm(), "archive").await.map_err(text)?;
        let without = match earlier {
            Some(time) => time,
            None => time_round(&publisher).await?,
        };
        slowdowns.push(100.0 * (with.div_duration_f64(without) - 1.0));
    }
    node.shutdown().await;
    let slowdown = median(slowdowns.iter().copied());
    slowdowns.sort_by(f64::total_cmp);
    // The median's rank has a standard deviation of half the square root of the sample size.
    let low = slowdowns[PAIRS / 2 - PAIRS.isqrt()];
    let high = slowdowns[PAIRS / 2 + PAIRS.isqrt()];
    println!(
        "slowdown by a durable subscription that does not match: {slowdown:.1} % \
         (95 % confidence: {low:.1} to {high:.1} %)"
    );
    Ok(())
}

async fn time_round(publisher: &Publisher) -> Result<Duration, String> {
    sleep(ROUND_PAUSE).await;
    let started = Instant::now();
    for _ in 0..ROUND_MESSAGES {
        publisher.publish(Bytes::from_static(PAYLOAD)).await.map_err(text)?;
    }
    Ok(started.elapsed())
}

fn builder() -> NodeBuilder {
    Node::builder().listen("127.0.0.1:0").on_this_runtime()
}

async fn start_publisher(dir: &Path, subscriber: &mut Child) -> Result<Node, String> {
    let seed = subscriber.line()?;
    let node = builder().data_dir(dir.join("publisher")).seed(&seed).start().await.map_err(text)?;
    discover_subscribers(&node, TOPIC, 1).await?;
    Ok(node)
}

/// Creates the durable subscription `archive`, without a consumer.
async fn create_durable(node: &Node, pattern: &str) -> Result<(), String> {
    let options = SubscribeOptions::default().durable("archive").map_err(text)?;
    node.subscribe_durable(node.realm(), pattern, options).await.map(drop).map_err(text)
}
