//! Deduplication by message id across power cuts.

use std::time::Duration;

use macula_pubsub::Payload;
use tokio::time::sleep;

use crate::mesh::{Mesh, Node, next, publish, record, subscribe};

/// Publishes `text` with itself as the id, and waits until it is stored.
async fn publish_with_id(node: &Node, text: &str) {
    let recorded = record(node, "meter", Payload::new(text.to_owned()).id(text), true).unwrap().unwrap();
    recorded.stored(Duration::from_secs(5)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_live_copy_of_a_resend_before_the_first_join_has_a_position() {
    let mut mesh = Mesh::new(1);
    mesh.has_seeds = true;
    let board = mesh.start(2);
    publish_with_id(&board, "first").await;
    // Without a position, proxies would deliver it ahead of the unrouted messages.
    let resent =
        record(&board, "meter", Payload::new("first".to_owned()).id("first"), true).unwrap().unwrap();
    assert!(!resent.position.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_resend_after_a_power_cut_is_dropped_while_the_original_is_queued() {
    let mut mesh = Mesh::new(1);
    let node = mesh.start(1);
    drop(subscribe(&node, "archive", "meter").await);
    publish_with_id(&node, "first").await;
    mesh.cut_power(1).await;

    let node = mesh.start(1);
    let mut archive = subscribe(&node, "archive", "meter").await;
    let mut later = subscribe(&node, "later", "meter").await;
    publish_with_id(&node, "first").await;
    publish_with_id(&node, "second").await;
    assert_eq!(next(&mut archive).await, "first");
    assert_eq!(next(&mut archive).await, "second");
    assert_eq!(next(&mut later).await, "first", "this subscription never had the original");
}

#[tokio::test(start_paused = true)]
async fn a_resend_after_power_cuts_is_dropped_once_the_log_file_of_the_original_is_deleted() {
    let mut mesh = Mesh::new(1);
    // Results in log files of 4 KiB.
    mesh.limits.backlog_bytes_max = 64 * 1024;
    let mut node = mesh.start(1);
    let mut archive = subscribe(&node, "archive", "meter").await;
    publish_with_id(&node, "the original").await;
    assert_eq!(next(&mut archive).await, "the original");

    // The second round checks that recovered ids are passed on to later checkpoints.
    for round in ["first round", "second round"] {
        for _ in 0..20 {
            publish(&node, "meter", &format!("{:<1000}", "filler")).await.unwrap();
            assert_eq!(next(&mut archive).await, "filler");
        }
        archive.commit().await.unwrap();
        sleep(Duration::from_secs(2)).await;
        assert!(!mesh.disks[&1].corrupt(b"the original"), "the log_file is still on disk");
        mesh.cut_power(1).await;

        node = mesh.start(1);
        archive = subscribe(&node, "archive", "meter").await;
        publish_with_id(&node, "the original").await;
        publish_with_id(&node, round).await;
        assert_eq!(next(&mut archive).await, round);
    }
}

#[tokio::test(start_paused = true)]
async fn the_id_of_a_forwarded_message_survives_a_power_cut() {
    let mut mesh = Mesh::new(1);
    let (subscriber, publisher) = (mesh.start(1), mesh.start(2));
    mesh.connect(1, 2).await;
    let mut archive = subscribe(&subscriber, "archive", "meter").await;
    publish_with_id(&publisher, "first").await;
    assert_eq!(next(&mut archive).await, "first");
    archive.commit().await.unwrap();
    mesh.cut_power(1).await;

    let subscriber = mesh.start(1);
    mesh.connect(1, 2).await;
    let mut archive = subscribe(&subscriber, "archive", "meter").await;
    publish_with_id(&publisher, "first").await;
    publish_with_id(&publisher, "second").await;
    assert_eq!(next(&mut archive).await, "second");
}

#[tokio::test(start_paused = true)]
async fn the_id_of_a_message_that_never_reached_the_disk_is_forgotten() {
    let mut mesh = Mesh::new(1);
    let node = mesh.start(1);
    drop(subscribe(&node, "archive", "meter").await);
    sleep(Duration::from_secs(2)).await;
    // The test does not yield before the power cut, so the writer cannot run.
    record(&node, "meter", Payload::new("lost").id("resent"), true).unwrap();
    mesh.cut_power(1).await;

    let node = mesh.start(1);
    let mut archive = subscribe(&node, "archive", "meter").await;
    publish_with_id(&node, "resent").await;
    assert_eq!(next(&mut archive).await, "resent");
}
