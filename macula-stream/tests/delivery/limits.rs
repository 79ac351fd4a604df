//! Full backlogs, full disks and expiry.

use std::time::Duration;

use macula_proto::Realm;
use macula_pubsub::Payload;
use macula_stream::{DurableError, Placement, WhenFull};
use macula_testkit::{wait_for, wait_until};
use tokio::time::sleep;

use crate::mesh::{Mesh, Node, backlog, id, next, options, publish, record, subscribe};

/// Returns a payload of 1,000 bytes that reads `number`.
fn padded(number: usize) -> String {
    format!("{number:<1000}")
}

/// Starts a publisher that knows the subscription `archive` of node 1, which is switched off.
async fn publisher_with_absent_subscriber(mesh: &mut Mesh) -> Node {
    let (subscriber, publisher) = (mesh.start(1), mesh.start(2));
    mesh.connect(1, 2).await;
    drop(subscribe(&subscriber, "archive", "#").await);
    mesh.cut_power(1).await;
    publisher
}

#[tokio::test(start_paused = true)]
async fn a_full_outbox_refuses_acknowledged_messages_and_reports_dropped_ones() {
    let mut mesh = Mesh::new(1);
    mesh.limits.backlog_bytes_max = 64 * 1024;
    let publisher = publisher_with_absent_subscriber(&mut mesh).await;
    let mut stored = 0;
    let refusal = loop {
        match publish(&publisher, "meter", &padded(stored)).await {
            Ok(placements) => assert_eq!(placements, [Placement::Outbox]),
            Err(refusal) => break refusal,
        }
        stored += 1;
    };
    assert_eq!(refusal, DurableError::BacklogFull { name: "archive".into(), owner: id(1) });
    for _ in 0..3 {
        assert_eq!(record(&publisher, "meter", Payload::new("plain"), false).unwrap().unwrap().dropped, 1);
    }
    let full = backlog(&publisher, "archive").unwrap();
    assert_eq!((full.messages, full.dropped, full.is_full), (stored as u64, 3, true));

    let mut archive = subscribe(&mesh.start(1), "archive", "#").await;
    for number in 0..stored {
        assert_eq!(next(&mut archive).await, number.to_string());
    }
    assert_eq!(next(&mut archive).await, "gap of 3", "even though no message follows");
}

#[tokio::test(start_paused = true)]
async fn dropping_the_oldest_reports_exactly_what_is_missing() {
    let mut mesh = Mesh::new(1);
    let roomy = mesh.limits;
    mesh.limits.backlog_bytes_max = 64 * 1024;
    mesh.limits.when_full = WhenFull::DropOldest;
    let publisher = publisher_with_absent_subscriber(&mut mesh).await;
    for number in 0..200 {
        assert_eq!(publish(&publisher, "meter", &padded(number)).await.unwrap(), [Placement::Outbox]);
    }
    let dropped = backlog(&publisher, "archive").unwrap().dropped;
    assert!((130..150).contains(&dropped), "{dropped}");

    mesh.limits = roomy;
    let mut archive = subscribe(&mesh.start(1), "archive", "#").await;
    assert_eq!(next(&mut archive).await, format!("gap of {dropped}"));
    for number in dropped..200 {
        assert_eq!(next(&mut archive).await, number.to_string());
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_subscription_leaves_messages_in_the_outbox_and_blocks_no_other() {
    let mut mesh = Mesh::new(1);
    let publisher = mesh.start(2);
    mesh.limits.backlog_bytes_max = 64 * 1024;
    let subscriber = mesh.start(1);
    mesh.connect(1, 2).await;
    let mut slow = subscribe(&subscriber, "slow", "#").await;
    let mut fast = subscribe(&subscriber, "fast", "#").await;
    for number in 0..500 {
        publish(&publisher, "meter", &padded(number)).await.unwrap();
        assert_eq!(next(&mut fast).await, number.to_string());
    }
    assert!(backlog(&subscriber, "slow").unwrap().is_full);
    assert!(backlog(&publisher, "slow").unwrap().messages > 400);
    let sent = publisher.metrics().forwarded_bytes.get();
    sleep(Duration::from_secs(600)).await;
    assert_eq!(publisher.metrics().forwarded_bytes.get(), sent, "nothing is resent to a full subscription");
    for number in 0..500 {
        assert_eq!(next(&mut slow).await, number.to_string());
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_on_either_side_acknowledges_nothing_that_it_loses() {
    let mut mesh = Mesh::new(1);
    let (subscriber, publisher) = (mesh.start(1), mesh.start(2));
    mesh.connect(1, 2).await;
    drop(subscribe(&subscriber, "archive", "#").await);
    mesh.disks[&1].set_capacity(Some(0));
    assert_eq!(publish(&publisher, "meter", "one").await.unwrap(), [Placement::Outbox]);
    mesh.cut_power(1).await;

    mesh.disks[&2].set_capacity(Some(0));
    for text in ["in doubt", "refused"] {
        assert!(matches!(publish(&publisher, "meter", text).await, Err(DurableError::Storage(_))));
    }
    assert!(publisher.storage_error().is_some());
    mesh.disks[&2].set_capacity(None);
    wait_for("the disk recovers", async || publish(&publisher, "meter", "two").await).await;
    mesh.cut_power(2).await;

    mesh.start(2);
    let mut archive = subscribe(&mesh.start(1), "archive", "#").await;
    for text in ["one", "in doubt", "two"] {
        assert_eq!(next(&mut archive).await, text);
    }
}

#[tokio::test(start_paused = true)]
async fn messages_that_a_full_disk_has_freed_are_not_reported_as_missed() {
    let mut mesh = Mesh::new(1);
    mesh.limits.backlog_bytes_max = 64 * 1024;
    let publisher = publisher_with_absent_subscriber(&mut mesh).await;
    for number in 0..100 {
        publish(&publisher, "meter", &format!("{number:0>100}")).await.unwrap();
    }
    let used = mesh.disks[&2].used_bytes();
    mesh.disks[&2].set_capacity(Some(0));
    let mut archive = subscribe(&mesh.start(1), "archive", "#").await;
    mesh.connect(1, 2).await;
    for number in 0..100 {
        assert_eq!(next(&mut archive).await, format!("{number:0>100}"));
    }
    wait_for("the space is freed", async || (mesh.disks[&2].used_bytes() < used).then_some(()).ok_or(()))
        .await;
    // A crash keeps the deletions that a power cut would undo.
    let disk = mesh.disks[&2].clone();
    mesh.cut_power(2).await;
    disk.set_capacity(None);
    mesh.disks.insert(2, disk);
    publish(&mesh.start(2), "meter", "later").await.unwrap();
    assert_eq!(next(&mut archive).await, "later");
}

#[tokio::test(start_paused = true)]
async fn a_subscription_expires_only_while_the_publisher_has_other_peers() {
    let mut mesh = Mesh::new(1);
    mesh.limits.expiry = Duration::from_secs(100);
    let publisher = publisher_with_absent_subscriber(&mut mesh).await;
    publish(&publisher, "meter", "one").await.unwrap();
    sleep(Duration::from_secs(1_000)).await;
    assert_eq!(
        backlog(&publisher, "archive").unwrap().messages,
        1,
        "the publisher may be the one that is offline"
    );

    mesh.start(3);
    while !backlog(&publisher, "archive").unwrap().is_expired() {
        mesh.connect(3, 2).await;
        sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(publish(&publisher, "meter", "two").await.unwrap(), []);
    assert_eq!(backlog(&publisher, "archive").unwrap().messages, 0);

    let mut archive = subscribe(&mesh.start(1), "archive", "#").await;
    assert_eq!(next(&mut archive).await, "gap of 2");
    publish(&publisher, "meter", "three").await.unwrap();
    assert_eq!(next(&mut archive).await, "three");
}

#[tokio::test(start_paused = true)]
async fn a_subscription_without_a_consumer_expires_everywhere() {
    let mut mesh = Mesh::new(1);
    let (subscriber, publisher) = (mesh.start(1), mesh.start(2));
    mesh.connect(1, 2).await;
    let brief = options("brief").expiry(Duration::from_secs(10));
    let consumer = subscriber.subscribe(&Realm::default(), "#".parse().unwrap(), brief).await.unwrap();
    sleep(Duration::from_secs(30)).await;
    assert!(backlog(&publisher, "brief").is_some());
    drop(consumer);
    wait_until("the publisher forgets it", || publisher.backlogs().is_empty()).await;
    assert_eq!(subscriber.backlogs(), []);
    assert!(!publisher.may_match(&Realm::default(), "meter", true));
}

#[tokio::test(start_paused = true)]
async fn a_subscription_that_is_polled_briefly_does_not_expire() {
    let mut mesh = Mesh::new(1);
    mesh.limits.expiry = Duration::from_secs(60);
    let node = mesh.start(1);
    drop(subscribe(&node, "archive", "#").await);
    publish(&node, "meter", "first").await.unwrap();
    for _ in 0..10 {
        sleep(Duration::from_millis(20_010)).await;
        drop(subscribe(&node, "archive", "#").await);
    }
    assert_eq!(next(&mut subscribe(&node, "archive", "#").await).await, "first");
}

#[tokio::test(start_paused = true)]
async fn a_discarded_backlog_stays_empty_until_the_subscriber_returns() {
    let mut mesh = Mesh::new(1);
    let publisher = publisher_with_absent_subscriber(&mut mesh).await;
    publish(&publisher, "meter", "one").await.unwrap();
    assert_eq!(publisher.discard(&Realm::default(), id(1), &"archive".parse().unwrap()).await, Ok(1));
    assert_eq!(publish(&publisher, "meter", "two").await.unwrap(), []);
    assert_eq!(next(&mut subscribe(&mesh.start(1), "archive", "#").await).await, "gap of 2");
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_others_fill_leaves_small_backlogs_alone() {
    let mut mesh = Mesh::new(1);
    mesh.limits.when_full = WhenFull::DropOldest;
    let publisher = publisher_with_absent_subscriber(&mut mesh).await;
    let disk = mesh.disks[&2].clone();
    disk.set_capacity(Some(disk.used_bytes() + 110_000));
    for number in 0..56 {
        publish(&publisher, "a", &padded(number)).await.unwrap();
        sleep(Duration::from_secs(1)).await;
    }
    disk.set_capacity(Some(disk.used_bytes()));
    publish(&publisher, "a", &padded(56)).await.unwrap_err();
    sleep(Duration::from_secs(5)).await;
    assert_eq!(publisher.losses(), []);
}

#[tokio::test(start_paused = true)]
async fn one_publisher_cannot_fill_the_disk_through_a_capture() {
    const LARGE_BYTES: usize = 200_000;
    let name = "_capture.readings".parse::<macula_proto::Name>().unwrap();
    let mut mesh = Mesh::new(40);
    let server = mesh.start(1);
    mesh.disks[&1].set_capacity(Some(100 * LARGE_BYTES));
    let mut capture = subscribe(&server, name.as_str(), "meter").await;
    let [van, shop] = [2, 3].map(|n| mesh.start(n));
    mesh.connect(2, 1).await;
    mesh.connect(3, 1).await;
    let large = format!("van{}", " ".repeat(LARGE_BYTES));
    let mut captured = 0;
    while publish(&van, "meter", &large).await.unwrap() == [Placement::Destination] {
        assert_eq!(next(&mut capture).await, "van");
        captured += 1;
        assert!(captured <= 25);
    }
    assert!(captured >= 15, "{captured}");
    assert_eq!(server.held_back(&Realm::default(), &name, &[id(2), id(3)]), [id(2)]);
    publish(&shop, "meter", "shop").await.unwrap();
    assert_eq!(next(&mut capture).await, "shop");

    // The log is on another node, whose disk is smaller.
    server.set_capture_size(&Realm::default(), &name, 10 * LARGE_BYTES as u64, u64::MAX);
    assert_eq!(server.held_back(&Realm::default(), &name, &[id(2)]), []);
    server.set_capture_free_bytes(Some(20 * LARGE_BYTES as u64));
    assert_eq!(server.held_back(&Realm::default(), &name, &[id(2)]), [id(2)]);

    // The log has been trimmed.
    server.set_capture_size(&Realm::default(), &name, LARGE_BYTES as u64, u64::MAX);
    assert_eq!(next(&mut capture).await, "van");
}

#[tokio::test(start_paused = true)]
async fn a_message_that_a_full_log_drops_for_a_proxy_does_not_overtake_its_backlog() {
    let mut mesh = Mesh::new(1);
    let proxy = mesh.start(1);
    mesh.limits.bytes_max = 256 * 1024;
    let publisher = mesh.start(2);
    mesh.connect(1, 2).await;
    proxy.set_proxy_patterns(&Realm::default(), &["#".parse().unwrap()]).await.unwrap();
    drop(subscribe(&proxy, "archive", "meter").await);
    mesh.cut_power(1).await;
    // The archive refuses further readings, and keeps those that the proxy would drop.
    while publish(&publisher, "meter", &padded(0)).await.is_ok() {}
    sleep(Duration::from_secs(2)).await;

    let recorded = record(&publisher, "door", Payload::new("open"), true).unwrap().unwrap();
    assert_eq!(recorded.dropped, 1);
    // The position lists the proxy with the ordinal 0, which makes it wait for a durable copy.
    let listed = [&id(1).as_bytes()[..8], &[0; 8]].concat();
    assert!(recorded.position.windows(16).any(|it| it == listed), "{:?}", recorded.position);
}
