//! The order of messages when a client moves from node 1 to node 2.

use std::time::Duration;

use macula_stream::DurableSubscription;
use tokio::time::{sleep, timeout};

use crate::mesh::{Mesh, id, next, publish, subscribe};

const SUBSCRIBER: u16 = 3;

/// Publishes `first` on node 1, which cannot reach the subscriber, and then `second` on node 2, which can.
async fn move_with_backlog(mesh: &mut Mesh) -> DurableSubscription {
    let mut archive = subscribe(&mesh.start(SUBSCRIBER), "archive", "meter.#").await;
    let old = mesh.start(1);
    mesh.connect(1, SUBSCRIBER).await;
    let new = mesh.start(2);
    mesh.connect(2, SUBSCRIBER).await;
    assert!(old.outbox_marks(id(2)).await.is_empty());

    mesh.network.partition(id(1), id(SUBSCRIBER));
    publish(&old, "meter.a", "first").await.unwrap();
    new.follow_marks(&old.outbox_marks(id(2)).await);
    publish(&new, "meter.a", "second").await.unwrap();
    assert!(timeout(Duration::from_secs(5), archive.recv()).await.is_err());
    archive
}

#[tokio::test(start_paused = true)]
async fn messages_follow_the_marked_backlog() {
    let mut mesh = Mesh::new(1);
    let mut archive = move_with_backlog(&mut mesh).await;
    mesh.network.heal_all();
    sleep(Duration::from_secs(30)).await;
    assert_eq!(next(&mut archive).await, "first");
    assert_eq!(next(&mut archive).await, "second");
}

#[tokio::test(start_paused = true)]
async fn a_dead_publisher_delays_its_successor_only_briefly() {
    let mut mesh = Mesh::new(1);
    let mut archive = move_with_backlog(&mut mesh).await;
    mesh.cut_power(1).await;
    sleep(Duration::from_secs(12)).await;
    let second = timeout(Duration::from_secs(1), next(&mut archive)).await;
    assert_eq!(second.unwrap(), "second");
}

#[tokio::test(start_paused = true)]
async fn order_survives_a_restart_of_the_successor() {
    let mut mesh = Mesh::new(1);
    let mut archive = move_with_backlog(&mut mesh).await;
    mesh.cut_power(2).await;
    mesh.start(2);
    mesh.connect(2, SUBSCRIBER).await;
    assert!(timeout(Duration::from_secs(10), archive.recv()).await.is_err());
    mesh.network.heal_all();
    sleep(Duration::from_secs(30)).await;
    assert_eq!(next(&mut archive).await, "first");
    assert_eq!(next(&mut archive).await, "second");
}

#[tokio::test(start_paused = true)]
async fn order_survives_a_stop_at_the_subscribing_node() {
    let mut mesh = Mesh::new(1);
    let subscriber = mesh.start(SUBSCRIBER);
    let mut archive = subscribe(&subscriber, "archive", "meter.#").await;
    let old = mesh.start(1);
    mesh.connect(1, SUBSCRIBER).await;
    let new = mesh.start(2);
    mesh.connect(2, SUBSCRIBER).await;

    mesh.network.partition(id(1), id(SUBSCRIBER));
    publish(&old, "meter.a", "first").await.unwrap();
    subscriber.follow_marks(&old.outbox_marks(id(SUBSCRIBER)).await);
    new.follow_marks(&subscriber.outbox_marks(id(2)).await);
    publish(&new, "meter.a", "second").await.unwrap();
    assert!(timeout(Duration::from_secs(5), archive.recv()).await.is_err());

    mesh.network.heal_all();
    sleep(Duration::from_secs(30)).await;
    assert_eq!(next(&mut archive).await, "first");
    assert_eq!(next(&mut archive).await, "second");
    assert!(subscriber.outbox_marks(id(2)).await.is_empty());
}
