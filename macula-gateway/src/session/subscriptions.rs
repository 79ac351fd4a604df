//! A session's subscriptions. Disk and copies hear of each change by itself, so that it costs the same however many there are.

use std::collections::BTreeSet;
use std::sync::Arc;

use macula::pubsub::Pattern;

use super::replication::{Note, Of};
use super::state::State;
use super::{Quality, Wanted};
use crate::router::Interest;

/// Pattern and group of a subscription.
pub(crate) type Place = (Pattern, Option<Arc<str>>);

pub(super) struct Subscribed {
    pub(super) wanted: Arc<Wanted>,
    /// Has the mesh send what matches; `None` until it does.
    pub(super) interest: Option<Interest>,
}

/// What another gateway has changed about a session's subscriptions.
#[derive(Default)]
pub(super) struct Changes {
    /// There are some that the mesh does not know of.
    pub(super) are_new: bool,
    /// They stand, with other options.
    pub(super) other: Vec<Arc<Wanted>>,
    pub(super) gone: Vec<Subscribed>,
}

impl Wanted {
    pub(crate) fn place(&self) -> Place {
        (self.pattern.clone(), self.group.clone())
    }

    /// Returns whether a persistent session gets these messages through the gateway's durable subscription.
    pub(super) fn is_durable(&self) -> bool {
        self.group.is_none() && self.quality > Quality::AtMostOnce
    }

    /// Whether it wants the same from now on.
    fn is_like(&self, other: &Self) -> bool {
        Self { retained: other.retained, ..self.clone() } == *other
    }
}

impl State {
    /// Adds a subscription, here and on the disk. Returns the one that it replaces.
    pub(super) fn subscribe(&mut self, subscribed: Subscribed) -> Option<Subscribed> {
        self.has_no_local |= subscribed.wanted.no_local;
        if let Some(writer) = &self.writer {
            writer.subscribed(&subscribed.wanted);
        }
        let place = subscribed.wanted.place();
        self.withdrawn.remove(&place);
        let replaced = self.subscriptions.insert(place, subscribed);
        self.count_subscriptions();
        replaced
    }

    /// Takes a subscription out, here and on the disk.
    pub(super) fn unsubscribe(&mut self, place: &Place) -> Option<Subscribed> {
        let removed = self.subscriptions.remove(place)?;
        if let Some(writer) = &self.writer {
            writer.unsubscribed(place);
        }
        self.count_subscriptions();
        Some(removed)
    }

    fn count_subscriptions(&self) {
        if let Some(charge) = &self.subscription_charge {
            charge.set(self.subscriptions.len() as u64);
        }
    }

    /// Tells the gateways with copies that a subscription has begun or ended.
    pub(super) fn notify_subscription(&self, wanted: &Wanted, has_ended: bool) {
        if self.needs_replication() {
            let of = || Of::from(&self.name);
            self.replication.notify(|| Note::Subscription {
                of: of(),
                subscription: wanted.into(),
                has_ended,
            });
        }
    }

    /// Wants these subscriptions and no others. They do not begin with retained values.
    pub(super) fn subscribe_as(&mut self, wanted: impl Iterator<Item = Wanted>) -> Changes {
        let mut unwanted: BTreeSet<Place> = self.subscriptions.keys().cloned().collect();
        let mut changes = Changes::default();
        for wanted in wanted {
            unwanted.remove(&wanted.place());
            self.subscribe_too(wanted, &mut changes);
        }
        changes.gone.extend(unwanted.iter().filter_map(|place| self.unsubscribe(place)));
        changes
    }

    /// Wants one more, as another gateway says.
    pub(super) fn subscribe_too(&mut self, wanted: Wanted, changes: &mut Changes) {
        let place = wanted.place();
        let wanted = Arc::new(wanted);
        let is_plain = wanted.group.is_none();
        if let Some(known) = self.subscriptions.get(&place).filter(|known| known.wanted.is_like(&wanted)) {
            changes.are_new |= is_plain && known.interest.is_none();
            return;
        }
        let interest = match self.subscriptions.remove(&place) {
            Some(Subscribed { interest: Some(interest @ Interest::Plain { .. }), .. }) => {
                changes.other.push(wanted.clone());
                Some(interest)
            }
            known => {
                changes.gone.extend(known);
                changes.are_new |= is_plain;
                None
            }
        };
        self.subscribe(Subscribed { wanted, interest });
    }

    /// Whether it has shared subscriptions.
    pub(super) fn has_groups(&self) -> bool {
        self.subscriptions.keys().any(|(_, group)| group.is_some())
    }

    /// Only the home has a member in each group. Drop what this returns when the session is not locked.
    pub(super) fn leave_groups(&mut self) -> Vec<Interest> {
        let groups = self.subscriptions.values_mut().filter(|subscribed| subscribed.wanted.group.is_some());
        groups.filter_map(|subscribed| subscribed.interest.take()).collect()
    }
}
