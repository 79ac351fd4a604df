//! Sources and sinks that use Macula through its public API, with one node per process.

use std::iter::repeat_n;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula::authorization::Policy;
use macula::pubsub::{LagPolicy, Publisher, SubscribeOptions};
use macula::{Call, Message, Node, Reply, Subscription};
use parking_lot::Mutex;

use super::{Parent, QUIET, Stack, Stopwatch, Tally, print_line, report, text};
use crate::case::{Case, Load, Threads};
use crate::workload::call_for;

/// Capacity of a sink's queue. Publishers wait when it is full, so nothing is dropped.
const QUEUE: NonZeroUsize = NonZeroUsize::new(8192).expect("not zero");
const WAIT: Duration = Duration::from_secs(5);
/// Time for the source to discover its sinks.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Messages per topic between two clock reads.
const CLOCK: usize = 64;
const PROCEDURE: &str = "bench.echo";
/// Time for the mesh to settle before an idle node is measured.
const SETTLING: Duration = Duration::from_secs(3);
/// Minimum duration of the idle measurement.
const IDLE_MIN: Duration = Duration::from_secs(5);

/// Builds a policy that permits the benchmark and contains 100 unrelated roles.
fn policy() -> Result<Policy, String> {
    let rules = |of: &str| {
        let rule = |right: &str| format!("{right} = [\"{of}.#\", \"idle.#\"]\n");
        ["publish", "subscribe", "call", "register"].map(rule).concat()
    };
    let others: String = (0..100).map(|n| format!("[role.r{n}]\n{}", rules(&format!("other.{n}")))).collect();
    Policy::parse("bench", &format!("[everybody]\n{}{others}", rules("bench"))).map_err(text)
}

async fn node(case: &Case, stack: Stack, seeds: &[SocketAddr]) -> Result<Node, String> {
    let node = Node::builder().listen("127.0.0.1:0");
    let node = if stack == Stack::Policy { node.policy(policy()?) } else { node };
    let node = if case.threads == Threads::Shared { node.on_this_runtime() } else { node };
    seeds.iter().fold(node, |node, seed| node.seed(&seed.to_string())).start().await.map_err(text)
}

pub(super) async fn sink(case: &Case, stack: Stack) -> Result<(), String> {
    let node = node(case, stack, &[]).await?;
    let ready = || print_line(&node.listen_addrs()[0].to_string());
    match case.load {
        Load::Publish { idle_subscriptions, .. } => subscribe(&node, idle_subscriptions, ready).await,
        Load::Call { .. } => {
            let echo = |call: Call| async move { Ok(Reply::new(call.payload)) };
            let _offer = node.register(PROCEDURE, echo).await.map_err(text)?;
            ready();
            // CPU accounting starts here and includes discovery, whose cost is negligible.
            let mut tally = Tally::default();
            tally.add(1);
            Parent::new().go().await?;
            report(&tally.sink_report())
        }
        Load::Idle => {
            ready();
            Parent::new().go().await?;
            report(&Tally::default().sink_report())
        }
    }
}

async fn subscribe(node: &Node, idle_subscriptions: usize, ready: impl Fn()) -> Result<(), String> {
    let mut idle = Vec::new();
    for n in 0..idle_subscriptions {
        idle.push(node.subscribe(&format!("idle.{n}.*")).await.map_err(text)?);
    }
    let options =
        SubscribeOptions { lag: LagPolicy::Wait, queue_messages: QUEUE, ..SubscribeOptions::default() };
    let mut messages = node.subscribe_in(node.realm(), "bench.*", options).await.map_err(text)?;
    ready();
    let mut tally = Tally::default();
    let mut parent = Parent::new();
    let mut stopping = false;
    let mut taken = Vec::new();
    while !stopping || !tally.is_quiet() {
        tokio::select! {
            biased;
            count = receive(&mut messages, &mut taken) => tally.add(count),
            go = parent.go(), if !stopping => {
                go?;
                stopping = true;
            }
            () = tokio::time::sleep(QUIET), if stopping => {}
        }
    }
    report(&tally.sink_report())
}

/// Waits for messages and drains the queue. Returns their number, excluding the empty discovery probes.
async fn receive(messages: &mut Subscription, taken: &mut Vec<Message>) -> u64 {
    messages.recv_many(taken, QUEUE.get()).await;
    taken.drain(..).filter(|message| !message.payload.is_empty()).count() as u64
}

pub(super) async fn source(
    case: &Case,
    stack: Stack,
    to: &[SocketAddr],
    span: Duration,
) -> Result<(), String> {
    let node = node(case, stack, to).await?;
    let payload = Bytes::from(vec![7; case.payload]);
    match case.load {
        Load::Publish { topics, subscribers, batch, .. } => {
            let publishers = publishers(&node, topics, subscribers).await?;
            publish(&node, &publishers, batch, &payload, span).await
        }
        Load::Call { in_flight, by_name } => call(&node, in_flight, by_name, payload, span).await,
        Load::Idle => idle(&node, span).await,
    }
}

async fn publishers(node: &Node, topics: usize, subscribers: usize) -> Result<Vec<Publisher>, String> {
    let mut publishers = Vec::new();
    for n in 0..topics {
        let topic = format!("bench.{n}");
        discover_subscribers(node, &topic, subscribers).await?;
        publishers.push(node.publisher(&topic).map_err(text)?.wait(WAIT));
    }
    Ok(publishers)
}

/// Publishes to the topics round-robin, in batches of `batch` messages.
async fn publish(
    node: &Node,
    publishers: &[Publisher],
    batch: usize,
    payload: &Bytes,
    span: Duration,
) -> Result<(), String> {
    print_line("ready");
    Parent::new().go().await?;
    let watch = Stopwatch::start();
    let mut sent = 0;
    while watch.started.elapsed() < span {
        // Amortize the clock read over many messages.
        for publisher in publishers.iter().cycle().take(publishers.len() * CLOCK.div_ceil(batch.max(1))) {
            match batch {
                0 => node.publish(publisher.topic(), payload.clone()).await,
                1 => publisher.publish(payload.clone()).await,
                _ => publisher.publish_many(repeat_n(payload.clone(), batch)).await,
            }
            .map_err(text)?;
            sent += batch.max(1) as u64;
        }
    }
    report(&watch.source_report(sent))?;
    // Keep running so that queued messages are sent. The parent kills this process.
    Parent::new().go().await
}

/// Waits until `subscribers` nodes are known to subscribe to `topic`.
pub(crate) async fn discover_subscribers(node: &Node, topic: &str, subscribers: usize) -> Result<(), String> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let published = node.publish(topic, Bytes::new()).await;
        if published.is_ok_and(|published| published.peers == subscribers) {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(format!("did not discover all {subscribers} subscribers within {TIMEOUT:?}"));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn call(
    node: &Node,
    in_flight: usize,
    by_name: bool,
    payload: Bytes,
    span: Duration,
) -> Result<(), String> {
    let deadline = Instant::now() + TIMEOUT;
    while let Err(error) = node.call(PROCEDURE, payload.clone()).await {
        if Instant::now() >= deadline {
            return Err(error.to_string());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    print_line("ready");
    Parent::new().go().await?;
    let watch = Arc::new(Mutex::new(Stopwatch::start()));
    let caller = (!by_name).then(|| node.caller(PROCEDURE)).transpose().map_err(text)?;
    let node = node.clone();
    let call = move || {
        let answer = match &caller {
            Some(caller) => caller.call(payload.clone()),
            None => node.call(PROCEDURE, payload.clone()),
        };
        async move { answer.await.map(drop).map_err(text) }
    };
    let answered = call_for(span, in_flight, &watch, call).await?;
    report(&watch.lock().source_report(answered))
}

/// Measures the resource usage of an idle node.
async fn idle(node: &Node, span: Duration) -> Result<(), String> {
    node.joined().await.map_err(text)?;
    print_line("ready");
    Parent::new().go().await?;
    tokio::time::sleep(SETTLING).await;
    let watch = Stopwatch::start();
    tokio::time::sleep(span.max(IDLE_MIN)).await;
    report(&watch.source_report(0))
}
