//! Delivers the large retained values that a subscription's lookup has deferred.
//!
//! A value is loaded only when the client has taken the previous ones, so a subscription to many pictures needs
//! memory for a few of them. Live messages do not wait for these values. Instead, a live message cancels the older
//! value of its topic, which keeps each topic in order.
//!
//! The list of values is only held in memory. A persistent session's subscription is stored and replicated as
//! [unfinished](SendRetained::Unfinished) until the client has acknowledged them all. After a restart or a move, the
//! gateway repeats the lookup of such a subscription.

mod driver;

use std::collections::BTreeMap;

use macula::Name;
use macula::pubsub::{DeferredValue, Pattern};
use macula_gateway_clients::lazy_box::Empty;

use super::subscriptions::Subscriptions;
use crate::delivery::Subscription;

/// A session's retained values that remain to be loaded.
#[derive(Default)]
pub(super) struct DeferredValues {
    /// An empty entry stays until the client has acknowledged the values that were loaded.
    by_pattern: BTreeMap<Pattern, BTreeMap<Name, DeferredValue>>,
    is_loading: bool,
}

impl Empty for DeferredValues {
    const EMPTY: &'static Self = &Self { by_pattern: BTreeMap::new(), is_loading: false };
}

impl DeferredValues {
    /// Cancels the value of `topic`, because the client gets a newer message.
    pub(super) fn supersede(&mut self, topic: &Name) {
        for values in self.by_pattern.values_mut() {
            values.remove(topic);
        }
    }

    /// Forgets all values, because another gateway delivers them.
    pub(super) fn clear(&mut self) {
        self.by_pattern.clear();
    }

    /// Removes a value, and returns whether it was still pending.
    fn remove(&mut self, pattern: &Pattern, topic: &Name) -> bool {
        self.by_pattern.get_mut(pattern).is_some_and(|values| values.remove(topic).is_some())
    }

    /// Returns whether `subscription` is unfinished, and this gateway does not know which of its values remain.
    pub(super) fn needs_lookup(&self, subscription: &Subscription) -> bool {
        subscription.is_unfinished() && !self.by_pattern.contains_key(&subscription.pattern)
    }

    /// Returns the next value to load, skipping those of ended subscriptions.
    pub(super) fn next(&self, subscriptions: &Subscriptions) -> Option<(Pattern, DeferredValue)> {
        self.by_pattern.iter().find_map(|(pattern, values)| {
            let value = values.values().next().filter(|_| subscriptions.unshared(pattern).is_some())?;
            Some((pattern.clone(), value.clone()))
        })
    }
}
