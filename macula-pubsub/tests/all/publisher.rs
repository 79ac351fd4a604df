//! `Publisher` handles and batch publishing.

use std::num::NonZeroUsize;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::limits::{PAYLOAD_BYTES_MAX, SERIES_BYTES_MAX};
use macula_pubsub::{LagPolicy, Payload, PayloadError, PublishError, PublishOptions, SubscribeOptions};
use macula_transport::memory::MemoryConfig;
use proptest::prelude::*;

use crate::mesh::{Mesh, let_pass, name, next, publish, realm, subscribe};

/// Builds a payload of the given kind and size.
fn payload(kind: u8, bytes: usize) -> Payload {
    let payload = Payload::new(vec![kind; bytes]);
    match kind {
        0 => payload.content_type("text/plain"),
        1 => payload.header("kind", "1"),
        _ => payload,
    }
}

/// Returns options that wait for queue space.
fn waiting_options() -> PublishOptions {
    PublishOptions { wait: Duration::from_secs(1), ..PublishOptions::default() }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn batch_publish_matches_single_publishes(
        rows in prop::collection::vec(
            prop::collection::vec((0_u8..5, prop_oneof![0_usize..300, Just(SERIES_BYTES_MAX)]), 0..60),
            1..6,
        ),
        here: bool,
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let mut mesh = Mesh::new();
            let [anna, bert, carl] = mesh.nodes();
            let mut subscriptions = vec![subscribe(&bert, "t").await, subscribe(&bert, "#").await, subscribe(&carl, "*").await];
            if here {
                subscriptions.push(subscribe(&anna, "t").await);
            }
            let publisher = anna.publisher(&realm(), &name("t"));
            let mut expected = Vec::new();
            for row in &rows {
                let payloads = row.iter().map(|(kind, bytes)| payload(*kind, *bytes));
                expected.extend(payloads.clone());
                let published = publisher.publish_many(payloads, waiting_options()).await.unwrap();
                let reached = if row.is_empty() { (0, 0) } else { (2, usize::from(here)) };
                prop_assert_eq!((published.peers, published.local, published.dropped), (reached.0, reached.1, 0));
            }
            for subscription in &mut subscriptions {
                for (sequence, expected) in (1..).zip(&expected) {
                    let message = next(subscription).await;
                    prop_assert_eq!(message.sequence, sequence);
                    prop_assert_eq!(&message.payload, &expected.bytes);
                    prop_assert_eq!(&message.content_type, &expected.content_type);
                    prop_assert_eq!(&message.headers, &expected.headers);
                }
            }
            let count = expected.len() as u64;
            prop_assert_eq!(anna.metrics().published.get(), count);
            prop_assert_eq!(anna.metrics().sent.get(), 2 * count);
            prop_assert_eq!(anna.metrics().message_bytes.count(), count);
            for (node, copies) in [(&bert, 2), (&carl, 1)] {
                let metrics = node.metrics();
                prop_assert_eq!((metrics.received.get(), metrics.delivered.get()), (count, copies * count));
                prop_assert_eq!(metrics.message_bytes.count(), count);
            }
            Ok(())
        })?;
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_message_stops_the_batch() {
    let mut mesh = Mesh::new();
    let [anna, bert] = mesh.nodes();
    let mut subscription = subscribe(&bert, "t").await;
    let publisher = anna.publisher(&realm(), &name("t"));
    let too_large = vec![0; PAYLOAD_BYTES_MAX + 1];
    let payloads = [Payload::new("1"), Payload::new("2"), Payload::new(too_large), Payload::new("4")];
    let ended = publisher.publish_many(payloads, PublishOptions::default()).await;
    assert!(matches!(ended, Err(PublishError::Payload(PayloadError::Bytes(_)))), "{ended:?}");
    publish(&anna, "t", 5).await;
    let received = [next(&mut subscription).await.payload, next(&mut subscription).await.payload];
    assert_eq!(received, ["1", "2"]);
    assert_eq!(next(&mut subscription).await.payload, "5");
}

/// A slow subscriber applies backpressure and receives every message.
#[tokio::test(start_paused = true)]
async fn batch_publish_waits_for_capacity() {
    let mut mesh = Mesh::new();
    let [anna, bert] = mesh.nodes();
    let options = SubscribeOptions {
        queue_messages: NonZeroUsize::new(50).unwrap(),
        lag: LagPolicy::Wait,
        ..SubscribeOptions::default()
    };
    let mut slow = bert.subscribe(&realm(), name("t").as_str().parse().unwrap(), options).await.unwrap();
    let publisher = anna.publisher(&realm(), &name("t"));
    // Publish far more than the queues between the two nodes can hold.
    let sending = async {
        for _ in 0..400 {
            let payloads = std::iter::repeat_n(Payload::new(Bytes::from(vec![7; 1_000])), 50);
            let published = publisher.publish_many(payloads, waiting_options()).await.unwrap();
            assert_eq!((published.peers, published.dropped, published.failed), (1, 0, 0));
        }
    };
    let receiving = async {
        for sequence in 1..=20_000 {
            assert_eq!(next(&mut slow).await.sequence, sequence);
            if sequence % 100 == 0 {
                let_pass(Duration::from_millis(10)).await;
            }
        }
    };
    tokio::join!(sending, receiving);
    assert_eq!(slow.lagged(), 0);
}

/// A publisher in a tight loop yields, so that the lanes can drain.
#[tokio::test(start_paused = true)]
async fn consecutive_large_messages_are_not_dropped() {
    let mut mesh = Mesh::new();
    let config = MemoryConfig { lane_queue_bytes: 1024 * 1024, ..MemoryConfig::from(1) };
    let anna = mesh.node_with(1, config);
    let bert = mesh.node(2);
    let _subscription = subscribe(&bert, "t").await;
    let payload = Payload::new(vec![7_u8; 8 * 1024]);
    for _ in 0..1_000 {
        let published = anna.publish(&realm(), &name("t"), payload.clone()).await.unwrap();
        assert_eq!((published.peers, published.dropped), (1, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_batch_counts_each_message() {
    let mut mesh = Mesh::new();
    let [anna, bert] = mesh.nodes();
    let _subscription = subscribe(&bert, "t").await;
    let publisher = anna.publisher(&realm(), &name("t"));
    publish(&anna, "t", 0).await;
    // Publish without yielding, so that the lane is not drained in between.
    let payloads = std::iter::repeat_n(Payload::new(Bytes::from(vec![7; 1_000])), 3_000);
    let published = publisher.publish_many(payloads, PublishOptions::default()).await.unwrap();
    assert!((1..3_000).contains(&published.dropped), "{published:?}");
    assert_eq!(anna.metrics().sent.get() + published.dropped as u64, 3_001);
}
