//! Feeds, which share one queue between several patterns.

use std::time::Duration;

use macula_pubsub::{Acknowledged, Feed, FeedInterest, Message, Payload, PublishOptions, SubscribeOptions};

use crate::mesh::{Mesh, Node, let_pass, name, publish, realm, subscribe};

async fn add(node: &Node, feed: &Feed, pattern: &str) -> FeedInterest {
    node.subscribe_into(feed.handle(), &realm(), pattern.parse().unwrap()).await.unwrap()
}

fn feed(node: &Node) -> Feed {
    node.feed(&SubscribeOptions::default())
}

/// Receives `count` messages.
async fn take(feed: &mut Feed, count: usize) -> Vec<Message> {
    let mut messages = Vec::new();
    while messages.len() < count {
        let more = feed.recv_many(&mut messages, count);
        assert!(tokio::time::timeout(Duration::from_secs(60), more).await.expect("messages") > 0);
    }
    messages
}

async fn numbers(feed: &mut Feed, count: usize) -> Vec<String> {
    let texts = take(feed, count).await.into_iter();
    texts.map(|message| String::from_utf8(message.payload.to_vec()).unwrap()).collect()
}

#[tokio::test(start_paused = true)]
async fn overlapping_patterns_deliver_once() {
    let [anna, bert] = Mesh::new().nodes();
    let mut feed = feed(&bert);
    let all = add(&bert, &feed, "home.#").await;
    let lights = add(&bert, &feed, "home.*.light").await;
    let mut other = subscribe(&bert, "home.kitchen.light").await;
    for (node, n) in [(&anna, 1), (&bert, 2), (&anna, 3)] {
        publish(node, "home.kitchen.light", n).await;
        // Messages from different publishers may arrive in any order.
        assert_eq!(numbers(&mut feed, 1).await, [n.to_string()]);
    }
    assert_eq!(other.recv().await.unwrap().payload, "1");
    drop(all);
    publish(&anna, "home.door", 4).await;
    publish(&anna, "home.kitchen.light", 5).await;
    let [last] = &take(&mut feed, 1).await[..] else { panic!("one message") };
    assert_eq!(
        (&last.payload[..], last.subscription, &last.pattern),
        (&b"5"[..], feed.id(), lights.pattern())
    );
    drop(lights);
    publish(&anna, "home.kitchen.light", 6).await;
    let again = add(&bert, &feed, "home.door").await;
    publish(&anna, "home.door", 7).await;
    assert_eq!(numbers(&mut feed, 1).await, ["7"], "delivery resumes once a pattern is added");
    drop(again);
}

#[tokio::test(start_paused = true)]
async fn batched_messages_arrive_once_in_order() {
    let [anna, bert] = Mesh::new().nodes();
    let mut feed = feed(&bert);
    let _interests =
        (add(&bert, &feed, "a.#").await, add(&bert, &feed, "#.b").await, add(&bert, &feed, "*.b").await);
    let publisher = anna.publisher(&realm(), &name("a.b"));
    let payloads = (0..500).map(|n| Payload::new(n.to_string()));
    publisher.publish_many(payloads, PublishOptions::default()).await.unwrap();
    let expected: Vec<String> = (0..500).map(|n| n.to_string()).collect();
    assert_eq!(numbers(&mut feed, 500).await, expected);
    assert_eq!(feed.lagged(), 0);
}

#[tokio::test(start_paused = true)]
async fn feed_acknowledges_after_processing() {
    let [anna, bert] = Mesh::new().nodes();
    let mut feed = feed(&bert);
    let _interests = (add(&bert, &feed, "a.#").await, add(&bert, &feed, "a.b").await);
    let publishing = tokio::spawn(async move {
        let realm = realm();
        let topic = name("a.b");
        let options = PublishOptions::default();
        let within = Duration::from_secs(5);
        anna.publish_acknowledged(&realm, &topic, Payload::new("1"), options, within).await.unwrap()
    });
    let messages = take(&mut feed, 1).await;
    assert!(messages[0].is_awaited());
    let_pass(Duration::from_secs(1)).await;
    assert!(!publishing.is_finished());
    drop(messages);
    let Acknowledged { taken, missed, .. } = publishing.await.unwrap();
    assert_eq!((taken.len(), missed.len()), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn feed_receives_tree_messages_once() {
    let mut mesh = Mesh::new();
    mesh.has_trees = true;
    mesh.config.direct_max = 1;
    let [anna, bert, cleo, dora] = mesh.nodes();
    let mut feed = feed(&bert);
    let _interests = (add(&bert, &feed, "a.#").await, add(&bert, &feed, "a.b").await);
    let _others =
        (subscribe(&cleo, "a.#").await, subscribe(&dora, "a.#").await, subscribe(&cleo, "a.b").await);
    let_pass(Duration::from_secs(10)).await;
    for n in 0..20 {
        publish(&anna, "a.b", n).await;
    }
    let expected: Vec<String> = (0..20).map(|n| n.to_string()).collect();
    assert_eq!(numbers(&mut feed, 20).await, expected);
    let_pass(Duration::from_secs(10)).await;
    publish(&anna, "a.b", 20).await;
    assert_eq!(numbers(&mut feed, 1).await, ["20"], "no duplicates");
}

#[tokio::test(start_paused = true)]
async fn a_feed_ends_with_its_node_and_interests_outlive_a_feed() {
    let mut mesh = Mesh::new();
    let [anna, bert] = mesh.nodes();
    let dropped = feed(&bert);
    let _interest = add(&bert, &dropped, "a").await;
    drop(dropped);
    assert_eq!(publish(&anna, "a", 1).await.peers, 1);
    let mut feed = feed(&bert);
    mesh.stop(2);
    let mut messages = Vec::new();
    let ended = tokio::time::timeout(Duration::from_secs(60), feed.recv_many(&mut messages, 10));
    assert_eq!(ended.await, Ok(0));
}

#[tokio::test(start_paused = true)]
async fn live_messages_are_comparable_with_retained_values() {
    let [anna, bert] = Mesh::new().nodes();
    let mut feed = feed(&bert);
    let _interest = add(&bert, &feed, "a.*").await;
    let retain = async |n: u32| {
        let payload = Payload::new(n.to_string());
        anna.publish_retained(&realm(), &name("a.b"), payload, PublishOptions::default()).await.unwrap();
    };
    retain(1).await;
    retain(2).await;
    publish(&anna, "a.b", 3).await;
    let pattern = "a.*".parse().unwrap();
    let (values, failed) = bert.retained_for(feed.handle(), &realm(), &pattern).await.unwrap();
    assert_eq!((values.len(), &values[0].payload[..], failed), (1, &b"2"[..], 0));
    let said: Vec<(bool, bool)> = take(&mut feed, 3)
        .await
        .iter()
        .map(|message| (message.is_covered_by(&values[0]), message.is_last_value()))
        .collect();
    assert_eq!(said, [(true, true), (true, true), (false, false)]);
}
