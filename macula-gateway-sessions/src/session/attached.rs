//! A connection's handle to its session.

use std::sync::{Arc, Weak};
use std::time::Duration;

use macula::Name;
use macula::authorization::Right;
use macula::pubsub::spelling::Spelling;
use macula::pubsub::{Pattern, Turn};
use macula_proto::erase::boxed;
use parking_lot::MutexGuard;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::presence::Attachment;
use super::sessions::Sessions;
use super::state::{Session, SessionState};
use super::subscriptions::{Provenance, Subscribed};
use super::types::{Promise, SubscribeError, Withdrawn};
use crate::delivery::{Delivery, Place, SendRetained, Subscription};
use crate::exchanges::{Begun, Exchange};
use crate::router::Interest;

/// Maximum number of subscriptions per session.
const SUBSCRIPTIONS_MAX: usize = 10_000;

/// How long a subscribe request waits for retained values. Values published later arrive as live messages.
const RETAINED_TIMEOUT: Duration = Duration::from_secs(3);

/// A connection's handle to its session. Dropping it detaches the connection, and the session remains until it expires.
pub struct Attached {
    pub(super) sessions: Sessions,
    pub(super) session: Arc<Session>,
    pub(super) attachment: Arc<Attachment>,
    /// Set after a clean start. See [`end_elsewhere`](super::replication::Replication::end_elsewhere).
    pub(super) ending: Option<CancellationToken>,
}

/// The result of [`Attached::next_or_unreleased`].
pub enum Next {
    /// Deliveries were appended.
    Deliveries,
    /// Packet identifiers for which the client needs a PUBREL.
    Unreleased(Vec<u16>),
    /// The session has ended or was taken over, or the client has to reconnect.
    End,
}

impl Attached {
    /// Returns the session, to identify the origin of [published messages](macula_gateway_clients::publish::Outgoing::session).
    pub fn session(&self) -> Weak<Session> {
        Arc::downgrade(&self.session)
    }

    /// Makes [`next`](Self::next) end the connection when the client has missed a message, or when its will was
    /// published by mistake.
    pub fn reconnect_on_loss(&self) {
        if let Some(mut state) = self.state() {
            state.presence.reconnect_on_loss();
        }
    }

    /// Switches the session to escaped topics if one of its subscriptions has that `spelling`. This outlasts the
    /// connection, because a client that resumes does not subscribe again.
    pub fn adopt_spelling(&self, spelling: Spelling) {
        if spelling == Spelling::Canonical {
            self.session.state.lock().spelling = Spelling::Canonical;
        }
    }

    /// Returns the spelling of topics for an HTTP or WebSocket client.
    pub fn spelling(&self) -> Spelling {
        self.session.state.lock().spelling
    }

    /// Returns whether this connection still has the session.
    pub fn is_current(&self) -> bool {
        self.state().is_some()
    }

    /// Waits briefly for all gateways to close the client's previous connection, so that its will message is
    /// not published after this connection's messages.
    pub async fn taken_over(&self) {
        let has_will = self.state().is_some_and(|state| state.will.is_some());
        if has_will {
            let name = std::slice::from_ref(&self.session.name);
            tokio::join!(
                self.sessions.replication().flush_all(self.ending.as_ref()),
                self.sessions.wills().wills_published(name)
            );
        }
    }

    /// Waits until the disk shows the client as connected, if messages are queued for it. After a crash, they would
    /// otherwise be resent as first deliveries.
    pub async fn resumed(&self) {
        let writer =
            self.state().filter(|state| state.backlog() > 0).and_then(|state| state.stored.writer.clone());
        if let Some(writer) = writer {
            writer.written().await;
        }
    }

    /// Reserves the next slot in the client's publish order.
    pub fn turn(&self, topic: &Name) -> Turn {
        self.sessions.host().turn(&mut self.session.state.lock(), topic)
    }

    /// Subscribes, replacing any subscription with the same pattern and group.
    ///
    /// Messages published after this returns are not missed. Retained values are delivered as soon as they are found,
    /// ahead of other matching messages.
    pub async fn subscribe(&self, subscription: Subscription) -> Result<(), SubscribeError> {
        let subscription = Arc::new(subscription);
        self.may_subscribe(&subscription.place())?;
        let interest = self.sessions.router().subscribe(self.session.clone(), &subscription).await?;
        let is_new = self
            .session
            .state
            .lock()
            .subscriptions
            .get(&subscription.place())
            .is_none_or(|it| !it.subscription.is_durable());
        let start = self.subscribed(subscription.clone(), interest)?;
        let may_claim = subscription.is_durable()
            && self.session.is_persistent()
            && !self.session.state.lock().has_started_clean;
        let claims_first = may_claim && is_new && self.sessions.node().operator().proxy().is_replacement();
        if claims_first {
            self.sessions.lookups().claim_in_order(&self.session, &subscription.pattern);
        }
        let retained = async {
            if let Some(start) = start {
                // On timeout, the lookup continues in the background.
                let _ = tokio::time::timeout(RETAINED_TIMEOUT, start).await;
                let is_unfinished =
                    self.session.state.lock().subscriptions.is_unfinished(&subscription.place());
                if is_unfinished {
                    self.persisted().await;
                }
            }
        };
        let durable = async {
            if subscription.is_durable() && self.session.is_persistent() {
                self.sessions.inbox().include(std::slice::from_ref(&subscription.pattern)).await;
                if may_claim && !claims_first {
                    let patterns = self.sessions.router().namespace.mesh_patterns(&subscription.pattern);
                    self.sessions.node().operator().proxy().claim(&patterns.unwrap_or_default(), is_new);
                }
            } else if let Some(group) = subscription.durable_group().filter(|_| self.session.is_persistent())
            {
                self.sessions.inbox().include_group(&group).await;
            }
        };
        tokio::join!(retained, durable, self.persisted());
        Ok(())
    }

    fn may_subscribe(&self, place: &Place) -> Result<(), SubscribeError> {
        let mut state = self.checked_state().ok_or(SubscribeError::Displaced)?;
        state.permissions.rights.check_subscription(place.0.as_str())?;
        if !state.permissions.rights.is_filtered() {
            self.sessions.router().check_whole(&place.0)?;
        }
        // Messages arrive before the subscription is recorded.
        state.permissions.filter_unless_allowed(&place.0);
        if state.subscriptions.get(place).is_some() {
            return Ok(());
        }
        if state.subscriptions.len() >= SUBSCRIPTIONS_MAX {
            return Err(SubscribeError::Full(SUBSCRIPTIONS_MAX));
        }
        match state.subscriptions.charge() {
            Some(charge) => charge.account().check(1, 100).map_err(SubscribeError::Quota),
            None => Ok(()),
        }
    }

    /// Records a subscription that the mesh has accepted. Returns the task that looks up its retained values, if any.
    fn subscribed(
        &self,
        subscription: Arc<Subscription>,
        interest: Interest,
    ) -> Result<Option<JoinHandle<()>>, SubscribeError> {
        // Check again: the policy may have changed or the quota run out while the mesh request was in flight.
        let allowed = self.may_subscribe(&subscription.place());
        let mut state = match allowed.and_then(|()| self.state().ok_or(SubscribeError::Displaced)) {
            Ok(state) => state,
            Err(error) => {
                self.sessions.router().unsubscribe(self.session.id, &subscription, Some(interest));
                return Err(error);
            }
        };
        // The values that remain from a replaced subscription are still delivered.
        let recorded = match state.subscriptions.is_unfinished(&subscription.place()) {
            true => Arc::new(Subscription {
                retained: SendRetained::Unfinished,
                ..Subscription::clone(&subscription)
            }),
            false => subscription.clone(),
        };
        let revision = state.issue_revision();
        let subscribed = Subscribed::new(recorded.clone(), revision, Provenance::Client);
        let is_new = state.subscribe(Subscribed { interest: Some(interest), ..subscribed }).is_none();
        state.notify_subscription(&recorded, false);
        let wants_retained = match subscription.retained {
            SendRetained::Never | SendRetained::Unfinished => false,
            SendRetained::IfNew => is_new,
            SendRetained::Always => true,
        };
        if wants_retained && subscription.group.is_none() {
            let start = state.starts.begin(subscription.pattern.clone());
            let starting = self.sessions.lookups().track_lookup(
                self.session.clone(),
                self.sessions.lookups().clone().start(self.session.clone(), start, subscription),
            );
            return Ok(Some(tokio::spawn(boxed(starting))));
        }
        Ok(None)
    }

    /// Returns the subscriptions that satisfy `condition`.
    pub fn subscriptions(&self, condition: impl Fn(&Subscription) -> bool) -> Vec<Arc<Subscription>> {
        let Some(state) = self.checked_state() else { return Vec::new() };
        let matching = state.subscriptions.values().filter(|subscribed| condition(&subscribed.subscription));
        matching.map(|subscribed| subscribed.subscription.clone()).collect()
    }

    /// Removes a subscription, and returns whether it existed. Wait for [`persisted`](Self::persisted) before
    /// acknowledging this to the client.
    pub fn unsubscribe(&self, pattern: &Pattern, group: Option<&Arc<str>>) -> bool {
        let place = (pattern.clone(), group.cloned());
        let Some(mut state) = self.state() else { return false };
        let Some(Subscribed { subscription, interest, .. }) = state.unsubscribe(&place) else { return false };
        if state.is_persistent() {
            state.revisions.record_unsubscribe();
        }
        state.notify_subscription(&subscription, true);
        drop(state);
        self.sessions.router().unsubscribe(self.session.id, &subscription, interest);
        true
    }

    /// Waits for deliveries, appends up to `max` of them to `into`, and returns their number. Cancel-safe.
    ///
    /// Returns 0 if the session has ended or was taken over, or if the client [has to
    /// reconnect](Self::reconnect_on_loss).
    pub async fn next(&self, into: &mut Vec<Delivery>, max: usize) -> usize {
        loop {
            match self.next_allowed(into, max) {
                None => return 0,
                Some(0) => self.attachment.filled.notified().await,
                Some(count) => return count,
            }
        }
    }

    /// Like [`next`](Self::next), but first returns any packet identifiers that another gateway left unreleased.
    pub async fn next_or_unreleased(&self, into: &mut Vec<Delivery>, max: usize) -> Next {
        loop {
            let packets = self.state().map(|mut state| {
                let SessionState { pending, queue, .. } = &mut *state;
                pending.allocated().map(|pending| pending.to_release.take(queue)).unwrap_or_default()
            });
            match packets {
                Some(packets) if !packets.is_empty() => return Next::Unreleased(packets),
                _ => {}
            }
            match self.next_allowed(into, max) {
                None => return Next::End,
                Some(0) => self.attachment.filled.notified().await,
                Some(_) => return Next::Deliveries,
            }
        }
    }

    /// Dequeues the deliveries that the policy allows. Every message goes through this check, however it was queued.
    fn next_allowed(&self, into: &mut Vec<Delivery>, max: usize) -> Option<usize> {
        let mut state = self.checked_state().filter(|state| !state.queue.is_at_gap())?;
        let before = into.len();
        while into.len() == before && state.queue.next(into, max) > 0 {
            let is_forbidden = |delivery: &mut Delivery| {
                !state.permissions.rights.allows(Right::Subscribe, delivery.message.topic.as_str())
            };
            let forbidden: Vec<Delivery> = into.extract_if(before.., is_forbidden).collect();
            for delivery in forbidden {
                if let Some(delivery) = state.queue.acknowledge(delivery.number) {
                    state.abandon(&delivery);
                }
            }
        }
        self.sessions.lookups().load_deferred(&self.session, &mut state);
        Some(into.len() - before)
    }

    /// Waits until the policy ends one of the session's subscriptions. Cancel-safe.
    pub async fn withdrawn(&self) -> Withdrawn {
        loop {
            let withdrawn =
                self.state().and_then(|mut state| state.pending.allocated()?.withdrawn.pop_first());
            match withdrawn {
                Some((_, withdrawn)) => return withdrawn,
                None => self.attachment.has_withdrawn.notified().await,
            }
        }
    }

    /// Completes a delivery. Returns whether it had been sent to the client.
    pub fn acknowledge(&self, number: u64) -> bool {
        self.confirm(|state| state.confirm(number))
    }

    /// Completes all sent deliveries up to and including `number`.
    pub fn acknowledge_up_to(&self, number: u64) {
        self.confirm(|state| {
            let numbers = state.queue.unacknowledged_up_to(number);
            numbers.into_iter().fold(false, |_, number| state.confirm(number))
        });
    }

    /// Records that the client has received a [QoS 2](macula_mqtt::QoS) delivery, so that it is not resent. Returns
    /// whether it had been sent.
    ///
    /// Waits until the change is persisted. Only then may the client be asked to release the packet identifier.
    pub async fn received(&self, number: u64) -> bool {
        let is_known = self.confirm(|state| state.receive(number));
        self.wait_for_persistence(true).await;
        is_known
    }

    /// Begins a QoS 2 exchange for a message from the client, where `dup` is the DUP flag. Returns `None` if
    /// the session was taken over.
    pub fn begin(&self, packet: u16, dup: bool) -> Option<Begun> {
        self.state().map(|mut state| state.exchanges.begin(packet, dup))
    }

    /// Precedes [`begin`](Self::begin) for a retransmission that has to be published again, under the same id.
    pub fn reopen(&self, packet: u16) {
        if let Some(mut state) = self.state() {
            state.exchanges.reopen(packet);
        }
    }

    /// Ends a QoS 2 exchange whose rejection is being sent. The client may then reuse the packet identifier.
    pub fn rejected(&self, packet: u16) {
        if let Some(mut state) = self.state() {
            state.end_exchange(packet, true);
        }
    }

    /// Precedes [`begin`](Self::begin), and returns whether the message gets a new kind of id. The message then
    /// has to wait until that is [`persisted`](Self::persisted), so that its retransmission has the same id on any gateway.
    pub fn switch_ids(&self, packet: u16, dup: bool) -> bool {
        let Some(mut state) = self.state() else { return false };
        let has_switched = state.is_persistent() && state.exchanges.switch_ids(packet, dup, rand::random());
        if has_switched {
            state.changed();
        }
        has_switched
    }

    /// Records a hash of the topic and payload of a new QoS 2 message.
    pub fn note_content(&self, packet: u16, content: u64) {
        if let Some(mut state) = self.state()
            && state.exchanges.note_content(packet, content)
        {
            state.changed();
        }
    }

    /// Records that a message was published, so that it need not be republished even if this gateway fails.
    pub fn published(&self, exchange: &Exchange) {
        self.session.published(exchange);
    }

    /// Returns whether the session is meant to outlive its connection and its gateway.
    pub fn is_persistent(&self) -> bool {
        self.session.state.lock().promise == Promise::Written
    }

    /// Waits until all changes to a persistent session are on disk and replicated. Uses a short timeout for replicas.
    pub async fn persisted(&self) {
        self.wait_for_persistence(false).await;
    }

    /// Waits for the disk and the replicas. For `is_needed`, see
    /// [`flush`](crate::session::replication::Replication::flush).
    async fn wait_for_persistence(&self, is_needed: bool) {
        let (writer, is_persistent) = {
            let state = self.session.state.lock();
            (state.stored.writer.clone(), state.promise == Promise::Written)
        };
        if let Some(writer) = writer {
            writer.written().await;
            if writer.is_closing() {
                // The change may be lost, so the client must not get an answer before the gateway drops its connection.
                std::future::pending::<()>().await;
            }
        }
        if is_persistent {
            self.sessions.replication().flush(is_needed).await;
        }
    }

    /// Ends a QoS 2 exchange that the client has released. Returns `false` if the session
    /// was taken over.
    ///
    /// Waits until the change is persisted. Only then may the client reuse the packet identifier.
    pub async fn released(&self, packet: u16) -> bool {
        let is_ours = self.state().map(|mut state| state.end_exchange(packet, false)).is_some();
        self.wait_for_persistence(true).await;
        is_ours
    }

    /// Returns the number of messages that were refused or evicted since the previous call.
    pub fn lost(&self) -> u64 {
        self.state().map_or(0, |mut state| std::mem::take(&mut state.losses.unreported))
    }

    /// Returns how many messages the session has dropped since it began.
    pub fn dropped(&self) -> u64 {
        self.session.state.lock().losses.dropped
    }

    /// Returns the highest delivery number that is considered acknowledged and so cannot be resent.
    pub fn last_acknowledged(&self) -> u64 {
        self.session.state.lock().last_acknowledged
    }

    /// Changes the session expiry interval.
    pub fn expire_after(&self, expires_after: Duration) {
        if let Some(mut state) = self.state() {
            state.expires_after = self.sessions.host().allowed_expiry(expires_after);
            state.changed();
        }
    }

    /// Discards the will, because the client is disconnecting gracefully.
    pub fn drop_will(&self) {
        if let Some(mut state) = self.state() {
            state.will = None;
            self.sessions.wills().changed.notify_one();
            state.changed();
        }
    }

    fn confirm(&self, confirm: impl FnOnce(&mut SessionState) -> bool) -> bool {
        let Some(mut state) = self.state() else { return false };
        let is_known = confirm(&mut state);
        // The in-flight window may have room again.
        state.presence.wake();
        is_known
    }

    /// Like [`state`](Self::state), but first enforces the policy if it has changed since the last check.
    fn checked_state(&self) -> Option<MutexGuard<'_, SessionState>> {
        let state = self.state()?;
        if state.permissions.is_checked_against(self.sessions.node().operator().policy_generation()) {
            return Some(state);
        }
        drop(state);
        self.sessions.enforce_policy(&self.session);
        self.state()
    }

    /// Locks the session. Returns `None` if it has ended or was taken over.
    fn state(&self) -> Option<MutexGuard<'_, SessionState>> {
        Some(self.session.state.lock()).filter(|state| state.presence.is_current(&self.attachment))
    }
}

impl Drop for Attached {
    fn drop(&mut self) {
        self.sessions.detach(&self.session, &self.attachment);
    }
}
