//! The minimum load that a node must sustain: messages and calls from many peers at a fixed rate, with packet
//! loss.
//!
//! ```text
//!   peers, ten nodes per process ──► lossy relays ──► hub node
//!     publish and call at a fixed rate                subscribes and serves
//! ```

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use macula::pubsub::{LagPolicy, SubscribeOptions};
use macula::rpc::RegisterOptions;
use macula::{Call, Node, Reply};
use macula_testkit::network::{Conditions, Network};
use macula_testkit::reserve_addr;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use crate::child::Child;
use crate::protocol::{SinkReport, SourceReport};
use crate::role::{Parent, Stopwatch, Tally, print_line, report, text};

const TOPIC: &str = "floor.messages";
const PROCEDURE: &str = "floor.echo";
const NODES_PER_PROCESS: usize = 10;
const PAYLOAD_BYTES: usize = 256;
/// Time for a peer to discover the hub.
const TIMEOUT: Duration = Duration::from_secs(60);
const WAIT: Duration = Duration::from_secs(5);
/// Interval at which a peer sends the messages and calls that are due.
const TICK: Duration = Duration::from_millis(10);
/// Grace period for retransmissions after the peers have finished.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

/// Publishes to and calls one node from many peers at a fixed rate with packet loss, and prints the delivery
/// counts.
#[derive(Args)]
pub(crate) struct Floor {
    /// Number of nodes that publish and call
    #[arg(long, value_name = "N", default_value_t = 50)]
    peers: usize,
    /// Percentage of packets lost in each direction
    #[arg(long, value_name = "PERCENT", default_value_t = 5.0)]
    loss: f64,
    /// Total messages per second across all peers
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    messages: u64,
    /// Total calls per second across all peers
    #[arg(long, value_name = "N", default_value_t = 5_000)]
    calls: u64,
    /// Duration in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 10.0)]
    seconds: f64,
}

/// Arguments of a process that hosts several peers.
#[derive(Args)]
pub(crate) struct Peers {
    /// Address of each node
    #[arg(long)]
    listen: Vec<SocketAddr>,
    /// Address at which each node reaches the hub
    #[arg(long)]
    to: Vec<SocketAddr>,
    /// Messages per second and node
    #[arg(long)]
    messages: f64,
    #[arg(long)]
    calls: f64,
    #[arg(long)]
    seconds: f64,
}

/// Results of the peers in one process.
#[derive(Serialize, Deserialize)]
struct PeersReport {
    /// Number of messages sent to the hub.
    published: u64,
    /// Count and latency of the successful calls.
    calls: SourceReport,
    failed: u64,
}

/// Runs the benchmark and prints the results.
pub(crate) fn run(floor: &Floor) -> Result<(), String> {
    if floor.peers == 0 || !(0.0..100.0).contains(&floor.loss) {
        return Err("`--peers` must be at least 1, and `--loss` at least 0 and below 100".into());
    }
    let mut hub = Child::start(&["floor-hub".to_owned()])?;
    let addr: SocketAddr = hub.line()?.parse().map_err(text)?;
    let lossy = Conditions { loss: floor.loss / 100.0, ..Conditions::default() };
    // Each peer has its own relay, because a shared socket would overflow and lose packets uncounted.
    let mut relays = Vec::new();
    for _ in 0..floor.peers {
        let peer = reserve_addr();
        let relay = Network::between(&[addr, peer]).map_err(text)?;
        relay.set(lossy);
        relays.push((peer, relay));
    }
    let each = |all: u64| (all as f64 / floor.peers as f64).to_string();
    let mut processes = Vec::new();
    for some in relays.chunks(NODES_PER_PROCESS) {
        let mut arguments = vec!["floor-peers".to_owned()];
        for (peer, relay) in some {
            arguments.extend([format!("--listen={peer}"), format!("--to={}", relay.fronts[0])]);
        }
        arguments.extend(["--messages".into(), each(floor.messages), "--calls".into(), each(floor.calls)]);
        arguments.extend(["--seconds".into(), floor.seconds.to_string()]);
        processes.push(Child::start(&arguments)?);
    }
    for process in &mut processes {
        process.line()?;
    }
    let take_counts = || relays.iter().map(|(_, relay)| relay.set(lossy)).collect::<Vec<_>>();
    // Packets of the discovery are not part of the result.
    take_counts();
    processes.iter_mut().try_for_each(Child::go)?;
    let source_report = processes.iter_mut().map(Child::figures).collect::<Result<Vec<PeersReport>, _>>()?;
    std::thread::sleep(GRACE_PERIOD);
    hub.go()?;
    let sink_report: SinkReport = hub.figures()?;
    let packets = take_counts();
    let lost: u64 = packets.iter().map(|counts| counts.dropped).sum();
    let came: u64 = packets.iter().map(|counts| counts.dropped + counts.forwarded).sum();
    show(floor, &source_report, &sink_report, lost as f64 / came.max(1) as f64);
    processes.iter_mut().try_for_each(Child::go)
}

fn show(floor: &Floor, source_report: &[PeersReport], sink_report: &SinkReport, lost: f64) {
    let published: u64 = source_report.iter().map(|source_report| source_report.published).sum();
    let answered: u64 = source_report.iter().map(|source_report| source_report.calls.sent).sum();
    let failed: u64 = source_report.iter().map(|source_report| source_report.failed).sum();
    let seconds =
        source_report.iter().map(|source_report| source_report.calls.seconds).fold(floor.seconds, f64::max);
    let worst = |of: fn(&PeersReport) -> u64| source_report.iter().map(of).max().unwrap_or(0) as f64 / 1e6;
    println!(
        "{} peers, {:.1} % of packets lost, {PAYLOAD_BYTES} B, {seconds:.1} s",
        floor.peers,
        lost * 100.0
    );
    println!(
        "  published {published}, received {}: {:.0}/s",
        sink_report.received,
        sink_report.received as f64 / seconds
    );
    println!("  calls answered {answered}, failed {failed}: {:.0}/s", answered as f64 / seconds);
    println!(
        "  call p50 {:.1} ms, p99 {:.1} ms, of the slowest process",
        worst(|source_report| source_report.calls.latency.p50),
        worst(|source_report| source_report.calls.latency.p99)
    );
    println!(
        "  the node: {:.2} s of CPU, {:.1} MiB",
        sink_report.cpu_seconds,
        sink_report.memory_bytes as f64 / 1048576.0
    );
}

/// Runs the hub node, which counts messages and echoes calls.
pub(crate) async fn hub() -> Result<(), String> {
    let node = Node::builder().listen("127.0.0.1:0").start().await.map_err(text)?;
    let options = RegisterOptions { concurrency_max: 1_024, ..RegisterOptions::default() };
    let echo = |call: Call| async move { Ok(Reply::new(call.payload)) };
    let _offer = node.register_in(node.realm(), PROCEDURE, options, echo).await.map_err(text)?;
    let options = SubscribeOptions { lag: LagPolicy::Wait, ..SubscribeOptions::default() };
    let mut messages = node.subscribe_in(node.realm(), TOPIC, options).await.map_err(text)?;
    print_line(&node.listen_addrs()[0].to_string());
    let mut tally = Tally::default();
    let mut parent = Parent::new();
    let mut taken = Vec::new();
    loop {
        tokio::select! {
            biased;
            _ = messages.recv_many(&mut taken, 1_024) => {
                // Empty messages are discovery probes.
                tally.add(taken.drain(..).filter(|message| !message.payload.is_empty()).count() as u64);
            }
            go = parent.go() => {
                go?;
                return report(&tally.sink_report());
            }
        }
    }
}

/// Runs one peer for each relay address.
pub(crate) async fn peers(peers: Peers) -> Result<(), String> {
    let mut starting = JoinSet::new();
    for (addr, relay) in peers.listen.iter().zip(&peers.to) {
        let builder = Node::builder().listen(&addr.to_string()).on_this_runtime().seed(&relay.to_string());
        starting.spawn(async move {
            let node = builder.start().await.map_err(text)?;
            discover_hub(&node).await?;
            Ok::<_, String>(node)
        });
    }
    let nodes = starting.join_all().await.into_iter().collect::<Result<Vec<Node>, _>>()?;
    print_line("ready");
    let mut parent = Parent::new();
    parent.go().await?;
    let mut watch = Stopwatch::start();
    let end = watch.started + Duration::from_secs_f64(peers.seconds);
    let mut publishing = JoinSet::new();
    let mut calling = JoinSet::new();
    for node in &nodes {
        publishing.spawn(publish(node.clone(), peers.messages, end));
        calling.spawn(call(node.clone(), peers.calls, end));
    }
    let mut published = 0;
    for done in publishing.join_all().await {
        published += done?;
    }
    let mut answered = 0;
    let mut failed = 0;
    for (times, failures) in calling.join_all().await {
        answered += times.len() as u64;
        failed += failures;
        times.into_iter().for_each(|took| watch.latency.saturating_record(took.as_nanos() as u64));
    }
    report(&PeersReport { published, calls: watch.source_report(answered), failed })?;
    parent.go().await
}

/// Waits until `node` can reach the hub's subscription and procedure.
async fn discover_hub(node: &Node) -> Result<(), String> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let published = node.publish(TOPIC, Bytes::new()).await.is_ok_and(|published| published.peers == 1);
        if published && node.call(PROCEDURE, Bytes::new()).await.is_ok() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(format!("a peer did not discover the hub within {TIMEOUT:?}"));
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Converts a rate into the number of operations that have become due since the last check.
struct Pace {
    started: Instant,
    per_second: f64,
    done: u64,
}

impl Pace {
    fn new(per_second: f64) -> Self {
        Self { started: Instant::now(), per_second, done: 0 }
    }

    fn due(&mut self) -> u64 {
        let all = (self.started.elapsed().as_secs_f64() * self.per_second) as u64;
        let due = all - self.done;
        self.done = all;
        due
    }
}

/// Publishes at a fixed rate until `end`. Returns the number of messages sent.
async fn publish(node: Node, per_second: f64, end: Instant) -> Result<u64, String> {
    let publisher = node.publisher(TOPIC).map_err(text)?.wait(WAIT);
    let payload = Bytes::from(vec![7; PAYLOAD_BYTES]);
    let mut pace = Pace::new(per_second);
    let mut published = 0;
    let mut ticks = ticks();
    while Instant::now() < end {
        for _ in 0..pace.due() {
            published += publisher.publish(payload.clone()).await.map_err(text)?.peers as u64;
        }
        ticks.tick().await;
    }
    Ok(published)
}

/// Calls at a fixed rate without waiting for earlier replies. Returns the latencies and the number of
/// failures.
async fn call(node: Node, per_second: f64, end: Instant) -> (Vec<Duration>, u64) {
    let payload = Bytes::from(vec![7; PAYLOAD_BYTES]);
    let mut pace = Pace::new(per_second);
    let mut calls = JoinSet::new();
    let mut ticks = ticks();
    while Instant::now() < end {
        for _ in 0..pace.due() {
            let node = node.clone();
            let payload = payload.clone();
            calls.spawn(async move {
                let started = Instant::now();
                node.call(PROCEDURE, payload).await.map(|_| started.elapsed())
            });
        }
        ticks.tick().await;
    }
    let mut times = Vec::new();
    let mut failed = 0;
    for outcome in calls.join_all().await {
        match outcome {
            Ok(took) => times.push(took),
            Err(error) => {
                eprintln!("a call failed: {error}");
                failed += 1;
            }
        }
    }
    (times, failed)
}

fn ticks() -> tokio::time::Interval {
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}
