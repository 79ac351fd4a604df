//! Routes `acknowledge` mutations to the consumers of durable subscriptions.
//!
//! The mutation may arrive on another connection, as it always does with server-sent events.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use macula_gateway_core::client::Client;
use macula_gateway_core::hub::Service;
use parking_lot::Mutex;

use crate::http::consumer::Window;

/// The windows of the GraphQL consumers on this gateway.
#[derive(Default)]
pub(crate) struct DurableWindows(Mutex<HashMap<SubscriptionKey, Weak<Window>>>);

#[derive(PartialEq, Eq, Hash)]
struct SubscriptionKey {
    user: Arc<str>,
    name: String,
}

impl Service for DurableWindows {}

impl DurableWindows {
    /// Registers the window of the client's subscription `name`, replacing that of an earlier consumer.
    pub(super) fn insert(&self, client: &Client, name: &str, window: &Arc<Window>) {
        let mut windows = self.0.lock();
        windows.retain(|_, window| window.strong_count() > 0);
        windows.insert(SubscriptionKey::new(client, name), Arc::downgrade(window));
    }

    /// Returns the window of the client's subscription `name`, if it has a consumer.
    pub(super) fn get(&self, client: &Client, name: &str) -> Option<Arc<Window>> {
        self.0.lock().get(&SubscriptionKey::new(client, name))?.upgrade()
    }
}

impl SubscriptionKey {
    fn new(client: &Client, name: &str) -> Self {
        Self { user: client.user().clone(), name: name.to_owned() }
    }
}
