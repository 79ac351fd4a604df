//! Entries that travel with their live messages. The tests take the place of the pub/sub layer.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_pubsub::{AttachedMessage, Outbox as _, Payload};
use macula_stream::{DurableSubscription, Placement, Recorded};
use tokio::time::{Instant, sleep};

use crate::mesh::{Mesh, backlog, id, next, publish, record, subscribe};

const SERVER: u16 = 1;
const SITE: u16 = 2;

/// Returns two nodes with an open stream for each of two subscriptions.
async fn start(server_takes_attachments: bool) -> (Mesh, [DurableSubscription; 2]) {
    let mut mesh = Mesh::new(1);
    let [server, site] = [SERVER, SITE].map(|n| mesh.start(n));
    let _ = (site.outbox(), server_takes_attachments.then(|| server.outbox()));
    mesh.connect(SITE, SERVER).await;
    let mut subscriptions =
        [subscribe(&server, "archive", "#").await, subscribe(&server, "billing", "#").await];
    publish(&site, "meter", "first").await.unwrap();
    expect(&mut subscriptions, &["first"]).await;
    (mesh, subscriptions)
}

/// Records a message that reads `stream` if it arrives that way, and returns its attachment.
fn attach(mesh: &Mesh) -> (Recorded, Bytes) {
    let recorded = record(mesh.node(SITE), "meter", Payload::new("stream"), true).unwrap().unwrap();
    let attachments = mesh.node(SITE).outbox().attach(recorded.index, &[id(SERVER)], None);
    (recorded, attachments[0].1.clone())
}

fn deliver(mesh: &Mesh, attachment: &Bytes, text: &'static str, loses_receipts: bool) {
    let topic = "meter".parse().unwrap();
    let payload = Payload::new(text);
    let message = AttachedMessage::new(id(SITE), attachment, &topic, &payload);
    let site = mesh.node(SITE).outbox();
    let send = move |receipt: &[u8]| {
        if !loses_receipts {
            site.on_receipts(id(SERVER), Bytes::copy_from_slice(receipt));
        }
    };
    mesh.node(SERVER).outbox().store(message, Arc::new(send));
}

async fn expect(subscriptions: &mut [DurableSubscription], texts: &[&str]) {
    for subscription in subscriptions {
        for text in texts {
            assert_eq!(next(subscription).await, *text);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn one_frame_serves_all_subscriptions_and_its_receipt_survives_a_power_cut() {
    let (mut mesh, subscriptions) = start(true).await;
    sleep(Duration::from_secs(10)).await;
    let (recorded, attachment) = attach(&mesh);
    deliver(&mesh, &attachment, "live", false);
    assert_eq!(recorded.stored(Duration::from_secs(1)).await.unwrap()[&id(SERVER)], Placement::Destination);
    drop(subscriptions);
    mesh.cut_power(SERVER).await;
    let server = mesh.start(SERVER);
    expect(
        &mut [subscribe(&server, "archive", "#").await, subscribe(&server, "billing", "#").await],
        &["live"],
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn frames_that_overtake_each_other_or_are_repeated_are_stored_once_and_in_order() {
    let (mesh, mut subscriptions) = start(true).await;
    let [one, two, three] = [(); 3].map(|()| attach(&mesh).1);
    for (attachment, text) in [(&two, "2"), (&two, "2"), (&one, "1"), (&one, "1"), (&three, "3")] {
        deliver(&mesh, attachment, text, false);
        sleep(Duration::from_millis(200)).await;
    }
    expect(&mut subscriptions, &["1", "2", "3"]).await;
}

#[tokio::test(start_paused = true)]
async fn the_stream_replaces_a_lost_frame_or_receipt() {
    let (mesh, mut subscriptions) = start(true).await;
    deliver(&mesh, &attach(&mesh).1, "live", true);
    attach(&mesh);
    expect(&mut subscriptions, &["live", "stream"]).await;
    deliver(&mesh, &attach(&mesh).1, "live again", false);
    expect(&mut subscriptions, &["live again"]).await;
    sleep(Duration::from_millis(500)).await;
    assert_eq!(backlog(mesh.node(SITE), "archive").unwrap().delivered, 4);
}

#[tokio::test(start_paused = true)]
async fn a_node_without_live_subscribers_gets_its_entries_at_once() {
    let (mesh, mut subscriptions) = start(true).await;
    let recorded = record(mesh.node(SITE), "meter", Payload::new("stream"), true).unwrap().unwrap();
    sleep(Duration::from_millis(1)).await;
    let begun = Instant::now();
    assert!(mesh.node(SITE).outbox().attach(recorded.index, &[], None).is_empty());
    expect(&mut subscriptions, &["stream"]).await;
    assert!(begun.elapsed() < Duration::from_millis(50));
}

#[tokio::test(start_paused = true)]
async fn an_older_release_gets_its_entries_on_the_stream() {
    let (mesh, mut subscriptions) = start(false).await;
    assert_eq!(record(mesh.node(SITE), "meter", Payload::new("stream"), true).unwrap().unwrap().index, 0);
    expect(&mut subscriptions, &["stream"]).await;
}
