//! The live view of active topics.
//!
//! Topics exist only through their messages, so the mesh has no list of them. The view subscribes to a
//! pattern while it is open and counts what arrives. It also requests retained values, so that idle topics
//! appear.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use macula::pubsub::SubscribeOptions;
use macula::{Error, Message, Name, Node, NodeId, Realm, Subscription};
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use tokio::sync::OnceCell;
use tokio_util::task::AbortOnDropHandle;

use crate::api::{Encoding, Payload, TopicInUse, TopicsSeen};
use crate::request::now_ms;

/// Maximum number of tracked topics. At the limit, the least recently active quarter is evicted.
const TOPICS_MAX: usize = 10_000;

/// Maximum number of payload bytes stored from a topic's last message.
const PREFIX_BYTES_MAX: usize = 1_024;

/// Maximum total size of the header names and values stored from a topic's last message.
const HEADER_BYTES_MAX: usize = 1_024;

/// Tracks the topics that match one pattern.
pub(super) struct TopicsInUse {
    /// `None` for the node's first realm.
    realm: Option<Realm>,
    pattern: String,
    /// Initialized by the first call to [`Self::rows`].
    watching: OnceCell<Watching>,
}

struct Watching {
    seen: Arc<Mutex<TopicStats>>,
    /// Ends the subscription when dropped.
    _task: AbortOnDropHandle<()>,
}

impl TopicsInUse {
    pub(super) fn new(realm: Option<Realm>, pattern: String) -> Self {
        Self { realm, pattern, watching: OnceCell::new() }
    }

    /// Returns the current rows, as in [`TopicStats::rows`]. The first call subscribes.
    pub(super) async fn rows(&self, node: &Node) -> Result<BTreeMap<String, Box<RawValue>>, Error> {
        let watching = self.watching.get_or_try_init(|| self.subscribe(node)).await?;
        Ok(watching.seen.lock().rows())
    }

    async fn subscribe(&self, node: &Node) -> Result<Watching, Error> {
        let realm = self.realm.clone().unwrap_or_else(|| node.realm());
        let options = SubscribeOptions::default();
        let subscription = node.subscribe_with_retained(realm, &self.pattern, options).await?;
        node.operator().hide_from_traces(&subscription);
        let seen = Arc::new(Mutex::new(TopicStats::default()));
        let task = AbortOnDropHandle::new(tokio::spawn(watch(subscription, seen.clone())));
        Ok(Watching { seen, _task: task })
    }
}

async fn watch(mut subscription: Subscription, seen: Arc<Mutex<TopicStats>>) {
    while let Some(message) = subscription.recv().await {
        let last = LastMessage::from(&message);
        let mut seen = seen.lock();
        seen.summary.lost = subscription.lagged();
        seen.take(&message.topic, now_ms(), last);
    }
}

/// Statistics since the view was opened.
#[derive(Default)]
struct TopicStats {
    topics: HashMap<Name, Topic>,
    summary: TopicsSeen,
}

struct Topic {
    messages: u64,
    at_ms: u64,
    last: LastMessage,
    /// Cached JSON row, cleared by the next message.
    row: Option<Box<RawValue>>,
}

/// A copy of a topic's last message. A slice would keep the whole network packet alive.
struct LastMessage {
    prefix: Vec<u8>,
    bytes: usize,
    content_type: Arc<str>,
    headers: BTreeMap<String, String>,
    publisher: NodeId,
    is_retained: bool,
}

impl From<&Message> for LastMessage {
    fn from(message: &Message) -> Self {
        let mut room = HEADER_BYTES_MAX;
        let header = |(name, value): (&str, &Bytes)| {
            room = room.checked_sub(name.len() + value.len())?;
            Some((name.to_owned(), String::from_utf8_lossy(value).into_owned()))
        };
        Self {
            prefix: message.payload[..message.payload.len().min(PREFIX_BYTES_MAX)].to_vec(),
            bytes: message.payload.len(),
            content_type: message.content_type.clone(),
            headers: message.headers.iter().map_while(header).collect(),
            publisher: message.publisher,
            is_retained: message.is_retained,
        }
    }
}

impl LastMessage {
    fn payload(&self) -> Payload {
        if self.bytes == self.prefix.len() {
            return Payload::show(&self.prefix, &self.content_type);
        }
        match std::str::from_utf8(&self.prefix) {
            Ok(text) => text_payload(text),
            // The truncation split a character.
            Err(error) if error.error_len().is_none() => {
                text_payload(&String::from_utf8_lossy(&self.prefix[..error.valid_up_to()]))
            }
            Err(_) => Payload::exact(&self.prefix),
        }
    }
}

fn text_payload(text: &str) -> Payload {
    Payload { encoding: Encoding::Text, payload: text.into(), text: None }
}

impl TopicStats {
    fn take(&mut self, name: &Name, now_ms: u64, last: LastMessage) {
        // Retained values predate the view, so they are not counted.
        let messages = u64::from(!last.is_retained);
        self.summary.messages += messages;
        if let Some(topic) = self.topics.get_mut(name) {
            *topic = Topic { messages: topic.messages + messages, at_ms: now_ms, last, row: None };
            return;
        }
        if self.topics.len() >= TOPICS_MAX {
            self.evict();
        }
        self.topics.insert(name.clone(), Topic { messages, at_ms: now_ms, last, row: None });
    }

    /// Evicts the least recently active quarter of the topics.
    fn evict(&mut self) {
        let mut times: Vec<_> = self.topics.values().map(|topic| topic.at_ms).collect();
        let (_, limit, _) = times.select_nth_unstable(TOPICS_MAX / 4);
        let limit = *limit;
        let before = self.topics.len();
        let mut spare = TOPICS_MAX / 4;
        self.topics.retain(|_, topic| {
            let is_old = topic.at_ms <= limit && spare > 0;
            spare -= usize::from(is_old);
            !is_old
        });
        self.summary.forgotten += (before - self.topics.len()) as u64;
    }

    /// Returns one JSON row per topic, and the totals under the empty key.
    fn rows(&mut self) -> BTreeMap<String, Box<RawValue>> {
        let topics = self.topics.iter_mut().map(|(name, topic)| {
            let row = topic.row.take().unwrap_or_else(|| json(&topic.shown(name)));
            topic.row = Some(row.clone());
            (name.to_string(), row)
        });
        let summary = (String::new(), json(&self.summary));
        topics.chain([summary]).collect()
    }
}

fn json(document: &impl Serialize) -> Box<RawValue> {
    to_raw_value(document).expect("all map keys are strings")
}

impl Topic {
    fn shown(&self, name: &Name) -> TopicInUse {
        TopicInUse {
            topic: name.to_string(),
            messages: self.messages,
            at_ms: self.at_ms,
            publisher: self.last.publisher.to_string(),
            retained: self.last.is_retained,
            bytes: self.last.bytes,
            payload: self.last.payload(),
            headers: self.last.headers.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api;

    fn last(content: &[u8]) -> LastMessage {
        LastMessage {
            prefix: content[..content.len().min(PREFIX_BYTES_MAX)].to_vec(),
            bytes: content.len(),
            content_type: api::JSON.into(),
            headers: BTreeMap::new(),
            publisher: NodeId::from_bytes([7; 32]),
            is_retained: false,
        }
    }

    #[test]
    fn topics_are_counted_and_idle_ones_evicted() {
        let mut seen = TopicStats::default();
        for at in 0..TOPICS_MAX as u64 {
            seen.take(&format!("topic.t{at}").parse().unwrap(), at, last(b"1"));
        }
        let first: Name = "topic.t0".parse().unwrap();
        seen.take(&first, TOPICS_MAX as u64, last(b"2"));
        seen.take(&"topic.new".parse().unwrap(), TOPICS_MAX as u64, last(b"3"));
        let rows = seen.rows();
        let summary: TopicsSeen = serde_json::from_str(rows[""].get()).unwrap();
        assert_eq!((summary.messages, summary.forgotten), (TOPICS_MAX as u64 + 2, TOPICS_MAX as u64 / 4));
        assert!(!rows.contains_key("topic.t1"), "the least recently active topic is evicted");
        seen.take(&first, TOPICS_MAX as u64, last(b"4"));
        let row: TopicInUse = serde_json::from_str(seen.rows()["topic.t0"].get()).unwrap();
        assert_eq!((row.messages, row.payload.payload), (3, 4.into()), "a recently active topic is kept");
    }

    #[test]
    fn long_payload_is_truncated() {
        let text = "é".repeat(PREFIX_BYTES_MAX);
        let shown = last(format!("x{text}").as_bytes()).payload();
        assert_eq!(shown.encoding, Encoding::Text);
        let shown = shown.payload.as_str().unwrap().to_owned();
        assert!(shown.len() >= PREFIX_BYTES_MAX - 1 && !shown.contains('\u{fffd}'), "{shown}");
        assert_eq!(last(&[0xff; 5000]).payload().encoding, Encoding::Base64);
    }
}
