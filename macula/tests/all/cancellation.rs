//! Methods that are awaited in a loop deliver everything, however often `select!` cancels them.

use std::time::Duration;

use futures_util::StreamExt;
use macula::coordination::{ConsumerOptions, LogOffset};
use macula::membership::Event;
use macula::pubsub::SubscribeOptions;
use macula::testing::{Faults, MemoryNetwork};
use macula::{Call, CallRequest, Node};
use tokio::time::{sleep, timeout};

const LATENCY: Duration = Duration::from_millis(20);

/// Interval at which the receiver is cancelled, which is much shorter than a round trip.
const TICK: Duration = Duration::from_millis(3);
const TICKS_MAX: usize = 5_000;
const ITEMS: [&str; 3] = ["e4", "e5", "Nf3"];

/// Calls `next` until it completes within a tick.
async fn between_ticks<T>(mut next: impl AsyncFnMut() -> T) -> T {
    for _ in 0..TICKS_MAX {
        if let Ok(item) = timeout(TICK, next()).await {
            return item;
        }
    }
    panic!("nothing arrived within {TICKS_MAX} ticks");
}

/// Returns a server, and a player at some distance from it.
async fn pair(network: &MemoryNetwork) -> (Node, Node) {
    network.set_faults(Faults { latency: LATENCY, ..Faults::default() });
    let server = Node::builder().in_memory(network).start().await.unwrap();
    let player = Node::builder().in_memory(network).seeds(server.listen_addrs()).start().await.unwrap();
    player.arrived().await;
    (server, player)
}

#[tokio::test(start_paused = true)]
async fn log_tail() {
    let (server, player) = pair(&MemoryNetwork::new(1)).await;
    let log = server.log("moves").unwrap();
    log.append_many(ITEMS).await.unwrap();
    let mut tail = player.log("moves").unwrap().tail(LogOffset(0));
    let mut stream = player.log("moves").unwrap().tail(LogOffset(0)).into_stream();
    let mut of_layer =
        player.coordination().log(&player.realm(), "moves".parse().unwrap()).unwrap().tail(LogOffset(0));
    for (offset, item) in (0..).zip(ITEMS.into_iter().chain(["later"])) {
        if item == "later" {
            assert!(timeout(LATENCY * 10, tail.next()).await.is_err());
            log.append(item).await.unwrap();
            sleep(LATENCY * 10).await;
        }
        assert_eq!(tail.position(), LogOffset(offset), "only a returned entry moves the position");
        assert_eq!(between_ticks(async || tail.next().await).await.unwrap().entry, item);
        assert_eq!(between_ticks(async || stream.next().await).await.unwrap().unwrap().entry, item);
        assert_eq!(between_ticks(async || of_layer.next().await).await.unwrap().entry, item);
    }
}

#[tokio::test(start_paused = true)]
async fn consumer() {
    let (server, player) = pair(&MemoryNetwork::new(1)).await;
    let log = server.log("moves").unwrap();
    log.append_many(ITEMS).await.unwrap();
    let consumer = player.log("moves").unwrap().consumer("referee").unwrap();
    consumer.open(ConsumerOptions::default()).await.unwrap();
    let wait = Duration::from_secs(60);
    assert!(timeout(TICK, consumer.pull(ITEMS.len(), wait)).await.is_err());
    for item in ITEMS {
        let jobs = between_ticks(async || consumer.pull(1, wait).await).await.unwrap().jobs;
        assert_eq!((jobs.len(), &jobs[0].payload[..], jobs[0].receipt.attempt), (1, item.as_bytes(), 1));
        consumer.acknowledge([jobs[0].receipt]).await.unwrap();
    }

    // A worker that has stopped pulling takes nothing from the others.
    assert!(timeout(TICK, consumer.pull(1, wait)).await.is_err());
    sleep(Duration::from_secs(3)).await;
    log.append("later").await.unwrap();
    sleep(Duration::from_secs(3)).await;
    let jobs = log.consumer("referee").unwrap().pull(1, Duration::ZERO).await.unwrap().jobs;
    assert_eq!((jobs.len(), jobs[0].receipt.attempt), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn subscription_and_feed() {
    let (server, player) = pair(&MemoryNetwork::new(1)).await;
    let mut subscription = player.subscribe("moves").await.unwrap();
    let mut feed = player.feed(&SubscribeOptions::default());
    let _interest = player.subscribe_into(feed.handle(), player.realm(), "moves").await.unwrap();
    for item in ITEMS {
        server.publish("moves", item).await.unwrap();
        assert_eq!(between_ticks(async || subscription.recv().await).await.unwrap().payload, item);
        assert_eq!(between_ticks(async || feed.recv().await).await.unwrap().payload, item);
        server.publish("moves", item).await.unwrap();
        assert_eq!(between_ticks(async || feed.next().await).await.unwrap().payload, item);
        assert_eq!(between_ticks(async || subscription.recv_many(&mut Vec::new(), 9).await).await, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn parts_of_a_call() {
    let (server, player) = pair(&MemoryNetwork::new(1)).await;
    let echo = |mut call: Call| async move {
        let mut parts = call.take_parts().unwrap();
        loop {
            match timeout(TICK, StreamExt::next(&mut parts)).await {
                Ok(Some(part)) => call.progress(part).await?,
                Ok(None) => return macula::reply("done"),
                Err(_) => {}
            }
        }
    };
    let _offer = server.register("echo", echo).await.unwrap();
    let (mut parts, mut results) =
        player.call_duplex(CallRequest::new("echo".parse().unwrap())).await.unwrap();
    for item in ITEMS {
        parts.send(item).await.unwrap();
        assert_eq!(between_ticks(async || results.next().await).await.unwrap().unwrap().payload, item);
        parts.send(item).await.unwrap();
        assert_eq!(
            between_ticks(async || StreamExt::next(&mut results).await).await.unwrap().unwrap().payload,
            item
        );
    }
    parts.finish();
    assert!(StreamExt::next(&mut results).await.is_none());
    assert_eq!(results.reply().await.unwrap().payload, "done");
}

#[tokio::test(start_paused = true)]
async fn changes_of_state_and_elections() {
    let (server, player) = pair(&MemoryNetwork::new(1)).await;
    let counter = server.state().counter("score").await.unwrap();
    let mut scores = player.state().counter("score").await.unwrap().changes();
    for score in 0..3 {
        while between_ticks(async || scores.next().await).await != Some(score) {}
        counter.add(1).await.unwrap();
    }

    let election = server.election("referee").unwrap();
    let mut views = player.election("referee").unwrap().changes();
    for item in ITEMS {
        election.campaign(item).await.unwrap();
        while between_ticks(async || views.recv().await)
            .await
            .unwrap()
            .leader
            .is_none_or(|it| it.value != item)
        {}
        election.resign().await.unwrap();
        while between_ticks(async || StreamExt::next(&mut views).await).await.unwrap().leader.is_some() {}
    }
}

#[tokio::test(start_paused = true)]
async fn events() {
    let network = MemoryNetwork::new(1);
    let (server, player) = pair(&network).await;
    let mut members = player.member_events();
    let mut stream = player.member_events();
    let mut events = player.operator().events();
    while events.try_recv().unwrap().is_some() {}
    let starting = Node::builder().in_memory(&network).seeds(server.listen_addrs());
    let third = starting.start().await.unwrap();
    let is_join = |event: Event| matches!(event, Event::Joined(member) if member.id() == third.node_id());
    while !is_join(between_ticks(async || stream.next().await).await.unwrap().unwrap()) {}
    while !is_join(between_ticks(async || members.recv().await).await.unwrap()) {}
    let first = between_ticks(async || events.recv().await).await.unwrap();
    let (second, ()) = tokio::join!(between_ticks(async || events.next().await), third.shutdown());
    assert_eq!(second.unwrap().unwrap().number, first.number + 1);
}
