//! The topics in use: what is published under a pattern, counted while somebody looks.
//!
//! Macula keeps no list of topics, as nothing but its messages makes one. So a subscription of this node's own sees what is published, and
//! ends when nobody looks any more. Retained values come first, so that quiet topics are there as well.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use macula::{Error, Message, Name, Node, NodeId, Realm, SubscribeOptions, Subscription};
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use tokio::sync::OnceCell;
use tokio_util::task::AbortOnDropHandle;

use crate::api::{Encoding, Payload, TopicInUse, TopicsSeen};
use crate::request::now_ms;

/// Maximum number of topics that are remembered. When there are more, a quarter is forgotten: those that have been silent for longest.
const TOPICS_MAX: usize = 10_000;

/// What is kept of a topic's last message, in bytes: the beginning of its content.
const BEGINNING_BYTES_MAX: usize = 1_024;

/// Maximum size of the headers that are kept of it, names and values together.
const HEADER_BYTES_MAX: usize = 1_024;

/// The topics under one pattern.
pub(super) struct TopicsInUse {
    /// The node's first one if absent.
    realm: Option<Realm>,
    pattern: String,
    /// Since the first look.
    watching: OnceCell<Watching>,
}

struct Watching {
    seen: Arc<Mutex<Seen>>,
    /// Ends the subscription.
    _task: AbortOnDropHandle<()>,
}

impl TopicsInUse {
    pub(super) fn new(realm: Option<Realm>, pattern: String) -> Self {
        Self { realm, pattern, watching: OnceCell::new() }
    }

    /// What was seen until now, as [`Seen::rows`]. The first look subscribes.
    pub(super) async fn rows(&self, node: &Node) -> Result<BTreeMap<String, Box<RawValue>>, Error> {
        let watching = self.watching.get_or_try_init(|| self.subscribe(node)).await?;
        Ok(watching.seen.lock().rows())
    }

    async fn subscribe(&self, node: &Node) -> Result<Watching, Error> {
        let realm = self.realm.clone().unwrap_or_else(|| node.realm());
        let options = SubscribeOptions::default();
        let subscription = node.subscribe_with_retained(realm, &self.pattern, options).await?;
        node.overlook(&subscription);
        let seen = Arc::new(Mutex::new(Seen::default()));
        let task = AbortOnDropHandle::new(tokio::spawn(watch(subscription, seen.clone())));
        Ok(Watching { seen, _task: task })
    }
}

async fn watch(mut subscription: Subscription, seen: Arc<Mutex<Seen>>) {
    while let Some(message) = subscription.recv().await {
        let last = Last::from(&message);
        let mut seen = seen.lock();
        seen.summary.lost = subscription.lagged();
        seen.take(&message.topic, now_ms(), last);
    }
}

/// What was published since somebody began to look.
#[derive(Default)]
struct Seen {
    topics: HashMap<Name, Topic>,
    summary: TopicsSeen,
}

struct Topic {
    messages: u64,
    at_ms: u64,
    last: Last,
    /// Its row, once it was read, until the next message.
    row: Option<Box<RawValue>>,
}

/// The last message of a topic, copied: a slice of it would keep the whole packet that it came in.
struct Last {
    beginning: Vec<u8>,
    bytes: usize,
    content_type: Arc<str>,
    headers: BTreeMap<String, String>,
    publisher: NodeId,
    is_retained: bool,
}

impl From<&Message> for Last {
    fn from(message: &Message) -> Self {
        let mut room = HEADER_BYTES_MAX;
        let header = |(name, value): (&str, &Bytes)| {
            room = room.checked_sub(name.len() + value.len())?;
            Some((name.to_owned(), String::from_utf8_lossy(value).into_owned()))
        };
        Self {
            beginning: message.payload[..message.payload.len().min(BEGINNING_BYTES_MAX)].to_vec(),
            bytes: message.payload.len(),
            content_type: message.content_type.clone(),
            headers: message.headers.iter().map_while(header).collect(),
            publisher: message.publisher,
            is_retained: message.is_retained,
        }
    }
}

impl Last {
    fn payload(&self) -> Payload {
        if self.bytes == self.beginning.len() {
            return Payload::show(&self.beginning, &self.content_type);
        }
        match std::str::from_utf8(&self.beginning) {
            Ok(text) => text_payload(text),
            // The cut went through a character.
            Err(error) if error.error_len().is_none() => {
                text_payload(&String::from_utf8_lossy(&self.beginning[..error.valid_up_to()]))
            }
            Err(_) => Payload::exact(&self.beginning),
        }
    }
}

fn text_payload(text: &str) -> Payload {
    Payload { encoding: Encoding::Text, payload: text.into(), text: None }
}

impl Seen {
    fn take(&mut self, name: &Name, now_ms: u64, last: Last) {
        // A retained value is no message of today.
        let messages = u64::from(!last.is_retained);
        self.summary.messages += messages;
        if let Some(topic) = self.topics.get_mut(name) {
            *topic = Topic { messages: topic.messages + messages, at_ms: now_ms, last, row: None };
            return;
        }
        if self.topics.len() >= TOPICS_MAX {
            self.forget();
        }
        self.topics.insert(name.clone(), Topic { messages, at_ms: now_ms, last, row: None });
    }

    /// Forgets the quarter that has been silent for longest.
    fn forget(&mut self) {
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

    /// All topics as JSON, by name, and with the empty name the counts of all that came.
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
    to_raw_value(document).expect("our documents have string keys only")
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

    fn last(content: &[u8]) -> Last {
        Last {
            beginning: content[..content.len().min(BEGINNING_BYTES_MAX)].to_vec(),
            bytes: content.len(),
            content_type: api::JSON.into(),
            headers: BTreeMap::new(),
            publisher: NodeId::from_bytes([7; 32]),
            is_retained: false,
        }
    }

    #[test]
    fn topics_are_counted_and_the_silent_ones_forgotten() {
        let mut seen = Seen::default();
        for at in 0..TOPICS_MAX as u64 {
            seen.take(&format!("topic.t{at}").parse().unwrap(), at, last(b"1"));
        }
        let first: Name = "topic.t0".parse().unwrap();
        seen.take(&first, TOPICS_MAX as u64, last(b"2"));
        seen.take(&"topic.new".parse().unwrap(), TOPICS_MAX as u64, last(b"3"));
        let rows = seen.rows();
        let summary: TopicsSeen = serde_json::from_str(rows[""].get()).unwrap();
        assert_eq!((summary.messages, summary.forgotten), (TOPICS_MAX as u64 + 2, TOPICS_MAX as u64 / 4));
        assert!(!rows.contains_key("topic.t1"), "it was silent for longest");
        seen.take(&first, TOPICS_MAX as u64, last(b"4"));
        let row: TopicInUse = serde_json::from_str(seen.rows()["topic.t0"].get()).unwrap();
        assert_eq!((row.messages, row.payload.payload), (3, 4.into()), "it spoke lately");
    }

    #[test]
    fn of_a_long_message_its_beginning_is_kept() {
        let text = "é".repeat(BEGINNING_BYTES_MAX);
        let shown = last(format!("x{text}").as_bytes()).payload();
        assert_eq!(shown.encoding, Encoding::Text);
        let shown = shown.payload.as_str().unwrap().to_owned();
        assert!(shown.len() >= BEGINNING_BYTES_MAX - 1 && !shown.contains('\u{fffd}'), "{shown}");
        assert_eq!(last(&[0xff; 5000]).payload().encoding, Encoding::Base64);
    }
}
