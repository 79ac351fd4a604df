//! Unauthorized publishing and subscribing.

use macula::Subscription;

use super::*;

/// Builds the header of a message on topic `a.b`.
fn publish(sequence: u64, acknowledge: u64) -> wire::Publish {
    wire::Publish { topic: "a.b".into(), epoch: 7, sequence, acknowledge, ..wire::Publish::default() }
}

async fn received(subscription: &mut Subscription) -> String {
    let message = in_time("a message", subscription.recv()).await.unwrap();
    String::from_utf8(message.payload.to_vec()).unwrap()
}

#[tokio::test]
async fn forbidden_publish_is_dropped_and_refused() {
    let mut fixture = Fixture::new(&[]).await;
    let mut subscription = fixture.victim.subscribe("a.#").await.unwrap();
    fixture.hostile.send(LaneId::DATA, frame(FrameKind::PUBLISH, &publish(1, 5), "evil")).await;
    let acks: wire::PublishAcks = fixture.hostile.recv_kind(FrameKind::PUBLISHED).await.header().unwrap();
    assert_eq!((acks.refused, acks.taken), (vec![5], vec![]));
    fixture.assert_refused("publish to `a.b`");
    fixture.friend.send(LaneId::DATA, frame(FrameKind::PUBLISH, &publish(1, 0), "good")).await;
    assert_eq!(received(&mut subscription).await, "good");
}

#[tokio::test]
async fn forbidden_subscriber_in_the_directory_receives_nothing() {
    // The nodes that store directory records may have a more permissive policy than the publisher.
    let mut fixture = Fixture::new(&["announce"]).await;
    let interest = wire::Interest { patterns: vec!["a.b".into()], ..wire::Interest::default() };
    for peer in [&fixture.hostile, &fixture.friend] {
        let record = peer.record(fixture.victim.operator().topic_key("a.b").unwrap(), &interest, 1);
        assert_eq!(peer.announce(record).await, 0);
    }
    let published = fixture.victim.publish("a.b", "for friends").await.unwrap();
    assert_eq!(published.peers, 1);
    let frame = fixture.friend.recv_kind(FrameKind::PUBLISH).await;
    assert_eq!(frame.payload(), "for friends");
    assert!(!fixture.hostile.has_received("for friends"));
    fixture.assert_refused("subscribe to `a.b`");
}

#[tokio::test]
async fn forbidden_announcement_is_refused() {
    let fixture = Fixture::new(&[]).await;
    let key = fixture.victim.operator().topic_key("a.b").unwrap();
    let interest = wire::Interest::default();
    assert_eq!(fixture.hostile.announce(fixture.hostile.record(key, &interest, 1)).await, 7);
    assert_eq!(fixture.friend.announce(fixture.friend.record(key, &interest, 1)).await, 0);
    fixture.assert_refused("announce at key");
    assert!(fixture.has_nonzero_metric("macula_dht_stores_refused_total{reason=\"forbidden\"}"));
}

#[tokio::test]
async fn revocation_applies_from_the_next_message() {
    let mut fixture = Fixture::new(&[]).await;
    let mut subscription = fixture.victim.subscribe("a.b").await.unwrap();
    let interest = wire::Interest { patterns: vec!["c".into()], ..wire::Interest::default() };
    let record = fixture.friend.record(fixture.victim.operator().topic_key("c").unwrap(), &interest, 1);
    fixture.friend.announce(record).await;
    assert_eq!(fixture.victim.publish("c", "before").await.unwrap().peers, 1);
    // Later messages refer to the first header by number, and reuse the gate's cached decision.
    let first = wire::Publish { number: 1, ..publish(1, 0) };
    let later = |sequence| wire::Publish { number: 1, sequence, ..wire::Publish::default() };
    fixture.friend.send(LaneId::DATA, frame(FrameKind::PUBLISH, &first, "one")).await;
    fixture.friend.send(LaneId::DATA, frame(FrameKind::PUBLISH, &later(2), "two")).await;
    assert_eq!([received(&mut subscription).await, received(&mut subscription).await], ["one", "two"]);

    *fixture.gate.also_barred.lock() = Some(fixture.friend.id());
    fixture.gate.generation.fetch_add(1, SeqCst);
    fixture.friend.send(LaneId::DATA, frame(FrameKind::PUBLISH, &later(3), "three")).await;
    fixture.friend.send(LaneId::DATA, frame(FrameKind::PUBLISH, &publish(4, 9), "four")).await;
    let acks: wire::PublishAcks = fixture.friend.recv_kind(FrameKind::PUBLISHED).await.header().unwrap();
    assert_eq!(acks.refused, [9]);
    assert_eq!(
        fixture.victim.publish("c", "after").await.unwrap().peers,
        0,
        "the peer should no longer receive messages"
    );

    *fixture.gate.also_barred.lock() = None;
    fixture.gate.generation.fetch_add(1, SeqCst);
    fixture.friend.send(LaneId::DATA, frame(FrameKind::PUBLISH, &later(5), "five")).await;
    assert_eq!(received(&mut subscription).await, "five", "refused messages should not be delivered later");
}
