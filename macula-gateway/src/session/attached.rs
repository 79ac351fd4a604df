//! The connection that has a session.

use std::sync::{Arc, Weak};
use std::time::Duration;

use macula::Name;
use macula::authorization::Right;
use macula::pubsub::{Pattern, Turn};
use parking_lot::MutexGuard;
use tokio::task::JoinHandle;
#[cfg(test)]
use tokio_util::sync::CancellationToken;

use super::sessions::Sessions;
use super::state::{Attachment, Session, State};
use super::subscriptions::{Place, Subscribed};
use super::{Begun, Delivery, Exchange, Promise, RetainedWanted, SubscribeError, Wanted, Withdrawn};
use crate::router::Interest;

/// Most subscriptions of a session.
const SUBSCRIPTIONS_MAX: usize = 10_000;

/// So long a subscription waits for its retained values. Whoever publishes one after that knows that it comes as a message.
const RETAINED_TIMEOUT: Duration = Duration::from_secs(3);

/// The connection that has a session. Dropping it detaches: the session stays until it expires.
pub(crate) struct Attached {
    pub(super) sessions: Sessions,
    pub(super) session: Arc<Session>,
    pub(super) attachment: Arc<Attachment>,
}

impl Attached {
    /// The session, for what it [publishes](crate::publish::Outgoing::session).
    pub(crate) fn session(&self) -> Weak<Session> {
        Arc::downgrade(&self.session)
    }

    /// Has [`next`](Self::next) end the connection when the client has missed a message, or when its will was
    /// published by mistake.
    pub(crate) fn reconnect_on_loss(&self) {
        if let Some(mut state) = self.state() {
            state.reconnects_on_loss = true;
        }
    }

    /// Returns whether this connection still has the session.
    pub(crate) fn is_current(&self) -> bool {
        self.state().is_some()
    }

    /// Waits briefly until all gateways have ended the client's earlier connection. Its will could otherwise
    /// follow the messages of this one.
    pub(crate) async fn taken_over(&self) {
        let has_will = self.state().is_some_and(|state| state.will.is_some());
        if has_will {
            let name = std::slice::from_ref(&self.session.name);
            tokio::join!(self.sessions.replication().flush_all(), self.sessions.wills_published(name));
        }
    }

    /// Returns the turn of the client's next message.
    pub(crate) fn turn(&self, topic: &Name) -> Turn {
        self.session.state.lock().sequence.turn(topic)
    }

    /// Subscribes, in place of an earlier subscription to the same pattern in the same group. Returns once nothing is missed that is
    /// published from then on. Retained values come as soon as they are found, before all else that matches.
    pub(crate) async fn subscribe(&self, wanted: Wanted) -> Result<(), SubscribeError> {
        let wanted = Arc::new(wanted);
        self.may_subscribe(&wanted.place())?;
        let interest = self.sessions.router().subscribe(&self.session, &wanted).await?;
        let start = self.subscribed(wanted.clone(), interest)?;
        let retained = async {
            if let Some(start) = start {
                // The lookup continues if it takes longer.
                let _ = tokio::time::timeout(RETAINED_TIMEOUT, start).await;
            }
        };
        let durable = async {
            if wanted.is_durable() && self.session.is_persistent() {
                self.sessions.inbox().include(std::slice::from_ref(&wanted.pattern)).await;
            }
        };
        tokio::join!(retained, durable, self.persisted());
        Ok(())
    }

    fn may_subscribe(&self, place: &Place) -> Result<(), SubscribeError> {
        let state = self.checked_state().ok_or(SubscribeError::Displaced)?;
        state.rights.check(Right::Subscribe, place.0.as_str())?;
        if state.subscriptions.contains_key(place) {
            return Ok(());
        }
        if state.subscriptions.len() >= SUBSCRIPTIONS_MAX {
            return Err(SubscribeError::Full(SUBSCRIPTIONS_MAX));
        }
        match &state.subscription_charge {
            Some(charge) => charge.account().check(1, 100).map_err(SubscribeError::Quota),
            None => Ok(()),
        }
    }

    /// The mesh knows of a subscription. Returns the look-up of its retained values, if it has one.
    fn subscribed(
        &self,
        wanted: Arc<Wanted>,
        interest: Interest,
    ) -> Result<Option<JoinHandle<()>>, SubscribeError> {
        // The policy may have changed, or the quota run out, while the mesh was asked.
        let allowed = self.may_subscribe(&wanted.place());
        let mut state = match allowed.and_then(|()| self.state().ok_or(SubscribeError::Displaced)) {
            Ok(state) => state,
            Err(error) => {
                self.sessions.router().unsubscribe(&self.session, &wanted, Some(interest));
                return Err(error);
            }
        };
        let subscribed = Subscribed { wanted: wanted.clone(), interest: Some(interest) };
        let is_new = state.subscribe(subscribed).is_none();
        state.notify_subscription(&wanted, false);
        let wants_retained = match wanted.retained {
            RetainedWanted::No => false,
            RetainedWanted::IfNew => is_new,
            RetainedWanted::Always => true,
        };
        if wants_retained && wanted.group.is_none() {
            let start = state.starts.begin(wanted.pattern.clone());
            let starting =
                self.sessions.track_lookup(self.sessions.clone().start(self.session.clone(), start, wanted));
            return Ok(Some(tokio::spawn(starting)));
        }
        Ok(None)
    }

    /// Ends a subscription. Returns whether there was one. The client is to hear of it once that is [remembered](Self::persisted).
    pub(crate) fn unsubscribe(&self, pattern: &Pattern, group: Option<&Arc<str>>) -> bool {
        let place = (pattern.clone(), group.cloned());
        let Some(mut state) = self.state() else { return false };
        let Some(Subscribed { wanted, interest }) = state.unsubscribe(&place) else { return false };
        state.notify_subscription(&wanted, true);
        drop(state);
        self.sessions.router().unsubscribe(&self.session, &wanted, interest);
        true
    }

    /// Waits until there are deliveries, and adds them to `into`, at most `max`. Returns how many; 0: another connection has the
    /// session, it ended, or the client [has to reconnect](Self::reconnect_on_loss). Cancel-safe.
    pub(crate) async fn next(&self, into: &mut Vec<Delivery>, max: usize) -> usize {
        loop {
            match self.next_allowed(into, max) {
                None => return 0,
                Some(0) => self.attachment.filled.notified().await,
                Some(count) => return count,
            }
        }
    }

    /// Takes deliveries from the queue. Every message passes this check of the policy, whichever way it entered the queue.
    fn next_allowed(&self, into: &mut Vec<Delivery>, max: usize) -> Option<usize> {
        let mut state = self.checked_state().filter(|state| !state.queue.is_at_gap())?;
        let before = into.len();
        while into.len() == before && state.queue.next(into, max) > 0 {
            let is_forbidden = |delivery: &mut Delivery| {
                !state.rights.allows(Right::Subscribe, delivery.message.topic.as_str())
            };
            let forbidden: Vec<Delivery> = into.extract_if(before.., is_forbidden).collect();
            for delivery in forbidden {
                if let Some(delivery) = state.queue.taken(delivery.number) {
                    state.abandon(&delivery);
                }
            }
        }
        Some(into.len() - before)
    }

    /// Waits until the policy ends one of the session's subscriptions. Cancel-safe.
    pub(crate) async fn withdrawn(&self) -> Withdrawn {
        loop {
            let withdrawn = self.state().and_then(|mut state| state.withdrawn.pop_first());
            match withdrawn {
                Some((_, withdrawn)) => return withdrawn,
                None => self.attachment.withdrawn.notified().await,
            }
        }
    }

    /// The client is done with a delivery. Returns whether it was given to it.
    pub(crate) fn taken(&self, number: u64) -> bool {
        self.confirm(|state| state.confirm(number))
    }

    /// The client is done with a delivery and all before it.
    pub(crate) fn taken_up_to(&self, number: u64) {
        self.confirm(|state| {
            let numbers = state.queue.given_up_to(number);
            numbers.into_iter().fold(false, |_, number| state.confirm(number))
        });
    }

    /// The client has received a delivery of [`Quality::ExactlyOnce`](super::Quality): it is not given to it again. Returns whether it was
    /// given to it, once that outlives the gateway: then it may be told to forget the packet identifier.
    pub(crate) async fn received(&self, number: u64) -> bool {
        let is_known = self.confirm(|state| state.receive(number));
        self.wait_for_persistence(true).await;
        is_known
    }

    /// The client sends a message that is to be taken exactly once. `is_repeated`: it says that it has sent it before. `None`: another
    /// connection has the session.
    pub(crate) fn begin(&self, packet: u16, is_repeated: bool) -> Option<Begun> {
        self.state().map(|mut state| state.exchanges.begin(packet, is_repeated))
    }

    /// A message is published: it need not be again, even if this gateway is gone.
    pub(crate) fn published(&self, exchange: &Exchange) {
        self.session.published(exchange);
    }

    /// Whether the session outlives its connection, and its gateway.
    pub(crate) fn is_persistent(&self) -> bool {
        self.session.state.lock().promise == Promise::Written
    }

    /// Returns once all that has changed outlives the gateway, if the session does. Other gateways have little time for that.
    pub(crate) async fn persisted(&self) {
        self.wait_for_persistence(false).await;
    }

    /// `is_needed`: see [`flush`](crate::session::replication::Replication::flush).
    async fn wait_for_persistence(&self, is_needed: bool) {
        let (writer, is_persistent) = {
            let state = self.session.state.lock();
            (state.writer.clone(), state.promise == Promise::Written)
        };
        if let Some(writer) = writer {
            writer.written().await;
        }
        if is_persistent {
            self.sessions.replication().flush(is_needed).await;
        }
    }

    /// The client will not send the message of this packet identifier again, or was told that it is not taken. Returns once that outlives the
    /// gateway: then the client may use the identifier for another message. `false`: another connection has the session.
    pub(crate) async fn released(&self, packet: u16) -> bool {
        let is_ours = self.state().map(|mut state| state.end_exchange(packet)).is_some();
        self.wait_for_persistence(true).await;
        is_ours
    }

    /// Messages that found no room, or made some for others, since this was asked last.
    pub(crate) fn lost(&self) -> u64 {
        self.state().map_or(0, |mut state| std::mem::take(&mut state.lost))
    }

    /// Returns how many messages the session has dropped since it began.
    pub(crate) fn dropped(&self) -> u64 {
        self.session.state.lock().dropped
    }

    /// Returns the highest number of a delivery that counts as taken, and so cannot be sent again.
    pub(crate) fn last_taken(&self) -> u64 {
        self.session.state.lock().last_taken
    }

    /// Is cancelled when another connection takes the session, or it ends.
    #[cfg(test)]
    pub(crate) fn displaced(&self) -> &CancellationToken {
        &self.attachment.displaced
    }

    /// How long the session stays without a connection, from now on.
    pub(crate) fn expire_after(&self, expires_after: Duration) {
        if let Some(mut state) = self.state() {
            state.expires_after = self.sessions.allowed_expiry(expires_after);
            state.changed();
        }
    }

    /// The client leaves properly: its will is not published.
    pub(crate) fn drop_will(&self) {
        if let Some(mut state) = self.state() {
            state.will = None;
            state.changed();
        }
    }

    fn confirm(&self, confirm: impl FnOnce(&mut State) -> bool) -> bool {
        let Some(mut state) = self.state() else { return false };
        let is_known = confirm(&mut state);
        // There may be room for further ones.
        state.wake();
        is_known
    }

    /// Like [`state`](Self::state), but first applies a policy that the session has not been checked against.
    fn checked_state(&self) -> Option<MutexGuard<'_, State>> {
        let state = self.state()?;
        if state.policy_generation == self.sessions.node().operator().policy_generation() {
            return Some(state);
        }
        drop(state);
        self.sessions.enforce_policy(&self.session);
        self.state()
    }

    /// `None`: another connection has the session, or it ended.
    fn state(&self) -> Option<MutexGuard<'_, State>> {
        Some(self.session.state.lock()).filter(|state| state.is_of(&self.attachment))
    }
}

impl Drop for Attached {
    fn drop(&mut self) {
        self.sessions.detach(&self.session, &self.attachment);
    }
}
