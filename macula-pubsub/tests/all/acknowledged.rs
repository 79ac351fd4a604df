//! At-least-once delivery and its acknowledgements, including under faults.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use macula_pubsub::{
    AckLabels, AckOutcome, Acknowledged, MissReason, Missed, Payload, PublishOptions, SubscribeOptions,
    Subscription,
};
use macula_transport::memory::Faults;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::mesh::{Mesh, Node, let_pass, name, next, number, publish, realm, subscribe};
use crate::routes::SwitchableLiveness;

const WITHIN: Duration = Duration::from_secs(10);

async fn publish_acknowledged(node: &Node, topic: &str, n: u32, within: Duration) -> Acknowledged {
    let options = PublishOptions::default();
    node.publish_acknowledged(&realm(), &name(topic), Payload::new(n.to_string()), options, within)
        .await
        .unwrap()
}

fn in_background(node: &Node, n: u32, within: Duration) -> JoinHandle<Acknowledged> {
    let node = node.clone();
    tokio::spawn(async move { publish_acknowledged(&node, "t", n, within).await })
}

/// Receives all messages in the background and records their numbers.
fn consume(mut subscription: Subscription) -> Arc<Mutex<Vec<u32>>> {
    let taken = Arc::new(Mutex::new(Vec::new()));
    let noted = taken.clone();
    tokio::spawn(async move {
        while let Some(message) = subscription.recv().await {
            noted.lock().unwrap().push(std::str::from_utf8(&message.payload).unwrap().parse().unwrap());
        }
    });
    taken
}

fn missed(node: macula_proto::NodeId, reason: MissReason) -> Vec<Missed> {
    vec![Missed { node, reason }]
}

#[tokio::test(start_paused = true)]
async fn all_subscribers_acknowledge() {
    let mut mesh = Mesh::new();
    let [anna, bert, cleo] = mesh.nodes();
    let taken = [
        consume(subscribe(&anna, "t").await),
        consume(subscribe(&bert, "t").await),
        consume(subscribe(&bert, "#").await),
        consume(subscribe(&cleo, "*").await),
    ];
    let started = Instant::now();
    for n in 0..20 {
        let acknowledged = publish_acknowledged(&anna, "t", n, WITHIN).await;
        let mut all = vec![mesh.id(1), mesh.id(2), mesh.id(3)];
        all.sort();
        assert_eq!(acknowledged, Acknowledged { taken: all, ..Acknowledged::default() });
        assert!(acknowledged.is_complete());
    }
    assert!(
        started.elapsed() < Duration::from_secs(1),
        "should not wait for a timer: {:?}",
        started.elapsed()
    );
    for taken in taken {
        assert_eq!(*taken.lock().unwrap(), (0..20).collect::<Vec<u32>>());
    }
    let answers =
        anna.metrics().acknowledgements.get_or_create(&AckLabels { outcome: AckOutcome::Taken }).get();
    assert_eq!((answers, anna.metrics().resent.get()), (60, 0));
    let nobody = publish_acknowledged(&anna, "unheard", 1, WITHIN).await;
    assert!(nobody.is_complete() && nobody.taken.len() == 2, "`#` and `*` still match: {nobody:?}");
}

#[tokio::test(start_paused = true)]
async fn acknowledgement_waits_for_application() {
    let mut mesh = Mesh::new();
    let [anna, bert] = mesh.nodes();
    let mut subscription = subscribe(&bert, "t").await;
    let publishing = in_background(&anna, 1, WITHIN);
    let message = next(&mut subscription).await;
    let_pass(Duration::from_secs(1)).await;
    assert!(!publishing.is_finished(), "the message is still being processed");
    let copy = message.clone();
    drop(message);
    let_pass(Duration::from_secs(1)).await;
    assert!(!publishing.is_finished());
    drop(copy);
    assert_eq!(publishing.await.unwrap().taken, [mesh.id(2)]);

    let publishing = in_background(&anna, 2, WITHIN);
    let mut message = next(&mut subscription).await;
    message.acknowledge();
    assert!(publishing.await.unwrap().is_complete(), "acknowledged explicitly before being dropped");

    let publishing = in_background(&anna, 2, WITHIN);
    next(&mut subscription).await.decline();
    assert_eq!(publishing.await.unwrap().missed, missed(mesh.id(2), MissReason::Lagged));

    // The subscriber never receives message 3, and unsubscribes before receiving message 4.
    let silent = publish_acknowledged(&anna, "t", 3, Duration::from_secs(2)).await;
    assert_eq!(silent.missed, missed(mesh.id(2), MissReason::Silent));
    let publishing = in_background(&anna, 4, WITHIN);
    let_pass(Duration::from_secs(1)).await;
    drop(subscription);
    assert_eq!(publishing.await.unwrap().missed, missed(mesh.id(2), MissReason::Lagged));
}

#[tokio::test(start_paused = true)]
async fn evicted_message_is_reported_as_missed() {
    let mut mesh = Mesh::new();
    let [anna, bert] = mesh.nodes();
    let tiny = SubscribeOptions { queue_messages: NonZeroUsize::new(1).unwrap(), ..Default::default() };
    let mut tiny = bert.subscribe(&realm(), "t".parse().unwrap(), tiny).await.unwrap();
    let other = consume(subscribe(&bert, "t").await);
    let first = in_background(&anna, 1, WITHIN);
    let_pass(Duration::from_millis(10)).await;
    let second = in_background(&anna, 2, WITHIN);
    assert_eq!(first.await.unwrap().missed, missed(mesh.id(2), MissReason::Lagged));
    assert_eq!(number(&mut tiny).await, 2);
    assert_eq!(second.await.unwrap().taken, [mesh.id(2)]);
    assert_eq!(*other.lock().unwrap(), [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn lost_messages_are_resent_in_order_without_duplicates() {
    let mut mesh = Mesh::new();
    let [anna, bert] = mesh.nodes();
    let taken = consume(subscribe(&bert, "t").await);
    assert!(publish_acknowledged(&anna, "t", 0, WITHIN).await.is_complete());
    mesh.network.partition(mesh.id(1), mesh.id(2));
    let waiting_options = Duration::from_secs(300);
    let mut publishing = Vec::new();
    for n in 1..=20 {
        publishing.push(in_background(&anna, n, waiting_options));
        let_pass(Duration::from_millis(1)).await;
    }
    // Wait long enough for the connection to time out and for dials to fail.
    let_pass(Duration::from_secs(60)).await;
    assert_eq!(*taken.lock().unwrap(), [0]);
    mesh.network.heal_all();
    for publishing in publishing {
        assert_eq!(publishing.await.unwrap().taken, [mesh.id(2)]);
    }
    assert_eq!(*taken.lock().unwrap(), (0..=20).collect::<Vec<u32>>());
    assert!(anna.metrics().resent.get() > 0);
    assert_eq!(publish(&anna, "t", 21).await.peers, 1, "plain messages are still delivered");
}

#[tokio::test(start_paused = true)]
async fn lost_acknowledgement_causes_no_duplicate() {
    let mut mesh = Mesh::new();
    let [anna, bert] = mesh.nodes();
    let taken = consume(subscribe(&bert, "t").await);
    assert!(publish_acknowledged(&anna, "t", 0, WITHIN).await.is_complete());
    mesh.network.partition_one_way(mesh.id(2), mesh.id(1));
    let publishing = in_background(&anna, 1, Duration::from_secs(300));
    let_pass(Duration::from_secs(60)).await;
    assert_eq!(*taken.lock().unwrap(), [0, 1], "it arrived");
    assert!(!publishing.is_finished());
    mesh.network.heal_all();
    assert!(publishing.await.unwrap().is_complete());
    assert_eq!(*taken.lock().unwrap(), [0, 1]);
    assert!(bert.metrics().duplicates.get() > 0, "the retransmission is detected as a duplicate");
}

#[tokio::test(start_paused = true)]
async fn unreachable_and_unsubscribed_nodes_are_distinguished() {
    let mut mesh = Mesh::new();
    let [anna, bert, cleo] = mesh.nodes();
    let _unreachable = subscribe(&bert, "t").await;
    mesh.network.partition(mesh.id(1), mesh.id(2));
    let acknowledged = publish_acknowledged(&anna, "t", 1, Duration::from_secs(3)).await;
    assert_eq!(acknowledged.missed, missed(mesh.id(2), MissReason::Unreachable));
    mesh.network.heal_all();
    drop(_unreachable);
    let_pass(Duration::from_secs(1)).await;

    // The node has restarted and not yet resubscribed, but its old record remains.
    let _before = subscribe(&cleo, "t").await;
    assert_eq!(publish(&anna, "t", 2).await.peers, 1);
    mesh.network.crash(mesh.id(3));
    let _cleo = mesh.node(3);
    let acknowledged = publish_acknowledged(&anna, "t", 3, Duration::from_secs(120)).await;
    assert_eq!(acknowledged.missed, missed(mesh.id(3), MissReason::Gone));
}

#[tokio::test(start_paused = true)]
async fn subscriber_restarted_before_deadline_acknowledges() {
    let mut mesh = Mesh::new();
    let [anna, bert] = mesh.nodes();
    let asleep = subscribe(&bert, "t").await;
    let publishing = in_background(&anna, 1, Duration::from_secs(300));
    let_pass(Duration::from_secs(1)).await;
    mesh.network.crash(mesh.id(2));
    let again = mesh.node(2);
    let mut awake = subscribe(&again, "t").await;
    assert_eq!(number(&mut awake).await, 1);
    assert_eq!(publishing.await.unwrap().taken, [mesh.id(2)]);
    drop(asleep);
}

#[tokio::test(start_paused = true)]
async fn dead_node_is_not_awaited() {
    let mut mesh = Mesh::new();
    let deaths = Arc::new(SwitchableLiveness::default());
    mesh.liveness = deaths.clone();
    let [anna, bert] = mesh.nodes();
    let _asleep = subscribe(&bert, "t").await;
    let publishing = in_background(&anna, 1, Duration::from_secs(300));
    let_pass(Duration::from_secs(1)).await;
    mesh.network.crash(mesh.id(2));
    let_pass(Duration::from_secs(30)).await;
    assert!(!publishing.is_finished(), "the node may still return");
    deaths.0.store(true, Ordering::Relaxed);
    let_pass(Duration::from_secs(2)).await;
    assert!(publishing.is_finished());
    assert_eq!(publishing.await.unwrap().missed, missed(mesh.id(2), MissReason::Silent));
}

#[tokio::test(start_paused = true)]
async fn unacknowledged_messages_are_bounded() {
    let mut mesh = Mesh::new();
    mesh.config.unacked_bytes = 10_000;
    let [anna, bert] = mesh.nodes();
    let _asleep = subscribe(&bert, "t").await;
    let large = Payload::new(vec![b'1'; 3_000]);
    let publishing: Vec<JoinHandle<Acknowledged>> = (0..10)
        .map(|_| {
            let anna = anna.clone();
            let large = large.clone();
            let options = PublishOptions::default();
            tokio::spawn(async move {
                anna.publish_acknowledged(&realm(), &name("t"), large, options, WITHIN).await.unwrap()
            })
        })
        .collect();
    let mut reasons = Vec::new();
    for publishing in publishing {
        reasons.push(publishing.await.unwrap().missed[0].reason);
    }
    assert_eq!(reasons.iter().filter(|reason| **reason == MissReason::Full).count(), 7);
    assert_eq!(reasons.iter().filter(|reason| **reason == MissReason::Silent).count(), 3);
    let later = publish_acknowledged(&anna, "t", 1, Duration::from_secs(1)).await;
    assert_eq!(later.missed[0].reason, MissReason::Silent, "abandoned messages free their space");
}

#[tokio::test(start_paused = true)]
async fn publish_to_all_ignores_unacked_limit() {
    let mut mesh = Mesh::new();
    mesh.config.unacked_bytes = 10_000;
    let [anna, bert] = mesh.nodes();
    let mut slow = subscribe(&bert, "t").await;
    let publish = |number: u8| {
        let anna = anna.clone();
        let large = Payload::new(vec![number; 3_000]);
        let options = PublishOptions::default();
        tokio::spawn(async move { anna.publish_to_all(&realm(), &name("t"), large, options, WITHIN).await })
    };
    let publishing: Vec<_> = (0..10).map(publish).collect();
    let_pass(WITHIN / 2).await;
    for number in 0..10 {
        assert_eq!(next(&mut slow).await.payload[0], number);
    }
    for publishing in publishing {
        assert_eq!(publishing.await.unwrap().unwrap().taken, [mesh.id(2)]);
    }
}

#[tokio::test(start_paused = true)]
async fn one_member_acknowledges_for_group() {
    let mut mesh = Mesh::new();
    let [anna, bert, cleo] = mesh.nodes();
    let join = async |node: &Node| {
        let options = SubscribeOptions::default().group("workers").unwrap();
        node.subscribe(&realm(), "t".parse().unwrap(), options).await.unwrap()
    };
    let taken = consume(join(&bert).await);
    let asleep = join(&cleo).await;
    let plain = consume(subscribe(&cleo, "t").await);
    for n in 0..10 {
        let acknowledged = publish_acknowledged(&anna, "t", n, WITHIN).await;
        assert_eq!(acknowledged.groups, [("workers".parse().unwrap(), mesh.id(2))], "message {n}");
        assert_eq!(acknowledged.taken, [mesh.id(3)]);
        assert!(acknowledged.is_complete());
    }
    assert_eq!(*taken.lock().unwrap(), (0..10).collect::<Vec<u32>>());
    assert_eq!(*plain.lock().unwrap(), (0..10).collect::<Vec<u32>>(), "failover is only for the group");
    assert_eq!(anna.metrics().group_handovers.get(), 5, "the idle member times out on each of its turns");
    drop(asleep);

    mesh.network.crash(mesh.id(2));
    let lonely = publish_acknowledged(&anna, "t", 10, Duration::from_secs(3)).await;
    assert_eq!((lonely.unserved, lonely.groups), (vec!["workers".parse().unwrap()], vec![]));
    let own = consume(join(&anna).await);
    let served = publish_acknowledged(&anna, "t", 11, WITHIN).await;
    assert_eq!(served.groups, [("workers".parse().unwrap(), mesh.id(1))]);
    assert_eq!(*own.lock().unwrap(), [11]);
}

/// Checks delivery under broken connections, packet loss and partitions.
#[tokio::test(start_paused = true)]
async fn acknowledged_messages_are_delivered_once_in_order() {
    for seed in 0..8_u64 {
        let mut mesh = Mesh::new();
        let [anna, bert, cleo] = mesh.nodes();
        let taken = [consume(subscribe(&bert, "t").await), consume(subscribe(&cleo, "#").await)];
        let lossy = Faults {
            latency: Duration::from_millis(20),
            jitter: Duration::from_millis(30),
            loss: 0.1,
            ..Faults::default()
        };
        mesh.network.set_faults(lossy);
        let mut publishing = Vec::new();
        let mut draw = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
        for n in 0..120 {
            publishing.push(in_background(&anna, n, Duration::from_secs(60)));
            draw = draw.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            match draw >> 60 {
                0 => mesh.network.partition(mesh.id(1), mesh.id(2)),
                1 => mesh.network.partition_one_way(mesh.id(3), mesh.id(1)),
                2 => mesh.network.pause(mesh.id(3)),
                3..=6 => {
                    mesh.network.heal_all();
                    mesh.network.resume(mesh.id(3));
                }
                _ => {}
            }
            let_pass(Duration::from_millis(500)).await;
        }
        mesh.network.heal_all();
        mesh.network.resume(mesh.id(3));
        let mut promised = [BTreeSet::new(), BTreeSet::new()];
        for (n, publishing) in publishing.into_iter().enumerate() {
            let acknowledged = publishing.await.unwrap();
            for (promised, node) in promised.iter_mut().zip([mesh.id(2), mesh.id(3)]) {
                if acknowledged.taken.contains(&node) {
                    promised.insert(n as u32);
                }
            }
        }
        for (promised, taken) in promised.iter().zip(&taken) {
            let taken = taken.lock().unwrap();
            assert!(taken.is_sorted_by(|a, b| a < b), "seed {seed}: out of order or duplicated: {taken:?}");
            let taken: BTreeSet<u32> = taken.iter().copied().collect();
            assert!(promised.is_subset(&taken), "seed {seed}: {:?}", promised.difference(&taken));
            assert!(promised.len() > 80, "seed {seed}: only {} were acknowledged", promised.len());
        }
    }
}
