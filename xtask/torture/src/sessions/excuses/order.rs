//! Excuses for messages that arrive after later ones of their publisher.

use std::time::Duration;

use super::{Excuse, Limits, REPLICAS, TRANSIT_TIME};
use crate::sessions::facts::{Message, Subscription};
use crate::sessions::history::{Cause, Outage, overlap};

impl Limits<'_> {
    /// Returns the excuse for a `message` that arrives `at` some time after a `later` one.
    pub(in crate::sessions) fn reordering(
        &self,
        subscription: &Subscription,
        message: &Message,
        later: &Message,
        at: Duration,
    ) -> Option<Excuse> {
        self.overtaking(subscription, message, later, at)
            .or_else(|| self.lapse(subscription, message).map(|_| Excuse::Unowed))
            .or_else(|| self.was_on_lost_disk(message).then_some(Excuse::Unowed))
    }

    /// Like [`reordering`](Self::reordering), for a message that must not be lost.
    pub(super) fn overtaking(
        &self,
        subscription: &Subscription,
        message: &Message,
        later: &Message,
        at: Duration,
    ) -> Option<Excuse> {
        let client = subscription.client;
        // A message that is not stored for the session may still come live, ahead of those that are.
        if subscription.terms_of(later).all(|term| self.was_unknown(client, term, later)) {
            Some(Excuse::Unowed)
        } else if self.was_left_behind(client, message, at) {
            Some(Excuse::SubscriberMove)
        } else if at > self.due_at(client, message) {
            None
        } else if self.has_publisher_crossed(message, later) || self.was_stranded(client, message, later, at)
        {
            Some(Excuse::PublisherMove)
        } else if self.has_moved_unseen(client, message) {
            Some(Excuse::UnseenMove)
        } else {
            self.has_moved_unannounced(client, message, at).then_some(Excuse::MoveToFullDisk)
        }
    }

    /// Returns whether a publisher has moved between two messages, to a gateway that could not reach that of the earlier one.
    pub(in crate::sessions) fn has_publisher_crossed(&self, earlier: &Message, later: &Message) -> bool {
        self.separated_moves(earlier.id.publisher).any(|moved| {
            (earlier.first_sent..=later.last_sent).contains(&moved.to.from)
                && earlier.gateways.iter().any(|it| moved.from.contains(it))
        })
    }

    /// Returns whether a message may have been queued only at a gateway that the subscriber has left across an outage, and
    /// has arrived as soon as it could.
    fn was_left_behind(&self, client: &str, message: &Message, delivered_at: Duration) -> bool {
        self.separated_moves(client).any(|moved| {
            let at = moved.to.from;
            let holders = moved.from.iter().chain(&message.gateways).copied().collect();
            let healed_at = moved
                .from
                .iter()
                .map(|it| self.history.next_contact(*it, moved.to.gateway, at, TRANSIT_TIME))
                .max();
            at <= self.due_at(client, message)
                && Some(message.first_sent) <= healed_at
                && (at..=self.drained_at(client, &holders, at.max(message.last_sent))).contains(&delivered_at)
        })
    }

    /// Returns whether a publisher has moved between two messages, while the gateway of the earlier one could not pass it to
    /// the subscriber's. Subscribers do not wait long for a backlog that cannot come.
    fn was_stranded(&self, client: &str, earlier: &Message, later: &Message, delivered_at: Duration) -> bool {
        let period = earlier.first_sent..=delivered_at;
        let owners = self.facts.owners(client, &period);
        let mut left = earlier.gateways.iter().filter(|source| later.gateways.iter().any(|it| it != *source));
        left.any(|source| {
            owners
                .iter()
                .any(|owner| self.delays(*source, *owner, earlier.last_sent).any(|it| overlap(&it, &period)))
        })
    }

    /// Returns whether the session moved while the message's gateway was cut off, in a mesh that is large enough for
    /// the new gateway to have had no replica.
    fn has_moved_unseen(&self, client: &str, message: &Message) -> bool {
        let has_moved = |outage: &Outage| {
            self.facts.arrivals(client).any(|(at, gateway)| {
                (outage.from..=outage.until).contains(&at)
                    && message.gateways.iter().any(|source| outage.separates(*source, gateway))
            })
        };
        let mut outages = self.history.outages.iter().filter(|outage| outage.cause == Cause::Network);
        self.facts.gateways.len() > 1 + REPLICAS
            && outages
                .any(|outage| (outage.from..=outage.until).contains(&message.first_sent) && has_moved(outage))
    }

    /// Returns whether the session moved to a gateway whose full disk kept it from announcing that, while the message was
    /// on its way.
    fn has_moved_unannounced(&self, client: &str, message: &Message, delivered_at: Duration) -> bool {
        self.history.full_disks.iter().any(|(full, period)| {
            let is_affected = |(at, gateway): (Duration, usize)| {
                gateway == *full && period.contains(&at) && at <= delivered_at
            };
            message.first_sent <= *period.end() && self.facts.arrivals(client).any(is_affected)
        })
    }
}
