use macula::NodeId;
use macula::pubsub::Payload;
use macula::pubsub::durable::{DurableCopy, OutboxPosition};

use super::*;
use crate::message::Origin;

fn message(run: u64, sequence: u64, payload: &'static str) -> Routed {
    let publisher = NodeId::from_bytes([2; 32]);
    let position = OutboxPosition { run, sequence, copy: DurableCopy::None };
    Routed::new("door".parse().unwrap(), Payload::new(payload), Origin { publisher, epoch: run, sequence })
        .at(Position::new(&publisher, position, Box::default()))
}

#[test]
fn equal_content_counts_only_for_a_resent_message_and_a_forgotten_number() {
    let mut routed = ResendableMessages::default();
    routed.record(&message(2, 10, "open"), b"another id");
    routed.record(&message(2, 11, "open"), resent_id(9).as_bytes());
    let copies = |message| Vec::from_iter(routed.resent_as(&message).iter().map(|it| it.number));
    assert_eq!(copies(message(1, 10, "open")), [11]);
    assert_eq!(copies(message(1, 9, "open")), [0; 0]);
    assert_eq!(copies(message(1, 10, "closed")), [0; 0]);
}

#[test]
fn a_restored_ring_replaces_its_oldest_record() {
    let identified = |sequence| message(1, sequence, "").with_key(sequence);
    let mut routed = ResendableMessages::default();
    (0..1_500).for_each(|sequence| routed.record(&identified(sequence), b"id"));
    let mut routed = ResendableMessages::restore(routed.take_unsaved());
    routed.record(&identified(1_500), b"id");
    let known = (0..2_000).filter_map(|key| routed.position_of(key)).map(|it| it.number);
    assert!(known.eq(1_501 - ID_SLOTS.len() as u64..1_501));
}
