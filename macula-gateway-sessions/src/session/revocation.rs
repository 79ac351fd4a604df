//! Applies user and policy changes to existing sessions.

use std::collections::HashMap;
use std::sync::Arc;

use macula::Name;
use macula::pubsub::durable::DropReason;
use macula_gateway_clients::error::Revocation;
use macula_gateway_clients::users::Access;
use macula_proto::erase::boxed;

use super::sessions::Sessions;
use super::state::{Session, SessionState};
use super::subscriptions::Subscribed;
use super::types::{Promise, Withdrawn};
use crate::delivery::Delivery;

impl Sessions {
    /// Deletes the sessions of users that lost their access, and drops wills that were set with a password that has
    /// changed since.
    pub fn enforce_access(&self, access: &Access) {
        let previous = self.host().set_access(access.clone());
        for session in self.all() {
            let user = &session.name.user;
            let mut state = session.state.lock();
            let Some(credential) = state.credential else {
                state.set_credential(access.listed(user));
                continue;
            };
            match access.revocation(user, credential) {
                None => {}
                // Keep the session, since the user can resume it with the new password. Only discard the will.
                Some(Revocation::PasswordChanged) => {
                    let is_owned_here = state.ownership.follows().is_none();
                    let discarded_will = state.will.take_if(|_| is_owned_here);
                    if discarded_will.is_some() {
                        state.changed();
                    }
                }
                // A start without `gateway.anonymous` or `gateway.users_file` is no order to delete. The client cannot
                // connect meanwhile.
                Some(reason)
                    if (reason == Revocation::AnonymousDisabled || !access.lists_all_users())
                        && state.is_persistent()
                        && previous.as_ref().is_none_or(|it| it.revocation(user, credential).is_some()) =>
                {
                    state.will = None;
                }
                Some(reason) => {
                    state.will = None;
                    let messages = state.queue.len();
                    drop(state);
                    self.end_now(&session);
                    let client = session.name.id.escape_debug();
                    tracing::info!(user = %user.escape_debug(), %client, messages, %reason, "deleted a session");
                }
            }
        }
    }

    /// Applies the current policy to all sessions.
    pub fn recheck(&self) {
        let mut unparked = Vec::new();
        for session in self.all() {
            unparked.extend(session.state.lock().permissions.is_parked().then(|| session.clone()));
            self.enforce_policy(&session);
            // Replicate the session again, since the policy also controls which gateways may hold a replica.
            session.state.lock().changed();
        }
        if !unparked.is_empty() {
            // Subscriptions that were forbidden when the gateway started have not been announced.
            self.host().runtime().spawn(boxed(self.clone().subscribe_all(unparked)));
        }
    }

    /// Ends the subscriptions that the current policy forbids, and discards the messages that were queued for them.
    ///
    /// For an offline client with a persistent session, that waits until it connects, because the policy may be a mistake.
    /// It gets no further messages on forbidden topics meanwhile.
    pub(super) fn enforce_policy(&self, session: &Arc<Session>) {
        let mut state = session.state.lock();
        if state.presence.is_offline() && state.is_persistent() && !state.subscriptions.has_groups() {
            let SessionState { permissions, subscriptions, .. } = &mut *state;
            permissions.park_if_forbidden(subscriptions.keys().map(|(pattern, _)| pattern));
            return;
        }
        state.permissions.check_against(self.node().operator().policy_generation());
        let ended = state.end_forbidden_subscriptions();
        let discarded = state.discard_forbidden_messages(&ended);
        drop(state);
        let user = session.name.user.escape_debug();
        for Subscribed { subscription, interest, .. } in ended {
            tracing::warn!(%user, pattern = %subscription.pattern, "ended a client's subscription that the policy forbids");
            self.router().unsubscribe(session.id, &subscription, interest);
        }
        if !discarded.is_empty() {
            tracing::warn!(%user, messages = discarded.len(), "discarded queued messages that the policy forbids");
        }
        let undelivered = session.state.lock().undelivered(discarded.iter());
        self.host().pass_on(undelivered);
    }
}

impl Session {
    /// Returns whether a message that matches one of the session's subscriptions may be queued for it.
    pub fn may_read(&self, topic: &Name) -> bool {
        self.state.lock().permissions.may_read(topic)
    }
}

impl SessionState {
    fn end_forbidden_subscriptions(&mut self) -> Vec<Subscribed> {
        let mut forbidden = Vec::new();
        for place in self.subscriptions.keys() {
            let pattern = place.0.as_str();
            match self.permissions.rights.check_subscription(pattern) {
                Ok(()) => self.permissions.filter_unless_allowed(&place.0),
                Err(error) => forbidden.push((place.clone(), error)),
            }
        }
        let mut ended = Vec::new();
        for (place, error) in forbidden {
            let Some(subscribed) = self.unsubscribe(&place) else { continue };
            self.notify_subscription(&subscribed.subscription, true);
            // Do not notify persistent sessions. They are MQTT-only, and MQTT has no packet for a revoked subscription.
            if self.promise != Promise::Written {
                let identifier = subscribed.subscription.identifier;
                let withdrawn = Withdrawn { pattern: place.0.clone(), identifier, error };
                self.pending.withdrawn.insert(place, withdrawn);
            }
            ended.push(subscribed);
        }
        if !ended.is_empty() {
            self.presence.notify_withdrawal();
        }
        ended
    }

    /// Discards the messages that the user may not read, and those that only the `ended` subscriptions match.
    fn discard_forbidden_messages(&mut self, ended: &[Subscribed]) -> Vec<Delivery> {
        let is_forbidden = |topic: &Name| {
            let matches = |subscribed: &Subscribed| subscribed.subscription.pattern.matches(topic);
            !self.permissions.rights.may_deliver(topic)
                || (ended.iter().any(matches) && !self.subscriptions.values().any(matches))
        };
        let mut decided = HashMap::new();
        let discarded = self.queue.discard(|delivery| {
            *decided.entry(delivery.message.topic.clone()).or_insert_with_key(|topic| is_forbidden(topic))
        });
        for delivery in discarded.iter().filter(|delivery| delivery.number > 0) {
            self.abandon(delivery);
            self.loss_counter()
                .list(u64::from(delivery.message.mesh_group().is_none()), DropReason::Forbidden);
        }
        discarded
    }
}
