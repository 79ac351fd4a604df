//! Excuses for retained statuses that are wrong at the end of a run.

use std::time::Duration;

use super::{Excuse, Limits, REPLICAS, TRANSIT_TIME};
use crate::sessions::facts::Connection;
use crate::sessions::history::{Outage, Presence};

/// Minimum time without contact after which a gateway publishes the wills of another one's clients.
const DETECTION_TIME: Duration = Duration::from_secs(5);

impl Limits<'_> {
    /// Returns the excuse for a device's status that is wrong, or missing unless `is_retained`.
    pub(in crate::sessions) fn wrong_status(&self, client: &str, is_retained: bool) -> Option<Excuse> {
        let last = self.facts.connections[client].last()?;
        if last.until == Duration::MAX {
            (is_retained && self.may_have_unreported_will(last)).then_some(Excuse::UnreportedWill)
        } else {
            self.has_lost_will(last)
                .then_some(Excuse::LostWill)
                .or_else(|| self.has_lost_value(last.until).then_some(Excuse::LostValue))
        }
    }

    /// Returns whether a connection's gateway has lost its data while no other one had the will, as a replica or as a value.
    fn has_lost_will(&self, connection: &Connection) -> bool {
        let history = self.history;
        let Connection { gateway, session, from, until, .. } = *connection;
        // A gateway cannot publish a will while its own disk is full.
        let sent_at = history.next_transfer(gateway, gateway, until, Duration::ZERO);
        let mut losses = history.data_losses().filter(|it| {
            it.stops(gateway) && from <= it.from && history.undone_since(it) <= until + TRANSIT_TIME
        });
        losses.any(|loss| {
            let has_missed = |other, at| history.next_transfer(gateway, other, at, TRANSIT_TIME) >= loss.from;
            let has_forgotten = |replica| {
                let period = self.last_contact(gateway, replica, loss.from)..=loss.until;
                let has_stopped = |it: &Outage| it.stops(replica) && period.contains(&it.from);
                // The replica of a clean session is only in memory.
                history.data_losses().any(has_stopped)
                    || (session == Presence::Clean && history.outages.iter().any(has_stopped))
            };
            self.facts.gateways.iter().all(|other| *other == gateway || has_missed(*other, sent_at))
                && self.may_be_all_replicas(gateway, |replica| {
                    has_missed(replica, from) || has_forgotten(replica)
                })
        })
    }

    /// Returns whether the holders of a retained value may have lost their data faster than they could copy it to each other.
    fn has_lost_value(&self, retained_at: Duration) -> bool {
        let history = self.history;
        let stored_at = retained_at + TRANSIT_TIME;
        let losses = || history.data_losses().filter(|it| retained_at <= it.from);
        losses().any(|last| {
            let others = self.facts.gateways.iter().filter(|it| !last.stops(**it));
            let mut lacking =
                others.clone().filter(|it| self.last_contact(last.side[0], **it, last.from) <= stored_at);
            lacking.clone().count() >= others.count().min(REPLICAS)
                && lacking.any(|other| losses().any(|it| it.stops(*other) && it.from <= last.from))
        })
    }

    /// Returns whether another gateway may have taken an open connection for dead, passed its will to a third one, and lost its
    /// data before it could report that.
    fn may_have_unreported_will(&self, connection: &Connection) -> bool {
        let history = self.history;
        history.data_losses().filter(|it| connection.from <= it.from).any(|loss| {
            let pair = [loss.side[0], connection.gateway];
            let published_at =
                (self.last_contact(pair[0], pair[1], loss.from) + DETECTION_TIME).max(connection.from);
            let mut others = self.facts.gateways.iter().filter(|it| !pair.contains(it));
            pair.iter().all(|it| !history.without_replicas.contains(it))
                && history
                    .outages
                    .iter()
                    .any(|it| it.separates(pair[0], pair[1]) && it.from < loss.from && loss.from <= it.until)
                && others.any(|other| {
                    history.next_contact(pair[0], *other, published_at, Duration::ZERO) < loss.from
                })
        })
    }
}
