//! One client's pending and unacknowledged deliveries. A sans-IO state machine.
//!
//! ```text
//!   push ──► waiting ── next ──► given ── taken ──► gone
//!                                  │ received (QoS 2 only)
//!                                  └──► received ── taken ──► gone
//! ```
//!
//! A new connection first gets the deliveries that were sent but not received, in their original order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use macula::pubsub::Pattern;
use macula_gateway_clients::lazy_box::{Empty, LazyBox};
use macula_gateway_clients::message::Routed;
use macula_mqtt::QoS;

use super::occupancy::Occupancy;
use crate::delivery::{Delivery, Incoming, PACKETS};
use crate::protocol::{Done, Holdings, SessionBacklog};
use crate::store::SavedDelivery;

/// Range of the distance from the previous owner's last known delivery number.
const DISTANCE: Range<u64> = 16_384..49_152;

/// Limit on the delivery numbers from other gateways, which leaves room to keep counting.
const NUMBER_MAX: u64 = u64::MAX / 2;

/// A session's delivery queue.
#[derive(Debug)]
pub(crate) struct Queue {
    pub(crate) limits: Limits,
    /// Pending QoS 0 deliveries, with their arrival order.
    plain: VecDeque<(u64, Delivery)>,
    /// Pending QoS 1 and 2 deliveries, with their arrival order.
    reliable: VecDeque<(u64, Delivery)>,
    unacknowledged: BTreeMap<u64, Unacknowledged>,
    out_of_turn: LazyBox<OutOfTurn>,
    /// Number of unacknowledged deliveries on this connection.
    in_flight: usize,
    last_number: u64,
    last_place: u64,
    /// Size of all messages except retained values.
    occupancy: Occupancy,
    /// Duplicate detection, for persistent sessions only.
    backlog: Option<Box<SessionBacklog>>,
    /// The last delivery to send on this connection. Set when the message after it was lost.
    last_before_gap: Option<u64>,
    /// Number of handovers that may still bring older messages.
    pauses: u32,
}

/// The deliveries that are sent ahead of the others, or held back.
#[derive(Debug, Default)]
struct OutOfTurn {
    /// Retained values with their subscription's pattern. They are exempt from the limits and precede newer messages.
    first: VecDeque<(Pattern, Delivery)>,
    /// Numbers of the deliveries that an earlier connection sent and this one has to resend.
    again: VecDeque<u64>,
    /// Numbers of the deliveries that are held until they are on disk.
    unwritten: BTreeSet<u64>,
    /// Deliveries held back until a replica has acknowledged their delivery number.
    unreplicated: BTreeSet<u64>,
    /// The places after which deliveries wait for an answer of the replicas, in ascending order.
    stops: VecDeque<u64>,
}

impl Empty for OutOfTurn {
    const EMPTY: &'static Self = &Self {
        first: VecDeque::new(),
        again: VecDeque::new(),
        unwritten: BTreeSet::new(),
        unreplicated: BTreeSet::new(),
        stops: VecDeque::new(),
    };
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Limits {
    /// Maximum number of messages, including unacknowledged ones.
    pub messages: usize,
    /// Maximum total payload size. An empty queue accepts a larger message.
    pub bytes: usize,
    /// Maximum number of unacknowledged deliveries.
    pub in_flight: u16,
}

#[derive(Debug)]
struct Unacknowledged {
    delivery: Delivery,
    /// Whether the client has received it, but not yet completed it.
    is_received: bool,
    /// Whether it was sent on the current connection.
    is_current: bool,
    /// Whether it is counted in the queue's [`Occupancy`].
    is_counted: bool,
}

/// The limits that apply to a new message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    /// The queue's limits, and the share of the memory quota for a connected client.
    Connected,
    /// The queue's limits, and the share of the memory quota for an offline client.
    Offline,
    /// Only the queue's limits.
    Queue,
    /// None, because another queue has already acknowledged the message.
    Always,
}

/// The outcome of pushing a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pushed {
    /// It was queued, and `evicted` older messages were dropped to make room.
    Queued { number: u64, evicted: usize },
    /// The queue is full.
    Refused,
    /// It is a duplicate of a queued or completed message.
    Known,
}

impl Queue {
    pub(crate) const fn new(limits: Limits, occupancy: Occupancy) -> Self {
        Self {
            limits,
            plain: VecDeque::new(),
            reliable: VecDeque::new(),
            unacknowledged: BTreeMap::new(),
            out_of_turn: LazyBox::new(),
            in_flight: 0,
            last_number: 0,
            last_place: 0,
            occupancy,
            backlog: None,
            last_before_gap: None,
            pauses: 0,
        }
    }

    /// Enables duplicate detection for [pushed](Self::push) QoS 1 and 2 messages, and returns its state.
    pub(crate) fn remember(&mut self) -> &mut SessionBacklog {
        let backlog = self.backlog.take().unwrap_or_else(|| {
            Box::new(SessionBacklog::new(self.messages().map(Routed::key).collect(), rand::random()))
        });
        self.backlog.insert(backlog)
    }

    /// Returns the state of the duplicate detection, if it is enabled.
    pub(crate) fn backlog(&self) -> Option<&SessionBacklog> {
        self.backlog.as_deref()
    }

    /// Returns whether a message is pending, unacknowledged or completed.
    pub(crate) fn has_had(&self, message: &Routed) -> bool {
        self.backlog().is_some_and(|backlog| backlog.is_duplicate(message))
    }

    /// Records that the client has completed a message.
    pub(crate) fn note_done(&mut self, message: u64) -> Option<Done> {
        self.backlog.as_mut().map(|backlog| backlog.note_done(message))
    }

    /// [Identifies](SessionBacklog::identify) all QoS 1 and 2 messages, and returns the deliveries that have changed.
    pub(crate) fn identify(&mut self) -> Vec<SavedDelivery> {
        let Some(backlog) = &mut self.backlog else { return Vec::new() };
        let unacknowledged =
            self.unacknowledged.values_mut().map(|it| (&mut it.delivery, it.is_received, it.is_counted));
        let first = self.out_of_turn.allocated().into_iter().flat_map(|it| &mut it.first);
        let first = first.map(|(_, delivery)| (delivery, false, false));
        let reliable = self.reliable.iter_mut().map(|(_, delivery)| (delivery, false, true));
        let mut changed = Vec::new();
        for (delivery, is_received, is_counted) in unacknowledged.chain(first).chain(reliable) {
            if delivery.number > 0 && backlog.identify(&mut delivery.message) {
                if is_counted {
                    // The copy has yet to be charged to the quota.
                    self.occupancy.remove(delivery);
                    self.occupancy.add(delivery);
                }
                changed.push(SavedDelivery { delivery: delivery.clone(), is_received });
            }
        }
        changed
    }

    /// Returns the number of pending and unacknowledged messages, excluding pending retained values.
    pub(crate) fn len(&self) -> usize {
        self.plain.len() + self.reliable.len() + self.unacknowledged.len()
    }

    /// Returns the number of unacknowledged deliveries on this connection.
    pub(crate) const fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Returns the total payload size, excluding retained values.
    pub(crate) const fn bytes(&self) -> usize {
        self.occupancy.payload_bytes()
    }

    /// Adds a message, evicting the oldest QoS 0 messages if necessary.
    ///
    /// This bypasses the shared queue quota, so use it only for messages that were already acknowledged.
    pub(crate) fn push(&mut self, incoming: Incoming) -> Pushed {
        self.offer(incoming, Admission::Queue)
    }

    /// Adds a message from another gateway's queue, even if that exceeds the limits.
    pub(crate) fn adopt(&mut self, incoming: Incoming) -> Pushed {
        self.offer(incoming, Admission::Always)
    }

    /// Marks a gap after the queued messages. Later ones are left for the next connection.
    pub(crate) fn mark_gap(&mut self) {
        self.last_before_gap.get_or_insert(self.last_number);
    }

    /// Stops delivery on this connection, leaving all messages for the next one.
    pub(crate) const fn interrupt(&mut self) {
        self.last_before_gap = Some(0);
    }

    /// Returns whether the client has completed every delivery before the gap.
    pub(crate) fn is_at_gap(&self) -> bool {
        self.last_before_gap.is_some_and(|last| self.to_confirm().all(|(delivery, _)| delivery.number > last))
    }

    fn admits(&self, message: &Routed, admission: Admission) -> bool {
        let has_room = self.has_room(message.payload.bytes.len());
        match admission {
            Admission::Connected => has_room && self.occupancy.admits(message, true),
            Admission::Offline => has_room && self.occupancy.admits(message, false),
            Admission::Queue => has_room,
            Admission::Always => true,
        }
    }

    /// Like [`push`](Self::push), with the given limits.
    pub(crate) fn offer(&mut self, incoming: Incoming, admission: Admission) -> Pushed {
        let is_confirmed = incoming.qos != QoS::AtMostOnce;
        if is_confirmed && self.has_had(&incoming.message) {
            return Pushed::Known;
        }
        let mut evicted = 0;
        while !self.admits(&incoming.message, admission) {
            let Some((_, delivery)) = self.plain.pop_front() else { return Pushed::Refused };
            self.occupancy.remove(&delivery);
            evicted += 1;
        }
        self.last_place += 1;
        let delivery = self.number(incoming);
        self.occupancy.add(&delivery);
        let number = delivery.number;
        let queue = if number == 0 { &mut self.plain } else { &mut self.reliable };
        queue.push_back((self.last_place, delivery));
        Pushed::Queued { number, evicted }
    }

    /// Returns whether a payload of `bytes` fits without eviction.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        let len = self.len();
        len == 0 || (len < self.limits.messages && self.bytes() + bytes <= self.limits.bytes)
    }

    /// Adds a retained value.
    pub(crate) fn push_retained(&mut self, of: &Pattern, incoming: Incoming) -> &Delivery {
        let delivery = self.number(incoming);
        let first = &mut self.out_of_turn.first;
        first.push_back((of.clone(), delivery));
        &first[first.len() - 1].1
    }

    /// Returns whether all retained values have been sent, and the unacknowledged ones take less than `bytes_max`.
    pub(crate) fn is_ready_for_retained(&self, bytes_max: usize) -> bool {
        let retained = self.unacknowledged.values().filter(|unacknowledged| !unacknowledged.is_counted);
        self.out_of_turn.first.is_empty()
            && retained
                .map(|unacknowledged| unacknowledged.delivery.message.payload.bytes.len())
                .sum::<usize>()
                < bytes_max
    }

    /// Removes the pending retained values of a subscription that is being replaced, and returns their numbers.
    pub(crate) fn drop_retained(&mut self, of: &Pattern) -> Vec<u64> {
        let Some(OutOfTurn { first, .. }) = self.out_of_turn.allocated() else { return Vec::new() };
        let dropped = first.iter().filter(|(pattern, _)| pattern == of);
        let dropped: Vec<Delivery> = dropped.map(|(_, it)| it.clone()).filter(|it| it.number > 0).collect();
        first.retain(|(pattern, _)| pattern != of);
        dropped.iter().for_each(|delivery| self.forget(delivery));
        dropped.iter().map(|delivery| delivery.number).collect()
    }

    fn number(&mut self, incoming: Incoming) -> Delivery {
        let Incoming { message, qos, retain, identifiers } = incoming;
        let is_confirmed = qos != QoS::AtMostOnce;
        if let Some(backlog) = self.backlog.as_mut().filter(|_| is_confirmed) {
            backlog.entered_queue(message.key());
        }
        self.last_number += u64::from(is_confirmed);
        let number = if is_confirmed { self.last_number } else { 0 };
        Delivery { number, message, qos, retain, repeated: false, identifiers }
    }

    /// Appends up to `max` deliveries to `into`, in order, and returns their number. QoS 1 and 2 deliveries wait while
    /// the in-flight window is full.
    pub(crate) fn next(&mut self, into: &mut Vec<Delivery>, max: usize) -> usize {
        let before = into.len();
        while into.len() - before < max {
            let Some(delivery) = self.next_one() else { break };
            into.push(delivery);
        }
        into.len() - before
    }

    fn next_one(&mut self) -> Option<Delivery> {
        if let Some(&number) = self.out_of_turn.again.front() {
            let has_room = self.in_flight < usize::from(self.limits.in_flight);
            return match has_room && !self.out_of_turn.unreplicated.contains(&number) {
                true => self.give_again(number),
                // QoS 0 is not subject to the in-flight window.
                false => self.next_plain(),
            };
        }
        if let Some((_, delivery)) = self.out_of_turn.first.front()
            // Send in delivery number order, so that a client can acknowledge cumulatively.
            && self.reliable.front().is_none_or(|(_, reliable)| delivery.number < reliable.number)
        {
            if !self.may_give(delivery.number) {
                return None;
            }
            let (_, delivery) = self.out_of_turn.first.pop_front()?;
            return Some(self.give(delivery, false));
        }
        let reliable = self
            .reliable
            .front()
            .filter(|(place, it)| self.precedes_stops(*place) && self.may_give(it.number));
        let is_reliable_next = match (reliable, self.plain.front()) {
            (Some((reliable, _)), Some((plain, _))) => reliable < plain,
            (reliable, _) => reliable.is_some(),
        };
        if !is_reliable_next {
            return self.next_plain();
        }
        let (_, delivery) = self.reliable.pop_front()?;
        Some(self.give(delivery, true))
    }

    fn next_plain(&mut self) -> Option<Delivery> {
        self.plain.front().filter(|(place, _)| self.precedes_stops(*place))?;
        let (_, delivery) = self.plain.pop_front()?;
        self.occupancy.remove(&delivery);
        Some(delivery)
    }

    fn precedes_stops(&self, place: u64) -> bool {
        self.out_of_turn.stops.front().is_none_or(|stop| place <= *stop)
    }

    /// Holds back all later deliveries, until the result is passed to [`remove_stop`](Self::remove_stop).
    pub(super) fn add_stop(&mut self) -> u64 {
        self.out_of_turn.stops.push_back(self.last_place);
        self.last_place
    }

    pub(super) fn remove_stop(&mut self, stop: u64) {
        let stops = &mut self.out_of_turn.stops;
        stops.iter().position(|it| *it == stop).and_then(|at| stops.remove(at));
    }

    /// Returns whether the delivery with this number may be sent now.
    fn may_give(&self, number: u64) -> bool {
        // Deliveries in flight must not share a packet identifier.
        let is_near = |(other, _): (&u64, &Unacknowledged)| number.abs_diff(*other) < PACKETS;
        let has_packet = self.unacknowledged.first_key_value().is_none_or(is_near)
            && self.unacknowledged.last_key_value().is_none_or(is_near);
        let has_room = self.in_flight < usize::from(self.limits.in_flight)
            && self.last_before_gap.is_none_or(|last| number <= last);
        number == 0
            || (has_room
                && has_packet
                && self.pauses == 0
                && !self.out_of_turn.unwritten.contains(&number)
                && !self.out_of_turn.unreplicated.contains(&number))
    }

    fn give(&mut self, delivery: Delivery, is_counted: bool) -> Delivery {
        if delivery.number > 0 {
            // Any later transmission is a duplicate.
            let again = Delivery { repeated: true, ..delivery.clone() };
            let unacknowledged =
                Unacknowledged { delivery: again, is_received: false, is_current: true, is_counted };
            self.unacknowledged.insert(delivery.number, unacknowledged);
            self.in_flight += 1;
        }
        delivery
    }

    fn give_again(&mut self, number: u64) -> Option<Delivery> {
        self.out_of_turn.again.pop_front();
        let unacknowledged = self.unacknowledged.get_mut(&number)?;
        unacknowledged.is_current = true;
        self.in_flight += 1;
        let delivery = unacknowledged.delivery.clone();
        unacknowledged.delivery.repeated = true;
        Some(delivery)
    }

    /// Returns the highest number among the queued deliveries that the client may have seen, or 0.
    pub(crate) fn sent_up_to(&self) -> u64 {
        let mut sent = self
            .unacknowledged
            .iter()
            .filter(|(_, unacknowledged)| unacknowledged.delivery.repeated || unacknowledged.is_received);
        sent.next_back().map_or(0, |(number, _)| *number)
    }

    pub(crate) const fn last_number(&self) -> u64 {
        self.last_number
    }

    /// Continues the numbering after `number`, or after a higher one with the same packet identifier.
    pub(crate) fn skip_to(&mut self, number: u64) {
        let number = number.min(NUMBER_MAX);
        let behind = self.last_number.saturating_sub(number);
        self.last_number = number.saturating_add(behind.next_multiple_of(PACKETS));
    }

    /// Returns the newest pending QoS 1 or 2 delivery.
    pub(crate) fn newest(&self) -> Option<&Delivery> {
        self.reliable.back().map(|(_, delivery)| delivery)
    }

    /// Holds back all unsent QoS 1 and 2 deliveries until a matching [`resume`](Self::resume).
    pub(super) const fn pause(&mut self) {
        self.pauses += 1;
    }

    pub(super) const fn resume(&mut self) {
        self.pauses -= 1;
    }

    /// Holds a delivery back until it is on disk.
    pub(crate) fn hold(&mut self, number: u64) {
        self.out_of_turn.unwritten.insert(number);
    }

    /// Releases a delivery that is now on disk.
    pub(crate) fn written(&mut self, number: u64) {
        self.out_of_turn.unwritten.remove(&number);
    }

    /// Holds a delivery back until a replica knows its number.
    pub(crate) fn hold_unreplicated(&mut self, number: u64) {
        self.out_of_turn.unreplicated.insert(number);
    }

    /// Releases a delivery whose number a replica now knows.
    pub(crate) fn replicated(&mut self, number: u64) {
        self.out_of_turn.unreplicated.remove(&number);
    }

    /// Releases all deliveries that are waiting for a replica.
    pub(crate) fn release_unreplicated(&mut self) {
        if let Some(out_of_turn) = self.out_of_turn.allocated() {
            out_of_turn.unreplicated.clear();
        }
    }

    /// Restores deliveries that may have been sent before a restart, in delivery number order.
    pub(crate) fn restore(&mut self, saved: Vec<SavedDelivery>) {
        for SavedDelivery { delivery, is_received } in saved {
            let number = delivery.number;
            self.occupancy.add(&delivery);
            if let Some(backlog) = &mut self.backlog {
                backlog.entered_queue(delivery.message.key());
            }
            let unacknowledged =
                Unacknowledged { delivery, is_received, is_current: false, is_counted: true };
            if let Some(replaced) = self
                .unacknowledged
                .insert(number, unacknowledged)
                .filter(|unacknowledged| unacknowledged.is_counted)
            {
                self.occupancy.remove(&replaced.delivery);
            }
            self.last_number = self.last_number.max(number.min(NUMBER_MAX));
        }
    }

    /// Removes and returns all QoS 1 and 2 deliveries, sorted by delivery number.
    pub(crate) fn take_all(&mut self) -> Vec<SavedDelivery> {
        let counted = self
            .unacknowledged
            .values()
            .filter(|unacknowledged| unacknowledged.is_counted)
            .map(|unacknowledged| &unacknowledged.delivery);
        for delivery in counted.chain(self.reliable.iter().map(|(_, delivery)| delivery)) {
            self.occupancy.remove(delivery);
        }
        let unacknowledged = std::mem::take(&mut self.unacknowledged).into_values();
        let unacknowledged = unacknowledged
            .map(|Unacknowledged { delivery, is_received, .. }| SavedDelivery { delivery, is_received });
        let first = std::mem::take(&mut self.out_of_turn.first).into_iter().map(|(_, delivery)| delivery);
        let reliable = std::mem::take(&mut self.reliable).into_iter().map(|(_, delivery)| delivery);
        let waiting = first.chain(reliable).filter(|delivery| delivery.number > 0);
        let waiting = waiting.map(|delivery| SavedDelivery { delivery, is_received: false });
        let mut all: Vec<SavedDelivery> = unacknowledged.chain(waiting).collect();
        all.sort_by_key(|saved| saved.delivery.number);
        let stops = std::mem::take(&mut self.out_of_turn.stops);
        self.out_of_turn = LazyBox::new();
        if !stops.is_empty() {
            self.out_of_turn.stops = stops;
        }
        all.iter().for_each(|saved| self.forget(&saved.delivery));
        self.in_flight = 0;
        all
    }

    /// Removes and returns the messages that `is_unwanted` selects, except those that the client already has.
    pub(crate) fn discard(&mut self, mut is_unwanted: impl FnMut(&Delivery) -> bool) -> Vec<Delivery> {
        let mut discarded = Vec::new();
        let mut keep = |delivery: &Delivery| {
            let is_unwanted = is_unwanted(delivery);
            if is_unwanted {
                discarded.push(delivery.clone());
            }
            !is_unwanted
        };
        if let Some(out_of_turn) = self.out_of_turn.allocated() {
            out_of_turn.first.retain(|(_, delivery)| keep(delivery));
        }
        for waiting in [&mut self.plain, &mut self.reliable] {
            waiting.retain(|(_, delivery)| {
                let stays = keep(delivery);
                if !stays {
                    self.occupancy.remove(delivery);
                }
                stays
            });
        }
        self.unacknowledged.retain(|_, unacknowledged| {
            let stays =
                unacknowledged.is_current || unacknowledged.is_received || keep(&unacknowledged.delivery);
            if !stays && unacknowledged.is_counted {
                self.occupancy.remove(&unacknowledged.delivery);
            }
            stays
        });
        if let Some(out_of_turn) = self.out_of_turn.allocated() {
            out_of_turn.again.retain(|number| self.unacknowledged.contains_key(number));
        }
        for delivery in discarded.iter().filter(|delivery| delivery.number > 0) {
            self.out_of_turn.unwritten.remove(&delivery.number);
            self.out_of_turn.unreplicated.remove(&delivery.number);
            self.forget(delivery);
        }
        discarded
    }

    /// Removes and returns the delivery of the message with this key.
    pub(crate) fn take_message(&mut self, key: u64) -> Option<Delivery> {
        if let Some(at) = self.reliable.iter().position(|(_, delivery)| delivery.message.key() == key) {
            let (_, delivery) = self.reliable.remove(at)?;
            self.forget(&delivery);
            self.occupancy.remove(&delivery);
            return Some(delivery);
        }
        let unacknowledged = self
            .unacknowledged
            .iter()
            .find(|(_, unacknowledged)| unacknowledged.delivery.message.key() == key);
        let number = unacknowledged.map(|(number, _)| *number)?;
        self.acknowledge(number)
    }

    /// Returns all QoS 1 and 2 deliveries, each paired with a flag that is set if the client has received it.
    pub(crate) fn to_confirm(&self) -> impl Iterator<Item = (&Delivery, bool)> {
        let unacknowledged = self
            .unacknowledged
            .values()
            .map(|unacknowledged| (&unacknowledged.delivery, unacknowledged.is_received));
        let first = self.out_of_turn.first.iter().map(|(_, delivery)| delivery);
        let waiting = first.chain(self.reliable.iter().map(|(_, delivery)| delivery));
        unacknowledged.chain(waiting.filter(|delivery| delivery.number > 0).map(|delivery| (delivery, false)))
    }

    /// Returns the messages of all QoS 1 and 2 deliveries.
    pub(crate) fn messages(&self) -> impl Iterator<Item = &Routed> {
        self.to_confirm().map(|(delivery, _)| &*delivery.message)
    }

    /// Marks all deliveries as unsent, because another gateway serves the client.
    pub(crate) fn recall(&mut self) {
        for unacknowledged in self.unacknowledged.values_mut() {
            unacknowledged.is_received = false;
            unacknowledged.is_current = false;
            unacknowledged.delivery.repeated = false;
        }
        self.in_flight = 0;
    }

    /// Marks a delivery as received, so that it is not resent. Returns `false` if it is not in flight.
    pub(crate) fn received(&mut self, number: u64) -> bool {
        let Some(unacknowledged) = self.unacknowledged.get_mut(&number) else { return false };
        unacknowledged.is_received = true;
        if !unacknowledged.is_current {
            self.out_of_turn.again.retain(|again| *again != number);
        }
        true
    }

    /// Completes and returns a delivery, or returns `None` if it is not in flight.
    pub(crate) fn acknowledge(&mut self, number: u64) -> Option<Delivery> {
        let unacknowledged = self.unacknowledged.remove(&number)?;
        if unacknowledged.is_counted {
            self.occupancy.remove(&unacknowledged.delivery);
        }
        self.in_flight -= usize::from(unacknowledged.is_current);
        if !unacknowledged.is_current {
            self.out_of_turn.again.retain(|again| *again != number);
        }
        self.forget(&unacknowledged.delivery);
        Some(unacknowledged.delivery)
    }

    /// Records that a message has left the queue.
    fn forget(&mut self, delivery: &Delivery) {
        if let Some(backlog) = &mut self.backlog {
            backlog.left_queue(delivery.message.key());
        }
    }

    /// Returns the packet identifiers of the deliveries that were sent and are not completed.
    pub(crate) fn packets_in_use(&self) -> BTreeSet<u16> {
        self.unacknowledged.values().map(|unacknowledged| unacknowledged.delivery.packet()).collect()
    }

    /// Returns the numbers of the unacknowledged deliveries up to and including `number`.
    pub(crate) fn unacknowledged_up_to(&self, number: u64) -> Vec<u64> {
        self.unacknowledged.range(..=number).map(|(number, _)| *number).collect()
    }

    /// Drops the QoS 0 deliveries, because the connection has ended.
    pub(crate) fn detach(&mut self) {
        for (_, delivery) in std::mem::take(&mut self.plain) {
            self.occupancy.remove(&delivery);
        }
        if let Some(out_of_turn) = self.out_of_turn.allocated() {
            out_of_turn.first.retain(|(_, delivery)| delivery.number > 0);
        }
    }

    /// Prepares for a new connection. Returns the numbers of the deliveries that are received but not completed.
    pub(crate) fn attach(&mut self, limits: Limits) -> Vec<u64> {
        self.detach();
        self.limits = limits;
        self.in_flight = 0;
        self.last_before_gap = None;
        if let Some(out_of_turn) = self.out_of_turn.allocated() {
            out_of_turn.again.clear();
        }
        let mut received = Vec::new();
        for (number, unacknowledged) in &mut self.unacknowledged {
            unacknowledged.is_current = false;
            match unacknowledged.is_received {
                false => self.out_of_turn.again.push_back(*number),
                true => received.push(*number),
            }
        }
        received
    }

    /// Returns the spans that this gateway does not need from any other.
    pub(super) fn accounted(&self) -> Holdings {
        self.backlog().map(|backlog| backlog.accounted(self.messages())).unwrap_or_default()
    }

    /// Moves the next delivery number away from those that the previous owner may have used after `last`.
    pub(super) fn avoid_numbers_after(&mut self, last: u64) {
        self.skip_to(last.saturating_add(rand::random_range(DISTANCE)));
    }
}

#[cfg(test)]
#[path = "queue_test.rs"]
mod tests;
