//! Every handle ends with its node.

use std::future::pending;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, join_all};
use futures_util::{FutureExt as _, StreamExt as _};
use macula::coordination::{ConsumerOptions, LeaseTarget, LockMode, LogOffset};
use macula::membership::EventError;
use macula::pubsub::SubscribeOptions;
use macula::{Call, CallRequest, Error, HandlerError, Node, Publish, Reply};
use macula_testkit::{TIMEOUT, in_time, reserve_addr};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::support::{addr_of, loopback};

/// Longer than any test, so that no operation ends because of its own timeout.
const LONG: Duration = Duration::from_secs(3_600);

/// Uses of handles, each of which resolves to whether it has reported the node's end.
type Table = Vec<(&'static str, LocalBoxFuture<'static, bool>)>;

/// Adds a row that starts before the node stops, or with `after`, once it has stopped.
macro_rules! row {
    ($table:ident, $name:literal, after $closed:ident, $has_ended:expr) => {{
        let closed = $closed.clone();
        row!($table, $name, {
            closed.cancelled().await;
            $has_ended
        });
    }};
    ($table:ident, $name:literal, $has_ended:expr) => {
        $table.push(($name, async move { $has_ended }.boxed_local()))
    };
}

async fn stall(call: Call) -> Result<Reply, HandlerError> {
    call.progress("begun").await?;
    pending().await
}

/// Returns the handles that do not keep `node` running.
async fn weak_handles(node: &Node) -> Table {
    let mut table = Table::new();
    let closed = node.closed();
    let mut subscription = node.subscribe("quiet.*").await.unwrap();
    row!(table, "subscription", subscription.recv().await.is_none());
    let subscription = node.subscribe("quiet.*").await.unwrap();
    row!(table, "subscription as a stream", subscription.count().await == 0);
    let mut feed = node.feed(&SubscribeOptions::default());
    row!(table, "feed", feed.recv_many(&mut Vec::new(), 1).await == 0);
    let feed = node.feed(&SubscribeOptions::default());
    row!(table, "feed as a stream", feed.count().await == 0);
    let mut durable = node.durable_subscription("archive", "quiet.*").await.unwrap();
    row!(table, "durable subscription", durable.recv().await.is_err());
    let durable = node.durable_subscription("copy", "quiet.*").await.unwrap();
    row!(table, "durable subscription as a stream", durable.count().await == 1);
    let publisher = node.publisher("news").unwrap();
    publisher.publish("cached").await.unwrap();
    row!(table, "publisher", after closed, publisher.publish("late").await.is_err());

    node.register("local", stall).await.unwrap().keep();
    for procedure in ["local", "remote"] {
        let request = CallRequest::new(procedure.parse().unwrap()).timeout(LONG);
        let results = node.call_stream(request.clone()).await.unwrap();
        row!(table, "streamed response", results.reply().await.is_err());
        let (mut parts, _results) = node.call_duplex(request.clone()).await.unwrap();
        row!(table, "streamed request", after closed, {
            let _ = _results.reply().await;
            parts.send("late").await.is_err()
        });
        let caller = node.caller_with(request);
        let late = caller.clone();
        row!(table, "running call", caller.call("").await.is_err());
        row!(table, "caller", after closed, late.call("").await.is_err());
    }
    let registration = node.register("other", stall).await.unwrap();
    row!(table, "registration", after closed, registration.unregister().map(|()| true).await);

    let mut events = node.member_events();
    row!(table, "member events", {
        while !matches!(events.recv().await, Err(EventError::Closed)) {}
        events.try_recv().is_err()
    });
    let events = node.member_events();
    row!(table, "member events as a stream", events.count().map(|_| true).await);
    let events = node.operator().events();
    row!(table, "node events", events.count().await > 0);
    let mut routes = node.operator().watch_routes();
    row!(table, "routes", routes.wait_for(|_| false).await.is_err());

    let election = node.election("matchmaking").unwrap();
    election.campaign("here").await.unwrap();
    let resigned = tokio::spawn(election.resigned());
    row!(table, "resigned", resigned.await.is_ok());
    let mut changes = election.changes();
    row!(table, "election changes", {
        while changes.recv().await.is_some() {}
        changes.recv().await.is_none()
    });
    let mut changes = election.changes();
    while !changes.next().await.is_leader {}
    row!(table, "election changes with `next`", after closed, !changes.next().await.is_leader);
    let changes = election.changes();
    row!(table, "election changes as a stream", changes.count().await > 0);
    table
}

/// Returns the handles that count as clones of `node`.
async fn strong_handles(node: &Node) -> Table {
    let mut table = Table::new();
    let closed = node.closed();
    let is_closed = |error: Option<Error>| matches!(error, Some(Error::Closed));
    let election = node.election("matchmaking").unwrap();
    row!(table, "election", after closed, !election.is_leader() && is_closed(election.campaign("").await.err()));
    let lock = node.lock("inventory").unwrap();
    let guard = lock.acquire(TIMEOUT).await.unwrap();
    row!(table, "lock guard", {
        guard.lost().await;
        !guard.is_held()
    });
    let waiting = lock.acquire(LONG);
    row!(table, "waiting for a lock", waiting.await.is_err());
    row!(table, "lock", after closed, is_closed(lock.acquire(LONG).await.err()));
    let target = LeaseTarget::Lock("pump".parse().unwrap(), LockMode::Exclusive);
    let lease = node.operator().lease(target, Duration::from_secs(30), TIMEOUT).await.unwrap();
    row!(table, "delegated lease", after closed, is_closed(lease.renew().await.err()));

    let log = node.log("orders").unwrap();
    let consumer = log.consumer("shipping").unwrap();
    consumer.open(ConsumerOptions::default()).await.unwrap();
    row!(table, "consumer", consumer.pull(1, LONG).await.is_err());
    let mut tail = log.tail(LogOffset(0));
    row!(table, "log tail", tail.next().await.is_err());
    let entries = log.tail(LogOffset(0)).into_stream();
    row!(table, "log tail as a stream", entries.all(async |entry| entry.is_err()).await);
    row!(table, "log", after closed, is_closed(log.append("late").await.err()));

    let state = node.state();
    let counter = state.counter("visits").await.unwrap();
    let changes = counter.changes();
    row!(table, "state changes", changes.count().await > 0);
    row!(table, "counter", after closed, is_closed(counter.add(1).await.err()));
    let map = state.map("kitchen").await.unwrap();
    row!(table, "map", after closed, is_closed(map.lww("colour").set("green").await.err()));
    row!(table, "state", after closed, is_closed(state.set("lamps").await.err()));

    let acknowledged = node.publish_acknowledged(Publish::new("unread", "").unwrap(), LONG);
    row!(table, "acknowledged message", acknowledged.map(|_| true).await);
    let clone = node.clone();
    row!(table, "node", after closed, {
        clone.publish("news", "late").await.is_err()
            && clone.call("remote", "").await.is_err()
            && is_closed(clone.subscribe("news").await.err())
    });
    table
}

/// Asserts that every row ends once `stop` has run, and not before.
async fn assert_all_end(mut table: Table, stop: impl Future<Output = ()>, closed: CancellationToken) {
    for (name, row) in &mut table {
        assert!(row.now_or_never().is_none(), "{name} ended while the node was running");
    }
    let rows = table.into_iter().map(async |(name, row)| (name, timeout(TIMEOUT, row).await));
    let (outcomes, ()) = tokio::join!(join_all(rows), stop);
    assert!(closed.is_cancelled());
    let failed: Vec<_> = outcomes.into_iter().filter(|(_, outcome)| *outcome != Ok(true)).collect();
    assert_eq!(failed, []);
}

async fn handles_end(is_dropped: bool, is_on_this_runtime: bool) {
    let dir = tempfile::tempdir().unwrap();
    let addr = reserve_addr().to_string();
    let builder = || {
        let builder = Node::builder().listen(&addr).data_dir(dir.path());
        if is_on_this_runtime { builder.on_this_runtime() } else { builder }
    };
    let node = builder().start().await.unwrap();
    let peer = loopback().seed(&addr_of(&node)).start().await.unwrap();
    in_time("the peer joins", peer.joined()).await.unwrap();
    peer.register("remote", stall).await.unwrap().keep();
    let _unread = peer.subscribe("unread").await.unwrap();
    node.state().counter("restarts").await.unwrap().add(1).await.unwrap();

    let mut table = weak_handles(&node).await;
    if !is_dropped {
        table.extend(strong_handles(&node).await);
    }
    let closed = node.closed();
    let _outlives = (node.publisher("news").unwrap(), node.downgrade().upgrade());
    let stop = async {
        if !is_dropped {
            node.shutdown().await;
        }
        drop(node);
        in_time("the node closes", closed.cancelled()).await;
        let next = builder().start().await.expect("the port and the data directory should be free");
        assert_eq!(next.state().counter("restarts").await.unwrap().value(), 1);
    };
    assert_all_end(table, stop, closed.clone()).await;
}

#[tokio::test]
async fn handles_end_after_a_shutdown() {
    tokio::join!(handles_end(false, false), handles_end(false, true));
}

#[tokio::test]
async fn handles_end_after_a_drop() {
    tokio::join!(handles_end(true, false), handles_end(true, true));
}

#[tokio::test]
async fn waits_for_a_mesh_end_with_the_node() {
    let node = loopback().seed(&reserve_addr().to_string()).start().await.unwrap();
    let weak = node.downgrade().upgrade().unwrap();
    let call = weak.call_with(CallRequest::new("ping".parse().unwrap()).timeout(LONG));
    let waits = async { tokio::join!(weak.joined(), call, weak.arrived(), async { drop(node) }) };
    let (joined, called, (), ()) = in_time("the waits end", waits).await;
    assert!(joined.is_err() && called.is_err());
}

#[test]
fn handles_end_with_the_runtime_of_their_node() {
    let dir = tempfile::tempdir().unwrap();
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (node, mut subscription, mut durable) = runtime().block_on(async {
        let node = loopback().data_dir(dir.path()).on_this_runtime().start().await.unwrap();
        let subscription = node.subscribe("news").await.unwrap();
        let durable = node.durable_subscription("archive", "news").await.unwrap();
        (node, subscription, durable)
    });
    assert!(node.closed().is_cancelled());
    runtime().block_on(in_time("the handles end", async {
        assert!(subscription.recv().await.is_none() && durable.recv().await.is_err());
        assert!(node.publish("news", "late").await.is_err());
        node.shutdown().await;
    }));
}

#[tokio::test]
async fn loops_that_ignore_the_end_do_not_block_their_runtime() {
    let node = loopback().start().await.unwrap();
    let mut events = node.member_events();
    node.shutdown().await;
    let receiving = async {
        for _ in 0..10_000 {
            let _ = events.recv().await;
        }
    };
    assert!(receiving.now_or_never().is_none());
    tokio::task::yield_now().await;
    let subscribing = async {
        for _ in 0..10_000 {
            drop(node.subscribe("news").await);
        }
    };
    assert!(subscribing.now_or_never().is_none());
}
