//! Delivers the large retained values that a subscription's lookup has deferred.
//!
//! A value is loaded only when the client has taken the previous ones, so a subscription to many pictures needs
//! memory for a few of them. Live messages do not wait for these values. Instead, a live message cancels the older
//! value of its topic, which keeps each topic in order.

use std::collections::BTreeMap;
use std::sync::Arc;

use macula::Name;
use macula::pubsub::{DeferredValue, Pattern};

use super::Wanted;
use super::sessions::Sessions;
use super::state::{Session, State};
use crate::router::Routed;

/// Size of the unacknowledged retained values at which no further one is loaded.
const UNACKNOWLEDGED_BYTES_MAX: usize = 4 << 20;

/// A session's retained values that remain to be loaded.
#[derive(Default)]
pub(super) struct DeferredValues {
    /// No entry is empty.
    by_pattern: BTreeMap<Pattern, BTreeMap<Name, DeferredValue>>,
    is_loading: bool,
}

impl DeferredValues {
    /// Sets the values of the subscription to `pattern`, in place of those of an earlier one.
    pub(super) fn replace(&mut self, pattern: &Pattern, values: &[DeferredValue]) {
        self.by_pattern.remove(pattern);
        if !values.is_empty() {
            let values = values.iter().map(|value| (value.topic().clone(), value.clone()));
            self.by_pattern.insert(pattern.clone(), values.collect());
        }
    }

    /// Cancels the value of `topic`, because the client gets a newer message.
    pub(super) fn supersede(&mut self, topic: &Name) {
        self.by_pattern.retain(|_, values| {
            values.remove(topic);
            !values.is_empty()
        });
    }

    /// Removes a value, and returns whether it was still pending.
    fn remove(&mut self, pattern: &Pattern, topic: &Name) -> bool {
        let was_pending =
            self.by_pattern.get_mut(pattern).is_some_and(|values| values.remove(topic).is_some());
        self.by_pattern.retain(|_, values| !values.is_empty());
        was_pending
    }
}

impl State {
    /// Returns the subscription to `pattern` that is not shared, if there is one.
    fn wanted(&self, pattern: &Pattern) -> Option<Arc<Wanted>> {
        self.subscriptions.get(&(pattern.clone(), None)).map(|subscribed| subscribed.wanted.clone())
    }

    /// Returns the next value to load, if the client is ready for it.
    fn next_deferred(&mut self) -> Option<(Pattern, DeferredValue)> {
        loop {
            let (pattern, values) = self.deferred.by_pattern.first_key_value()?;
            if self.deferred.is_loading || !self.queue.is_ready_for_retained(UNACKNOWLEDGED_BYTES_MAX) {
                return None;
            }
            if self.wanted(pattern).is_some() {
                return Some((pattern.clone(), values.values().next()?.clone()));
            }
            self.deferred.by_pattern.pop_first();
        }
    }
}

impl Sessions {
    /// Starts loading a session's next deferred value, if it has one and its client is ready.
    pub(super) fn load_deferred(&self, session: &Arc<Session>, state: &mut State) {
        if let Some((pattern, value)) = state.next_deferred() {
            state.deferred.is_loading = true;
            tokio::spawn(self.clone().deliver_deferred(session.clone(), pattern, value));
        }
    }

    async fn deliver_deferred(self, session: Arc<Session>, pattern: Pattern, value: DeferredValue) {
        let loaded = self.node().load_retained(&value).await;
        let mut state = session.state.lock();
        state.deferred.is_loading = false;
        if state.deferred.remove(&pattern, value.topic())
            && let Some(wanted) = state.wanted(&pattern)
        {
            match loaded {
                Ok(Some(message)) => {
                    let (routed, quality) = Routed::of(&message);
                    state.queue_retained(&wanted, Arc::new(routed), quality);
                }
                Ok(None) => {}
                Err(_) => state.lose(1),
            }
        }
        state.wake();
    }
}
