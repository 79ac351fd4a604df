//! Retained values stored in shared state, over QUIC.

use std::time::Duration;

use macula::pubsub::SubscribeOptions;
use macula::{Decode, Node, Publish, Subscription};

#[cfg(feature = "testing")]
use crate::support::builder;
use crate::support::{node, wait_for_members};

async fn retain(node: &Node, topic: &str, value: impl Into<String>) -> usize {
    let message = Publish::new(topic, value.into()).unwrap();
    node.publish_retained(message).await.unwrap().holders
}

async fn subscribe(node: &Node, pattern: &str) -> Subscription {
    node.subscribe_with_retained(node.realm(), pattern, SubscribeOptions::default()).await.unwrap()
}

async fn found(node: &Node, pattern: &str) -> Vec<String> {
    let found = node.retained(node.realm(), pattern).await.unwrap();
    assert_eq!(found.failed, 0);
    found.values.iter().map(|value| value.topic.to_string()).collect()
}

#[tokio::test]
async fn values_survive_publisher_exit_and_full_restart() {
    let folder = tempfile::tempdir().unwrap();
    let data = Some(folder.path());
    let a = node("retained-a", data, None).await;
    let b = node("retained-b", data, Some(&a)).await;
    let publisher = node("retained-p", None, Some(&a)).await;
    wait_for_members(&[&a, &b, &publisher]).await;
    let large = "x".repeat(64 * 1024);
    assert_eq!(retain(&publisher, "large", large.as_str()).await, 3);
    for n in 0..100 {
        retain(&publisher, &format!("many.{n}"), n.to_string()).await;
    }
    let id = publisher.node_id();
    for node in [publisher, b, a] {
        // The node is dropped after each iteration, which releases its data directory.
        node.shutdown().await;
    }

    let b = node("retained-b", data, None).await;
    let late = node("retained-late", None, Some(&b)).await;
    let mut all = subscribe(&late, "#").await;
    assert_eq!((all.retained().queued, all.retained().failed), (101, 0));
    let first = all.recv().await.unwrap();
    assert_eq!((first.text().unwrap(), first.is_retained, first.publisher), (large, true, id));
    retain(&b, "many.7", "new").await;
    for _ in 0..100 {
        assert!(all.recv().await.unwrap().is_retained);
    }
    assert_eq!(all.recv().await.unwrap().text().unwrap(), "new");
    late.shutdown().await;
    b.shutdown().await;
}

#[tokio::test]
async fn values_expire_after_their_retention_time() {
    let a = node("lifetime-a", None, None).await;
    let b = node("lifetime-b", None, Some(&a)).await;
    let short = Publish::new("t.short", "1").unwrap().retain_for(Duration::from_millis(700));
    b.publish_retained(short).await.unwrap();
    retain(&b, "t.long", "2").await;
    assert_eq!(found(&a, "t.#").await, ["t.long", "t.short"]);
    // tidy: allow(sleep): the value expires in real time
    tokio::time::sleep(Duration::from_millis(701)).await;
    assert_eq!(found(&a, "t.#").await, ["t.long"]);
    assert_eq!(found(&b, "t.short").await, [""; 0]);
    assert!(a.clear_retained(a.realm(), "t.long").await.unwrap());
    assert_eq!(found(&b, "#").await, [""; 0]);
    assert!(
        a.state().objects("", 0).await.unwrap().is_empty(),
        "retained values should not be listed as objects"
    );
    b.shutdown().await;
    a.shutdown().await;
}

#[cfg(feature = "testing")]
#[tokio::test]
async fn directory_only_nodes_share_values_and_hand_them_over() {
    let a = node("mixed-a", None, None).await;
    let older = builder("mixed-b", None, Some(&a)).without_shared_values().start().await.unwrap();
    let value = async |node: &Node, topic: &str| {
        let found = node.retained(node.realm(), topic).await.unwrap();
        found.values.first().map(|value| String::from_utf8_lossy(&value.payload.bytes).into_owned())
    };
    retain(&older, "t", "1").await;
    assert_eq!(value(&a, "t").await.as_deref(), Some("1"));
    retain(&a, "t", "2").await;
    assert_eq!(
        (value(&a, "t").await.as_deref(), value(&older, "t").await.as_deref()),
        (Some("2"), Some("2"))
    );
    retain(&older, "left", "3").await;
    assert!(older.clear_retained(older.realm(), "t").await.unwrap());
    let id = older.node_id();
    older.shutdown().await;
    let left = a.retained(a.realm(), "#").await.unwrap().values;
    assert_eq!((left.len(), left[0].topic.as_str(), left[0].publisher), (1, "left", id));
    a.shutdown().await;
}
