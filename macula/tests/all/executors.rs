//! A node's methods work outside tokio, and after the runtime that started the node has ended.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Instant;

use macula::coordination::{ConsumerOptions, LogOffset};
use macula::pubsub::durable::Delivery;
use macula::{Call, CallRequest, HandlerError, Node, Publish, Reply};
use macula_testkit::TIMEOUT;
use tokio::runtime::{Builder, Runtime};

use crate::support::{addr_of, loopback};

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Runs `future` without a runtime.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }
        let parked = Instant::now();
        thread::park_timeout(TIMEOUT);
        assert!(parked.elapsed() < TIMEOUT, "the future was not woken");
    }
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

async fn echo(mut call: Call) -> Result<Reply, HandlerError> {
    // A timer shows that the handler has a runtime.
    let _ = tokio::time::timeout(TIMEOUT, async {}).await;
    while let Some(part) = call.next_part().await {
        call.progress(part).await?;
    }
    Ok(call.payload.into())
}

async fn messages(node: &Node, peer: &Node) -> Result<(), Box<dyn std::error::Error>> {
    let mut rooms = peer.subscribe("home.*").await?;
    let mut archive = node.durable_subscription("archive", "meter").await?;
    assert_eq!(node.publish("home.hall", "19").await?.peers, 1);
    node.publish_with(Publish::new("home.attic", "12")?.id("first")).await?;
    node.publisher("home.cellar")?.publish_many(["8", "9"]).await?;
    node.publish_retained(Publish::new("home.garden", "3")?).await?;
    for payload in ["19", "12", "8", "9", "3"] {
        assert_eq!(rooms.recv().await.unwrap().payload, payload);
    }
    rooms.make_observer();
    assert!(node.publish_acknowledged(Publish::new("home.door", "open")?, TIMEOUT).await?.is_complete());
    // Enough to make the publisher pause.
    let bulk = node.publisher("home.bulk")?.wait(TIMEOUT);
    for _ in 0..20 {
        bulk.publish(vec![0; 100_000]).await?;
    }
    rooms.unsubscribe().await?;
    node.publish("meter", "7").await?;
    assert!(matches!(archive.recv().await?, Delivery::Message(message) if message.payload == "7"));
    Ok(archive.commit().await?)
}

async fn calls(node: &Node, provider: &Node) -> Result<(), Box<dyn std::error::Error>> {
    let name = format!("echo.{}", provider.node_id().short());
    let registration = provider.register(&name, echo).await?;
    assert_eq!(node.call(&name, "first").await?.payload, "first");
    assert_eq!(node.caller(&name)?.call("second").await?.payload, "second");
    let (mut parts, mut results) = node.call_duplex(CallRequest::new(name.parse()?)).await?;
    parts.send("part").await?;
    assert_eq!(results.next().await?.unwrap().payload, "part");
    parts.finish();
    results.reply().await?;
    registration.unregister().await;
    Ok(())
}

async fn coordination(node: &Node) -> Result<(), Box<dyn std::error::Error>> {
    let election = node.election("matchmaking")?;
    election.campaign("here").await?;
    let mut views = election.changes();
    while !views.next().await.is_leader {}
    let _offer = node.register("join", echo).await?;
    election.call("join", "anna").await?;
    let guard = node.lock("inventory")?.acquire(TIMEOUT).await?;
    tokio::select! {
        biased;
        _ = views.recv() => panic!("this node should keep leading"),
        () = guard.lost() => panic!("this node should keep the lock"),
        () = async {} => drop(guard),
    }
    let log = node.log("orders")?;
    let consumer = log.consumer("shipping")?;
    consumer.open(ConsumerOptions::default()).await?;
    log.append("one chair").await?;
    assert_eq!(log.tail(LogOffset(0)).next().await?.entry, "one chair");
    assert_eq!(consumer.pull(1, TIMEOUT).await?.jobs.len(), 1);
    let counter = node.state().counter("visits").await?;
    counter.add(1).await?;
    assert_eq!(counter.changes().next().await, Some(1));
    Ok(())
}

#[test]
fn methods_work_without_a_runtime() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    block_on(async {
        let node = loopback().data_dir(dir.path()).start().await?;
        let peer = loopback().seed(&addr_of(&node)).start().await?;
        peer.joined().await?;
        messages(&node, &peer).await?;
        calls(&node, &peer).await?;
        calls(&node, &node).await?;
        coordination(&node).await?;
        assert!(node.operator().health_report().await.is_live());
        peer.shutdown().await;
        node.shutdown().await;
        Ok(())
    })
}

#[test]
fn node_on_this_runtime_needs_one() {
    let error = block_on(loopback().on_this_runtime().start()).unwrap_err();
    assert!(error.to_string().contains("runtime"), "{error}");
}

#[test]
fn handlers_and_publishers_outlive_their_runtimes() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let node = runtime().block_on(loopback().data_dir(dir.path()).start())?;
    let peer = runtime().block_on(loopback().seed(&addr_of(&node)).start())?;
    runtime().block_on(peer.joined())?;
    runtime().block_on(calls(&node, &node))?;
    runtime().block_on(calls(&node, &peer))?;
    let mut news = runtime().block_on(peer.subscribe("news"))?;
    for payload in ["first", "second"] {
        runtime().block_on(node.publish("news", payload))?;
        assert_eq!(block_on(news.recv()).unwrap().payload, payload);
    }
    Ok(())
}
