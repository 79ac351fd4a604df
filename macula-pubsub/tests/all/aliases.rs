//! Topic aliases.

use std::ops::Range;

use bytes::Bytes;
use macula_proto::{Capabilities, Frame, FrameKind, NodeId, wire};
use macula_pubsub::{Payload, PublishOptions, RefuseLabels, RefuseReason, Subscription};
use macula_transport::LaneMemory;
use macula_transport::memory::MemoryConfig;

use crate::mesh::{Mesh, Node, name, next, realm, subscribe};

/// Publishes three times on each topic: first with a full header, then with a header that defines an alias,
/// and finally with only the alias.
async fn publish_on(node: &Node, topics: Range<u32>, subscription: &mut Subscription) {
    for topic in (0..3).flat_map(|_| topics.clone()).map(|n| format!("t.{n}")) {
        let payload = Payload::new(topic.clone()).content_type("text/plain");
        let published = node.publish(&realm(), &name(&topic), payload).await.unwrap();
        assert_eq!((published.peers, published.dropped), (1, 0));
        let message = next(subscription).await;
        let seen = (message.topic.as_str(), &message.payload[..], &*message.content_type);
        assert_eq!(seen, (topic.as_str(), topic.as_bytes(), "text/plain"));
    }
}

#[tokio::test(start_paused = true)]
async fn reused_aliases_preserve_headers() {
    let mut mesh = Mesh::new();
    let [anna, bert] = mesh.nodes();
    let mut subscription = subscribe(&bert, "t.*").await;
    // A lane has 1,024 aliases, so the second set of topics reuses some aliases of the first set.
    for topics in [0..700, 700..1_400, 0..700] {
        publish_on(&anna, topics, &mut subscription).await;
    }
    assert_eq!((bert.metrics().received.get(), bert.metrics().duplicates.get()), (3 * 3 * 700, 0));
}

#[tokio::test(start_paused = true)]
async fn peer_without_alias_support_gets_full_headers() {
    let mut mesh = Mesh::new();
    let old = MemoryConfig { capabilities: Capabilities::DIRECTORY, ..MemoryConfig::from(2) };
    let anna = mesh.node(1);
    let bert = mesh.node_with(2, old);
    let mut subscription = subscribe(&bert, "t.*").await;
    let publisher = anna.publisher(&realm(), &name("t.many"));
    for _ in 0..3 {
        let payloads = ["1", "2", "3"].map(Payload::new);
        assert_eq!(publisher.publish_many(payloads, PublishOptions::default()).await.unwrap().peers, 1);
        for payload in ["1", "2", "3"] {
            assert_eq!(next(&mut subscription).await.payload, payload);
        }
    }
    publish_on(&anna, 0..3, &mut subscription).await;
    // The peer received no frames that it would reject.
    assert_eq!(
        bert.metrics().refused.get_or_create(&RefuseLabels { reason: RefuseReason::Malformed }).get(),
        0
    );
}

#[tokio::test(start_paused = true)]
async fn aliases_are_scoped_to_their_lane() {
    let mut mesh = Mesh::new();
    let [bert] = mesh.nodes();
    let mut subscription = subscribe(&bert, "#").await;
    let anna = NodeId::from_bytes([9; 32]);
    let whole = |topic: &str, sequence| wire::Publish {
        topic: topic.into(),
        epoch: 1,
        sequence,
        number: 7,
        ..Default::default()
    };
    let short_header = |sequence| wire::Publish { sequence, number: 7, ..Default::default() };
    let frame =
        |header: wire::Publish| Frame::new(FrameKind::PUBLISH, &header, Bytes::from_static(b"1")).unwrap();
    let mut lanes = [LaneMemory::default(), LaneMemory::default(), LaneMemory::default()];
    let sent = [
        (0, whole("a", 1)),
        (1, whole("b", 1)),
        (0, short_header(2)),
        (1, short_header(2)),
        (0, whole("c", 1)),
        (0, short_header(2)),
        (2, short_header(9)),
    ];
    for (lane, header) in sent {
        bert.on_lane_frame_with(anna, frame(header), &mut lanes[lane]).await;
    }
    let received = std::iter::from_fn(|| subscription.try_recv());
    let received: Vec<(String, u64)> =
        received.map(|message| (message.topic.to_string(), message.sequence)).collect();
    let expected = [("a", 1), ("b", 1), ("a", 2), ("b", 2), ("c", 1), ("c", 2)];
    assert_eq!(received, expected.map(|(topic, sequence)| (topic.to_owned(), sequence)));
    let refused =
        bert.metrics().refused.get_or_create(&RefuseLabels { reason: RefuseReason::Malformed }).get();
    assert_eq!(refused, 1, "the alias is undefined on the third lane");
}
