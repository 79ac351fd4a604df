//! Publishing and subscribing without the right to.

use macula::Subscription;

use super::*;

/// A message on `a.b`.
fn publish(sequence: u64, acknowledge: u64) -> wire::Publish {
    wire::Publish { topic: "a.b".into(), epoch: 7, sequence, acknowledge, ..wire::Publish::default() }
}

async fn received(subscription: &mut Subscription) -> String {
    let message = tokio::time::timeout(PATIENCE, subscription.recv()).await.unwrap().unwrap();
    String::from_utf8(message.payload.to_vec()).unwrap()
}

#[tokio::test]
async fn what_it_publishes_reaches_nobody_and_it_is_told_so() {
    let mut scene = Scene::new(&[]).await;
    let mut subscription = scene.victim.subscribe("a.#").await.unwrap();
    scene.hostile.tell(LaneId::DATA, frame(FrameKind::PUBLISH, &publish(1, 5), "evil")).await;
    let acks: wire::PublishAcks = scene.hostile.hears(FrameKind::PUBLISHED).await.header().unwrap();
    assert_eq!((acks.refused, acks.taken), (vec![5], vec![]));
    scene.assert_refused("publish to `a.b`");
    scene.friend.tell(LaneId::DATA, frame(FrameKind::PUBLISH, &publish(1, 0), "good")).await;
    assert_eq!(received(&mut subscription).await, "good");
}

#[tokio::test]
async fn it_gets_nothing_though_the_directory_says_that_it_subscribes() {
    // Whoever holds the records may know no better.
    let mut scene = Scene::new(&["announce"]).await;
    let interest = wire::Interest { patterns: vec!["a.b".into()], ..wire::Interest::default() };
    for peer in [&scene.hostile, &scene.friend] {
        let record = peer.record(scene.victim.topic_key("a.b").unwrap(), &interest, 1);
        assert_eq!(peer.announce(record).await, 0);
    }
    let published = scene.victim.publish("a.b", "for friends").await.unwrap();
    assert_eq!(published.peers, 1);
    let frame = scene.friend.hears(FrameKind::PUBLISH).await;
    assert_eq!(frame.payload(), "for friends");
    assert!(!scene.hostile.has_heard("for friends"));
    scene.assert_refused("subscribe to `a.b`");
}

#[tokio::test]
async fn it_announces_nothing() {
    let scene = Scene::new(&[]).await;
    let key = scene.victim.topic_key("a.b").unwrap();
    let interest = wire::Interest::default();
    assert_eq!(scene.hostile.announce(scene.hostile.record(key, &interest, 1)).await, 7);
    assert_eq!(scene.friend.announce(scene.friend.record(key, &interest, 1)).await, 0);
    scene.assert_refused("announce at key");
    assert!(scene.counts("macula_dht_stores_refused_total{reason=\"forbidden\"}"));
}

#[tokio::test]
async fn whoever_may_no_more_is_refused_from_the_next_message_on() {
    let mut scene = Scene::new(&[]).await;
    let mut subscription = scene.victim.subscribe("a.b").await.unwrap();
    let interest = wire::Interest { patterns: vec!["c".into()], ..wire::Interest::default() };
    let record = scene.friend.record(scene.victim.topic_key("c").unwrap(), &interest, 1);
    scene.friend.announce(record).await;
    assert_eq!(scene.victim.publish("c", "before").await.unwrap().peers, 1);
    // From the second message on, the lane knows the header by its number, and the answer of the gate with it.
    let first = wire::Publish { number: 1, ..publish(1, 0) };
    let later = |sequence| wire::Publish { number: 1, sequence, ..wire::Publish::default() };
    scene.friend.tell(LaneId::DATA, frame(FrameKind::PUBLISH, &first, "one")).await;
    scene.friend.tell(LaneId::DATA, frame(FrameKind::PUBLISH, &later(2), "two")).await;
    assert_eq!([received(&mut subscription).await, received(&mut subscription).await], ["one", "two"]);

    *scene.guard.also_barred.lock() = Some(scene.friend.id());
    scene.guard.generation.fetch_add(1, SeqCst);
    scene.friend.tell(LaneId::DATA, frame(FrameKind::PUBLISH, &later(3), "three")).await;
    scene.friend.tell(LaneId::DATA, frame(FrameKind::PUBLISH, &publish(4, 9), "four")).await;
    let acks: wire::PublishAcks = scene.friend.hears(FrameKind::PUBLISHED).await.header().unwrap();
    assert_eq!(acks.refused, [9]);
    assert_eq!(scene.victim.publish("c", "after").await.unwrap().peers, 0, "it gets no more either");

    *scene.guard.also_barred.lock() = None;
    scene.guard.generation.fetch_add(1, SeqCst);
    scene.friend.tell(LaneId::DATA, frame(FrameKind::PUBLISH, &later(5), "five")).await;
    assert_eq!(received(&mut subscription).await, "five", "without what came in between");
}
