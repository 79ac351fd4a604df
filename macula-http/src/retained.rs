//! Lists retained values in bounded memory.

use std::collections::BTreeMap;

use bytes::Bytes;
pub use macula::pubsub::clearing::{CLEARED, QOS_HEADER as QUALITY_HEADER, is_clearing};
use macula::pubsub::{Payload, RetainedLookup, RetainedMessage, SubscribeOptions};
use macula::{Message, Name, Node, Realm};
use macula_proto::sort::CollectTree as _;
use schemars::JsonSchema;

use crate::answer::{self, JsonBody, LineSender};
use crate::failure::Failure;

/// The values that match a pattern. Beyond the first few MiB, large ones have not been loaded.
#[derive(Debug)]
pub struct RetainedList {
    /// The values that have been loaded, sorted by topic.
    pub values: Vec<RetainedMessage>,
    /// The topics of the other values.
    pub deferred: Vec<Name>,
    /// Number of incomplete lookups.
    pub failed: usize,
    realm: Realm,
}

/// The format of a JSON document that contains an array of values.
pub trait ListFormat: Send + Sync + 'static {
    /// The type of the whole document.
    type Document: JsonSchema + 'static;

    /// The text before the first value.
    const START: &'static str;

    /// Encodes a value.
    fn value(&self, value: RetainedMessage) -> Vec<u8>;

    /// Encodes a topic whose payload no reachable node has, or returns `None` to omit it.
    fn unavailable(&self, topic: &Name) -> Option<Vec<u8>>;

    /// Returns the topic under which a listed value is loaded.
    fn stored_topic(&self, topic: &Name) -> Name {
        topic.clone()
    }

    /// Returns the text after the last value. `failed` includes the unavailable payloads.
    fn end(&self, failed: usize) -> String;
}

impl RetainedList {
    /// Looks up the values that match `pattern`, which is in its canonical spelling.
    ///
    /// # Errors
    /// As for [`Node::retained`].
    pub async fn find(node: &Node, realm: Realm, pattern: &str) -> Result<Self, Failure> {
        let feed = node.feed(&SubscribeOptions::default());
        Ok(Self::new(&node.retained_deferring(feed.handle(), realm.clone(), pattern).await?, realm))
    }

    /// Converts the result of a lookup in `realm`.
    pub fn new(found: &RetainedLookup, realm: Realm) -> Self {
        let values = found.values.iter().map(to_value).collect();
        let deferred = found.deferred.iter().map(|value| value.topic().clone()).collect();
        Self { values, deferred, failed: found.failed, realm }
    }

    /// Streams all values in topic order. Each deferred one is loaded when the client is ready for it.
    pub fn stream<F: ListFormat>(self, node: &Node, format: F) -> JsonBody<F::Document> {
        let Self { values, deferred, mut failed, realm } = self;
        let loaded = values.into_iter().map(|value| (value.topic.clone(), Some(value)));
        let entries: BTreeMap<_, _> =
            loaded.chain(deferred.into_iter().map(|topic| (topic, None))).collect_tree();
        let closed = node.closed();
        let node = node.downgrade();
        let write = move |parts: LineSender<F::Document>| async move {
            parts.send(Bytes::from_static(F::START.as_bytes())).await.ok()?;
            let mut is_first = true;
            for (topic, mut value) in entries {
                let mut is_unavailable = false;
                if value.is_none() {
                    // Look the topic up again, so that a value which has been replaced is not left out.
                    let lookup =
                        node.upgrade()?.retained(realm.clone(), format.stored_topic(&topic).as_str());
                    let mut found = lookup.await.ok()?;
                    value = found.values.pop().map(|value| RetainedMessage { topic: topic.clone(), ..value });
                    is_unavailable = value.is_none() && found.failed > 0;
                    failed += found.failed;
                }
                let encoded = match value {
                    Some(value) => Some(format.value(value)),
                    None if is_unavailable => format.unavailable(&topic),
                    None => None,
                };
                let Some(encoded) = encoded else { continue };
                if !std::mem::take(&mut is_first) {
                    parts.send(Bytes::from_static(b",")).await.ok()?;
                }
                parts.send(Bytes::from(encoded)).await.ok()?;
            }
            parts.send(Bytes::from(format.end(failed))).await.ok()
        };
        JsonBody::streamed(answer::stream(closed, 1, write))
    }
}

fn to_value(message: &Message) -> RetainedMessage {
    let mut payload = Payload::new(message.payload.clone()).content_type(&message.content_type);
    payload.headers = message.headers.clone();
    RetainedMessage { topic: message.topic.clone(), payload, publisher: message.publisher }
}
