//! Replayed and forged messages and records.

use macula::Subscription;

use super::*;

/// SHA-256 hash of the payload `signed`.
const PAYLOAD_HASH: &str = "4a3cdfae6f291c8f544daea5b72905cf9e74c1ed427d831ad0d7ca00c73c794d";

/// Builds a broadcast tree message that is signed by `signer` and claims to come from `publisher`.
fn tree_message(signer: &SecretKey, publisher: NodeId) -> Frame {
    let hex = (0..64).step_by(2).map(|at| u8::from_str_radix(&PAYLOAD_HASH[at..at + 2], 16).unwrap());
    let publisher = Bytes::copy_from_slice(publisher.as_bytes());
    let publish =
        wire::Publish { topic: "a.b".into(), publisher, epoch: 7, sequence: 1, ..wire::Publish::default() };
    let place = wire::TreePlace { pattern: "a.b".into(), run: 3, number: 1, since: 1, continued: false };
    let body = wire::TreeBody {
        place: Some(place),
        publish: publish.encode_to_vec().into(),
        payload_sha256: hex.collect::<Vec<_>>().into(),
    };
    let signed = Some(seal(signer, Domain::TREE, body.encode_to_vec().into()));
    frame(FrameKind::TREE_MESSAGE, &wire::TreeMessage { signed, hops: 1, answer: false }, "signed")
}

async fn received(subscription: &mut Subscription) -> Vec<u8> {
    in_time("a message", subscription.recv()).await.unwrap().payload.to_vec()
}

#[tokio::test]
async fn replayed_and_forged_messages_are_dropped() {
    let mut fixture = Fixture::new(&[]).await;
    let mut subscription = fixture.victim.subscribe("a.b").await.unwrap();
    let hostile = &fixture.hostile;
    let friend = &fixture.friend;
    hostile.send(LaneId::DATA, tree_message(&friend.secret, friend.id())).await;
    hostile.send(LaneId::DATA, tree_message(&hostile.secret, friend.id())).await;
    let named = wire::Publish {
        topic: "a.b".into(),
        publisher: Bytes::copy_from_slice(friend.id().as_bytes()),
        acknowledge: 1,
        ..wire::Publish::default()
    };
    hostile.send(LaneId::DATA, frame(FrameKind::PUBLISH, &named, "forged")).await;
    let own = wire::Publish { publisher: Bytes::new(), ..named };
    hostile.send(LaneId::DATA, frame(FrameKind::PUBLISH, &own, "own")).await;
    // Lanes are ordered, so this acknowledgement implies that the earlier frames were processed.
    fixture.hostile.recv_kind(FrameKind::PUBLISHED).await;
    assert!(subscription.try_recv().is_none());
    fixture.assert_refused("subscribe to `a.b`");
    assert!(fixture.has_nonzero_metric("macula_pubsub_refused_total{reason=\"Publisher\"} 2"));

    fixture.friend.send(LaneId::DATA, tree_message(&fixture.friend.secret, fixture.friend.id())).await;
    assert_eq!(received(&mut subscription).await, b"signed");
}

#[tokio::test]
async fn outdated_and_forged_records_are_refused() {
    let fixture = Fixture::new(&[]).await;
    let key = fixture.victim.operator().topic_key("a.b").unwrap();
    let interest = wire::Interest::default();
    let old = fixture.friend.record(key, &interest, 1);
    let new = fixture.friend.record(key, &interest, 2);
    assert_eq!(fixture.friend.announce(new).await, 0);
    assert_eq!(fixture.hostile.announce(old.clone()).await, 2, "the record should be refused as outdated");
    let forged = seal(&fixture.hostile.secret, Domain::RECORD, old.body);
    assert_eq!(fixture.hostile.announce(forged).await, 1, "the signature should be refused as invalid");
}
