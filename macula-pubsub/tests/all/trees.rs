//! End-to-end tests of complete, ordered, exactly-once delivery while trees form, lose nodes and dissolve.

use std::sync::Arc;
use std::time::Duration;

use macula_dht::DirectoryError;
use macula_proto::{NodeId, SecretKey};
use macula_pubsub::{Payload, PublishOptions, SubscribeError, SubscribeOptions, Subscription};
use tokio::time::Instant;

use crate::mesh::{Mesh, Node, let_pass, name, next, number, publish, realm, subscribe};

/// Number of subscribing nodes, which exceeds `direct_max`.
const SUBSCRIBERS: u8 = 24;

fn crowded() -> Mesh {
    let mut mesh = Mesh::new();
    mesh.config.direct_max = 8;
    mesh.has_trees = true;
    mesh
}

async fn subscribers(mesh: &mut Mesh, pattern: &str) -> Vec<(Node, Subscription)> {
    let mut subscribers = Vec::new();
    for n in 1..=SUBSCRIBERS {
        let node = mesh.node(n);
        let subscription = subscribe(&node, pattern).await;
        subscribers.push((node, subscription));
    }
    subscribers
}

/// Publishes until every subscriber has announced its tree membership. Returns the next message number.
async fn until_announced(publisher: &Node, subscribers: &[(Node, Subscription)], topic: &str) -> u32 {
    for n in 0..100 {
        publish(publisher, topic, n).await;
        let_pass(Duration::from_millis(500)).await;
        if subscribers.iter().all(|(node, _)| node.trees().iter().any(|tree| tree.is_announced)) {
            return n + 1;
        }
    }
    panic!("not all subscribers joined the tree");
}

/// Returns the numbers of the messages received so far.
fn received(subscription: &mut Subscription) -> Vec<u32> {
    std::iter::from_fn(|| subscription.try_recv())
        .map(|message| std::str::from_utf8(&message.payload).unwrap().parse().unwrap())
        .collect()
}

#[tokio::test(start_paused = true)]
async fn tree_forms_without_loss() {
    let mut mesh = crowded();
    let mut subscribers = subscribers(&mut mesh, "news.*").await;
    let publisher = mesh.node(100);
    let first = until_announced(&publisher, &subscribers, "news.today").await;
    let sent = publisher.metrics().sent.get();
    for n in first..first + 20 {
        let published = publish(&publisher, "news.today", n).await;
        assert_eq!(published.by_trees, usize::from(SUBSCRIBERS));
        let_pass(Duration::from_millis(100)).await;
    }
    let_pass(Duration::from_secs(2)).await;
    let copies = publisher.metrics().sent.get() - sent;
    assert!(copies <= 20 * 3, "the publisher itself sent {copies} copies");
    let expected: Vec<u32> = (0..first + 20).collect();
    for (node, subscription) in &mut subscribers {
        assert_eq!(received(subscription), expected);
        let tree = &node.trees()[0];
        assert!((1..=8).contains(&tree.links.len()) && tree.pattern.as_str() == "news.*", "{tree:?}");
        assert_eq!(node.metrics().tree.lost.get(), 0);
    }
    let most = subscribers.iter().map(|(node, _)| node.metrics().tree.pushed.get()).max();
    assert!(most <= Some(8 * u64::from(first + 20)));
}

#[tokio::test(start_paused = true)]
async fn a_subscriber_publishes_through_its_own_links() {
    let mut mesh = crowded();
    let mut subscribers = subscribers(&mut mesh, "news").await;
    let publisher = subscribers[3].0.clone();
    let first = until_announced(&publisher, &subscribers, "news").await;
    for n in first..first + 10 {
        publish(&publisher, "news", n).await;
    }
    let_pass(Duration::from_secs(2)).await;
    for (_, subscription) in &mut subscribers {
        assert_eq!(received(subscription), (0..first + 10).collect::<Vec<u32>>());
    }
}

#[tokio::test(start_paused = true)]
async fn few_subscribers_get_direct_copies() {
    let mut mesh = crowded();
    let publisher = mesh.node(100);
    let mut few = Vec::new();
    for n in 1..=8 {
        let node = mesh.node(n);
        few.push((subscribe(&node, "news").await, node));
    }
    for n in 0..20 {
        assert_eq!(publish(&publisher, "news", n).await.by_trees, 0);
        let_pass(Duration::from_secs(1)).await;
    }
    for (subscription, node) in &mut few {
        assert_eq!(received(subscription), (0..20).collect::<Vec<u32>>());
        assert_eq!(node.trees(), []);
    }
    assert_eq!(publisher.metrics().tree_invitations.get(), 0);
}

#[tokio::test(start_paused = true)]
async fn late_subscriber_is_served_directly_then_by_tree() {
    let mut mesh = crowded();
    let subscribers = subscribers(&mut mesh, "news").await;
    let publisher = mesh.node(100);
    let first = until_announced(&publisher, &subscribers, "news").await;
    let late = mesh.node(101);
    let mut subscription = subscribe(&late, "news").await;
    for n in first..first + 60 {
        publish(&publisher, "news", n).await;
        let_pass(Duration::from_millis(250)).await;
    }
    let_pass(Duration::from_secs(1)).await;
    assert_eq!(received(&mut subscription), (first..first + 60).collect::<Vec<u32>>());
    assert!(late.trees()[0].is_announced);
    assert_eq!(publish(&publisher, "news", 0).await.by_trees, usize::from(SUBSCRIBERS) + 1);
}

#[tokio::test(start_paused = true)]
async fn a_second_publisher_finds_the_tree_and_sends_few_copies() {
    let mut mesh = crowded();
    let mut subscribers = subscribers(&mut mesh, "news").await;
    let publisher = mesh.node(100);
    let first = until_announced(&publisher, &subscribers, "news").await;
    let second = mesh.node(101);
    let published = publish(&second, "news", 7_777).await;
    assert_eq!((published.by_trees, published.peers), (usize::from(SUBSCRIBERS), 3));
    let_pass(Duration::from_secs(3)).await;
    for (_, subscription) in &mut subscribers {
        let all = received(subscription);
        assert_eq!(all.len(), first as usize + 1);
        assert_eq!(all.last(), Some(&7_777));
    }
}

#[tokio::test(start_paused = true)]
async fn tree_survives_node_failures() {
    let mut mesh = crowded();
    let mut subscribers = subscribers(&mut mesh, "news").await;
    let publisher = mesh.node(100);
    let first = until_announced(&publisher, &subscribers, "news").await;
    let mut published = first;
    for victim in [2, 9, 17, 23] {
        mesh.network.crash(mesh.id(victim));
        for _ in 0..20 {
            publish(&publisher, "news", published).await;
            published += 1;
            let_pass(Duration::from_millis(250)).await;
        }
    }
    let_pass(Duration::from_secs(20)).await;
    for (n, (node, subscription)) in subscribers.iter_mut().enumerate() {
        if ![2, 9, 17, 23].contains(&(n + 1)) {
            assert_eq!(received(subscription), (0..published).collect::<Vec<u32>>(), "subscriber {}", n + 1);
            assert_eq!(node.metrics().tree.lost.get(), 0);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn undersized_tree_is_dissolved_without_loss() {
    let mut mesh = crowded();
    let mut subscribers = subscribers(&mut mesh, "news").await;
    let publisher = mesh.node(100);
    let first = until_announced(&publisher, &subscribers, "news").await;
    let left = subscribers.split_off(3);
    for (_, subscription) in left {
        subscription.unsubscribe().await.unwrap();
    }
    let mut published = first;
    for _ in 0..1_300 {
        publish(&publisher, "news", published).await;
        published += 1;
        let_pass(Duration::from_millis(500)).await;
        if published % 100 == 0 {
            for (_, subscription) in &mut subscribers {
                received(subscription);
            }
        }
    }
    let before = publish(&publisher, "news", published).await;
    let_pass(Duration::from_secs(1)).await;
    assert_eq!((before.by_trees, before.peers), (0, 3));
    for (node, subscription) in &mut subscribers {
        let all = received(subscription);
        assert!(all.windows(2).all(|pair| pair[1] == pair[0] + 1), "{all:?}");
        assert_eq!(all.last(), Some(&published));
        assert_eq!(node.trees(), [], "it has left");
        assert_eq!(node.metrics().tree.lost.get(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn acknowledged_and_plain_messages_mix_without_loss() {
    let mut mesh = crowded();
    let mut subscribers = subscribers(&mut mesh, "news").await;
    let publisher = mesh.node(100);
    let first = until_announced(&publisher, &subscribers, "news").await;
    let recipient_sets = subscribers.iter_mut().map(|(_, subscription)| async {
        let mut taken = Vec::new();
        for _ in 0..first + 2 {
            taken.push(number(subscription).await);
        }
        taken
    });
    let publishing = async {
        publish(&publisher, "news", first).await;
        let payload = Payload::new("1000000");
        let within = Duration::from_secs(5);
        let options = PublishOptions::default();
        publisher.publish_acknowledged(&realm(), &name("news"), payload, options, within).await.unwrap()
    };
    let (acknowledged, taken) = tokio::join!(publishing, join_all(recipient_sets));
    assert_eq!(acknowledged.taken.len(), usize::from(SUBSCRIBERS));
    for mut taken in taken {
        taken.sort_unstable();
        assert_eq!(taken, (0..=first).chain([1_000_000]).collect::<Vec<u32>>());
    }
}

/// Number of subscribers that the directory lists.
const NAMED: u8 = 8;

#[tokio::test(start_paused = true)]
async fn unlisted_subscribers_receive_everything() {
    let mut mesh = crowded();
    mesh.directory.limit(NAMED.into());
    let mut subscribers = subscribers(&mut mesh, "news").await;
    let publisher = mesh.node(100);
    for n in 0..40 {
        publish(&publisher, "news", n).await;
        let_pass(Duration::from_millis(250)).await;
    }
    let published = publish(&publisher, "news", 40).await;
    assert_eq!((published.by_trees, published.unnamed), (usize::from(SUBSCRIBERS), 0));
    assert!(published.peers <= 3, "{published:?}");
    // Crash both nodes that the directory lists and nodes that it does not.
    let dead = [2, 7, 15, 20];
    dead.iter().for_each(|victim| mesh.network.crash(mesh.id(*victim)));
    for n in 41..120 {
        publish(&publisher, "news", n).await;
        let_pass(Duration::from_millis(250)).await;
    }
    let_pass(Duration::from_secs(20)).await;
    for (n, (node, subscription)) in subscribers.iter_mut().enumerate() {
        if !dead.contains(&(n as u8 + 1)) {
            assert_eq!(received(subscription), (0..120).collect::<Vec<u32>>(), "subscriber {}", n + 1);
            assert_eq!(node.metrics().tree.lost.get(), 0);
        }
    }
}

/// The late subscriber joins before any node has announced tree membership or published a message.
#[tokio::test(start_paused = true)]
async fn unlisted_subscriber_is_reached_within_two_seconds() {
    let mut mesh = crowded();
    mesh.directory.limit(12);
    let mut named = Vec::new();
    for n in 1..=12 {
        let node = mesh.node(n);
        named.push(subscribe(&node, "news").await);
    }
    let late = mesh.node(13);
    let begun = Instant::now();
    let mut late = subscribe(&late, "news").await;
    assert!(begun.elapsed() <= Duration::from_secs(2), "{:?}", begun.elapsed());
    let publisher = mesh.node(100);
    publish(&publisher, "news", 0).await;
    let_pass(Duration::from_secs(1)).await;
    assert_eq!(received(&mut late), [0], "delivered without waiting for a later message");
    for n in 1..60 {
        publish(&publisher, "news", n).await;
        let_pass(Duration::from_millis(250)).await;
    }
    let_pass(Duration::from_secs(2)).await;
    assert_eq!(received(&mut late), (1..60).collect::<Vec<u32>>());
    for subscription in &mut named {
        assert_eq!(received(subscription), (0..60).collect::<Vec<u32>>());
    }
}

#[tokio::test(start_paused = true)]
async fn last_message_of_burst_is_retried() {
    let mut mesh = crowded();
    let mut subscribers = subscribers(&mut mesh, "news").await;
    let publisher = mesh.node(100);
    let mut last = until_announced(&publisher, &subscribers, "news").await;
    publish(&publisher, "news", last).await;
    let_pass(Duration::from_secs(1)).await;
    (1..=SUBSCRIBERS).for_each(|n| mesh.network.pause(mesh.id(n)));
    loop {
        last += 1;
        let large = Payload::new(format!("{last:060000}"));
        let published = publisher.publish(&realm(), &name("news"), large).await.unwrap();
        if published.peers == 0 {
            break;
        }
        assert!(last < 1_000, "a bounded queue must fill up");
        let_pass(Duration::from_millis(1)).await;
    }
    (1..=SUBSCRIBERS).for_each(|n| mesh.network.resume(mesh.id(n)));
    let_pass(Duration::from_secs(5)).await;
    for (_, subscription) in &mut subscribers {
        assert_eq!(received(subscription), (0..=last).collect::<Vec<u32>>());
    }
}

#[tokio::test(start_paused = true)]
async fn acknowledged_publish_reaches_and_reports_unlisted_nodes() {
    let mut mesh = crowded();
    mesh.directory.limit(NAMED.into());
    let mut subscribers = subscribers(&mut mesh, "news").await;
    let publisher = mesh.node(100);
    let first = until_announced(&publisher, &subscribers, "news").await;
    let realm = realm();
    let topic = name("news");
    let payload = Payload::new(first.to_string());
    let options = PublishOptions::default();
    let publishing = publisher.publish_acknowledged(&realm, &topic, payload, options, Duration::from_secs(5));
    let (acknowledged, ()) = tokio::join!(publishing, async {
        let_pass(Duration::from_secs(2)).await;
        for (_, subscription) in &mut subscribers {
            assert_eq!(received(subscription), (0..=first).collect::<Vec<u32>>());
        }
    });
    let acknowledged = acknowledged.unwrap();
    assert_eq!(acknowledged.taken.len(), usize::from(NAMED));
    assert_eq!((acknowledged.unnamed, acknowledged.is_complete()), (usize::from(SUBSCRIBERS - NAMED), false));
}

#[tokio::test(start_paused = true)]
async fn unlisted_node_is_listed_when_others_leave() {
    let mut mesh = crowded();
    mesh.directory.limit(NAMED.into());
    let mut subscribers = subscribers(&mut mesh, "news").await;
    let publisher = mesh.node(100);
    let first = until_announced(&publisher, &subscribers, "news").await;
    let mut published = first;
    for (_, subscription) in subscribers.drain(..usize::from(NAMED)) {
        subscription.unsubscribe().await.unwrap();
        for _ in 0..10 {
            publish(&publisher, "news", published).await;
            published += 1;
            let_pass(Duration::from_millis(500)).await;
        }
    }
    let_pass(Duration::from_secs(2)).await;
    for (_, subscription) in &mut subscribers {
        assert_eq!(received(subscription), (0..published).collect::<Vec<u32>>());
    }
    assert_eq!(publisher.routes()[0].peers.len(), usize::from(NAMED), "others have records");
}

#[tokio::test(start_paused = true)]
async fn full_key_refuses_other_patterns() {
    let mut mesh = crowded();
    mesh.directory.limit(NAMED.into());
    let _subscribers = subscribers(&mut mesh, "news.*").await;
    let other = mesh.node(101);
    let refused =
        other.subscribe(&realm(), "news.*.local".parse().unwrap(), SubscribeOptions::default()).await;
    assert!(matches!(refused, Err(SubscribeError::Directory(DirectoryError::Refused(_)))), "{refused:?}");
    assert!(other.subscriptions().is_empty());
}

async fn join_all<F: Future>(futures: impl Iterator<Item = F>) -> Vec<F::Output> {
    let mut futures: Vec<_> = futures.map(Box::pin).collect();
    let mut outputs: Vec<Option<F::Output>> = futures.iter().map(|_| None).collect();
    std::future::poll_fn(move |context| {
        for (future, output) in futures.iter_mut().zip(&mut outputs) {
            if output.is_none()
                && let std::task::Poll::Ready(ready) = future.as_mut().poll(context)
            {
                *output = Some(ready);
            }
        }
        if outputs.iter().all(Option::is_some) {
            std::task::Poll::Ready(outputs.iter_mut().filter_map(Option::take).collect())
        } else {
            std::task::Poll::Pending
        }
    })
    .await
}

#[tokio::test(start_paused = true)]
async fn queue_groups_and_filters_work_in_a_tree() {
    let mut mesh = crowded();
    let mut plain = subscribers(&mut mesh, "news").await;
    let workers = SubscribeOptions::default().group("workers").unwrap();
    let mut group = Vec::new();
    for (node, _) in &plain[..5] {
        group.push(node.subscribe(&realm(), "news".parse().unwrap(), workers.clone()).await.unwrap());
    }
    let choosy = mesh.node(101);
    let hot = SubscribeOptions::default().filter("header.hot").unwrap();
    let mut hot = choosy.subscribe(&realm(), "news".parse().unwrap(), hot).await.unwrap();
    let publisher = mesh.node(100);
    let first = until_announced(&publisher, &plain, "news").await;
    let_pass(Duration::from_secs(10)).await;
    for n in first..first + 20 {
        let payload = Payload::new(n.to_string());
        let payload = if n % 2 == 0 { payload.header("hot", "1") } else { payload };
        publisher.publish(&realm(), &name("news"), payload).await.unwrap();
        let_pass(Duration::from_millis(100)).await;
    }
    let_pass(Duration::from_secs(2)).await;
    let all: Vec<u32> = (0..first + 20).collect();
    for (_, subscription) in &mut plain {
        assert_eq!(received(subscription), all);
    }
    let mut shared: Vec<u32> = group.iter_mut().flat_map(received).collect();
    shared.sort_unstable();
    assert_eq!(shared, all, "each once for the whole group");
    let even: Vec<u32> = (first..first + 20).filter(|n| n % 2 == 0).collect();
    assert_eq!(received(&mut hot), even);
}

#[tokio::test(start_paused = true)]
async fn node_without_trees_gets_direct_copies() {
    let mut mesh = crowded();
    let subscribers = subscribers(&mut mesh, "news").await;
    mesh.has_trees = false;
    let older = mesh.node(101);
    let mut subscription = subscribe(&older, "news").await;
    mesh.has_trees = true;
    let publisher = mesh.node(100);
    let first = until_announced(&publisher, &subscribers, "news").await;
    for n in first..first + 10 {
        publish(&publisher, "news", n).await;
    }
    for n in 0..first + 10 {
        assert_eq!(next(&mut subscription).await.payload, n.to_string());
    }
}

/// Node ids derive from keys, so the signature identifies the publisher.
#[tokio::test(start_paused = true)]
async fn forwarded_messages_authenticate_their_publisher() {
    let mut mesh = crowded();
    let mut subscribers = subscribers(&mut mesh, "news").await;
    let publisher = mesh.node(100);
    let first = until_announced(&publisher, &subscribers, "news").await;
    publish(&publisher, "news", first).await;
    let_pass(Duration::from_secs(1)).await;
    let expected: NodeId = Arc::new(SecretKey::from_seed([100; 32])).node_id();
    for (_, subscription) in &mut subscribers {
        while let Some(message) = subscription.try_recv() {
            assert_eq!(message.publisher, expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn long_topic_bypasses_the_tree() {
    let mut mesh = crowded();
    let mut subscribers = subscribers(&mut mesh, "news.*").await;
    let publisher = mesh.node(100);
    let first = until_announced(&publisher, &subscribers, "news.today").await;
    let published = publish(&publisher, &format!("news.{}", "x".repeat(300)), first).await;
    assert_eq!((published.peers, published.by_trees), (usize::from(SUBSCRIBERS), 0));
    publish(&publisher, "news.today", first + 1).await;
    let_pass(Duration::from_secs(2)).await;
    for (node, subscription) in &mut subscribers {
        let mut numbers = received(subscription);
        numbers.sort_unstable();
        assert_eq!(numbers, (0..first + 2).collect::<Vec<_>>());
        assert_eq!(node.metrics().tree.lost.get(), 0);
    }
}
