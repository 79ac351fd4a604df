//! What others signed, sent again or changed.

use macula::Subscription;

use super::*;

/// The SHA-256 of `signed`.
const PAYLOAD_HASH: &str = "4a3cdfae6f291c8f544daea5b72905cf9e74c1ed427d831ad0d7ca00c73c794d";

/// A message on its way through a tree, by `publisher` as it says itself.
fn spread(signer: &SecretKey, publisher: NodeId) -> Frame {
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
    tokio::time::timeout(PATIENCE, subscription.recv()).await.unwrap().unwrap().payload.to_vec()
}

#[tokio::test]
async fn it_spreads_no_message_of_others_and_speaks_for_nobody() {
    let scene = Scene::new(&[]).await;
    let mut subscription = scene.victim.subscribe("a.b").await.unwrap();
    let hostile = &scene.hostile;
    let friend = &scene.friend;
    hostile.tell(LaneId::DATA, spread(&friend.secret, friend.id())).await;
    hostile.tell(LaneId::DATA, spread(&hostile.secret, friend.id())).await;
    let named = wire::Publish {
        topic: "a.b".into(),
        publisher: Bytes::copy_from_slice(friend.id().as_bytes()),
        acknowledge: 1,
        ..wire::Publish::default()
    };
    hostile.tell(LaneId::DATA, frame(FrameKind::PUBLISH, &named, "forged")).await;
    let own = wire::Publish { publisher: Bytes::new(), ..named };
    hostile.tell(LaneId::DATA, frame(FrameKind::PUBLISH, &own, "own")).await;
    let mut scene = scene;
    // The lane keeps its order: by now, the others were looked at as well.
    scene.hostile.hears(FrameKind::PUBLISHED).await;
    assert!(subscription.try_recv().is_none());
    scene.assert_refused("subscribe to `a.b`");
    assert!(scene.counts("macula_pubsub_refused_total{reason=\"Publisher\"} 2"));

    scene.friend.tell(LaneId::DATA, spread(&scene.friend.secret, scene.friend.id())).await;
    assert_eq!(received(&mut subscription).await, b"signed");
}

#[tokio::test]
async fn it_brings_back_no_record_that_was_withdrawn() {
    let scene = Scene::new(&[]).await;
    let key = scene.victim.topic_key("a.b").unwrap();
    let interest = wire::Interest::default();
    let old = scene.friend.record(key, &interest, 1);
    let new = scene.friend.record(key, &interest, 2);
    assert_eq!(scene.friend.announce(new).await, 0);
    assert_eq!(scene.hostile.announce(old.clone()).await, 2, "a newer one is held");
    let forged = seal(&scene.hostile.secret, Domain::RECORD, old.body);
    assert_eq!(scene.hostile.announce(forged).await, 1, "its announcer has not signed it");
}
