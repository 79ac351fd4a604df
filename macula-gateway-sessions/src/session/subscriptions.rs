//! A session's subscriptions. Each change is persisted and replicated individually, so that its cost does not depend on
//! the number of subscriptions.

mod driver;

use std::collections::BTreeSet;
use std::sync::Arc;

use macula::Name;
use macula::pubsub::{Group, Pattern};
use macula_gateway_clients::message::Routed;
use macula_gateway_clients::quota::Charge;
use macula_mqtt::QoS;
use macula_proto::SmallMap;
use tokio::time::Instant;

use super::queue::Queue;
use super::replication::{Numbered, Snapshot};
use crate::delivery::{Delivery, Place, Subscription};
use crate::protocol::Revision;
use crate::router::{Interest, group_key};
use crate::store::SavedSubscription;

/// The subscriptions of one session.
#[derive(Default)]
pub(super) struct Subscriptions {
    /// The values are boxed, because half of the slots in a tree's nodes may be empty.
    by_place: SmallMap<Place, Box<Subscribed>>,
    /// Whether any subscription has set `no_local`.
    has_no_local: bool,
    /// Whether any subscription has had QoS 2.
    has_exactly_once: bool,
    /// Their number, counted against the user's quota. Replicas are not charged.
    charge: Option<Charge>,
}

pub(super) struct Subscribed {
    pub(super) subscription: Arc<Subscription>,
    /// `None` if the session is not persistent, or an older release has accepted the subscription.
    pub(super) revision: Option<Revision>,
    pub(super) provenance: Provenance,
    /// The registration with the mesh, or `None` until it is established.
    pub(super) interest: Option<Interest>,
    /// When this gateway read the subscription's retained values. A refresh only sends later changes.
    pub(super) looked_up_at: Option<Instant>,
}

/// The way in which a gateway has come by a subscription.
///
/// A publisher's backlog may be older than a subscription that it matches. This tells where such messages are owed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Provenance {
    /// The client has made it here, so its messages were never stored for another gateway alone.
    Client,
    /// The current owner has sent it to this replica, and gets its messages without the replica's help.
    Owner,
    /// It predates a change of owner, or an outage.
    Earlier,
}

impl Subscribed {
    pub(super) const fn new(
        subscription: Arc<Subscription>,
        revision: Option<Revision>,
        provenance: Provenance,
    ) -> Self {
        Self { subscription, revision, provenance, interest: None, looked_up_at: None }
    }

    pub(super) fn saved(&self) -> SavedSubscription {
        let mut saved = SavedSubscription::from(&*self.subscription);
        saved.revision = self.revision;
        saved
    }
}

/// Changes that another gateway has made to a session's subscriptions.
#[derive(Default)]
pub(super) struct Changes {
    /// Whether some subscriptions still have to be announced to the mesh.
    pub(super) are_new: bool,
    /// The subscriptions that are new, or whose options have changed.
    pub(super) other: Vec<Arc<Subscription>>,
    pub(super) gone: Vec<Subscribed>,
}

impl Subscriptions {
    pub(super) fn len(&self) -> usize {
        self.by_place.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_place.is_empty()
    }

    pub(super) fn get(&self, place: &Place) -> Option<&Subscribed> {
        self.by_place.get(place).map(Box::as_ref)
    }

    pub(super) fn get_mut(&mut self, place: &Place) -> Option<&mut Subscribed> {
        self.by_place.get_mut(place).map(Box::as_mut)
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Place> {
        self.by_place.keys()
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &Subscribed> {
        self.by_place.values().map(Box::as_ref)
    }

    pub(super) fn into_values(self) -> impl Iterator<Item = Subscribed> {
        self.by_place.into_values().map(|subscribed| *subscribed)
    }

    /// Adds a subscription, and returns the one that it replaces, whose provenance it keeps.
    fn insert(&mut self, place: Place, mut subscribed: Subscribed) -> Option<Subscribed> {
        self.has_no_local |= subscribed.subscription.no_local;
        self.has_exactly_once |= subscribed.subscription.qos == QoS::ExactlyOnce;
        subscribed.provenance =
            self.get(&place).map_or(subscribed.provenance, |replaced| replaced.provenance);
        let replaced = self.by_place.insert(place, Box::new(subscribed)).map(|replaced| *replaced);
        self.update_charge();
        replaced
    }

    fn remove(&mut self, place: &Place) -> Option<Subscribed> {
        self.by_place.remove(place).map(|removed| *removed).inspect(|_| self.update_charge())
    }

    pub(super) const fn charge(&self) -> Option<&Charge> {
        self.charge.as_ref()
    }

    pub(super) fn set_charge(&mut self, charge: Option<Charge>) {
        self.charge = charge;
        self.update_charge();
    }

    fn update_charge(&self) {
        if let Some(charge) = &self.charge {
            charge.set(self.len() as u64);
        }
    }

    pub(super) const fn has_exactly_once(&self) -> bool {
        self.has_exactly_once
    }

    /// Returns whether any subscription is unshared, and has QoS 1 or 2.
    pub(super) fn has_durable(&self) -> bool {
        self.values().any(|subscribed| subscribed.subscription.is_durable())
    }

    /// Returns whether a subscription excludes the client's own messages on `topic`.
    pub(super) fn excludes_own(&self, topic: &Name) -> bool {
        self.has_no_local
            && self.values().any(|it| it.subscription.no_local && it.subscription.pattern.matches(topic))
    }

    /// Returns the subscription to `pattern` that is not shared, if there is one.
    pub(super) fn unshared(&self, pattern: &Pattern) -> Option<Arc<Subscription>> {
        self.by_place.get(&(pattern.clone(), None)).map(|subscribed| subscribed.subscription.clone())
    }

    /// Returns whether the subscription at `place` is [unfinished](SendRetained::Unfinished).
    pub(super) fn is_unfinished(&self, place: &Place) -> bool {
        self.by_place.get(place).is_some_and(|subscribed| subscribed.subscription.is_unfinished())
    }

    pub(super) fn set_looked_up(&mut self, pattern: &Pattern, at: Option<Instant>) {
        if let Some(subscribed) = self.by_place.get_mut(&(pattern.clone(), None)) {
            subscribed.looked_up_at = at;
        }
    }

    pub(super) fn forget_lookups(&mut self) {
        self.by_place.values_mut().for_each(|subscribed| subscribed.looked_up_at = None);
    }

    /// Marks all subscriptions as [earlier](Provenance::Earlier) ones.
    pub(super) fn age(&mut self) {
        self.by_place.values_mut().for_each(|subscribed| subscribed.provenance = Provenance::Earlier);
    }

    /// Returns whether the session has shared subscriptions.
    pub(super) fn has_groups(&self) -> bool {
        self.by_place.keys().any(|(_, group)| group.is_some())
    }

    /// Leaves all shared subscription groups, which only the owner joins. Drop the result only after unlocking the
    /// session.
    pub(super) fn leave_groups(&mut self) -> Vec<Interest> {
        let groups = self.by_place.values_mut().filter(|subscribed| subscribed.subscription.group.is_some());
        groups.filter_map(|subscribed| subscribed.interest.take()).collect()
    }

    /// Returns the group whose other members may get `delivery`.
    pub(super) fn group_to_pass_to(&self, delivery: &Delivery) -> Option<Group> {
        let message = &delivery.message;
        if delivery.qos != QoS::AtLeastOnce || !self.may_be_shared(message) {
            return None;
        }
        if let Some(group) = message.mesh_group() {
            return Some(group.clone());
        }
        // Neither the store nor a snapshot records the group. The key reveals it, unless the message had an id.
        let difference = message.key() ^ message.origin_key();
        let subscriptions = self.by_place.values().map(|subscribed| &*subscribed.subscription);
        let matching: Vec<&Subscription> =
            subscriptions.filter(|it| it.pattern.matches(&message.topic)).collect();
        let subscription = matching.iter().find(|subscription| {
            let has_key = |name: &str| group_key(name, &subscription.pattern) == difference;
            matching.len() == 1 || subscription.group.as_deref().is_some_and(has_key)
        })?;
        subscription.durable_group().map(|(group, _)| group)
    }

    /// Returns whether `message` came through a shared subscription, or may have done so before a restart or a move.
    pub(super) fn may_be_shared(&self, message: &Routed) -> bool {
        let mut shared = self.by_place.keys().filter(|(_, group)| group.is_some());
        message.mesh_group().is_some()
            || (message.outbox_position().is_none()
                && shared.any(|(pattern, _)| pattern.matches(&message.topic))
                && message.key() != message.origin_key())
    }

    /// Returns whether replicas need a delivery's number. Numbered deliveries are resent first, so a QoS 2 delivery would
    /// overtake earlier ones without a number, and so would any that is numbered long before it is sent.
    pub(super) fn replicates_number(&self, delivery: &Delivery, is_attached: bool) -> bool {
        (self.has_exactly_once || delivery.qos == QoS::ExactlyOnce) && (is_attached || delivery.repeated)
    }

    /// Returns the numbers that replicas need among those in the owner's snapshot.
    pub(super) fn replicated_numbers(&self, owner: &Snapshot) -> Vec<Numbered> {
        let is_attached = owner.record.away_since.is_none();
        let replicated =
            owner.queue.iter().filter(|saved| self.replicates_number(&saved.delivery, is_attached));
        replicated.map(|it| (it.delivery.message.key(), it.delivery.number, it.is_received)).collect()
    }

    /// Returns the session's groups that have messages to offer.
    pub(super) fn waiting_groups(&self, queue: &Queue) -> Vec<Group> {
        let deliveries = queue.to_confirm().map(|(delivery, _)| delivery);
        let waiting: BTreeSet<Group> =
            deliveries.filter_map(|delivery| self.group_to_pass_to(delivery)).collect();
        let groups = self.values().filter_map(|it| it.subscription.durable_group());
        groups.map(|(group, _)| group).filter(|group| waiting.contains(group)).collect()
    }
}
