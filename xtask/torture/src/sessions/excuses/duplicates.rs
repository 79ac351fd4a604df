//! Excuses for messages that arrive again.

use std::time::Duration;

use super::{Excuse, Limits, REPLICAS, TRANSIT_TIME};
use crate::sessions::client::WORKERS;
use crate::sessions::facts::{Delivery, Message};
use crate::sessions::history::overlap;
use crate::sessions::session::SWITCH_TOPIC;

/// Time within which a gateway has stored that a QoS 1 message was delivered.
const COMMIT_TIME: Duration = Duration::from_secs(32);

/// Time for which a gateway keeps its copy of a session, without updates, after the owner has chosen other replicas.
const RETIREMENT_TIME: Duration = Duration::from_secs(32);

impl Limits<'_> {
    /// Returns the reason why the subscriber's side has delivered a message `again` after its `previous` delivery.
    pub(in crate::sessions) fn redelivery(
        &self,
        message: &Message,
        previous: &Delivery,
        again: &Delivery,
    ) -> Option<Excuse> {
        let client = previous.client;
        let connection = self.facts.connection_of(previous);
        let between = previous.at..=again.at;
        let is_qos_1 = again.qos == 1;
        let was_in_flight = connection.until <= again.at.min(previous.at + TRANSIT_TIME);
        let stored_at = previous.at + if is_qos_1 { COMMIT_TIME } else { TRANSIT_TIME };
        let lag = if self.facts.gateways.len() > 1 + REPLICAS { RETIREMENT_TIME } else { TRANSIT_TIME };
        // Whether a gateway may have missed the delivery, if its copy of the session dates from `since`.
        let has_missed = |gateway, since| {
            was_in_flight || self.last_contact(connection.gateway, gateway, since) <= previous.at + lag
        };
        let has_moved = self.separated_moves(client).any(|moved| {
            between.contains(&moved.to.from)
                && (is_qos_1 || !moved.is_failover)
                && has_missed(moved.to.gateway, moved.separated_at)
                && again.at <= self.drained_at(client, &moved.from, moved.to.from)
        });
        let is_outdated = self.lost_copies(client).any(|copy| {
            between.contains(&copy.next.from)
                && (copy.outdated_at <= stored_at || has_missed(copy.next.gateway, copy.outdated_at))
                && again.at
                    <= self.drained_at(client, &message.gateways.iter().copied().collect(), copy.next.from)
        });
        if is_qos_1 && was_in_flight {
            Some(Excuse::Unacknowledged)
        } else if is_qos_1 && self.has_crashed_after(previous, again.at) {
            Some(Excuse::Crash)
        } else if WORKERS.contains(&client)
            && WORKERS.iter().any(|it| self.was_unconfirmed(message, it, previous.at))
        {
            Some(Excuse::SharedRetry)
        } else if has_moved {
            Some(Excuse::RepeatedAfterMove)
        } else {
            is_outdated.then_some(Excuse::RepeatedAfterLoss)
        }
    }

    /// Returns whether a gateway has crashed `before` some time, too early to have stored that a delivery at QoS 1 was
    /// complete.
    pub(in crate::sessions) fn has_crashed_after(&self, delivery: &Delivery, before: Duration) -> bool {
        self.history.outages.iter().any(|it| {
            it.stops(self.facts.connection_of(delivery).gateway)
                && !self.history.shutdowns.contains(&it.from)
                && (delivery.at..=before.min(delivery.at + COMMIT_TIME)).contains(&it.from)
        })
    }

    /// Returns the reason why each transmission of a message may have reached a `subscriber`.
    pub(in crate::sessions) fn republication(&self, subscriber: &str, message: &Message) -> Option<Excuse> {
        let client = message.id.publisher;
        let is_between = |at| message.first_sent < at && at <= message.last_sent;
        // A replica cannot tell a resent message from a new one with the same packet identifier and payload.
        let mut moves =
            self.separated_moves(client).filter(|it| !it.is_failover || message.topic == SWITCH_TOPIC);
        if message.qos == 1 || WORKERS.contains(&subscriber) {
            Some(Excuse::Resent)
        } else if moves.any(|it| is_between(it.to.from)) {
            Some(Excuse::RepeatedAfterMove)
        } else {
            self.lost_copies(client).any(|it| is_between(it.next.from)).then_some(Excuse::RepeatedAfterLoss)
        }
    }

    /// Returns whether the publishing node may have missed that a `member` of the shared subscription has taken a message.
    fn was_unconfirmed(&self, message: &Message, member: &str, delivered_at: Duration) -> bool {
        let period = message.first_sent..=delivered_at + TRANSIT_TIME;
        let owners = self.facts.owners(member, &period);
        let is_slow = self.history.delays.iter().any(|it| overlap(it, &period));
        let is_disturbed = |source, owner| {
            (is_slow && source != owner) || self.history.is_obstructed(source, owner, &period)
        };
        message.gateways.iter().any(|source| owners.iter().any(|owner| is_disturbed(*source, *owner)))
    }
}
