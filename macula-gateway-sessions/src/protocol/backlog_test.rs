use std::collections::BTreeMap;

use macula::NodeId;
use macula::pubsub::Payload;
use macula_gateway_clients::message::Origin;
use proptest::prelude::*;

use super::*;
use crate::protocol::remove_covered;

/// The series of the pattern that matches the topics `0..3`.
const PATTERN: u32 = 9_999_999;

/// Returns a publisher's messages, given their topics and whether it knew the pattern at the time.
fn publish(messages: impl IntoIterator<Item = (u32, bool)>) -> Vec<Routed> {
    let mut last = BTreeMap::new();
    let publish = |((topic, knows_pattern), number): ((u32, bool), u32)| {
        let ids = [topic].into_iter().chain((knows_pattern && topic < 3).then_some(PATTERN));
        let series =
            ids.map(|id| SeriesLink { id, distance: last.insert(id, number).map_or(0, |it| number - it) });
        let position =
            Position { source: 1, number: number.into(), series: series.collect(), is_assigned: false };
        let origin = Origin { publisher: NodeId::from_bytes([1; 32]), epoch: 1, sequence: 0 };
        Routed::new("topic".parse().unwrap(), Payload::new(""), origin).at(position)
    };
    messages.into_iter().zip(1..).map(publish).collect()
}

fn subscriber() -> SessionBacklog {
    let mut backlog = SessionBacklog::default();
    backlog.subscribe(PATTERN, &"#".parse().unwrap());
    backlog
}

fn complete(backlog: &mut SessionBacklog, message: &Routed) {
    backlog.complete(backlog.spans_of(message));
}

#[test]
fn a_subscription_needs_one_span_whatever_else_its_publisher_sends() {
    let mut backlog = subscriber();
    let messages = publish((0..5_000).map(|number| (number % 5, true)));
    messages.chunks(5).flat_map(|chunk| &chunk[..3]).for_each(|message| complete(&mut backlog, message));
    assert_eq!(backlog.completed().iter().count(), 1);
}

#[test]
fn topics_that_are_used_once_take_bounded_memory() {
    let mut backlog = subscriber();
    let messages = publish((0..5_000).map(|topic| (topic, false)));
    messages.iter().step_by(2).for_each(|message| complete(&mut backlog, message));
    assert_eq!(backlog.completed().iter().count(), 64);
}

#[test]
fn a_dropped_message_is_lost_unless_it_is_completed_or_has_come_back() {
    let mut backlog = subscriber();
    let messages: Vec<_> = publish([(0, true); 5]).into_iter().map(Arc::new).collect();
    messages.iter().chain(&messages).for_each(|message| backlog.dropped(message.clone()));
    complete(&mut backlog, &messages[0]);
    assert!(!backlog.lacks(&messages[1]));
    let shortfall = backlog.take_shortfall();
    assert!(backlog.lacks(&messages[1]));
    assert_eq!(shortfall.missing(&backlog.accounted([&*messages[3]])).messages(), 3);
}

proptest! {
    /// Two gateways with different subscriptions complete any messages in any order.
    #[test]
    fn merged_spans_include_exactly_the_completed_messages(
        published in prop::collection::vec((0..5_u32, any::<bool>()), 60),
        steps in prop::collection::vec((0..60_usize, 0..2_usize), 0..80),
    ) {
        let messages = publish(published);
        let mut gateways = [subscriber(), SessionBacklog::default()];
        for (message, gateway) in &steps {
            complete(&mut gateways[*gateway], &messages[*message]);
        }
        let [mut one, other] = gateways;
        one.complete(other.completed().iter());
        for (at, message) in messages.iter().enumerate() {
            prop_assert_eq!(one.is_completed(message), steps.iter().any(|(completed, _)| *completed == at));
        }
    }

    #[test]
    fn a_copy_is_covered_exactly_if_the_other_has_all_of_its_messages(
        published in prop::collection::vec((0..5_u32, any::<bool>()), 12),
        own in prop::collection::btree_set(0..12_usize, 0..6),
        other in prop::collection::btree_set(0..12_usize, 0..=12),
    ) {
        let messages = publish(published);
        let holdings = |held: &BTreeSet<usize>| subscriber().holdings(held.iter().map(|at| &messages[*at]));
        let mut surplus = holdings(&own).iter().collect();
        remove_covered(&mut surplus, &holdings(&other));
        prop_assert_eq!(surplus.is_empty(), own.is_subset(&other));
    }
}
