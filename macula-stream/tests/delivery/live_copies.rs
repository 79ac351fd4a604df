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

const PROMPT: Fate = Fate::Arrives { after_ms: 0 };

/// Publishes one message a second. Returns `live` for each that the proxy has completed from its live copy, or else `stored`.
async fn sources(fates: &[Fate], is_proxy_observing: bool) -> Vec<String> {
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
    let mut sources = Vec::new();
    for fate in fates {
        let recorded = record(&publisher, "meter", stored.clone(), true).unwrap().unwrap();
        let copy = |payload| LiveCopy::new(id(PUBLISHER), id(PROXY), &recorded.position, &topic, payload);
        if !matches!(fate, Fate::Unsent) {
            on_sent(copy(&stored));
        }
        if let (Fate::Arrives { after_ms }, Some(on_received)) = (fate, &on_received) {
            sleep(Duration::from_millis(*after_ms)).await;
            on_received(copy(&live));
        }
        publish(&publisher, "meter", "follows").await.unwrap();
        sources.push(next(&mut sessions).await);
        assert_eq!(next(&mut sessions).await, "follows");
        sleep(Duration::from_secs(1)).await;
    }
    sources
}

#[tokio::test(start_paused = true)]
async fn an_entry_is_completed_from_a_live_copy_that_arrives_before_or_after_it() {
    assert_eq!(sources(&[PROMPT, Fate::Arrives { after_ms: 500 }], true).await, ["live", "live"]);
}

#[tokio::test(start_paused = true)]
async fn the_whole_entry_arrives_once_and_in_order_without_a_timely_live_copy() {
    for fate in [Fate::Unsent, Fate::Lost, Fate::Arrives { after_ms: 5_000 }] {
        assert_eq!(sources(&[fate], true).await, ["stored"]);
    }
}

#[tokio::test(start_paused = true)]
async fn entries_are_whole_for_ten_minutes_after_a_missing_copy() {
    let mut fates = [PROMPT; 610];
    fates[0] = Fate::Lost;
    let sources = sources(&fates, true).await;
    assert_eq!(sources[..500], ["stored"; 500]);
    assert_eq!(sources[609], "live");
}

#[tokio::test(start_paused = true)]
async fn a_proxy_of_an_older_release_gets_whole_entries() {
    assert_eq!(sources(&[PROMPT], false).await, ["stored"]);
}
