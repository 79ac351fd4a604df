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

#[tokio::test(start_paused = true)]
async fn a_moved_subscription_does_not_wait_for_the_marks_of_its_predecessor() {
    let mut mesh = Mesh::new(1);
    drop(move_with_backlog(&mut mesh).await);
    mesh.cut_power(SUBSCRIBER).await;
    mesh.cut_power(1).await;
    let successor = mesh.start(4);
    mesh.connect(4, 2).await;
    let name = "archive".parse().unwrap();
    successor.take_over(&macula_proto::Realm::default(), id(SUBSCRIBER), &name).await.unwrap();

    let mut archive = subscribe(&successor, "archive", "meter.#").await;
    assert_eq!(timeout(Duration::from_secs(10), next(&mut archive)).await.unwrap(), "second");
}

#[tokio::test(start_paused = true)]
async fn a_dead_publisher_is_not_awaited_again_when_its_mark_is_passed_on() {
    let mut mesh = Mesh::new(1);
    let mut archive = subscribe(&mesh.start(SUBSCRIBER), "archive", "meter.#").await;
    let [old, second, third] = [1, 2, 4].map(|node| mesh.start(node));
    for node in [1, 2, 4] {
        mesh.connect(node, SUBSCRIBER).await;
    }
    mesh.network.partition(id(1), id(SUBSCRIBER));
    publish(&old, "meter.a", "first").await.unwrap();
    second.follow_marks(&old.outbox_marks(id(2)).await);
    third.follow_marks(&second.outbox_marks(id(4)).await);
    mesh.cut_power(1).await;
    publish(&second, "meter.a", "second").await.unwrap();
    sleep(Duration::from_secs(90)).await;
    assert_eq!(next(&mut archive).await, "second");

    let delivery = async { tokio::join!(publish(&third, "meter.a", "third"), next(&mut archive)).1 };
    assert_eq!(timeout(Duration::from_secs(5), delivery).await.unwrap(), "third");
}

#[tokio::test(start_paused = true)]
async fn a_backlog_that_a_present_publisher_has_lost_is_awaited_only_once() {
    let mut mesh = Mesh::new(1);
    let mut archive = subscribe(&mesh.start(SUBSCRIBER), "archive", "meter.#").await;
    let [old, second, third] = [1, 2, 4].map(|node| mesh.start(node));
    for node in [1, 2, 4] {
        mesh.connect(node, SUBSCRIBER).await;
    }
    mesh.network.partition(id(1), id(SUBSCRIBER));
    publish(&old, "meter.a", "first").await.unwrap();
    let mut marks = old.outbox_marks(id(2)).await;
    mesh.network.heal_all();
    sleep(Duration::from_secs(30)).await;
    assert_eq!(next(&mut archive).await, "first");

    // The mark now names an entry that its publisher does not have.
    *marks.last_mut().unwrap() += 1;
    second.follow_marks(&marks);
    third.follow_marks(&marks);
    publish(&second, "meter.a", "second").await.unwrap();
    assert!(timeout(Duration::from_secs(45), archive.recv()).await.is_err());
    sleep(Duration::from_secs(20)).await;
    assert_eq!(next(&mut archive).await, "second");

    let delivery = async { tokio::join!(publish(&third, "meter.a", "third"), next(&mut archive)).1 };
    assert_eq!(timeout(Duration::from_secs(5), delivery).await.unwrap(), "third");
}
