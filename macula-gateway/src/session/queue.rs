//! What waits for one client, and what it has not confirmed: a machine without I/O.
//!
//! ```text
//!   push ──► waiting ── next ──► given ── taken ──► gone
//!                                  │ received (exactly once alone)
//!                                  └──► received ── taken ──► gone
//! ```
//!
//! When a new connection attaches, what was given and not received is given again, first and in order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use macula::pubsub::Pattern;

use super::history::History;
use super::occupancy::Occupancy;
use super::{Delivery, Incoming, PACKETS, Quality};
use crate::router::Position;
use crate::store::{Done, SavedDelivery};

/// See the module.
#[derive(Debug)]
pub(crate) struct Queue {
    pub(crate) limits: Limits,
    /// Retained values, with the subscription that they are for: they take no room, and come before what is newer.
    first: VecDeque<(Pattern, Delivery)>,
    /// What nobody confirms, with its place among all that came.
    plain: VecDeque<(u64, Delivery)>,
    /// What is to be confirmed.
    reliable: VecDeque<(u64, Delivery)>,
    /// Numbers of what must not be given before the disk has it.
    unwritten: BTreeSet<u64>,
    /// Numbers of what must not be given before another gateway knows them.
    unreplicated: BTreeSet<u64>,
    given: BTreeMap<u64, Given>,
    /// What an earlier connection was given, and this one is to be given again.
    again: VecDeque<u64>,
    /// What this connection was given and has not confirmed.
    in_flight: usize,
    last_number: u64,
    last_place: u64,
    /// Size of all messages except retained values.
    occupancy: Occupancy,
    /// That of a session which outlives its gateway.
    pub(super) history: Option<Box<History>>,
    /// The last delivery that this connection gets, because the message after it was lost.
    last_before_gap: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Limits {
    /// Most messages, those that are not confirmed included.
    pub(crate) messages: usize,
    /// Most bytes of their payloads. A larger message finds room in an empty queue.
    pub(crate) bytes: usize,
    /// Most deliveries that the client has and has not confirmed.
    pub(crate) in_flight: u16,
}

#[derive(Debug)]
struct Given {
    delivery: Delivery,
    /// The client has received it, and is not done with it.
    is_received: bool,
    /// By this connection.
    is_current: bool,
    /// Whether it is part of the occupancy.
    is_counted: bool,
}

/// What became of a message that was pushed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pushed {
    /// It waits. So many older ones had to go for it.
    Queued { number: u64, evicted: usize },
    /// There is no room for it.
    Refused,
    /// It is here, or the client was done with it.
    Known,
}

impl Queue {
    pub(crate) const fn new(limits: Limits, occupancy: Occupancy) -> Self {
        Self {
            limits,
            first: VecDeque::new(),
            plain: VecDeque::new(),
            reliable: VecDeque::new(),
            unwritten: BTreeSet::new(),
            unreplicated: BTreeSet::new(),
            given: BTreeMap::new(),
            again: VecDeque::new(),
            in_flight: 0,
            last_number: 0,
            last_place: 0,
            occupancy,
            history: None,
            last_before_gap: None,
        }
    }

    /// From now on, each message that is to be confirmed comes once, however often it is [pushed](Self::push).
    pub(crate) fn remember(&mut self) {
        if self.history.is_none() {
            let messages = self.to_confirm().map(|(delivery, _)| delivery.message.key()).collect();
            self.history = Some(Box::new(History::of(messages)));
        }
    }

    /// Whether a message waits, is not confirmed, or is one of those that the client was done with last.
    pub(crate) fn has_had(&self, message: u64) -> bool {
        self.history.as_ref().is_some_and(|history| history.knows(message))
    }

    /// Remembers that the client was done with a message.
    pub(crate) fn note_done(&mut self, message: u64) -> Option<Done> {
        self.history.as_mut().map(|history| history.note_done(message))
    }

    /// What the client was done with last, the oldest first.
    pub(crate) fn done(&self) -> impl Iterator<Item = u64> {
        self.history.iter().flat_map(|history| history.done())
    }

    /// What an earlier run of the gateway knew the client to be done with.
    pub(crate) fn restore_done(&mut self, done: Vec<Done>) {
        if let Some(history) = &mut self.history {
            history.restore(done);
        }
    }

    /// How many messages wait or are not confirmed, retained values aside.
    pub(crate) fn len(&self) -> usize {
        self.plain.len() + self.reliable.len() + self.given.len()
    }

    /// Of their payloads.
    pub(crate) const fn bytes(&self) -> usize {
        self.occupancy.payload_bytes()
    }

    /// Adds a message. The oldest that nobody would confirm make room for it.
    ///
    /// This ignores the quota for all queues, so use it only for messages that were already acknowledged.
    pub(crate) fn push(&mut self, incoming: Incoming) -> Pushed {
        self.push_if(incoming, |_, _| true)
    }

    /// Adds a new message like [`push`](Self::push), within the quota for all queues.
    pub(crate) fn offer(&mut self, incoming: Incoming, is_connected: bool) -> Pushed {
        let position = incoming.message.position.filter(|_| incoming.quality != Quality::AtMostOnce);
        let pushed = match position.is_some_and(|position| !position.is_local && self.has_completed(position))
        {
            true => Pushed::Known,
            false => self
                .push_if(incoming, |occupancy, incoming| occupancy.admits(&incoming.message, is_connected)),
        };
        match (self.history.as_mut().zip(position), pushed) {
            (Some((history, position)), Pushed::Refused) => history.dropped(position),
            (Some((history, position)), _) => history.arrived(position),
            (None, _) => {}
        }
        pushed
    }

    /// Returns whether the message at `position` is completed, unless it is still in the queue.
    pub(crate) fn has_completed(&self, position: Position) -> bool {
        self.history.as_ref().is_some_and(|history| history.completed.contains(position))
    }

    /// Marks a gap after the queued messages. Later ones are left for the next connection.
    pub(crate) fn mark_gap(&mut self) {
        self.last_before_gap.get_or_insert(self.last_number);
    }

    /// Leaves all messages for the next connection.
    pub(crate) const fn interrupt(&mut self) {
        self.last_before_gap = Some(0);
    }

    /// Returns whether this connection has completed all the messages that it gets.
    pub(crate) fn is_at_gap(&self) -> bool {
        self.last_before_gap.is_some_and(|last| self.to_confirm().all(|(delivery, _)| delivery.number > last))
    }

    fn push_if(&mut self, incoming: Incoming, admits: impl Fn(&Occupancy, &Incoming) -> bool) -> Pushed {
        let is_confirmed = incoming.quality != Quality::AtMostOnce;
        if is_confirmed && self.history.as_ref().is_some_and(|history| history.knows(incoming.message.key()))
        {
            return Pushed::Known;
        }
        let bytes = incoming.message.payload.bytes.len();
        let mut evicted = 0;
        while !self.has_room(bytes) || !admits(&self.occupancy, &incoming) {
            let Some((_, delivery)) = self.plain.pop_front() else { return Pushed::Refused };
            self.occupancy.remove(&delivery);
            evicted += 1;
        }
        self.last_place += 1;
        if let Some(history) = self.history.as_mut().filter(|_| is_confirmed) {
            history.add(incoming.message.key());
        }
        let delivery = self.number(incoming);
        self.occupancy.add(&delivery);
        let number = delivery.number;
        let queue = if number == 0 { &mut self.plain } else { &mut self.reliable };
        queue.push_back((self.last_place, delivery));
        Pushed::Queued { number, evicted }
    }

    /// Whether a message of so many bytes would push out nothing.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        let len = self.len();
        len == 0 || (len < self.limits.messages && self.bytes() + bytes <= self.limits.bytes)
    }

    /// Adds a retained value.
    pub(crate) fn push_retained(&mut self, of: &Pattern, incoming: Incoming) -> &Delivery {
        let delivery = self.number(incoming);
        self.first.push_back((of.clone(), delivery));
        &self.first[self.first.len() - 1].1
    }

    /// Takes out the retained values that still wait for a subscription which is made again. Returns their numbers.
    pub(crate) fn drop_retained(&mut self, of: &Pattern) -> Vec<u64> {
        let dropped = self.first.iter().filter(|(pattern, _)| pattern == of);
        let numbers = dropped.map(|(_, delivery)| delivery.number).filter(|number| *number > 0).collect();
        self.first.retain(|(pattern, _)| pattern != of);
        numbers
    }

    fn number(&mut self, incoming: Incoming) -> Delivery {
        let Incoming { message, quality, retain, identifiers } = incoming;
        let is_confirmed = quality != Quality::AtMostOnce;
        self.last_number += u64::from(is_confirmed);
        let number = if is_confirmed { self.last_number } else { 0 };
        Delivery { number, message, quality, retain, repeated: false, identifiers }
    }

    /// Adds the next deliveries to `into`, at most `max`, in order. Returns how many. Those to be confirmed wait while the client has too many
    /// of them.
    pub(crate) fn next(&mut self, into: &mut Vec<Delivery>, max: usize) -> usize {
        let before = into.len();
        while into.len() - before < max {
            let Some(delivery) = self.next_one() else { break };
            into.push(delivery);
        }
        into.len() - before
    }

    fn next_one(&mut self) -> Option<Delivery> {
        if let Some(&number) = self.again.front() {
            return match self.in_flight < usize::from(self.limits.in_flight) {
                true => self.give_again(number),
                // What nobody confirms need not wait.
                false => self.next_plain(),
            };
        }
        if let Some((_, delivery)) = self.first.front()
            // Numbers grow, so that a client can confirm all up to one.
            && self.reliable.front().is_none_or(|(_, reliable)| delivery.number < reliable.number)
        {
            if !self.may_give(delivery.number) {
                return None;
            }
            let (_, delivery) = self.first.pop_front()?;
            return Some(self.give(delivery, false));
        }
        let reliable = self.reliable.front().filter(|(_, delivery)| self.may_give(delivery.number));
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
        let (_, delivery) = self.plain.pop_front()?;
        self.occupancy.remove(&delivery);
        Some(delivery)
    }

    /// Whether the client may have one more of this number.
    fn may_give(&self, number: u64) -> bool {
        // Two of one packet identifier must not be under way.
        let is_near = |(other, _): (&u64, &Given)| number.abs_diff(*other) < PACKETS;
        let has_packet = self.given.first_key_value().is_none_or(is_near)
            && self.given.last_key_value().is_none_or(is_near);
        let has_room = self.in_flight < usize::from(self.limits.in_flight)
            && self.last_before_gap.is_none_or(|last| number <= last);
        number == 0
            || (has_room
                && has_packet
                && !self.unwritten.contains(&number)
                && !self.unreplicated.contains(&number))
    }

    fn give(&mut self, delivery: Delivery, is_counted: bool) -> Delivery {
        if delivery.number > 0 {
            // Next time it is a repetition.
            let again = Delivery { repeated: true, ..delivery.clone() };
            let given = Given { delivery: again, is_received: false, is_current: true, is_counted };
            self.given.insert(delivery.number, given);
            self.in_flight += 1;
        }
        delivery
    }

    fn give_again(&mut self, number: u64) -> Option<Delivery> {
        self.again.pop_front();
        let given = self.given.get_mut(&number)?;
        given.is_current = true;
        self.in_flight += 1;
        let delivery = given.delivery.clone();
        given.delivery.repeated = true;
        Some(delivery)
    }

    /// What is to be confirmed and came last.
    pub(crate) fn newest(&self) -> Option<&Delivery> {
        self.reliable.back().map(|(_, delivery)| delivery)
    }

    /// Does not give a delivery before the disk has it.
    pub(crate) fn hold(&mut self, number: u64) {
        self.unwritten.insert(number);
    }

    /// The disk has a delivery.
    pub(crate) fn written(&mut self, number: u64) {
        self.unwritten.remove(&number);
    }

    /// Does not give a delivery before another gateway knows its number.
    pub(crate) fn hold_unreplicated(&mut self, number: u64) {
        self.unreplicated.insert(number);
    }

    /// Another gateway knows the number of a delivery.
    pub(crate) fn replicated(&mut self, number: u64) {
        self.unreplicated.remove(&number);
    }

    /// Nobody is to be waited for.
    pub(crate) fn release_unreplicated(&mut self) {
        self.unreplicated.clear();
    }

    /// Adds what an earlier run of the gateway may have given, in order of number.
    pub(crate) fn restore(&mut self, saved: Vec<SavedDelivery>) {
        for SavedDelivery { delivery, is_received } in saved {
            let number = delivery.number;
            self.occupancy.add(&delivery);
            if let Some(history) = &mut self.history {
                history.add(delivery.message.key());
            }
            let given = Given { delivery, is_received, is_current: false, is_counted: true };
            if let Some(replaced) = self.given.insert(number, given).filter(|given| given.is_counted) {
                self.occupancy.remove(&replaced.delivery);
            }
            self.last_number = self.last_number.max(number);
        }
    }

    /// Takes out all that is to be confirmed, in order of number.
    pub(crate) fn take_all(&mut self) -> Vec<SavedDelivery> {
        let counted = self.given.values().filter(|given| given.is_counted).map(|given| &given.delivery);
        for delivery in counted.chain(self.reliable.iter().map(|(_, delivery)| delivery)) {
            self.occupancy.remove(delivery);
        }
        let given = std::mem::take(&mut self.given).into_values();
        let given = given.map(|Given { delivery, is_received, .. }| SavedDelivery { delivery, is_received });
        let first = std::mem::take(&mut self.first).into_iter().map(|(_, delivery)| delivery);
        let reliable = std::mem::take(&mut self.reliable).into_iter().map(|(_, delivery)| delivery);
        let waiting = first.chain(reliable).filter(|delivery| delivery.number > 0);
        let waiting = waiting.map(|delivery| SavedDelivery { delivery, is_received: false });
        let mut all: Vec<SavedDelivery> = given.chain(waiting).collect();
        all.sort_by_key(|saved| saved.delivery.number);
        self.again.clear();
        self.unwritten.clear();
        self.unreplicated.clear();
        if let Some(history) = &mut self.history {
            history.forget_present();
        }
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
        self.first.retain(|(_, delivery)| keep(delivery));
        for waiting in [&mut self.plain, &mut self.reliable] {
            waiting.retain(|(_, delivery)| {
                let stays = keep(delivery);
                if !stays {
                    self.occupancy.remove(delivery);
                }
                stays
            });
        }
        self.given.retain(|_, given| {
            let stays = given.is_current || given.is_received || keep(&given.delivery);
            if !stays && given.is_counted {
                self.occupancy.remove(&given.delivery);
            }
            stays
        });
        self.again.retain(|number| self.given.contains_key(number));
        for delivery in discarded.iter().filter(|delivery| delivery.number > 0) {
            self.unwritten.remove(&delivery.number);
            self.unreplicated.remove(&delivery.number);
            self.forget(delivery);
        }
        discarded
    }

    /// Takes out a message that waits, whatever its number. Returns its delivery.
    pub(crate) fn take_message(&mut self, key: u64) -> Option<Delivery> {
        if let Some(at) = self.reliable.iter().position(|(_, delivery)| delivery.message.key() == key) {
            let (_, delivery) = self.reliable.remove(at)?;
            self.forget(&delivery);
            self.occupancy.remove(&delivery);
            return Some(delivery);
        }
        let given = self.given.iter().find(|(_, given)| given.delivery.message.key() == key);
        let number = given.map(|(number, _)| *number)?;
        self.taken(number)
    }

    /// All that is to be confirmed, and whether the client has received it.
    pub(crate) fn to_confirm(&self) -> impl Iterator<Item = (&Delivery, bool)> {
        let given = self.given.values().map(|given| (&given.delivery, given.is_received));
        let first = self.first.iter().map(|(_, delivery)| delivery);
        let waiting = first.chain(self.reliable.iter().map(|(_, delivery)| delivery));
        given.chain(waiting.filter(|delivery| delivery.number > 0).map(|delivery| (delivery, false)))
    }

    /// The client has received a delivery, and would not take it again. `false`: it has none of this number.
    pub(crate) fn received(&mut self, number: u64) -> bool {
        let Some(given) = self.given.get_mut(&number) else { return false };
        given.is_received = true;
        if !given.is_current {
            self.again.retain(|again| *again != number);
        }
        true
    }

    /// The client is done with a delivery. `None`: it has none of this number.
    pub(crate) fn taken(&mut self, number: u64) -> Option<Delivery> {
        let given = self.given.remove(&number)?;
        if given.is_counted {
            self.occupancy.remove(&given.delivery);
        }
        self.in_flight -= usize::from(given.is_current);
        if !given.is_current {
            self.again.retain(|again| *again != number);
        }
        self.forget(&given.delivery);
        Some(given.delivery)
    }

    /// A message is not here any more.
    fn forget(&mut self, delivery: &Delivery) {
        if let Some(history) = &mut self.history {
            history.forget(delivery.message.key());
        }
    }

    /// The numbers of all that the client has and has not confirmed, up to this one.
    pub(crate) fn given_up_to(&self, number: u64) -> Vec<u64> {
        self.given.range(..=number).map(|(number, _)| *number).collect()
    }

    /// The connection is gone, and with it what nobody would confirm.
    pub(crate) fn detach(&mut self) {
        for (_, delivery) in std::mem::take(&mut self.plain) {
            self.occupancy.remove(&delivery);
        }
        self.first.retain(|(_, delivery)| delivery.number > 0);
    }

    /// A new connection begins. Returns the numbers of what the client has received, and is not done with.
    pub(crate) fn attach(&mut self, limits: Limits) -> Vec<u64> {
        self.detach();
        self.limits = limits;
        self.in_flight = 0;
        self.last_before_gap = None;
        self.again.clear();
        let mut received = Vec::new();
        for (number, given) in &mut self.given {
            given.is_current = false;
            match given.is_received {
                false => self.again.push_back(*number),
                true => received.push(*number),
            }
        }
        received
    }
}

#[cfg(test)]
#[path = "queue_test.rs"]
mod tests;
