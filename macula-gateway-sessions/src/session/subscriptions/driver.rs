//! Applies the changes of a client and of other gateways to a session's subscriptions.

use std::collections::BTreeSet;
use std::sync::Arc;

use macula::authorization::{Principal, Right};
use macula::pubsub::durable::SeriesLink;
use macula_gateway_clients::clock::unix_millis;
use macula_gateway_clients::lazy_box::LazyBox;
use macula_gateway_clients::namespace::Namespace;

use super::{Changes, Provenance, Subscribed};
use crate::delivery::{Place, Subscription};
use crate::protocol::Revision;
use crate::router::Interest;
use crate::session::replication::{Note, WireName};
use crate::session::state::SessionState;
use crate::store::{SavedSession, SavedSubscription};

impl SessionState {
    /// Adds and persists a subscription. Returns the one that it replaces.
    pub(in crate::session) fn subscribe(&mut self, subscribed: Subscribed) -> Option<Subscribed> {
        self.permissions.filter_unless_allowed(&subscribed.subscription.pattern);
        self.update_series(&subscribed.subscription, true);
        let place = subscribed.subscription.place();
        if let Some(writer) = &self.stored.writer {
            writer.subscribed(place.clone(), subscribed.saved());
        }
        if let Some(pending) = self.pending.allocated() {
            pending.withdrawn.remove(&place);
        }
        self.subscriptions.insert(place, subscribed)
    }

    /// Removes a subscription from memory and from disk.
    pub(in crate::session) fn unsubscribe(&mut self, place: &Place) -> Option<Subscribed> {
        let removed = self.subscriptions.remove(place)?;
        self.update_series(&removed.subscription, false);
        if let Some(writer) = &self.stored.writer {
            writer.unsubscribed(place);
        }
        Some(removed)
    }

    /// Notifies the replicas that a subscription was added or removed.
    pub(in crate::session) fn notify_subscription(&mut self, subscription: &Subscription, has_ended: bool) {
        if self.needs_replication() {
            let revision = self.ownership.claim().revision.saturating_add(1);
            self.set_revision(revision);
            let of = || WireName::from(&self.name);
            self.replication.notify(|| Note::Subscription {
                of: of(),
                subscription: self
                    .subscriptions
                    .get(&subscription.place())
                    .map_or_else(|| subscription.into(), Subscribed::saved),
                has_ended,
                revision,
            });
        }
    }

    pub(in crate::session) fn set_revision(&mut self, revision: u64) {
        self.ownership.set_revision(revision);
        if self.stored.writer.is_some() {
            self.stored.changed();
        }
    }

    /// Returns the revision for a subscription that the client is making, if the session is persistent.
    pub(in crate::session) fn issue_revision(&mut self) -> Option<Revision> {
        let stamp = self.ownership.claim().epoch.stamp;
        self.is_persistent().then(|| self.revisions.issue(stamp, rand::random()))
    }

    /// Adopts the subscriptions of the copy that has served the client last, and keeps those that it has never seen. Looks
    /// up no retained values.
    pub(in crate::session) fn subscribe_as(
        &mut self,
        record: &SavedSession,
        provenance: Provenance,
        changes: &mut Changes,
    ) {
        for saved in &record.subscriptions {
            self.subscribe_too(saved, provenance, changes);
        }
        if record.has_more_subscriptions {
            return;
        }
        let listed: BTreeSet<Place> =
            record.subscriptions().map(|subscription| subscription.place()).collect();
        let is_unseen = |it: &Subscribed| {
            let revisions = record.revisions.as_ref();
            revisions.is_some_and(|revisions| revisions.lacks(it.revision, &self.revisions, unix_millis()))
        };
        let ended = self
            .subscriptions
            .by_place
            .iter()
            .filter(|(place, it)| !listed.contains(place) && !is_unseen(it));
        for place in ended.map(|(place, _)| place.clone()).collect::<Vec<_>>() {
            changes.gone.extend(self.unsubscribe(&place));
        }
        if let Some(revisions) = &record.revisions {
            self.revisions.follow(revisions, self.subscriptions.values().filter_map(|it| it.revision));
        }
    }

    /// Removes all subscriptions.
    pub(in crate::session) fn unsubscribe_all(&mut self, changes: &mut Changes) {
        self.subscribe_as(&SavedSession::default(), Provenance::Earlier, changes);
        self.revisions = LazyBox::new();
    }

    /// Adds the subscriptions that the client has made at another gateway unknown to this one, the owner. Returns whether
    /// there were any, even if they are obsolete.
    pub(in crate::session) fn merge_subscriptions(
        &mut self,
        record: &SavedSession,
        changes: &mut Changes,
    ) -> bool {
        let Some(revisions) = &record.revisions else { return false };
        let mut has_unseen = false;
        for saved in &record.subscriptions {
            has_unseen |= saved.revision.is_some_and(|revision| !self.revisions.has_seen(revision));
            let is_absent = saved
                .read()
                .is_some_and(|subscription| self.subscriptions.get(&subscription.place()).is_none());
            if is_absent && self.revisions.lacks(saved.revision, revisions, unix_millis()) {
                self.subscribe_too(saved, Provenance::Earlier, changes);
            }
        }
        if has_unseen {
            let own = self.subscriptions.values().filter_map(|it| it.revision);
            self.revisions
                .merge(revisions, own.chain(record.subscriptions.iter().filter_map(|it| it.revision)));
        }
        has_unseen
    }

    /// Tells the backlog whether the session receives all messages that match a subscription.
    fn update_series(&mut self, subscription: &Subscription, is_subscribed: bool) {
        if self.queue.backlog().is_none() || subscription.group.is_some() {
            return;
        }
        let is_whole = is_subscribed
            && subscription.is_durable()
            && !subscription.no_local
            && self.permissions.rights.allows(Right::Subscribe, subscription.pattern.as_str());
        let node = self.replication.node();
        let me = Principal::Node(node.node_id());
        for part in Namespace::of(node).mesh_patterns(&subscription.pattern).unwrap_or_default() {
            let series = SeriesLink::id_of(part.as_str());
            match is_whole && node.operator().allows(&me, &node.realm(), Right::Subscribe, part.as_str()) {
                true => self.queue.remember().subscribe(series, &subscription.pattern),
                false => self.queue.remember().unsubscribe(series),
            }
        }
    }

    /// Adds or updates a subscription on behalf of another gateway.
    pub(in crate::session) fn subscribe_too(
        &mut self,
        saved: &SavedSubscription,
        provenance: Provenance,
        changes: &mut Changes,
    ) {
        let Some(subscription) = saved.read().map(Arc::new) else { return };
        let place = subscription.place();
        let is_plain = subscription.group.is_none();
        if let Some(known) =
            self.subscriptions.get_mut(&place).filter(|known| known.subscription.is_like(&subscription))
        {
            changes.are_new |= is_plain && known.interest.is_none();
            if std::mem::replace(&mut known.revision, saved.revision) != saved.revision
                && let Some(writer) = &self.stored.writer
            {
                writer.subscribed(place, known.saved());
            }
            if is_plain {
                self.set_unfinished(&subscription.pattern, subscription.is_unfinished());
            }
            return;
        }
        let provenance = self.subscriptions.get(&place).map_or(provenance, |known| known.provenance);
        let interest = match self.subscriptions.remove(&place) {
            Some(Subscribed { interest: Some(interest @ Interest::Plain { .. }), .. }) => Some(interest),
            known => {
                changes.gone.extend(known);
                changes.are_new |= is_plain;
                None
            }
        };
        changes.other.push(subscription.clone());
        self.subscribe(Subscribed { interest, ..Subscribed::new(subscription, saved.revision, provenance) });
    }
}
