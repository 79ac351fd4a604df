//! A session's subscriptions. Each change is persisted and replicated individually, so that its cost does not depend on
//! the number of subscriptions.

use std::collections::BTreeSet;
use std::sync::Arc;

use macula_mqtt::QoS;
use tokio::time::Instant;

use super::replication::{Note, Of};
use super::state::SessionState;
use crate::delivery::{Place, Subscription};
use crate::router::Interest;

pub(super) struct Subscribed {
    pub(super) wanted: Arc<Subscription>,
    /// The registration with the mesh, or `None` until it is established.
    pub(super) interest: Option<Interest>,
    /// When this gateway read the subscription's retained values. A refresh only sends later changes.
    pub(super) looked_up_at: Option<Instant>,
}

impl Subscribed {
    pub(super) const fn new(wanted: Arc<Subscription>, interest: Option<Interest>) -> Self {
        Self { wanted, interest, looked_up_at: None }
    }
}

/// Changes that another gateway has made to a session's subscriptions.
#[derive(Default)]
pub(super) struct Changes {
    /// Whether some subscriptions still have to be announced to the mesh.
    pub(super) are_new: bool,
    /// Established subscriptions whose options have changed.
    pub(super) other: Vec<Arc<Subscription>>,
    pub(super) gone: Vec<Subscribed>,
}

impl SessionState {
    /// Adds and persists a subscription. Returns the one that it replaces.
    pub(super) fn subscribe(&mut self, subscribed: Subscribed) -> Option<Subscribed> {
        self.permissions.filter_unless_allowed(&subscribed.wanted.pattern);
        self.has_no_local |= subscribed.wanted.no_local;
        self.has_exactly_once |= subscribed.wanted.quality == QoS::ExactlyOnce;
        if let Some(writer) = &self.stored.writer {
            writer.subscribed(&subscribed.wanted);
        }
        let place = subscribed.wanted.place();
        if let Some(pending) = self.pending.allocated() {
            pending.withdrawn.remove(&place);
        }
        let replaced = self.subscriptions.insert(place, subscribed);
        self.count_subscriptions();
        replaced
    }

    /// Removes a subscription from memory and from disk.
    pub(super) fn unsubscribe(&mut self, place: &Place) -> Option<Subscribed> {
        let removed = self.subscriptions.remove(place)?;
        if let Some(writer) = &self.stored.writer {
            writer.unsubscribed(place);
        }
        self.count_subscriptions();
        Some(removed)
    }

    fn count_subscriptions(&self) {
        if let Some(charge) = &self.charges.subscriptions {
            charge.set(self.subscriptions.len() as u64);
        }
    }

    /// Notifies the replicas that a subscription was added or removed.
    pub(super) fn notify_subscription(&mut self, wanted: &Subscription, has_ended: bool) {
        if self.needs_replication() {
            let revision = self.ownership.claim().revision.saturating_add(1);
            self.set_revision(revision);
            let of = || Of::from(&self.name);
            self.replication.notify(|| Note::Subscription {
                of: of(),
                subscription: wanted.into(),
                has_ended,
                revision,
            });
        }
    }

    pub(super) fn set_revision(&mut self, revision: u64) {
        self.ownership.set_revision(revision);
        if self.stored.writer.is_some() {
            self.stored.changed();
        }
    }

    /// Replaces all subscriptions, without looking up retained values.
    pub(super) fn subscribe_as(&mut self, wanted: impl Iterator<Item = Subscription>) -> Changes {
        let mut unwanted: BTreeSet<Place> = self.subscriptions.keys().cloned().collect();
        let mut changes = Changes::default();
        for wanted in wanted {
            unwanted.remove(&wanted.place());
            self.subscribe_too(wanted, &mut changes);
        }
        changes.gone.extend(unwanted.iter().filter_map(|place| self.unsubscribe(place)));
        changes
    }

    /// Adds or updates a subscription on behalf of another gateway.
    pub(super) fn subscribe_too(&mut self, wanted: Subscription, changes: &mut Changes) {
        let place = wanted.place();
        let wanted = Arc::new(wanted);
        let is_plain = wanted.group.is_none();
        if let Some(known) = self.subscriptions.get(&place).filter(|known| known.wanted.is_like(&wanted)) {
            changes.are_new |= is_plain && known.interest.is_none();
            if is_plain {
                self.set_unfinished(&wanted.pattern, wanted.is_unfinished());
            }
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
        self.subscribe(Subscribed::new(wanted, interest));
    }

    /// Returns whether the session has shared subscriptions.
    pub(super) fn has_groups(&self) -> bool {
        self.subscriptions.keys().any(|(_, group)| group.is_some())
    }

    /// Leaves all shared subscription groups, which only the owner joins. Drop the result only after unlocking the
    /// session.
    pub(super) fn leave_groups(&mut self) -> Vec<Interest> {
        let groups = self.subscriptions.values_mut().filter(|subscribed| subscribed.wanted.group.is_some());
        groups.filter_map(|subscribed| subscribed.interest.take()).collect()
    }
}
