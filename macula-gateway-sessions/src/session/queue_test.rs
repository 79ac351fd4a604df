//! Properties of the queue, with a client that may disconnect at any time.

use std::collections::BTreeSet;
use std::sync::Arc;

use macula::NodeId;
use macula::pubsub::Payload;
use macula_gateway_clients::message::{Origin, Routed};
use macula_gateway_clients::quota::{Quota, Resource};
use proptest::prelude::*;

use super::*;
use crate::protocol::DONE_MAX;

const LIMITS: Limits = Limits { messages: 1_000, bytes: 1_000_000, in_flight: 3 };

fn incoming(n: usize, qos: QoS) -> Incoming {
    let origin = Origin { publisher: NodeId::from_bytes([1; 32]), epoch: 1, sequence: n as u64 };
    let message = Arc::new(Routed::new("a".parse().unwrap(), Payload::new(n.to_string()), origin));
    Incoming { message, qos, retain: false, identifiers: Arc::default() }
}

fn content(delivery: &Delivery) -> usize {
    std::str::from_utf8(&delivery.message.payload.bytes).unwrap().parse().unwrap()
}

#[test]
fn ordinary_deliveries_allocate_nothing_out_of_turn() {
    let mut queue = Queue::new(LIMITS, Occupancy::default());
    queue.attach(LIMITS);
    queue.drop_retained(&"a".parse().unwrap());
    queue.push(incoming(1, QoS::AtLeastOnce));
    queue.discard(|_| false);
    assert_eq!(queue.next(&mut Vec::new(), 2), 1);
    assert!(queue.acknowledge(1).is_some());
    assert!(queue.out_of_turn.allocated().is_none());
}

#[test]
fn a_stop_holds_back_only_later_deliveries() {
    let mut queue = Queue::new(LIMITS, Occupancy::default());
    queue.push(incoming(0, QoS::AtLeastOnce));
    let stops = [(1, QoS::AtMostOnce), (2, QoS::AtLeastOnce)].map(|(n, qos)| {
        let stop = queue.add_stop();
        queue.push(incoming(n, qos));
        stop
    });
    for stop in stops {
        assert_eq!(queue.next(&mut Vec::new(), 3), 1);
        queue.remove_stop(stop);
    }
    assert_eq!(queue.next(&mut Vec::new(), 3), 1);
}

/// One step of a generated scenario.
#[derive(Debug, Clone, Copy)]
enum Step {
    Push(QoS),
    /// Sends up to this number of deliveries.
    Give(usize),
    /// Acknowledges the first eligible delivery, or another one.
    Confirm(usize),
    /// Reconnects the client.
    Attach,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let qos = prop_oneof![Just(QoS::AtMostOnce), Just(QoS::AtLeastOnce), Just(QoS::ExactlyOnce)];
    let step = prop_oneof![
        4 => qos.prop_map(Step::Push),
        3 => (1..5_usize).prop_map(Step::Give),
        3 => (0..5_usize).prop_map(Step::Confirm),
        1 => Just(Step::Attach),
    ];
    proptest::collection::vec(step, 0..200)
}

/// A model MQTT client, which keeps received packet identifiers until they are released.
#[derive(Default)]
struct Client {
    taken: Vec<(QoS, usize)>,
    /// Unacknowledged deliveries, each with whether its first QoS 2 step is done.
    open: Vec<(u64, QoS, bool)>,
    packets: BTreeSet<u16>,
}

impl Client {
    fn take(&mut self, delivery: &Delivery) {
        let is_new = delivery.qos != QoS::ExactlyOnce || self.packets.insert(delivery.packet());
        if is_new {
            self.taken.push((delivery.qos, content(delivery)));
        }
        if delivery.number > 0 {
            self.open.push((delivery.number, delivery.qos, false));
        }
    }

    fn confirm(&mut self, at: usize, queue: &mut Queue) {
        let Some((number, qos, is_received)) = self.open.get_mut(at) else { return };
        if *qos == QoS::ExactlyOnce && !*is_received {
            assert!(queue.received(*number));
            *is_received = true;
            return;
        }
        self.packets.remove(&crate::delivery::packet_of(*number));
        assert!(queue.acknowledge(*number).is_some());
        self.open.remove(at);
    }

    fn attach(&mut self, queue: &mut Queue) {
        let received = queue.attach(LIMITS);
        self.open = received.into_iter().map(|number| (number, QoS::ExactlyOnce, true)).collect();
    }

    fn give(&mut self, queue: &mut Queue, max: usize) -> usize {
        let mut deliveries = Vec::new();
        let count = queue.next(&mut deliveries, max);
        deliveries.iter().for_each(|delivery| self.take(delivery));
        count
    }

    fn of(&self, qos: QoS) -> Vec<usize> {
        self.taken.iter().filter(|(taken, _)| *taken == qos).map(|(_, n)| *n).collect()
    }
}

proptest! {
    #[test]
    fn deliveries_are_complete_ordered_and_unique_at_qos_2(steps in steps()) {
        let mut queue = Queue::new(LIMITS, Occupancy::default());
        let mut client = Client::default();
        let mut pushed = Vec::new();
        for step in steps {
            match step {
                Step::Push(qos) => {
                    let is_queued = matches!(queue.push(incoming(pushed.len(), qos)), Pushed::Queued { .. });
                    prop_assert!(is_queued);
                    pushed.push(qos);
                }
                Step::Give(max) => _ = client.give(&mut queue, max),
                Step::Confirm(at) => client.confirm(at, &mut queue),
                Step::Attach => client.attach(&mut queue),
            }
            prop_assert!(queue.in_flight <= 3);
        }
        while client.give(&mut queue, 10) > 0 || !client.open.is_empty() {
            client.confirm(0, &mut queue);
        }
        prop_assert_eq!((queue.len(), queue.bytes(), queue.in_flight), (0, 0, 0));
        let all = |wanted| (0..pushed.len()).filter(|n| pushed[*n] == wanted).collect::<Vec<_>>();
        prop_assert_eq!(client.of(QoS::ExactlyOnce), all(QoS::ExactlyOnce));
        // Apart from duplicates, the same holds for QoS 1.
        let mut seen = BTreeSet::new();
        let mut once = client.of(QoS::AtLeastOnce);
        once.retain(|n| seen.insert(*n));
        prop_assert_eq!(once, all(QoS::AtLeastOnce));
        let plain = client.of(QoS::AtMostOnce);
        prop_assert!(plain.is_sorted_by(|one, next| one < next));
    }
}

#[test]
fn only_qos_0_messages_are_evicted() {
    let mut queue = Queue::new(Limits { messages: 3, ..LIMITS }, Occupancy::default());
    for (n, qos) in [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::AtMostOnce].into_iter().enumerate() {
        assert!(matches!(queue.push(incoming(n, qos)), Pushed::Queued { evicted: 0, .. }));
    }
    assert_eq!(queue.push(incoming(3, QoS::AtLeastOnce)), Pushed::Queued { number: 2, evicted: 1 });
    assert_eq!(queue.push(incoming(4, QoS::AtLeastOnce)), Pushed::Queued { number: 3, evicted: 1 });
    assert_eq!(queue.push(incoming(5, QoS::AtLeastOnce)), Pushed::Refused);
    assert_eq!(queue.push(incoming(5, QoS::AtMostOnce)), Pushed::Refused);
    queue.push_retained(&"a".parse().unwrap(), incoming(6, QoS::AtMostOnce));
    let mut deliveries = Vec::new();
    queue.next(&mut deliveries, 10);
    assert_eq!(
        deliveries.iter().map(content).collect::<Vec<_>>(),
        [6, 1, 3, 4],
        "retained values come first"
    );
}

#[test]
fn duplicates_are_dropped_while_in_the_history() {
    let mut queue = Queue::new(LIMITS, Occupancy::default());
    queue.push(incoming(0, QoS::AtLeastOnce));
    queue.remember();
    let push = |n, queue: &mut Queue| queue.push(incoming(n, QoS::ExactlyOnce)) != Pushed::Known;
    assert!(!push(0, &mut queue), "it was already queued");
    assert!(push(1, &mut queue) && !push(1, &mut queue));
    queue.next(&mut Vec::new(), 10);
    assert!(!push(1, &mut queue), "the client has it");
    for number in [1, 2] {
        let message = queue.acknowledge(number).unwrap().message.key();
        queue.note_done(message);
    }
    assert!(!push(0, &mut queue) && !push(1, &mut queue), "the client has completed them");
    for n in 0..DONE_MAX {
        queue.note_done(1_000_000 + n);
    }
    assert!(push(1, &mut queue), "it has left the history");
    queue.take_all();
    assert!(push(1, &mut queue), "it has left the queue");
}

#[test]
fn numbers_increase_although_retained_values_come_first() {
    let mut queue = Queue::new(LIMITS, Occupancy::default());
    queue.push(incoming(0, QoS::AtLeastOnce));
    queue.push_retained(&"a".parse().unwrap(), incoming(1, QoS::AtLeastOnce));
    queue.push(incoming(2, QoS::AtLeastOnce));
    queue.push_retained(&"a".parse().unwrap(), incoming(3, QoS::AtMostOnce));
    let mut deliveries = Vec::new();
    queue.next(&mut deliveries, 10);
    let numbers = deliveries.iter().map(|delivery| delivery.number);
    assert_eq!(numbers.collect::<Vec<_>>(), [1, 2, 0, 3]);
}

#[test]
fn resubscribing_replaces_pending_retained_values() {
    let mut queue = Queue::new(LIMITS, Occupancy::default());
    let [pattern, other]: [Pattern; 2] = ["a", "#"].map(|pattern| pattern.parse().unwrap());
    for of in [&pattern, &other, &pattern] {
        let dropped = queue.drop_retained(of);
        assert_eq!(dropped, if queue.last_number == 2 { vec![1] } else { vec![] });
        queue.push_retained(of, incoming(1, QoS::AtLeastOnce));
    }
    assert_eq!(queue.next(&mut Vec::new(), 10), 2);
}

#[test]
fn an_oversized_message_fits_only_an_empty_queue() {
    let mut queue = Queue::new(Limits { bytes: 1, ..LIMITS }, Occupancy::default());
    assert!(matches!(queue.push(incoming(100, QoS::AtLeastOnce)), Pushed::Queued { .. }));
    assert_eq!(queue.push(incoming(100, QoS::AtLeastOnce)), Pushed::Refused);
}

#[test]
fn packet_identifiers_wrap_around_and_are_unique_in_flight() {
    let mut queue =
        Queue::new(Limits { messages: 100_000, in_flight: u16::MAX, ..LIMITS }, Occupancy::default());
    for n in 0..70_000 {
        queue.push(incoming(n, QoS::AtLeastOnce));
    }
    let mut deliveries = Vec::new();
    assert_eq!(queue.next(&mut deliveries, 100_000), 65_535);
    assert_eq!(deliveries.iter().map(Delivery::packet).collect::<BTreeSet<_>>().len(), 65_535);
    queue.acknowledge(2);
    assert_eq!(queue.next(&mut deliveries, 1), 0, "the first one has the next identifier");
    queue.acknowledge(1);
    assert_eq!(queue.next(&mut deliveries, 10), 2);
    assert_eq!(deliveries.last().unwrap().packet(), 2);
}

/// A quota of 8 MiB for all queues.
fn quota() -> Quota {
    let quota = Quota::new(Resource::QueueBytes);
    quota.configure(8 << 20, 90);
    quota
}

fn metered(quota: &Quota, user: &str) -> Queue {
    Queue::new(Limits { bytes: usize::MAX / 2, ..LIMITS }, Occupancy::new(quota, &user.into()))
}

/// A message of 64 KiB.
fn large(n: usize) -> Incoming {
    let origin = Origin { publisher: NodeId::from_bytes([1; 32]), epoch: 1, sequence: n as u64 };
    let message = Arc::new(Routed::new("a".parse().unwrap(), Payload::new(vec![0_u8; 1 << 16]), origin));
    Incoming { message, ..incoming(n, QoS::AtLeastOnce) }
}

#[test]
fn abandoned_queues_leave_room_for_connected_clients_and_other_users() {
    let quota = quota();
    let mut abandoned: Vec<Queue> = (0..50).map(|_| metered(&quota, "house")).collect();
    for queue in &mut abandoned {
        while queue.offer(large(0), Admission::Offline) != Pushed::Refused {}
    }
    assert!((6 << 20..7 << 20).contains(&quota.total().used()), "{}", quota.total().used());
    assert_ne!(metered(&quota, "house").offer(large(0), Admission::Connected), Pushed::Refused);
    assert_ne!(metered(&quota, "anna").offer(large(0), Admission::Offline), Pushed::Refused);
    assert_ne!(abandoned[49].push(large(0)), Pushed::Refused, "it was acknowledged earlier");
    drop(abandoned);
    assert_eq!(quota.total().used(), 0);
}

#[test]
fn a_message_in_many_queues_counts_once() {
    let quota = quota();
    let mut queues: Vec<Queue> = (0..1_000).map(|_| metered(&quota, "house")).collect();
    for message in (0..10).map(large) {
        assert!(
            queues
                .iter_mut()
                .all(|queue| queue.offer(message.clone(), Admission::Offline) != Pushed::Refused)
        );
    }
    assert!(quota.total().used() < 2 << 20, "{}", quota.total().used());
}

#[test]
fn every_way_out_of_a_queue_frees_its_memory() {
    let quota = quota();
    let mut queue = metered(&quota, "house");
    queue.push_retained(&"a".parse().unwrap(), incoming(0, QoS::AtLeastOnce));
    for n in 1..20 {
        queue.offer(
            incoming(n, if n % 2 == 0 { QoS::AtMostOnce } else { QoS::AtLeastOnce }),
            Admission::Connected,
        );
    }
    queue.next(&mut Vec::new(), 4);
    assert!(queue.acknowledge(1).is_some() && queue.acknowledge(2).is_some());
    let discarded = queue.discard(|delivery| content(delivery) < 7);
    assert_eq!(discarded.iter().map(content).collect::<Vec<_>>(), [4, 6, 5], "3 is in flight");
    drop(discarded);
    queue.detach();
    let saved = queue.take_all();
    queue.restore(saved);
    queue.attach(LIMITS);
    queue.discard(|_| true);
    assert_eq!((queue.len(), queue.bytes(), quota.total().used()), (0, 0, 0));
}
