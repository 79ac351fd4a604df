//! The product: one node a process, used as an application would.

use std::iter::repeat_n;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula::authorization::Policy;
use macula::{Call, Caller, LagPolicy, Message, Node, Publisher, Reply, SubscribeOptions, Subscription};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::{Parent, QUIET, Stack, Stopwatch, Tally, report, say, text};
use crate::case::{Case, Load, Threads};

/// What a sink queues. Publishers wait for room, so that nothing is dropped.
const QUEUE: NonZeroUsize = NonZeroUsize::new(8192).expect("not zero");
const WAIT: Duration = Duration::from_secs(5);
/// Longest time until all nodes have found each other.
const PATIENCE: Duration = Duration::from_secs(20);
/// Messages on each topic between two looks at the clock.
const CLOCK: usize = 64;
const PROCEDURE: &str = "bench.echo";
/// Before an idle node is watched, its mesh settles.
const SETTLING: Duration = Duration::from_secs(3);
/// Shortest time for which an idle node is watched.
const IDLE_MIN: Duration = Duration::from_secs(5);

/// What a node with a policy may do: this, by rules that come with many others.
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
    let ready = || say(&node.listen_addrs()[0].to_string());
    match case.load {
        Load::Publish { idle_subscriptions, .. } => subscribe(&node, idle_subscriptions, ready).await,
        Load::Call { .. } => {
            let echo = |call: Call| async move { Ok(Reply::new(call.payload)) };
            let _offer = node.register(PROCEDURE, echo).await.map_err(text)?;
            ready();
            // Finding each other is not measured, but costs little beside what is.
            let mut tally = Tally::default();
            tally.add(1);
            Parent::new().go().await?;
            report(&tally.saw())
        }
        Load::Idle => {
            ready();
            Parent::new().go().await?;
            report(&Tally::default().saw())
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
    let mut told = false;
    let mut taken = Vec::new();
    while !told || !tally.is_quiet() {
        tokio::select! {
            biased;
            count = receive(&mut messages, &mut taken) => tally.add(count),
            go = parent.go(), if !told => {
                go?;
                told = true;
            }
            () = tokio::time::sleep(QUIET), if told => {}
        }
    }
    report(&tally.saw())
}

/// Takes all that is queued, once there is something. Messages without payload are not counted: sources find out with them
/// who is there.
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
        Load::Publish { topics, subscribers, together, .. } => {
            let publishers = publishers(&node, topics, subscribers).await?;
            publish(&node, &publishers, together, &payload, span).await
        }
        Load::Call { in_flight, by_name } => call(&node, in_flight, by_name, payload, span).await,
        Load::Idle => idle(&node, span).await,
    }
}

async fn publishers(node: &Node, topics: usize, subscribers: usize) -> Result<Vec<Publisher>, String> {
    let mut publishers = Vec::new();
    for n in 0..topics {
        let topic = format!("bench.{n}");
        known(node, &topic, subscribers).await?;
        publishers.push(node.publisher(&topic).map_err(text)?.wait(WAIT));
    }
    Ok(publishers)
}

/// Publishes on the topics in turn, `together` messages at a time.
async fn publish(
    node: &Node,
    publishers: &[Publisher],
    together: usize,
    payload: &Bytes,
    span: Duration,
) -> Result<(), String> {
    say("ready");
    Parent::new().go().await?;
    let watch = Stopwatch::start();
    let mut sent = 0;
    while watch.began.elapsed() < span {
        // The clock is not read for each message.
        for publisher in publishers.iter().cycle().take(publishers.len() * CLOCK.div_ceil(together.max(1))) {
            match together {
                0 => node.publish(publisher.topic(), payload.clone()).await,
                1 => publisher.publish(payload.clone()).await,
                _ => publisher.publish_many(repeat_n(payload.clone(), together)).await,
            }
            .map_err(text)?;
            sent += together.max(1) as u64;
        }
    }
    report(&watch.did(sent))?;
    // Queued messages still leave; then the process that started this one ends it.
    Parent::new().go().await
}

/// Waits until this many nodes subscribe to a topic.
async fn known(node: &Node, topic: &str, subscribers: usize) -> Result<(), String> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let published = node.publish(topic, Bytes::new()).await;
        if published.is_ok_and(|published| published.peers == subscribers) {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(format!("not all of {subscribers} subscribers were found in {PATIENCE:?}"));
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
    let deadline = Instant::now() + PATIENCE;
    while let Err(error) = node.call(PROCEDURE, payload.clone()).await {
        if Instant::now() >= deadline {
            return Err(error.to_string());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    say("ready");
    Parent::new().go().await?;
    let watch = Arc::new(Mutex::new(Stopwatch::start()));
    let end = watch.lock().began + span;
    let caller = (!by_name).then(|| node.caller(PROCEDURE)).transpose().map_err(text)?;
    let mut callers = JoinSet::new();
    for _ in 0..in_flight {
        callers.spawn(call_on(node.clone(), caller.clone(), payload.clone(), end, watch.clone()));
    }
    let mut answered = 0;
    while let Some(caller) = callers.join_next().await {
        answered += caller.map_err(text)??;
    }
    report(&watch.lock().did(answered))
}

/// Calls one after the other until `end`; says how many were answered.
async fn call_on(
    node: Node,
    caller: Option<Caller>,
    payload: Bytes,
    end: Instant,
    watch: Arc<Mutex<Stopwatch>>,
) -> Result<u64, String> {
    let mut answered = 0;
    while Instant::now() < end {
        let since = Instant::now();
        let answer = match &caller {
            Some(caller) => caller.call(payload.clone()),
            None => node.call(PROCEDURE, payload.clone()),
        };
        answer.await.map_err(text)?;
        watch.lock().took(since);
        answered += 1;
    }
    Ok(answered)
}

/// Does nothing for a while.
async fn idle(node: &Node, span: Duration) -> Result<(), String> {
    node.joined().await.map_err(text)?;
    say("ready");
    Parent::new().go().await?;
    tokio::time::sleep(SETTLING).await;
    let watch = Stopwatch::start();
    tokio::time::sleep(span.max(IDLE_MIN)).await;
    report(&watch.did(0))
}
