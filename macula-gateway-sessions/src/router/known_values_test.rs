use macula::pubsub::SubscribeOptions;
use macula::{Node, Publish};
use macula_gateway_clients::message::QOS_HEADER;
use tokio::time::{advance, pause};

use super::*;

async fn store(node: &Node, payload: &'static str) -> RetainedLookup {
    let message = Publish::new("valve", payload).unwrap().header(QOS_HEADER, "1");
    node.publish_retained(message).await.unwrap();
    let mut found = RetainedLookup::default();
    let subscribing = node.subscribe_with_retained(node.realm(), "valve", SubscribeOptions::default());
    found.values.extend(subscribing.await.unwrap().recv().await);
    found
}

fn look_up(known: &mut KnownValues, found: &RetainedLookup) -> Instant {
    let began_at = known.now();
    known.looked_up(found, began_at)
}

#[tokio::test]
async fn only_a_lookup_between_a_message_and_its_value_is_corrected() {
    let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
    let old = store(&node, "closed").await;
    let new = store(&node, "open").await;
    node.shutdown().await;
    pause();
    let value = &new.values[0];
    let mut known = KnownValues::new();
    known.peer_returned();

    let before = look_up(&mut known, &old);
    known.delivered(&value.topic, Some(value), Subscribers::Live);
    let between = look_up(&mut known, &old);
    advance(2 * STORE_LAG.start).await;
    assert!(known.is_lagging(&old.values[0]) && !known.is_lagging(value));
    assert!(!known.was_in_transit(&old.values[0], false, between));

    let after = look_up(&mut known, &new);
    for (is_durable, subscribers) in [(true, Subscribers::Durable), (false, Subscribers::Live)] {
        let corrected = [before, between, after].map(|at| known.was_in_transit(value, is_durable, at));
        assert_eq!(corrected, [false, true, false]);
        known.delivered(&value.topic, Some(value), subscribers);
        assert!(!known.was_in_transit(value, is_durable, between));
    }
}

#[tokio::test]
async fn a_value_may_precede_its_backlog_unless_its_message_was_overwritten() {
    let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
    let mut from_old_board = store(&node, "closed").await.values.remove(0);
    node.shutdown().await;
    let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
    let found = store(&node, "open").await;
    node.shutdown().await;
    pause();
    let value = &found.values[0];
    let mut from_new_board = value.clone();
    from_new_board.is_retained = false;
    from_old_board.is_retained = false;

    for (backlogs, expected) in
        [(vec![&from_old_board], true), (vec![&from_new_board, &from_old_board], false)]
    {
        let mut known = KnownValues::new();
        known.peer_returned();
        let subscribed_at = known.now();
        for message in backlogs {
            known.delivered(&value.topic, Some(message), Subscribers::Durable);
        }
        advance(2 * SETTLE_TIME).await;
        look_up(&mut known, &found);
        assert!(known.is_lacking(&value.topic, Some(value), true, subscribed_at));
        assert_eq!(known.may_precede_backlog(value), expected);
    }
}

#[tokio::test]
async fn a_value_that_corrects_a_lookup_after_its_message_is_known_as_routed() {
    let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
    let old = store(&node, "closed").await;
    let new = store(&node, "open").await;
    node.shutdown().await;
    pause();
    let value = &new.values[0];
    let mut queued = value.clone();
    queued.is_retained = false;
    let mut known = KnownValues::new();
    known.peer_returned();

    known.delivered(&value.topic, Some(&queued), Subscribers::Durable);
    let subscribed_at = look_up(&mut known, &old);
    advance(2 * SETTLE_TIME).await;
    look_up(&mut known, &new);
    assert!(known.is_lacking(&value.topic, Some(value), true, subscribed_at));
    assert!(known.has_routed(value) && !known.has_routed(&old.values[0]));
}
