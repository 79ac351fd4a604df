//! Expiry of an accepted link whose dialling side stays away, and of its messages.

use std::time::Duration;

use macula::Publish;
use macula::pubsub::durable::DropReason;
use macula::pubsub::proxy::expiry::{self, EXPIRES, LIFETIME};
use macula::pubsub::{PublicationTime, UnixMillis};
use macula_gateway::testing::TestGateway;
use macula_testkit::wait_until;
use tokio::time;

use super::{Site, TIMEOUT, drained, next_stored};
use crate::support::{Gateway, local_node};

const HOUR: Duration = Duration::from_secs(3_600);

/// Moves the clock forward, and lets the timers that are due take effect.
async fn skip(duration: Duration) {
    time::pause();
    time::advance(duration).await;
    for _ in 0..100 {
        time::advance(Duration::from_millis(10)).await;
    }
    time::resume();
}

/// Starts a site whose timers follow [`skip`]. An ordinary gateway has a runtime and a clock of its own.
async fn start_on_this_runtime(site: &Site) -> Gateway {
    let builder = local_node().set("gateway.http", site.addr.to_string().as_str());
    let node = builder.data_dir(site.directory.path()).on_this_runtime().start().await.unwrap();
    TestGateway::start(node.clone()).await;
    Gateway { node, addr: site.addr, directory: tempfile::tempdir().unwrap() }
}

/// Stops `dialler`, and waits until `acceptor` has noticed.
async fn disconnect(dialler: Gateway, acceptor: &Gateway) {
    dialler.node.shutdown().await;
    wait_until("the link to go down", || acceptor.links().iter().all(|link| link.trouble.is_some())).await;
}

/// Starts `house` with a link that receives from `garden`, whose gateway is `acceptor`.
async fn connect(house: &Site, garden: &Site, acceptor: &Gateway) -> Gateway {
    house.dial(garden, "receive = ['garden.#']");
    let dialler = house.start().await;
    drop(dialler.archive("garden.#").await);
    drained(&dialler, acceptor).await;
    dialler
}

#[tokio::test]
async fn expired_queue_is_deleted_and_counted() {
    let house = Site::new();
    let garden = Site::new();
    let acceptor = start_on_this_runtime(&garden).await;
    let dialler = connect(&house, &garden, &acceptor).await;
    disconnect(dialler, &acceptor).await;
    acceptor.publish_stored("garden.pump", "on").await;

    let health = || format!("{:?}", acceptor.node.operator().health());
    skip(22 * 24 * HOUR).await;
    assert!(!health().contains("expires with"), "{}", health());
    skip(7 * 24 * HOUR).await;
    assert!(health().contains("expires with 1 message in 23 hours"), "{}", health());
    assert!(acceptor.node.operator().losses().is_empty());
    skip(25 * HOUR).await;
    wait_until("the link to expire", || acceptor.links().is_empty()).await;
    let losses = Vec::from_iter(acceptor.node.operator().losses().iter().map(|it| (it.reason, it.messages)));
    assert_eq!(losses, [(DropReason::Expired, 1)]);
}

#[tokio::test]
async fn parked_queue_outlives_the_expiry_of_a_queue_in_memory() {
    let house = Site::new();
    let garden = Site::new();
    let acceptor = start_on_this_runtime(&garden).await;
    let dialler = connect(&house, &garden, &acceptor).await;
    acceptor.allow("subscribe = ['garden.#']");
    acceptor.nth_event("link_not_durable", 1).await;
    acceptor.nth_event("link_up", 2).await;
    disconnect(dialler, &acceptor).await;

    skip(2 * HOUR).await;
    assert_eq!(acceptor.link_queues(), 1);
}

#[tokio::test]
async fn queue_that_becomes_durable_during_an_outage_gets_the_full_expiry() {
    let house = Site::new();
    let garden = Site::new();
    let acceptor = start_on_this_runtime(&garden).await;
    acceptor.allow("subscribe = ['garden.#']");
    let dialler = connect(&house, &garden, &acceptor).await;
    disconnect(dialler, &acceptor).await;
    assert_eq!(acceptor.link_queues(), 0);

    acceptor.node.operator().set_policy(None);
    wait_until("the queue to be created", || acceptor.link_queues() == 1).await;
    acceptor.node.publish("garden.pump", "on").await.unwrap();
    wait_until("the message to be queued", || acceptor.links()[0].waiting == 1).await;
    skip(2 * HOUR).await;

    assert!(acceptor.node.operator().losses().is_empty());
    let dialler = house.start().await;
    assert_eq!(next_stored(&mut dialler.archive("garden.#").await).await, "on");
}

#[tokio::test]
async fn publishers_do_not_wait_for_a_disconnected_link_whose_queue_moves_to_disk() {
    let house = Site::new();
    let garden = Site::new();
    let acceptor = start_on_this_runtime(&garden).await;
    acceptor.allow("subscribe = ['garden.#']");
    let dialler = connect(&house, &garden, &acceptor).await;
    disconnect(dialler, &acceptor).await;

    acceptor.node.operator().set_policy(None);
    let until_stored = async {
        loop {
            let message = Publish::new("garden.pump", "on").unwrap();
            let outcome = acceptor.node.publish_acknowledged(message, HOUR).await.unwrap();
            if outcome.is_complete() {
                break;
            }
        }
    };
    time::timeout(TIMEOUT, until_stored).await.unwrap();
}

#[tokio::test]
async fn a_message_crosses_a_link_with_its_remaining_lifetime() {
    let house = Site::new();
    let garden = Site::new();
    let acceptor = garden.start().await;
    let dialler = connect(&house, &garden, &acceptor).await;
    let mut pump = dialler.node.subscribe("garden.pump").await.unwrap();

    let proxy = dialler.node.operator().proxy();
    let now = Duration::from_secs(proxy.unix_time().as_secs());
    let time = PublicationTime::certain(UnixMillis(1_000 * now.saturating_sub(HOUR).as_secs()));
    let message =
        Publish::new("garden.pump", "on").unwrap().header(EXPIRES, "10800").header(LIFETIME, "7200");
    acceptor.node.publish_acknowledged(message.time(Some(time)), TIMEOUT).await.unwrap();

    let message = time::timeout(TIMEOUT, pump.recv()).await.unwrap().unwrap();
    let is_about =
        |header, expected| expiry::read(&message.headers, header).unwrap().abs_diff(expected) < HOUR / 2;
    assert!(is_about(LIFETIME, 2 * HOUR) && is_about(EXPIRES, now + 2 * HOUR), "{:?}", message.headers);
    assert_eq!(message.time, Some(time));
}
