use macula::NodeId;
use macula::pubsub::Payload;
use macula_gateway_clients::message::Origin;

use super::*;

const fn range(lane: u64, first: u64, last: u64) -> Span {
    Span { source: 8 ^ lane, first: first | lane << LANE_SHIFT, last: last | lane << LANE_SHIFT }
}

fn message(number: u64) -> Routed {
    let origin = Origin { publisher: NodeId::from_bytes([1; 32]), epoch: 1, sequence: 0 };
    let position = Position { source: 8, number, series: Box::default(), is_assigned: false };
    Routed::new("a".parse().unwrap(), Payload::new(""), origin).at(position)
}

#[test]
fn a_range_for_an_older_gateway_includes_no_other_message_of_the_session() {
    let series = [SeriesLink { id: 1, distance: 9 }, SeriesLink { id: 2, distance: 4 }].into();
    let position = Position { source: 8, number: 20, series, is_assigned: false };
    assert_eq!(range_of(&position, Some(2)), range(0, 17, 20));
    assert_eq!(range_of(&position, Some(3)), range(0, 20, 20));
    assert_eq!(range_of(&position, None), range(0, 20, 20));
}

#[test]
fn doubtful_and_queued_positions_are_not_completed() {
    let mut ranges = Completed::default();
    ranges.extend([range(0, 0, 50), range(3, 0, 9), range(3, 20, 29), range(2, 60, 70)]);
    let spans = certain_spans(&ranges, [&message(40), &message(55)].into_iter());
    assert_eq!(Vec::from_iter(spans.iter()), [range(0, 10, 19), range(0, 30, 39), range(0, 41, 50)]);
}

#[test]
fn a_note_completes_nothing_before_the_first_message_or_a_pending_one() {
    let mut completed = Completed::default();
    completed.insert(completed_span(range(0, 0, 10), &completed, None));
    assert_eq!(completed_span(range(0, 0, 20), &completed, Some(&message(25))), range(0, 10, 20));
    assert_eq!(completed_span(range(0, 0, 20), &completed, Some(&message(15))), range(0, 20, 20));
    assert_eq!(completed_span(range(2, 0, 20), &completed, None), range(0, 20, 20));
}
