//! Power cuts, partitions, restored backups and clock steps.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use macula_pubsub::Payload;
use macula_stream::{Backlog, Delivery, DurableSubscription, Placement};
use macula_testkit::wait_until;
use rand::RngExt as _;
use tokio::time::{Instant, sleep, timeout};

use crate::mesh::{Mesh, backlog, id, next, publish, record, subscribe};

#[tokio::test(start_paused = true)]
async fn a_backlog_survives_an_offline_restart_and_drains_promptly_and_compressed() {
    let mut mesh = Mesh::new(1);
    let (subscriber, publisher) = (mesh.start(1), mesh.start(2));
    mesh.connect(1, 2).await;
    let mut archive = subscribe(&subscriber, "archive", "meter.#").await;
    assert_eq!(publish(&publisher, "meter.a", "first").await.unwrap(), [Placement::Destination]);
    sleep(Duration::from_secs(60)).await;
    mesh.cut_power(2).await;
    mesh.network.partition(id(1), id(2));

    let publisher = mesh.start(2);
    for number in 0..5_000 {
        record(&publisher, &format!("meter.{}", number % 7), Payload::new(format!("{number:<256}")), false)
            .unwrap();
    }
    sleep(Duration::from_secs(3_600)).await;
    let began = Instant::now();
    assert_eq!(publish(&publisher, "meter.a", "last").await.unwrap(), [Placement::Outbox]);
    assert_eq!(began.elapsed(), Duration::ZERO, "a node with a backlog is not waited for");
    assert_eq!(backlog(&publisher, "archive").unwrap().age, Some(Duration::from_secs(3_600)));
    mesh.cut_power(2).await;

    mesh.network.heal_all();
    let publisher = mesh.start(2);
    let healed = Instant::now();
    assert_eq!(next(&mut archive).await, "first");
    for number in 0..5_000 {
        assert_eq!(next(&mut archive).await, number.to_string());
    }
    assert_eq!(next(&mut archive).await, "last");
    assert!(healed.elapsed() < Duration::from_secs(2));
    assert!(publisher.metrics().forwarded_bytes.get() < 5_000 * 256 / 4);
}

#[tokio::test(start_paused = true)]
async fn a_node_with_a_backlog_is_not_waited_for_after_the_clock_steps_back() {
    let mut mesh = Mesh::new(1);
    let (subscriber, publisher) = (mesh.start(1), mesh.start(2));
    mesh.connect(1, 2).await;
    drop(subscribe(&subscriber, "archive", "#").await);
    mesh.network.partition(id(1), id(2));
    publish(&publisher, "meter", "before").await.unwrap();
    mesh.clock.offset_millis.store(-3_600_000, Relaxed);
    let began = Instant::now();
    assert_eq!(publish(&publisher, "meter", "after").await.unwrap(), [Placement::Outbox]);
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn forwarding_resumes_as_soon_as_a_dead_node_connects() {
    let mut mesh = Mesh::new(1);
    let (subscriber, publisher) = (mesh.start(1), mesh.start(2));
    mesh.connect(1, 2).await;
    let mut archive = subscribe(&subscriber, "archive", "#").await;
    mesh.network.partition(id(1), id(2));
    mesh.set_alive(1, false);
    sleep(Duration::from_secs(60)).await;
    publish(&publisher, "meter", "queued").await.unwrap();
    sleep(Duration::from_millis(100)).await;

    mesh.network.heal_all();
    let healed = Instant::now();
    mesh.connect(1, 2).await;
    assert_eq!(next(&mut archive).await, "queued");
    assert!(healed.elapsed() < Duration::from_millis(100));
}

#[tokio::test(start_paused = true)]
async fn a_restored_subscriber_is_told_what_its_backup_lacks() {
    let mut mesh = Mesh::new(1);
    let (subscriber, publisher) = (mesh.start(1), mesh.start(2));
    mesh.connect(1, 2).await;
    drop(subscribe(&subscriber, "archive", "#").await);
    let backup = mesh.disks[&1].after_power_cut(&mut mesh.rng);
    drop(subscribe(&subscriber, "later", "#").await);
    for text in ["one", "two"] {
        assert_eq!(publish(&publisher, "meter", text).await.unwrap(), [Placement::Destination]);
    }
    mesh.cut_power(1).await;
    mesh.disks.insert(1, backup);

    let mut archive = subscribe(&mesh.start(1), "archive", "#").await;
    mesh.connect(1, 2).await;
    publish(&publisher, "meter", "three").await.unwrap();
    assert_eq!([next(&mut archive).await, next(&mut archive).await], ["gap of 2", "three"]);
    let is_parked = |later: Backlog| later.parked.is_some();
    wait_until("the backup's list prevails", || backlog(&publisher, "later").is_some_and(is_parked)).await;
}

#[tokio::test(start_paused = true)]
async fn a_restored_subscriber_learns_of_its_gap_without_a_further_message() {
    let mut mesh = Mesh::new(1);
    let (subscriber, publisher) = (mesh.start(1), mesh.start(2));
    mesh.connect(1, 2).await;
    drop(subscribe(&subscriber, "archive", "#").await);
    let backup = mesh.disks[&1].after_power_cut(&mut mesh.rng);
    publish(&publisher, "meter", "lost").await.unwrap();
    mesh.cut_power(1).await;
    mesh.disks.insert(1, backup);

    let restored = mesh.start(1);
    restored.expect_forgotten_clients();
    let mut archive = subscribe(&restored, "archive", "#").await;
    mesh.connect(1, 2).await;
    assert_eq!(next(&mut archive).await, "gap of 1");
}

#[tokio::test(start_paused = true)]
async fn a_restored_subscriber_counts_its_own_lost_messages_once() {
    let mut mesh = Mesh::new(1);
    let server = mesh.start(1);
    drop(subscribe(&server, "archive", "#").await);
    publish(&server, "meter", "kept").await.unwrap();
    let backup = mesh.disks[&1].after_power_cut(&mut mesh.rng);
    for site in [2, 3] {
        mesh.start(site);
        mesh.connect(site, 1).await;
        for publisher in [1, 1, site] {
            publish(mesh.node(publisher), "meter", "lost").await.unwrap();
        }
    }
    mesh.cut_power(1).await;
    mesh.disks.insert(1, backup);

    for _ in 0..2 {
        let server = mesh.start(1);
        for site in [2, 3] {
            mesh.connect(1, site).await;
            publish(mesh.node(site), "meter", "new").await.unwrap();
        }
        sleep(Duration::from_secs(60)).await;
        assert_eq!(server.losses()[0].messages, 6);
        mesh.cut_power(1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_from_many_restarts_arrives_once_despite_a_power_cut_while_it_drains() {
    let mut mesh = Mesh::new(1);
    let (subscriber, mut publisher) = (mesh.start(1), mesh.start(2));
    mesh.connect(1, 2).await;
    let mut archive = subscribe(&subscriber, "archive", "#").await;
    mesh.network.partition(id(1), id(2));
    for number in 0..100 {
        assert_eq!(publish(&publisher, "meter", &number.to_string()).await.unwrap(), [Placement::Outbox]);
        mesh.cut_power(2).await;
        publisher = mesh.start(2);
    }
    mesh.network.heal_all();
    for number in 0..100 {
        assert_eq!(next(&mut archive).await, number.to_string());
    }
    mesh.cut_power(2).await;
    publish(&mesh.start(2), "meter", "last").await.unwrap();
    assert_eq!(next(&mut archive).await, "last");
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_subscription_is_announced() {
    let mut mesh = Mesh::new(1);
    let (subscriber, publisher) = (mesh.start(1), mesh.start(2));
    mesh.connect(1, 2).await;
    sleep(Duration::from_secs(5)).await;
    tokio::select! {
        biased;
        _ = subscribe(&subscriber, "archive", "#") => panic!("subscribing takes time"),
        () = std::future::ready(()) => {}
    }
    wait_until("the publisher knows the subscription", || backlog(&publisher, "archive").is_some()).await;
}

/// The messages that a consumer has seen, by sequence number.
#[derive(Default)]
struct Consumed(BTreeMap<u64, (u16, u32)>);

impl Consumed {
    /// Takes up to `count` messages, or as many as arrive without a pause of `pause`.
    async fn take(&mut self, subscription: &mut DurableSubscription, count: usize, pause: Duration) {
        for _ in 0..count {
            let Ok(delivery) = timeout(pause, subscription.recv()).await else { return };
            let Delivery::Message(message) = delivery.unwrap() else { panic!("nothing was dropped") };
            let (publisher, number) =
                str::from_utf8(&message.payload).unwrap().trim().split_once(' ').unwrap();
            let content = (publisher.parse().unwrap(), number.parse().unwrap());
            let earlier = self.0.insert(message.sequence, content);
            assert!(earlier.is_none_or(|earlier| earlier == content), "a sequence number was reused");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn acknowledged_messages_arrive_once_and_in_order_under_all_faults() {
    const PUBLISHERS: [u16; 3] = [2, 3, 4];
    let mut duplicates = 0;
    let mut queued = 0;
    for seed in 0..12 {
        let mut mesh = Mesh::new(seed);
        // Small segments, so that faults hit their creation and deletion too.
        mesh.limits.backlog_bytes_max = 256 * 1024;
        let mut nodes = BTreeMap::from([1, 2, 3, 4].map(|n| (n, mesh.start(n))));
        for n in PUBLISHERS {
            mesh.connect(n, 1).await;
        }
        let mut archive = subscribe(&nodes[&1], "archive", "#").await;
        for n in PUBLISHERS {
            publish(&nodes[&n], "meter", &format!("{n} 0")).await.unwrap();
        }
        sleep(Duration::from_secs(1)).await;
        let mut acknowledged = BTreeSet::new();
        let mut consumed = Consumed::default();
        let mut backups = BTreeMap::new();
        for step in 1..600 {
            let n = mesh.rng.random_range(2..=4);
            let text = format!("{n} {step:<200}");
            match mesh.rng.random_range(0..100) {
                0..45 => {
                    let placements = publish(&nodes[&n], "meter", &text).await.unwrap();
                    queued += usize::from(placements == [Placement::Outbox]);
                    assert!(placements[0] >= Placement::Outbox, "seed {seed}");
                    acknowledged.insert((n, step));
                }
                45..65 => _ = record(&nodes[&n], "meter", Payload::new(text), false).unwrap(),
                65..75 => consumed.take(&mut archive, 20, Duration::from_millis(50)).await,
                75..79 => sleep(Duration::from_millis(mesh.rng.random_range(0..15_000))).await,
                79..81 => mesh.network.partition(id(1), id(n)),
                // Loses the acknowledgements.
                81..83 => mesh.network.partition_one_way(id(1), id(n)),
                83..89 => mesh.network.heal_all(),
                89..91 => mesh.clock.offset_millis.store(mesh.rng.random_range(-1 << 41..1 << 41), Relaxed),
                91..94 => {
                    mesh.cut_power(n).await;
                    nodes.insert(n, mesh.start(n));
                }
                94..97 => {
                    duplicates += nodes[&1].metrics().duplicates.get();
                    mesh.cut_power(1).await;
                    nodes.insert(1, mesh.start(1));
                    archive = subscribe(&nodes[&1], "archive", "#").await;
                }
                97..99 => _ = backups.insert(n, mesh.disks[&n].after_power_cut(&mut mesh.rng)),
                // A backup may only replace a disk whose messages have all left, or they would be lost.
                _ if backups.contains_key(&n) && backlog(&nodes[&n], "archive").unwrap().messages == 0 => {
                    mesh.cut_power(n).await;
                    mesh.disks.extend(backups.remove_entry(&n));
                    nodes.insert(n, mesh.start(n));
                }
                _ => {}
            }
        }
        mesh.network.heal_all();
        consumed.take(&mut archive, usize::MAX, Duration::from_secs(60)).await;

        let received: BTreeSet<(u16, u32)> = consumed.0.values().copied().collect();
        assert_eq!(acknowledged.difference(&received).next(), None, "seed {seed}: lost");
        for n in PUBLISHERS {
            let numbers = consumed.0.values().filter(|(publisher, _)| *publisher == n);
            assert!(numbers.is_sorted_by(|a, b| a < b), "seed {seed}: repeated or reordered");
        }
        assert!(consumed.0.keys().copied().eq(1..=consumed.0.len() as u64), "seed {seed}");
        for n in 1..=4 {
            mesh.cut_power(n).await;
        }
    }
    assert!(
        duplicates > 20 && queued > 200,
        "the faults had little effect: {duplicates} resent, {queued} queued"
    );
}

#[tokio::test(start_paused = true)]
async fn a_gap_includes_the_ordinals_that_a_restored_publisher_has_used_again() {
    let mut mesh = Mesh::new(1);
    drop(subscribe(&mesh.start(1), "archive", "#").await);
    mesh.start(2);
    mesh.connect(1, 2).await;
    for (node, text) in [(2, "kept"), (1, "lost")] {
        sleep(Duration::from_secs(5)).await;
        let backup = mesh.disks[&node].after_power_cut(&mut mesh.rng);
        assert_eq!(publish(mesh.node(2), "meter", text).await.unwrap(), [Placement::Destination]);
        mesh.cut_power(node).await;
        mesh.disks.insert(node, backup);
        mesh.start(node);
        mesh.connect(node, 3 - node).await;
    }
    publish(mesh.node(2), "meter", "new").await.unwrap();
    let mut archive = subscribe(mesh.node(1), "archive", "#").await;
    for expected in ["kept", "gap of 1", "new"] {
        assert_eq!(next(&mut archive).await, expected);
    }
    mesh.cut_power(1).await;
    assert_eq!(mesh.start(1).losses()[0].messages, 1);
}
