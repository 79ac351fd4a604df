//! The traits through which lower modules use a session. Each method calls the inherent one of the same name.

use std::any::Any;
use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use macula::pubsub::Pattern;
use macula::{Message, Name};
use macula_gateway_clients::publish::Publisher;
use tokio::time::Instant;

use super::Session;
use crate::delivery::{Incoming, SessionId, Subscription};
use crate::router::{Arrival, Recipient, Subscriber};
use crate::store::{SavedSession, SavedSubscription, SpillPage, StoredSession};

impl Session {
    /// Returns the session behind one of the router's recipients.
    pub(super) fn of(recipient: &Recipient) -> Option<&Self> {
        (&*recipient.session as &dyn Any).downcast_ref()
    }
}

impl Subscriber for Session {
    fn id(&self) -> SessionId {
        self.id
    }

    fn is_persistent(&self) -> bool {
        self.is_persistent()
    }

    fn takes_adopted(&self, message: &Message, arrival: Arrival) -> bool {
        self.takes_adopted(message, arrival)
    }

    fn is_connected(&self) -> bool {
        self.is_connected()
    }

    fn may_read(&self, topic: &Name) -> bool {
        self.may_read(topic)
    }

    fn push(&self, recipient: &Recipient, incoming: Incoming, message: &Message) {
        self.push(recipient, incoming, message);
    }

    fn inherit(&self, incoming: Incoming) {
        self.inherit(incoming);
    }

    fn has_room(&self, bytes: usize) -> bool {
        self.has_room(bytes)
    }

    fn is_congested(&self, bytes: usize) -> bool {
        self.is_congested(bytes)
    }

    fn make_room(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.make_room())
    }

    fn scan_backlog(&self) -> Option<BoxFuture<'_, ()>> {
        let state = self.state.lock();
        if state.spill.is_empty() || state.queue.backlog()?.has_inventory() {
            return None;
        }
        Some(Box::pin(async { drop(self.inventoried().await) }))
    }

    fn load(&self) -> (bool, bool, usize) {
        self.load()
    }

    fn announced_bytes(&self, subscription: &Subscription) -> Option<usize> {
        self.announced_bytes(subscription)
    }

    fn has_durable_group(&self, subscription: &Subscription) -> bool {
        self.has_durable_group(subscription)
    }

    fn last_lookup(&self, patterns: &BTreeSet<Pattern>) -> Option<Instant> {
        self.last_lookup(patterns)
    }
}

impl StoredSession for Session {
    fn record(&self) -> Option<SavedSession> {
        self.record()
    }

    fn subscriptions(&self) -> Vec<SavedSubscription> {
        self.subscriptions()
    }

    fn written(&self, number: u64) {
        self.written(number);
    }

    fn unspill(&self, page: SpillPage) {
        self.unspill(page);
    }
}

impl Publisher for Session {
    fn publishes(&self, topic: &Name, payload: &Bytes) {
        self.publishes(topic, payload);
    }
}
