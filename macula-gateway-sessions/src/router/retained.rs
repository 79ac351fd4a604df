//! Looks up retained values for new subscriptions. Concurrent requests for one pattern share a lookup.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use macula::Message;
use macula::pubsub::{DeferredValue, Pattern, RetainedLookup};
use macula_gateway_clients::message::Routed;
use macula_mqtt::QoS;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use super::audience::is_hidden;
use super::known_values::KnownValues;

/// Retained values, sorted by topic.
#[derive(Debug, Default)]
pub(crate) struct RetainedValues {
    /// Each value and the QoS at which it was published.
    pub values: Vec<(Arc<Routed>, QoS)>,
    /// The same messages without payloads, for comparison with live messages.
    pub marks: Arc<[Message]>,
    /// Further values, whose large payloads each session loads when its client is ready.
    pub deferred: Vec<DeferredValue>,
    /// End of the lookup, or `None` if it failed.
    pub(crate) looked_up_at: Option<Instant>,
}

/// Lookups in progress, by pattern.
#[derive(Default)]
pub(super) struct LookUps {
    queues: Mutex<BTreeMap<Pattern, Arc<LookupQueue>>>,
    /// The patterns that have been looked up since they were [last taken](super::Router::take_looked_up).
    pub(super) recent: Mutex<BTreeSet<Pattern>>,
}

#[derive(Default)]
struct LookupQueue {
    running: tokio::sync::Mutex<()>,
    /// The next lookup. New requests join this one, because the running lookup may miss recent changes.
    next: Mutex<Arc<OnceCell<Arc<RetainedValues>>>>,
}

impl LookUps {
    /// Returns the retained values from a lookup that starts after this call, and records them in `known_values`.
    pub(super) async fn find<F: Future<Output = Result<RetainedLookup, macula::Error>>>(
        &self,
        pattern: &Pattern,
        known_values: &Mutex<KnownValues>,
        look_up: impl FnOnce() -> F,
    ) -> Result<Arc<RetainedValues>, macula::Error> {
        let turns = self.queues.lock().entry(pattern.clone()).or_default().clone();
        let cell = turns.next.lock().clone();
        let find = || async {
            let _running = turns.running.lock().await;
            *turns.next.lock() = Arc::default();
            let began_at = known_values.lock().now();
            let found = look_up().await?;
            let looked_up_at = known_values.lock().looked_up(&found, began_at);
            self.recent.lock().insert(pattern.clone());
            let RetainedLookup { values: mut messages, mut deferred, failed, .. } = found;
            deferred.retain(|value| !is_hidden(value.topic(), pattern));
            messages.retain(|message| !is_hidden(&message.topic, pattern));
            if failed > 0 {
                tracing::warn!(%pattern, failed, "some look-ups failed, so a client may not get all retained values");
            }
            Ok::<_, macula::Error>(Arc::new(RetainedValues::of(messages, deferred, looked_up_at)))
        };
        let found = cell.get_or_try_init(find).await.cloned();
        drop((cell, turns));
        // Drop the entries that have no other waiter.
        self.queues.lock().retain(|_, turns| Arc::strong_count(turns) > 1);
        found
    }
}

impl RetainedValues {
    fn of(mut messages: Vec<Message>, deferred: Vec<DeferredValue>, looked_up_at: Instant) -> Self {
        let routed = |message: &Message| {
            let (routed, qos) = Routed::of_value(message);
            (Arc::new(routed), qos)
        };
        let values = messages.iter().map(routed).collect();
        messages.iter_mut().for_each(|message| message.payload = Bytes::new());
        Self { values, marks: messages.into(), deferred, looked_up_at: Some(looked_up_at) }
    }
}
