//! Long topics and large payloads, and peers whose release supports neither.

use std::time::Duration;

use macula_proto::Capabilities;
use macula_proto::limits::{LARGE_PAYLOAD_BYTES_MAX, NAME_SEGMENTS_MAX};
use macula_pubsub::{
    MissReason, Missed, Payload, PayloadError, PublishError, PublishOptions, SubscribeOptions, Subscription,
};
use macula_transport::memory::MemoryConfig;

use crate::mesh::{Mesh, Node, let_pass, name, next, number, publish, realm, subscribe};

const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a topic with the maximum number of segments and nearly the maximum length.
fn long_topic(last: &str) -> String {
    format!("{}{last}", format!("{}.", "x".repeat(105)).repeat(NAME_SEGMENTS_MAX - 1))
}

fn outdated_node(mesh: &mut Mesh, n: u8) -> Node {
    let capabilities = Capabilities::CURRENT.without(Capabilities::LARGE_MESSAGES);
    mesh.node_with(n, MemoryConfig { capabilities, ..MemoryConfig::from(n) })
}

async fn join(node: &Node, pattern: &str, group: &str) -> Subscription {
    let options = SubscribeOptions::default().group(group).unwrap();
    node.subscribe(&realm(), pattern.parse().unwrap(), options).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn long_patterns_receive_only_their_topics() {
    let mut mesh = Mesh::new();
    let [anna, bert, cora] = mesh.nodes();
    let topic = long_topic("temperature-and-humidity");
    let mut exact = subscribe(&bert, &topic).await;
    let options = SubscribeOptions::default().group("workers").unwrap();
    let mut worker = cora.subscribe(&realm(), long_topic("*").parse().unwrap(), options).await.unwrap();
    // The third message on a short topic would use an alias.
    for n in 0..3 {
        assert_eq!(publish(&anna, &topic, n).await.peers, 2);
        assert_eq!((number(&mut exact).await, number(&mut worker).await), (n, n));
    }
    let other = topic.replace("x.temperature", "y.temperature");
    assert_eq!(publish(&anna, &other, 3).await.peers, 0);
}

#[tokio::test(start_paused = true)]
async fn only_an_outdated_node_misses_a_long_topic() {
    let mut mesh = Mesh::new();
    let [anna, bert] = mesh.nodes();
    let cora = outdated_node(&mut mesh, 3);
    let mut current = subscribe(&bert, "#").await;
    let mut outdated = subscribe(&cora, "#").await;
    let topic = long_topic("a");
    // The first message is queued before the peer's release is known.
    for n in 0..2 {
        let published = publish(&anna, &topic, n).await;
        assert_eq!((published.peers, published.failed), (1, 1));
        assert_eq!(number(&mut current).await, n);
    }
    assert_eq!(publish(&anna, "short", 2).await.peers, 2);
    assert_eq!(number(&mut outdated).await, 2);
    assert_eq!(anna.outdated_subscribers(), [(mesh.id(3), 2)]);
}

#[tokio::test(start_paused = true)]
async fn acknowledged_publish_reports_an_outdated_node() {
    let mut mesh = Mesh::new();
    let [anna] = mesh.nodes();
    let bert = outdated_node(&mut mesh, 2);
    let mut subscription = subscribe(&bert, "#").await;
    let topic = name(&long_topic("a"));
    for _ in 0..2 {
        let options = PublishOptions::default();
        let result = anna.publish_acknowledged(&realm(), &topic, Payload::new("1"), options, TIMEOUT).await;
        assert_eq!(result.unwrap().missed, [Missed { node: mesh.id(2), reason: MissReason::Unsupported }]);
    }
    publish(&anna, "short", 2).await;
    assert_eq!(next(&mut subscription).await.topic.as_str(), "short");
}

#[tokio::test(start_paused = true)]
async fn size_limit_applies_only_to_the_publishing_node() {
    let mut mesh = Mesh::new();
    let [anna, bert] = mesh.nodes();
    let cora = outdated_node(&mut mesh, 3);
    let mut current = subscribe(&bert, "t").await;
    let mut outdated = subscribe(&cora, "t").await;
    let large = Payload::new(vec![7; LARGE_PAYLOAD_BYTES_MAX]);
    let refused = anna.publish(&realm(), &name("t"), large.clone()).await;
    assert_eq!(refused, Err(PublishError::Payload(PayloadError::Bytes(LARGE_PAYLOAD_BYTES_MAX))));

    anna.set_payload_bytes_max(LARGE_PAYLOAD_BYTES_MAX);
    publish(&anna, "t", 1).await;
    assert_eq!(number(&mut current).await, 1);
    let published = anna.publish(&realm(), &name("t"), large).await.unwrap();
    assert_eq!((published.peers, published.failed), (1, 1));
    assert_eq!(next(&mut current).await.payload.len(), LARGE_PAYLOAD_BYTES_MAX);
    publish(&anna, "t", 2).await;
    assert_eq!((number(&mut outdated).await, number(&mut outdated).await), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn outdated_publisher_is_reported_while_groups_overflow() {
    let mut mesh = Mesh::new();
    let [anna] = mesh.nodes();
    let bert = outdated_node(&mut mesh, 2);
    let mut members = vec![join(&anna, "t", "first").await];
    publish(&bert, "t", 0).await;
    assert_eq!(number(&mut members[0]).await, 0);
    assert!(anna.outdated_publishers().is_empty());
    for n in 0..200 {
        members.push(join(&anna, "t", &format!("group-{n}")).await);
    }
    assert_eq!(anna.outdated_publishers(), [mesh.id(2)]);
    members.clear();
    let_pass(Duration::from_secs(1)).await;
    assert!(anna.outdated_publishers().is_empty());
}

#[tokio::test(start_paused = true)]
async fn group_skips_an_outdated_member_for_a_long_topic() {
    let mut mesh = Mesh::new();
    let [anna, bert] = mesh.nodes();
    let cora = outdated_node(&mut mesh, 3);
    let mut outdated = join(&cora, "#", "workers").await;
    publish(&anna, "short", 0).await;
    assert_eq!(number(&mut outdated).await, 0);
    let mut current = join(&bert, "#", "workers").await;
    for n in 0..4 {
        let published = publish(&anna, &long_topic("a"), n).await;
        assert_eq!((published.groups, published.failed), (1, 0));
        assert_eq!(number(&mut current).await, n);
    }
    assert!(anna.outdated_subscribers().is_empty());
}

#[tokio::test(start_paused = true)]
async fn many_groups_with_long_patterns_receive_their_topics() {
    let mut mesh = Mesh::new();
    let [anna, bert] = mesh.nodes();
    let mut members = Vec::new();
    // The patterns share their directory key, and an overflow page has room for only one of them.
    let topic = |n: u32, last: &str| {
        let segment = format!("{}.", "x".repeat(105));
        format!("{}{n}.{}{last}", segment.repeat(10), segment.repeat(NAME_SEGMENTS_MAX - 12))
    };
    for n in 0..50 {
        members.push(join(&bert, &topic(n, "*"), &format!("group-{n}")).await);
    }
    for (n, member) in (0..).zip(&mut members) {
        assert_eq!(publish(&anna, &topic(n, "a"), n).await.groups, 1);
        assert_eq!(number(member).await, n);
    }
}
