use std::sync::Arc;

use macula::NodeId;
use macula::pubsub::Payload;
use macula_gateway_clients::message::{Origin, Routed};
use macula_mqtt::QoS;

use super::*;

/// Builds a replica's snapshot from pairs of sequence and delivery number. Number 0 marks an unsent message.
fn snapshot(stamp: u64, messages: &[(u64, u64)]) -> Snapshot {
    let saved = |&(sequence, number): &(u64, u64)| {
        let origin = Origin { publisher: NodeId::from_bytes([1; 32]), epoch: 1, sequence };
        let message = Arc::new(Routed::new("a".parse().unwrap(), Payload::new(""), origin));
        let qos = QoS::ExactlyOnce;
        let delivery = Delivery {
            number,
            message,
            qos,
            retain: false,
            repeated: number > 0,
            identifiers: Arc::default(),
        };
        SavedDelivery { delivery, is_received: false }
    };
    let record = SavedSession { stamp, is_copy: true, ..SavedSession::default() };
    Snapshot { record, queue: messages.iter().map(saved).collect(), ..Snapshot::default() }
}

fn sequences(deliveries: &[SavedDelivery]) -> Vec<u64> {
    deliveries.iter().map(|saved| saved.delivery.message.origin.sequence).collect()
}

#[test]
fn merging_keeps_the_messages_of_all_gateways_and_the_latest_numbers() {
    let mut all =
        [snapshot(3, &[(6, 5), (7, 0)]), snapshot(7, &[(4, 0), (5, 6)]), snapshot(7, &[(2, 5), (3, 0)])];
    sort(&mut all);
    let (unacknowledged, waiting) = combine(&all);
    let numbers: Vec<u64> = unacknowledged.iter().map(|saved| saved.delivery.number).collect();
    assert_eq!((sequences(&unacknowledged), numbers), (vec![2, 5], vec![5, 6]));
    assert_eq!(sequences(&waiting), [3, 4, 6, 7]);
}

#[test]
fn a_number_that_the_owner_has_not_used_gives_no_precedence() {
    let mut owner = snapshot(7, &[(2, 5)]);
    owner.record.is_copy = false;
    owner.record.inherited_from = Some(6);
    owner.queue[0].delivery.repeated = false;
    let (unacknowledged, waiting) = combine(&[owner, snapshot(7, &[(1, 0), (2, 5)])]);
    assert_eq!((unacknowledged.len(), sequences(&waiting)), (0, vec![1, 2]));
}

#[test]
fn delivery_numbers_of_a_restored_replica_are_ignored() {
    let (unacknowledged, waiting) = combine(&[Snapshot { may_be_stale: true, ..snapshot(7, &[(1, 4)]) }]);
    assert_eq!((unacknowledged.len(), sequences(&waiting)), (0, vec![1]));
}

#[test]
fn numbers_beyond_the_prefix_of_an_owner_s_queue_were_never_used() {
    let mut owner = Snapshot { is_prefix: true, ..snapshot(1, &[(1, 11), (2, 12)]) };
    owner.record.is_copy = false;
    owner.queue[1].delivery.repeated = false;
    let replica = Snapshot { is_own: true, ..snapshot(1, &[(1, 11), (2, 12), (3, 13)]) };
    let (sent, waiting) = combine(&[owner, replica]);
    assert_eq!(sequences(&sent), [1]);
    assert_eq!(sequences(&waiting), [2, 3]);
}
