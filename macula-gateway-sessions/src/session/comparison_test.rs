use std::sync::Arc;

use macula::NodeId;
use macula::pubsub::Payload;
use macula_gateway_clients::message::{Origin, Position, Routed};
use macula_mqtt::QoS;

use super::*;
use crate::delivery::Incoming;
use crate::session::occupancy::Occupancy;
use crate::session::queue::Limits;
use crate::session::replication::Summary;

fn message(number: u64) -> Arc<Routed> {
    let origin = Origin { publisher: NodeId::from_bytes([1; 32]), epoch: 1, sequence: number };
    let position = Position { source: 1, number, series: Box::default(), is_assigned: false };
    Arc::new(Routed::new("a".parse().unwrap(), Payload::new(""), origin).at(position))
}

fn span(first: u64, last: u64) -> Span {
    Span { source: 1, first, last }
}

fn queue(last: u64) -> Queue {
    let mut queue = Queue::new(Limits { messages: 100, bytes: 100_000, in_flight: 1 }, Occupancy::default());
    queue.remember();
    for message in (1..=last).map(message) {
        queue.push(Incoming { message, qos: QoS::AtLeastOnce, retain: false, identifiers: Arc::default() });
    }
    queue
}

fn owner(span: Span) -> Snapshot {
    let mut held = Holdings::default();
    held.insert(span);
    let summary = Summary { held, numbers: Vec::new(), is_self_sufficient: true, is_stored: true };
    Snapshot { summary: Some(summary), ..Snapshot::default() }
}

#[test]
fn only_a_former_owner_forwards_messages_that_no_earlier_subscription_matches() {
    let queue = queue(5);
    let subscriptions = Subscriptions::default();
    let mut replica = Replica::default();
    assert_eq!(Comparison::new(&queue, 0, &subscriptions, Some(&replica)).surplus(), []);
    replica.is_former_owner = true;
    let difference =
        Comparison::new(&queue, 0, &subscriptions, Some(&replica)).difference(&owner(span(1, 3)), None);
    assert_eq!((difference.surplus, difference.missing), (vec![span(4, 5)], vec![]));
}

#[test]
fn a_repeated_comparison_ignores_messages_that_have_arrived_since_the_first() {
    let subscriptions = Subscriptions::default();
    let first = Comparison::new(&queue(2), 0, &subscriptions, None).difference(&owner(span(1, 6)), None);
    let next =
        Comparison::new(&queue(4), 0, &subscriptions, None).difference(&owner(span(1, 9)), Some(&first));
    assert_eq!((first.missing, next.missing), (vec![span(3, 6)], vec![span(5, 6)]));
}

#[test]
fn a_dropped_message_is_a_hole_until_the_owner_has_it() {
    let mut queue = queue(2);
    queue.remember().dropped(message(3));
    let subscriptions = Subscriptions::default();
    let comparison = Comparison::new(&queue, 0, &subscriptions, None);
    assert!(comparison.has_holes(&owner(span(1, 2))) && !comparison.has_holes(&owner(span(1, 3))));
}
