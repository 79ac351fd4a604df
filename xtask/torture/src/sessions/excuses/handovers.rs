//! Finds the connections at which a gateway could not get the current state of a persistent session.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{CATCH_UP_TIME, Excuse, Limits, REPLICAS};
use crate::sessions::facts::Connection;
use crate::sessions::history::{Cause, Outage, Presence};

/// A client's move to a gateway that could not reach its previous one.
pub(super) struct SeparatedMove<'a> {
    /// The gateways that may have owned the session, and were out of reach.
    pub(super) from: BTreeSet<usize>,
    pub(super) to: &'a Connection,
    /// The time since which the new gateway may have had no news of the session.
    pub(super) separated_at: Duration,
    /// Whether the session was resumed from a current replica, because the previous gateway was down.
    pub(super) is_failover: bool,
}

/// A loss of data at a session's gateway, for which no replica could make up.
pub(super) struct LostCopy<'a> {
    pub(super) loss: &'a Outage,
    /// The client's next connection.
    pub(super) next: &'a Connection,
    /// The time since which the copy that the client finds may be outdated.
    pub(super) outdated_at: Duration,
}

impl<'a> Limits<'a> {
    /// Returns the excuse for a connection that has found no session.
    pub(in crate::sessions) fn absent_session(
        &self,
        client: &str,
        connection: &Connection,
    ) -> Option<Excuse> {
        let is_lost = self.lost_copies(client).any(|it| it.next.from == connection.from);
        let is_separated = self.separated_moves(client).any(|it| it.to.from == connection.from);
        is_lost.then_some(Excuse::LostSession).or(is_separated.then_some(Excuse::UnreachableSession))
    }

    pub(super) fn separated_moves(&self, client: &str) -> impl Iterator<Item = SeparatedMove<'a>> {
        self.reconnections(client).filter_map(move |(_, to)| {
            let handshake = to.attempts.last()?.0..=to.from;
            let outages =
                self.history.outages.iter().filter(|it| it.cause != Cause::Join && it.overlaps(&handshake));
            let mut from = self.facts.owners(client, &handshake);
            from.retain(|owner| outages.clone().any(|it| it.separates(*owner, to.gateway)));
            let separated_at =
                from.iter().map(|owner| self.last_contact(*owner, to.gateway, to.from)).min()?;
            let is_failover =
                to.session == Presence::Present && from.iter().all(|owner| self.has_only_failed(*owner, to));
            Some(SeparatedMove { from, to, separated_at, is_failover })
        })
    }

    pub(super) fn lost_copies(&self, client: &str) -> impl Iterator<Item = LostCopy<'a>> {
        let history = self.history;
        self.reconnections(client).flat_map(move |(previous, next)| {
            let losses = history.data_losses().filter(move |loss| {
                loss.stops(previous.gateway)
                    && (previous.from..=next.from).contains(&loss.from)
                    && self.lacks_replica(loss, next)
            });
            losses.map(move |loss| {
                let outdated_at = if next.gateway == previous.gateway {
                    history.undone_since(loss)
                } else {
                    self.last_contact(previous.gateway, next.gateway, loss.from)
                };
                LostCopy { loss, next, outdated_at }
            })
        })
    }

    fn reconnections(&self, client: &str) -> impl Iterator<Item = (&'a Connection, &'a Connection)> {
        let pairs = self.facts.connections[client].windows(2).map(|it| (&it[0], &it[1]));
        pairs.filter(|(_, next)| next.session != Presence::Clean)
    }

    /// Returns whether `owner` is down, and nothing else has disturbed its replica on the client's `next` gateway.
    fn has_only_failed(&self, owner: usize, next: &Connection) -> bool {
        let outages = self
            .history
            .outages
            .iter()
            .filter(|it| it.cause != Cause::Join && it.separates(owner, next.gateway));
        outages.clone().any(|failure| {
            let period = failure.from.saturating_sub(CATCH_UP_TIME)..=next.from;
            failure.cause == Cause::Down
                && failure.stops(owner)
                && failure.from <= next.from
                && outages.clone().filter(|it| it.overlaps(&period)).count() == 1
        })
    }

    /// Returns whether each replica may have been outdated at a `loss`, or out of reach for the client's `next` connection.
    fn lacks_replica(&self, loss: &Outage, next: &Connection) -> bool {
        let handshake = next.attempts.last().map_or(next.from, |(at, _)| *at)..=next.from;
        self.may_be_all_replicas(loss.side[0], |replica| {
            self.last_contact(loss.side[0], replica, loss.from) < loss.from
                || self.history.is_obstructed(replica, next.gateway, &handshake)
                || self
                    .history
                    .data_losses()
                    .any(|it| it.stops(replica) && (loss.from..=next.from).contains(&it.from))
        })
    }

    /// Returns whether `is_affected` holds for as many gateways as `owner` has replicas.
    pub(super) fn may_be_all_replicas(&self, owner: usize, is_affected: impl Fn(usize) -> bool) -> bool {
        let is_alone = |gateway| self.history.without_replicas.contains(&gateway);
        let candidates =
            self.facts.gateways.iter().filter(|it| **it != owner && !is_alone(**it) && !is_alone(owner));
        candidates.clone().filter(|it| is_affected(**it)).count() >= candidates.count().min(REPLICAS)
    }

    /// Returns the time up to which `other` is certain to have the news of `one`, `at` some later time.
    pub(super) fn last_contact(&self, one: usize, other: usize, at: Duration) -> Duration {
        let history = self.history;
        let losses = history.data_losses().filter(|it| it.stops(other) && it.from < at);
        let mut obstacles =
            losses.map(|it| history.undone_since(it)..=it.until).chain(history.obstacles(one, other));
        let recent = obstacles.find(|it| *it.start() < at && at <= it.end().saturating_add(CATCH_UP_TIME));
        recent.map_or(at, |it| self.last_contact(one, other, *it.start()))
    }
}
