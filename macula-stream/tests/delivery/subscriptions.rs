//! Creating, consuming and deleting subscriptions.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use macula_proto::limits::PAYLOAD_BYTES_MAX;
use macula_proto::{Access, Action, Forbidden, Gate, Realm};
use macula_pubsub::{Message, Payload, SubscribeOptions};
use macula_stream::{Delivery, DurableError, DurableSubscription, Placement, SUBSCRIPTIONS_MAX, Storage};
use macula_testkit::{in_time, wait_until};

use crate::mesh::{Mesh, backlog, id, next, options, publish, record, subscribe};

async fn message(subscription: &mut DurableSubscription) -> Message {
    match in_time("a message", subscription.recv()).await.unwrap() {
        Delivery::Message(message) => message,
        Delivery::Gap(gap) => panic!("{gap:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn indirectly_connected_publishers_know_a_subscription_once_it_is_made() {
    let mut mesh = Mesh::new(1);
    let nodes = [1, 2, 3, 4].map(|n| mesh.start(n));
    for n in 1..4 {
        mesh.connect(n, n + 1).await;
    }
    assert_eq!(publish(&nodes[3], "meter.a", "too early").await.unwrap(), []);
    let mut archive = subscribe(&nodes[0], "archive", "meter.#").await;

    let payload = Payload::new("21.5").content_type("text/plain").header("unit", "celsius");
    let recorded = record(&nodes[3], "meter.a", payload, true).unwrap().unwrap();
    assert_eq!(recorded.stored(Duration::from_secs(5)).await.unwrap()[&id(1)], Placement::Destination);
    let received = message(&mut archive).await;
    assert_eq!((received.topic.as_str(), received.publisher, received.sequence), ("meter.a", id(4), 1));
    assert_eq!((&*received.content_type, &received.payload[..]), ("text/plain", &b"21.5"[..]));
    assert_eq!(received.headers.get("unit").unwrap(), "celsius");
    assert_eq!(publish(&nodes[3], "other", "unwanted").await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn a_new_node_learns_the_subscriptions_of_an_absent_one() {
    let mut mesh = Mesh::new(1);
    let subscriber = mesh.start(1);
    mesh.start(2);
    mesh.connect(1, 2).await;
    drop(subscribe(&subscriber, "archive", "#").await);
    mesh.cut_power(1).await;

    let newcomer = mesh.start(3);
    mesh.connect(3, 2).await;
    assert_eq!(publish(&newcomer, "meter", "one").await.unwrap(), [Placement::Outbox]);
    assert_eq!(next(&mut subscribe(&mesh.start(1), "archive", "#").await).await, "one");
}

#[tokio::test(start_paused = true)]
async fn a_consumer_resumes_at_its_oldest_unacknowledged_message() {
    let mut mesh = Mesh::new(1);
    let node = mesh.start(1);
    let mut first = subscribe(&node, "archive", "#").await;
    for text in ["a", "b", "c"] {
        assert_eq!(publish(&node, "meter", text).await.unwrap(), [Placement::Destination]);
    }
    assert_eq!(next(&mut first).await, "a");
    message(&mut first).await.decline();
    let held = message(&mut first).await;
    assert_eq!((&held.payload[..], held.sequence), (&b"b"[..], 2), "a declined message comes again");
    assert_eq!(next(&mut first).await, "c");
    first.commit().await.unwrap();
    mesh.cut_power(1).await;

    let node = mesh.start(1);
    let mut second = subscribe(&node, "archive", "#").await;
    assert_eq!(message(&mut second).await.sequence, 2);
    let waiting = tokio::spawn(async move {
        assert_eq!(next(&mut second).await, "c");
        second.recv().await.unwrap_err()
    });
    wait_until("the queue is empty", || backlog(&node, "archive").unwrap().messages == 0).await;
    let _third = subscribe(&node, "archive", "#").await;
    assert_eq!(waiting.await.unwrap(), DurableError::TakenOver("archive".into()));
}

#[tokio::test(start_paused = true)]
async fn deleting_a_subscription_frees_its_backlog_on_a_publisher_that_was_away() {
    let mut mesh = Mesh::new(1);
    let (subscriber, publisher) = (mesh.start(1), mesh.start(2));
    mesh.connect(1, 2).await;
    let mut old = subscribe(&subscriber, "archive", "#").await;
    mesh.network.partition(id(1), id(2));
    assert_eq!(publish(&publisher, "meter", "for the old one").await.unwrap(), [Placement::Outbox]);
    mesh.cut_power(2).await;

    let name = "archive".parse().unwrap();
    subscriber.delete(&Realm::default(), &name).await.unwrap();
    assert_eq!(old.recv().await.unwrap_err(), DurableError::NotFound("archive".into()));
    let mut new = subscribe(&subscriber, "archive", "#").await;
    mesh.network.heal_all();
    let publisher = mesh.start(2);
    mesh.connect(2, 1).await;
    publish(&publisher, "meter", "for the new one").await.unwrap();
    assert_eq!(next(&mut new).await, "for the new one");
    assert_eq!(publisher.backlogs().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn filters_and_message_ids_apply() {
    let mut mesh = Mesh::new(1);
    let nodes = [1, 2].map(|n| mesh.start(n));
    mesh.connect(1, 2).await;
    let large = SubscribeOptions::default().filter("json.amount > 10").unwrap().durable("large").unwrap();
    let mut orders = nodes[0].subscribe(&Realm::default(), "shop".parse().unwrap(), large).await.unwrap();
    for (node, amount, id) in
        [(1, 5, "a"), (1, 11, "b"), (0, 11, "b"), (1, 11, "b"), (0, 12, "c"), (1, 13, "d")]
    {
        let payload = Payload::new(format!(r#"{{"amount":{amount}}}"#)).id(id);
        if let Some(recorded) = record(&nodes[node], "shop", payload, true).unwrap() {
            recorded.stored(Duration::from_secs(5)).await.unwrap();
        }
    }
    for amount in [11, 12, 13] {
        assert_eq!(next(&mut orders).await, format!(r#"{{"amount":{amount}}}"#));
    }
}

#[tokio::test(start_paused = true)]
async fn the_largest_message_and_the_longest_list_arrive() {
    let mut mesh = Mesh::new(1);
    let subscriber = mesh.start(1);
    let mut archive = subscribe(&subscriber, "archive", "meter").await;
    for n in 1..SUBSCRIPTIONS_MAX {
        drop(subscribe(&subscriber, &n.to_string(), "a").await);
    }
    let refused = subscriber.subscribe(&Realm::default(), "a".parse().unwrap(), options("extra")).await;
    assert_eq!(refused.unwrap_err(), DurableError::TooManySubscriptions);

    let publisher = mesh.start(2);
    mesh.connect(2, 1).await;
    assert_eq!(publisher.backlogs().len(), SUBSCRIPTIONS_MAX);
    let payload = Payload::new(vec![7; PAYLOAD_BYTES_MAX]).header("large", vec![8; 16_000]);
    record(&publisher, "meter", payload, false).unwrap();
    assert_eq!(message(&mut archive).await.payload.len(), PAYLOAD_BYTES_MAX);
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_disk_forwards_but_promises_nothing() {
    let mut mesh = Mesh::new(1);
    let subscriber = mesh.start(1);
    let publisher = mesh.start_with(2, Storage::Memory);
    mesh.connect(2, 1).await;
    let refused = publisher.subscribe(&Realm::default(), "a".parse().unwrap(), options("own")).await;
    assert_eq!(refused.unwrap_err(), DurableError::NoDataDirectory);

    let mut archive = subscribe(&subscriber, "archive", "#").await;
    assert_eq!(publish(&publisher, "meter", "one").await.unwrap(), [Placement::Destination]);
    mesh.network.partition(id(1), id(2));
    assert_eq!(publish(&publisher, "meter", "two").await.unwrap(), [Placement::Memory]);
    mesh.network.heal_all();
    assert_eq!([next(&mut archive).await, next(&mut archive).await], ["one", "two"]);
}

/// Forbids publishing on `secret`, and durable subscriptions while the flag is set.
#[derive(Default)]
struct Strict(AtomicBool);

impl Gate for Strict {
    fn check(&self, access: Access<'_>) -> Result<(), Forbidden> {
        match access.action {
            Action::SubscribeDurably(_) if self.0.load(Relaxed) => Err(access.forbidden()),
            Action::Publish(topic) if topic.as_str() == "secret" => Err(access.forbidden()),
            _ => Ok(()),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn both_sides_enforce_their_own_policy() {
    let mut mesh = Mesh::new(1);
    let gates = [Arc::new(Strict::default()), Arc::new(Strict::default())];
    let [subscriber, publisher] = [1, 2].map(|n| {
        mesh.gate = gates[usize::from(n) - 1].clone();
        mesh.start(n)
    });
    mesh.connect(1, 2).await;
    let mut archive = subscribe(&subscriber, "archive", "#").await;

    publish(&publisher, "secret", "forbidden by the subscriber").await.unwrap();
    gates[1].0.store(true, Relaxed);
    assert_eq!(publish(&publisher, "meter", "forbidden by the publisher").await.unwrap(), []);
    gates[1].0.store(false, Relaxed);
    publish(&publisher, "meter", "allowed").await.unwrap();
    assert_eq!(next(&mut archive).await, "allowed");

    gates[0].0.store(true, Relaxed);
    assert!(matches!(archive.recv().await, Err(DurableError::Forbidden(_))));
    let refused = subscriber.subscribe(&Realm::default(), "a".parse().unwrap(), options("other")).await;
    assert!(matches!(refused, Err(DurableError::Forbidden(_))));
}

#[tokio::test(start_paused = true)]
async fn a_recreated_subscription_does_not_reuse_sequence_numbers() {
    let mut mesh = Mesh::new(1);
    let node = mesh.start(1);
    drop(subscribe(&node, "archive", "#").await);
    publish(&node, "meter", "old").await.unwrap();
    node.delete(&Realm::default(), &"archive".parse().unwrap()).await.unwrap();
    mesh.cut_power(1).await;

    let node = mesh.start(1);
    let mut recreated = subscribe(&node, "archive", "#").await;
    let mut other = subscribe(&node, "other", "#").await;
    publish(&node, "meter", "new").await.unwrap();
    assert_eq!(message(&mut recreated).await.sequence, 3);
    assert_eq!(message(&mut other).await.sequence, 1);
    assert!(!backlog(&node, "archive").unwrap().has_position(1));
}
