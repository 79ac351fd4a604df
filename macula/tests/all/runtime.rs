//! Nodes that run on the caller's runtime, and reusable publisher handles.

use std::num::NonZeroUsize;

use macula::pubsub::SubscribeOptions;
use macula::{Call, Decode, Node, Reply};
use macula_testkit::{TIMEOUT, in_time, reserve_addr, wait_for};

use crate::support::{addr_of, loopback};

/// Starts two connected nodes on the current runtime. The first one listens on a reserved port.
async fn pair() -> (Node, Node) {
    let a = loopback().listen(&reserve_addr().to_string()).on_this_runtime().start().await.unwrap();
    let seed = addr_of(&a);
    let b = loopback().on_this_runtime().seed(&seed).start().await.unwrap();
    in_time("b joins", b.joined()).await.unwrap();
    (a, b)
}

#[tokio::test]
async fn nodes_on_one_runtime_publish_call_and_shut_down() {
    let (a, b) = pair().await;
    // The queue must hold every message, because the loop below may not yield to the nodes.
    let queue_messages = NonZeroUsize::new(4096).unwrap();
    let options = SubscribeOptions { queue_messages, ..SubscribeOptions::default() };
    let mut rooms = b.subscribe_in(b.realm(), "home.*", options).await.unwrap();
    let kitchen = a.publisher("home.kitchen").unwrap().wait(TIMEOUT);
    let mut last = 0;
    for n in 0..2_000 {
        let published = kitchen.publish(n.to_string()).await.unwrap();
        assert_eq!((published.peers, published.dropped), (1, 0));
        if n % 7 == 0 {
            // Publishing by name shares the handle's sequence numbers and ordering.
            a.publish("home.kitchen", "between").await.unwrap();
        }
    }
    while last < 2_000 + 286 {
        let message = in_time("a message", rooms.recv()).await.unwrap();
        assert_eq!((message.sequence, message.topic.as_str()), (last + 1, "home.kitchen"));
        last = message.sequence;
    }
    let echo = |call: Call| async move { Ok(Reply::new(call.payload)) };
    let _registration = b.register("test.echo", echo).await.unwrap();
    assert_eq!(a.call("test.echo", "here").await.unwrap().text().unwrap(), "here");
    a.shutdown().await;
    b.shutdown().await;
}

#[tokio::test]
async fn dropping_a_node_releases_its_port() {
    let (a, b) = pair().await;
    let addr = addr_of(&a);
    drop(a);
    wait_for("the port is released", async || loopback().listen(&addr).on_this_runtime().start().await).await;
    b.shutdown().await;
}
