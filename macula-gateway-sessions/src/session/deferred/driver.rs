//! Loads and queues a session's deferred values.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use macula::Name;
use macula::pubsub::{DeferredValue, Pattern};
use macula_gateway_clients::message::Routed;
use macula_proto::erase::boxed;

use crate::delivery::{SendRetained, Subscription};
use crate::router::RetainedValues;
use crate::session::lookups::Lookups;
use crate::session::start::{Postponed, StartId};
use crate::session::state::{Session, SessionState};

/// Size of the unacknowledged retained values at which no further one is loaded.
const UNACKNOWLEDGED_BYTES_MAX: usize = 4 << 20;

impl SessionState {
    /// Sets the values of the subscription to `pattern`, in place of those of an earlier one.
    pub(in crate::session) fn defer(&mut self, pattern: &Pattern, values: &[DeferredValue]) {
        let Some(subscription) = self.subscriptions.unshared(pattern) else { return };
        let readable = values.iter().filter(|value| self.permissions.may_read(value.topic()));
        let mut values = BTreeMap::new();
        values.extend(readable.map(|value| (value.topic().clone(), value.clone())));
        if values.is_empty() && !subscription.is_unfinished() {
            if let Some(deferred) = self.deferred.allocated() {
                deferred.by_pattern.remove(pattern);
            }
            return;
        }
        self.deferred.by_pattern.insert(pattern.clone(), values);
        if subscription.is_durable() && self.is_persistent() {
            self.set_unfinished(pattern, true);
        }
    }

    /// Persists and replicates whether the subscription to `pattern` is [unfinished](SendRetained::Unfinished).
    pub(in crate::session) fn set_unfinished(&mut self, pattern: &Pattern, is_unfinished: bool) {
        let Some(subscribed) = self.subscriptions.get_mut(&(pattern.clone(), None)) else { return };
        if subscribed.subscription.is_unfinished() == is_unfinished {
            return;
        }
        let retained = if is_unfinished { SendRetained::Unfinished } else { SendRetained::Never };
        let subscription =
            Arc::new(Subscription { retained, ..Subscription::clone(&subscribed.subscription) });
        subscribed.subscription = subscription.clone();
        if let Some(writer) = &self.stored.writer {
            writer.subscribed(subscription.place(), subscribed.saved());
        }
        self.notify_subscription(&subscription, false);
    }

    /// Queues the values of a repeated lookup, except those that the client is known to have, and those whose topic
    /// has a queued message.
    fn queue_missing(&mut self, subscription: &Subscription, found: &RetainedValues) {
        let queued: BTreeSet<&Name> =
            self.queue.to_confirm().map(|(delivery, _)| &delivery.message.topic).collect();
        let is_missing = |value: &Routed| !queued.contains(&value.topic) && !self.queue.has_had(value);
        let mut values = found.values.clone();
        values.retain(|(value, _)| is_missing(value.as_ref()));
        let mut deferred = found.deferred.clone();
        deferred.retain(|value| is_missing(&Routed::of_value(&value.without_payload()).0));
        for (value, qos) in values {
            self.queue_retained(subscription, value, qos);
        }
        self.defer(&subscription.pattern, &deferred);
    }
}

impl Lookups {
    /// Starts loading a session's next deferred value, if it has one and its client is ready. Finishes the
    /// subscriptions once the client has acknowledged all values.
    pub(in crate::session) fn load_deferred(
        self: &Arc<Self>,
        session: &Arc<Session>,
        state: &mut SessionState,
    ) {
        if state.deferred.by_pattern.is_empty()
            || state.deferred.is_loading
            || !state.queue.is_ready_for_retained(UNACKNOWLEDGED_BYTES_MAX)
        {
            return;
        }
        if let Some((pattern, value)) = state.deferred.next(&state.subscriptions) {
            state.deferred.is_loading = true;
            tokio::spawn(boxed(self.clone().deliver_deferred(session.clone(), pattern, value)));
        } else if state.queue.is_ready_for_retained(1) {
            for pattern in std::mem::take(&mut state.deferred.by_pattern).into_keys() {
                state.set_unfinished(&pattern, false);
            }
        }
    }

    /// Repeats the lookups of the subscriptions that another gateway or an earlier run has left unfinished.
    pub(in crate::session) fn resume_deferred(
        self: &Arc<Self>,
        session: &Arc<Session>,
        state: &mut SessionState,
    ) {
        let all = state.subscriptions.values().map(|subscribed| &*subscribed.subscription);
        let patterns: Vec<Pattern> = all
            .filter(|subscription| state.deferred.needs_lookup(subscription))
            .map(|subscription| subscription.pattern.clone())
            .collect();
        for pattern in patterns {
            let start = state.starts.begin(pattern.clone());
            tokio::spawn(boxed(
                self.track_lookup(
                    session.clone(),
                    self.clone().repeat_lookup(session.clone(), start, pattern),
                ),
            ));
        }
    }

    async fn repeat_lookup(self: Arc<Self>, session: Arc<Session>, start: StartId, pattern: Pattern) {
        let found = self.look_up_retained(&pattern).await;
        let mut state = session.state.lock();
        // The values must not suppress earlier messages, which publishers may still be forwarding to this session.
        let (_, postponed) = state.end_lookup(start, &Arc::default());
        if let Some(subscription) = state.subscriptions.unshared(&pattern)
            && state.deferred.needs_lookup(&subscription)
            && state.ownership.follows().is_none()
        {
            state.queue_missing(&subscription, &found);
        }
        for Postponed { incoming, message } in postponed {
            state.enqueue(incoming, &message);
        }
        state.presence.wake();
    }

    async fn deliver_deferred(
        self: Arc<Self>,
        session: Arc<Session>,
        pattern: Pattern,
        value: DeferredValue,
    ) {
        let loaded = self.host.node().load_retained(&value).await;
        let mut state = session.state.lock();
        state.deferred.is_loading = false;
        if state.deferred.remove(&pattern, value.topic())
            && let Some(subscription) = state.subscriptions.unshared(&pattern)
        {
            match loaded {
                Ok(Some(message)) => {
                    let (routed, qos) = Routed::of_value(&message);
                    state.queue_retained(&subscription, Arc::new(routed), qos);
                }
                Ok(None) => {}
                Err(_) => state.losses.add(1),
            }
        }
        state.presence.wake();
    }
}
