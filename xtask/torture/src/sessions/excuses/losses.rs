//! Excuses for acknowledged messages that never arrive.

use std::ops::Range;
use std::time::Duration;

use super::handovers::LostCopy;
use super::{CATCH_UP_TIME, Excuse, LOST_BACKLOG_TIME, Limits, TRANSIT_TIME};
use crate::sessions::client::WORKERS;
use crate::sessions::facts::{Message, Subscription, Term};
use crate::sessions::history::{Cause, Outage, Presence, overlap};

impl Limits<'_> {
    /// Returns the excuse for a missing message that no gateway has counted.
    pub(in crate::sessions) fn loss(&self, subscription: &Subscription, message: &Message) -> Option<Excuse> {
        let is_shared = WORKERS.contains(&subscription.client);
        self.lapse(subscription, message)
            .or_else(|| self.was_on_lost_disk(message).then_some(Excuse::LostOutbox))
            .or_else(|| (is_shared && self.was_with_lost_worker(message)).then_some(Excuse::LostSharedQueue))
    }

    /// Returns the reason why a session or its subscription was not there for a message.
    pub(super) fn lapse(&self, subscription: &Subscription, message: &Message) -> Option<Excuse> {
        let client = subscription.client;
        if subscription
            .lapses
            .iter()
            .any(|(topic, period)| *topic == message.topic && period.contains(&message.first_sent))
        {
            return Some(Excuse::Unrepeated);
        }
        let was_pending = |at| self.may_be_pending(subscription, message, at);
        let excuse = |term: &Term| {
            if self.was_unknown(client, term, message) {
                return Some(Excuse::UnknownSubscription);
            }
            if term.until < Duration::MAX && was_pending(term.until) {
                return Some(Excuse::Unsubscribed);
            }
            if self.loss_before_contact(term).is_some_and(|loss| was_pending(loss.from)) {
                return Some(Excuse::LostSubscription);
            }
            self.lost_copies(client)
                .filter(|it| term.from <= it.next.from && was_pending(it.loss.from))
                .find_map(|copy| {
                    let was_queued =
                        copy.loss.cause == Cause::DiskLost && message.first_sent <= copy.loss.from;
                    was_queued
                        .then_some(Excuse::LostQueue)
                        .or_else(|| self.may_lack(&copy, term).then_some(Excuse::LostSubscription))
                })
        };
        subscription.terms_of(message).map(excuse).reduce(Option::and)?
    }

    /// Returns whether a message may have been on its way `at` some time: it was not overdue, and no later one had overtaken it
    /// without an excuse.
    fn may_be_pending(&self, subscription: &Subscription, message: &Message, at: Duration) -> bool {
        let client = subscription.client;
        let earlier = subscription.deliveries.iter().filter(|it| it.at < at);
        let mut overtakers = earlier
            .filter_map(|it| self.facts.messages.get(&it.message))
            .filter(|it| it.id.publisher == message.id.publisher && it.id > message.id);
        at <= self.due_at(client, message)
            && (WORKERS.contains(&client)
                || overtakers.all(|later| self.overtaking(subscription, message, later, at).is_some()))
    }

    /// Returns the loss of data that has undone a subscription before its gateway could reach any other.
    fn loss_before_contact(&self, term: &Term) -> Option<&Outage> {
        let history = self.history;
        let others = self.facts.gateways.iter().filter(|it| **it != term.gateway);
        let contact =
            others.map(|it| history.next_contact(term.gateway, *it, term.from, TRANSIT_TIME)).min()?;
        history.data_losses().find(|loss| {
            loss.stops(term.gateway)
                && (history.undone_since(loss)..=loss.from).contains(&term.from)
                && loss.from <= contact
        })
    }

    /// Returns whether the session that a client finds after a loss may be without a subscription.
    fn may_lack(&self, copy: &LostCopy<'_>, term: &Term) -> bool {
        let known_at = self.history.next_transfer(term.gateway, copy.next.gateway, term.from, TRANSIT_TIME);
        copy.next.session == Presence::Absent || copy.outdated_at <= known_at.saturating_add(TRANSIT_TIME)
    }

    /// Returns whether a gateway that got the message was cut off from the subscription ever since it was made.
    pub(super) fn was_unknown(&self, client: &str, term: &Term, message: &Message) -> bool {
        let home = term.gateway;
        let history = self.history;
        // A gateway announces only the subscriptions that it has stored.
        let mut announced_at = term.from;
        for (_, period) in history.full_disks.iter().filter(|(gateway, _)| *gateway == home) {
            announced_at = if period.contains(&announced_at) { *period.end() } else { announced_at };
        }
        let known_at = |gateway: &usize| {
            // A gateway that has lost its data has to learn the subscriptions again.
            let losses =
                history.data_losses().filter(|it| it.side == [*gateway] && it.from <= message.last_sent);
            let since = losses.map(|loss| loss.from).fold(announced_at, Duration::max);
            let homes = self.facts.arrivals(client).filter(|(at, _)| *at <= since && since > announced_at);
            let home = homes.map(|(_, gateway)| gateway).next_back().unwrap_or(home);
            // If it had the session itself, only the client's next gateway can tell it.
            let next = self.facts.arrivals(client).find(|(at, _)| (since..=message.first_sent).contains(at));
            let home = next.filter(|_| home == *gateway && since > announced_at).map_or(home, |it| it.1);
            history.next_contact(*gateway, home, since, TRANSIT_TIME)
        };
        message.gateways.iter().any(|gateway| message.first_sent <= known_at(gateway))
    }

    /// Returns whether a gateway that got the message lost its disk before all the others could store it.
    pub(super) fn was_on_lost_disk(&self, message: &Message) -> bool {
        let mut losses = self
            .history
            .outages
            .iter()
            .filter(|it| it.cause == Cause::DiskLost && message.first_sent <= it.from);
        losses.any(|loss| {
            let source = loss.side[0];
            let contact =
                |other: &usize| self.history.next_transfer(source, *other, message.last_sent, TRANSIT_TIME);
            message.gateways.contains(&source)
                && (self.facts.gateways.iter().any(|other| contact(other) > loss.from)
                    || self.was_held_up(message, loss))
        })
    }

    /// Returns whether a message was still in the outbox at the `loss` of its disk, because subscribers were waiting for the
    /// backlog on a disk that was lost earlier.
    fn was_held_up(&self, message: &Message, loss: &Outage) -> bool {
        let is_awaited = |earlier: &Outage| {
            earlier.from < loss.from
                && loss.from < earlier.until.saturating_add(LOST_BACKLOG_TIME)
                && self.has_lost_backlog(earlier)
        };
        self.history.outages.iter().any(is_awaited)
            && self.history.lost_backlogs.iter().any(|it| {
                *it.end() == loss.from && overlap(it, &(message.last_sent..=message.last_sent + TRANSIT_TIME))
            })
    }

    fn has_lost_backlog(&self, outage: &Outage) -> bool {
        self.history.lost_backlogs.iter().any(|period| *period.end() == outage.from)
    }

    /// Returns whether a gateway lost its disk while it may have had the message for a member of the shared subscription.
    /// Only that gateway stores such a message.
    fn was_with_lost_worker(&self, message: &Message) -> bool {
        let history = self.history;
        let mut losses = history.outages.iter().filter(|it| it.cause == Cause::DiskLost);
        losses.any(|loss| {
            WORKERS
                .iter()
                .any(|it| self.facts.owners(it, &(message.first_sent..=loss.from)).contains(&loss.side[0]))
                && message.first_sent <= loss.from
                && !self.could_drain_workers(message.last_sent..loss.from)
        })
    }

    /// Returns whether all members of the shared subscription were connected to a healthy mesh for some time in `period`.
    fn could_drain_workers(&self, period: Range<Duration>) -> bool {
        let history = self.history;
        let mut disturbances: Vec<_> = history.outages.iter().map(|it| it.from..=it.until).collect();
        disturbances.extend(history.full_disks.iter().map(|(_, period)| period.clone()));
        disturbances.extend(WORKERS.iter().flat_map(|worker| history.absences(worker)));
        let mut starts = disturbances.iter().map(|it| *it.end()).chain([period.start]);
        starts.any(|start| {
            let end = start.saturating_add(CATCH_UP_TIME);
            period.start <= start
                && end <= period.end
                && disturbances.iter().all(|it| *it.end() <= start || end <= *it.start())
        })
    }
}
