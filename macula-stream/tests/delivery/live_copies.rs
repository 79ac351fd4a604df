//! Entries that omit what their live copies carry. The tests take the place of the pub/sub layer.

use std::time::Duration;

use macula_proto::Realm;
use macula_pubsub::{LiveCopy, Payload};
use tokio::time::sleep;

use crate::mesh::{Mesh, id, next, publish, record};

const PROXY: u16 = 1;
const PUBLISHER: u16 = 2;

#[derive(Clone, Copy)]
enum Fate {
    Unsent,
    Lost,
    Arrives { after_ms: u64 },
}

/// Publishes a message, and returns `live` if the proxy has completed the entry from its live copy, or else `stored`.
async fn source_of_payload(fate: Fate, is_proxy_observing: bool) -> String {
    let mut mesh = Mesh::new(1);
    let [proxy, publisher] = [PROXY, PUBLISHER].map(|n| mesh.start(n));
    let on_sent = publisher.live_copy_observer();
    let on_received = is_proxy_observing.then(|| proxy.live_copy_observer());
    mesh.connect(PUBLISHER, PROXY).await;
    proxy.set_proxy_patterns(&Realm::default(), &["#".parse().unwrap()]).await.unwrap();
    let mut sessions = proxy.attach_proxy(&Realm::default()).unwrap();
    publish(&publisher, "meter", "opens the stream").await.unwrap();
    assert_eq!(next(&mut sessions).await, "opens the stream");

    let topic = "meter".parse().unwrap();
    let [stored, live] = ["stored", "live"].map(|text| Payload::new(text).header("unit", "W"));
    let recorded = record(&publisher, "meter", stored.clone(), true).unwrap().unwrap();
    let copy = |payload| LiveCopy::new(id(PUBLISHER), id(PROXY), &recorded.position, &topic, payload);
    if !matches!(fate, Fate::Unsent) {
        on_sent(copy(&stored));
    }
    if let (Fate::Arrives { after_ms }, Some(on_received)) = (fate, on_received) {
        sleep(Duration::from_millis(after_ms)).await;
        on_received(copy(&live));
    }
    publish(&publisher, "meter", "follows").await.unwrap();
    let source = next(&mut sessions).await;
    assert_eq!(next(&mut sessions).await, "follows");
    source
}

#[tokio::test(start_paused = true)]
async fn an_entry_is_completed_from_a_live_copy_that_arrives_before_or_after_it() {
    for after_ms in [0, 500] {
        assert_eq!(source_of_payload(Fate::Arrives { after_ms }, true).await, "live");
    }
}

#[tokio::test(start_paused = true)]
async fn the_whole_entry_arrives_once_and_in_order_without_a_timely_live_copy() {
    for fate in [Fate::Unsent, Fate::Lost, Fate::Arrives { after_ms: 5_000 }] {
        assert_eq!(source_of_payload(fate, true).await, "stored");
    }
}

#[tokio::test(start_paused = true)]
async fn a_proxy_of_an_older_release_gets_whole_entries() {
    assert_eq!(source_of_payload(Fate::Arrives { after_ms: 0 }, false).await, "stored");
}
