use macula::pubsub::Payload;
use macula_gateway_clients::message::Origin;

use super::*;

const ME: NodeId = NodeId::from_bytes([1; 32]);
const SENSOR: NodeId = NodeId::from_bytes([2; 32]);

fn message(publisher: NodeId, run: u64, sequence: u64, payload: &'static str) -> Routed {
    let position = OutboxPosition { run, sequence, copy: DurableCopy::None };
    Routed::new("door".parse().unwrap(), Payload::new(payload), Origin { publisher, epoch: run, sequence })
        .at(Position::new(&publisher, position, Box::default()))
}

fn numbers(routed: &ResendableMessages, message: &Routed, runs: &[(u64, u64)]) -> Vec<u64> {
    routed.copies_of(message, runs).iter().map(|position| position.number).collect()
}

#[test]
fn equal_content_counts_only_for_a_message_that_its_ended_run_has_not_sent() {
    let mut routed = ResendableMessages::restore(ME, RoutedSlots::new());
    for (sequence, payload) in [(10, "open"), (11, "closed"), (10 + EARLY_POSITIONS, "open")] {
        routed.record(&message(SENSOR, 2, sequence, payload), false);
    }
    let offered = message(SENSOR, 1, 10, "open");
    assert_eq!(numbers(&routed, &offered, &[(1, 9), (2, 500)]), [10]);
    for runs in [&[(1, 10), (2, 500)][..], &[(2, 500), (1, 9)], &[(2, 500)]] {
        assert_eq!(numbers(&routed, &offered, runs), [0; 0], "{runs:?}");
    }
}

#[test]
fn an_own_message_counts_only_at_the_end_of_an_earlier_run() {
    let mut routed = ResendableMessages::restore(ME, RoutedSlots::new());
    routed.record(&message(ME, 2, 1_000, "open"), false);
    assert_eq!(numbers(&routed, &message(ME, 1, 999, "open"), &[]), [1_000]);
    assert_eq!(numbers(&routed, &message(ME, 1, 1_000 - EARLY_POSITIONS, "open"), &[]), [0; 0]);
    assert_eq!(numbers(&routed, &message(ME, 2, 1_001, "open"), &[]), [0; 0]);
}

#[test]
fn a_restored_ring_replaces_its_oldest_record() {
    let identified = |run, sequence| message(SENSOR, run, sequence, "").with_key(sequence);
    let mut routed = ResendableMessages::restore(ME, RoutedSlots::new());
    (0..1_500).for_each(|sequence| routed.record(&identified(1, sequence), true));
    let mut routed = ResendableMessages::restore(ME, routed.take_unsaved());
    routed.record(&identified(1, 1_500), true);
    let is_known = |sequence: &u64| numbers(&routed, &identified(2, *sequence), &[]) == [*sequence];
    assert!((0..2_000).filter(is_known).eq(1_501 - ID_SLOTS.len() as u64..1_501));
}
