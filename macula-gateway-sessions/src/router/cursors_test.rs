use proptest::prelude::*;

use super::*;

#[test]
fn a_new_run_begins_with_a_durable_copy() {
    let publisher = NodeId::try_from(&[1; 32][..]).unwrap();
    let position = |run, n| OutboxPosition { run, sequence: n, copy: DurableCopy::Queued(n) };
    let mut cursors = Cursors::default();
    cursors.advance(publisher, position(1, 10));
    assert!(!cursors.is_next(&publisher, position(2, 11)) && !cursors.has_passed(&publisher, position(2, 8)));
}

#[test]
fn a_routed_own_message_is_not_awaited_again_after_a_copy_from_an_earlier_run() {
    let me = NodeId::try_from(&[1; 32][..]).unwrap();
    let own = OutboxPosition { run: 2, sequence: 9, copy: DurableCopy::Queued(9) };
    let mut cursors = Cursors { own_ignored: Some(own), ..Cursors::default() };
    assert!(cursors.awaits_own(&me));
    cursors.take_durable(me, own);
    cursors.take_durable(me, OutboxPosition { run: 1, sequence: 3, copy: DurableCopy::INHERITED });
    assert!(!cursors.awaits_own(&me));
}

#[test]
fn live_copies_wait_for_an_adopted_backlog() {
    let publisher = NodeId::try_from(&[1; 32][..]).unwrap();
    let position = |sequence, copy| OutboxPosition { run: 1, sequence, copy };
    let first = position(20, DurableCopy::Queued(1));
    let second = position(21, DurableCopy::Queued(2));
    let mut cursors = Cursors::default();
    assert_eq!(cursors.take_durable(publisher, position(4, DurableCopy::REPEATED)), Some(Arrival::Repeated));
    assert_eq!(
        cursors.take_durable(publisher, position(5, DurableCopy::INHERITED)),
        Some(Arrival::Inherited)
    );
    assert!(!cursors.is_next(&publisher, first));
    assert_eq!(cursors.take_durable(publisher, first), Some(Arrival::Direct));
    assert!(cursors.is_next(&publisher, second));
    assert_eq!(
        cursors.take_durable(publisher, position(6, DurableCopy::INHERITED)),
        Some(Arrival::Inherited)
    );
    assert_eq!(cursors.take_durable(publisher, position(20, DurableCopy::SHARED)), Some(Arrival::Repeated));
    assert!(!cursors.is_next(&publisher, second));
}

proptest! {
    /// Live copies may be lost, and durable ones lag behind by any amount.
    #[test]
    fn each_message_is_routed_once_and_in_order(steps in prop::collection::vec(0..3_u8, 0..200)) {
        let publisher = NodeId::try_from(&[1; 32][..]).unwrap();
        let position = |n: u64| OutboxPosition { run: 7, sequence: 3 * n, copy: DurableCopy::Queued(n) };
        let mut cursors = Cursors::default();
        let mut routed = Vec::new();
        let mut published = 0;
        let mut forwarded = 0;
        for step in steps.into_iter().chain([2; 200]) {
            let chosen = if step < 2 {
                published += 1;
                (step == 0 && cursors.is_next(&publisher, position(published))).then_some(published)
            } else if forwarded < published {
                forwarded += 1;
                (!cursors.has_passed(&publisher, position(forwarded))).then_some(forwarded)
            } else {
                None
            };
            if let Some(number) = chosen {
                cursors.advance(publisher, position(number));
                routed.push(number);
            }
        }
        prop_assert_eq!(routed, (1..=published).collect::<Vec<_>>());
    }
}
