//! The live view of active topics.
//!
//! Topics exist only through their messages, so the mesh has no list of them. The view subscribes to a
//! pattern while it is open and counts what arrives. It also looks up the retained values, so that idle
//! topics appear. It repeats the lookup, because a value can expire or be cleared without a message.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use macula::pubsub::{SubscribeOptions, spelling};
use macula::{Error, Node, Realm, Subscription};
use macula_http::retained::is_clearing;
use macula_proto::erase::boxed;
use macula_proto::sort::CollectTree as _;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use tokio::sync::OnceCell;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::api::{MessagePreview, TopicInUse, TopicsSeen};
use crate::previews::{preview, preview_deferred};

/// Maximum number of tracked topics. At the limit, the least recently active quarter is evicted.
const TOPICS_MAX: usize = 20_000;

/// Maximum number of payload bytes stored from a topic's last message.
const PREFIX_BYTES_MAX: usize = 1_024;

/// Minimum interval between periodic lookups of all retained values.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(15);

/// Average data rate of those lookups, which lengthens the interval if the values are large.
const LOOKUP_BYTES_PER_SECOND: u64 = 20_000;

/// Maximum number of topics that are looked up individually in one poll.
const SINGLE_LOOKUPS_MAX: usize = 16;

/// Tracks the topics that match one pattern.
pub(super) struct TopicsInUse {
    /// `None` for the node's first realm.
    realm: Option<Realm>,
    pattern: String,
    /// Number of requests that have cleared retained values on this node.
    clears: Arc<AtomicU64>,
    /// Time of the next periodic lookup, and the value of `clears` before the previous one.
    schedule: Mutex<(Instant, u64)>,
    stats: Arc<Mutex<TopicStats>>,
    /// Started by the first call to [`Self::rows`]. Ends the subscription when dropped.
    task: OnceCell<AbortOnDropHandle<()>>,
}

impl TopicsInUse {
    pub(super) fn new(realm: Option<Realm>, pattern: &str, clears: Arc<AtomicU64>) -> Self {
        let pattern = spelling::canonical(pattern).into_owned();
        let schedule = Mutex::new((Instant::now(), 0));
        Self { realm, pattern, clears, schedule, stats: Arc::default(), task: OnceCell::new() }
    }

    /// Returns the current rows, as in [`TopicStats::rows`]. The first call subscribes.
    pub(super) async fn rows(&self, node: &Node) -> Result<BTreeMap<String, Box<RawValue>>, Error> {
        let realm = self.realm.clone().unwrap_or_else(|| node.realm());
        self.task.get_or_try_init(|| self.subscribe(node, realm.clone())).await?;
        let emptied = mem::take(&mut self.stats.lock().emptied);
        let clears = self.clears.load(Relaxed);
        let (due, clears_before) = *self.schedule.lock();
        if due <= Instant::now() || clears != clears_before || emptied.len() > SINGLE_LOOKUPS_MAX {
            let bytes = self.look_up(node, &realm, None).await?;
            let interval = LOOKUP_INTERVAL.max(Duration::from_secs(bytes / LOOKUP_BYTES_PER_SECOND));
            *self.schedule.lock() = (Instant::now() + interval, clears);
        } else {
            for topic in &emptied {
                self.look_up(node, &realm, Some(topic.as_str())).await?;
            }
        }
        Ok(self.stats.lock().rows())
    }

    async fn subscribe(&self, node: &Node, realm: Realm) -> Result<AbortOnDropHandle<()>, Error> {
        let subscription = node.subscribe_in(realm, &self.pattern, SubscribeOptions::default()).await?;
        subscription.make_observer();
        node.operator().hide_from_traces(&subscription);
        Ok(AbortOnDropHandle::new(tokio::spawn(boxed(watch(subscription, self.stats.clone())))))
    }

    /// Updates the retained value of one topic or of all. Returns the size of the values loaded.
    async fn look_up(&self, node: &Node, realm: &Realm, topic: Option<&str>) -> Result<u64, Error> {
        let started_at = self.stats.lock().summary.messages;
        let lookup = node.operator().list_retained(realm.clone(), topic.unwrap_or(&self.pattern));
        let found = lookup.await?;
        let bytes = found.values.iter().map(|value| value.payload.len() as u64).sum();
        let mut values: Vec<_> = found.values.iter().map(|value| preview(value, PREFIX_BYTES_MAX)).collect();
        values.extend(found.deferred.iter().map(|value| preview_deferred(value, PREFIX_BYTES_MAX)));
        let mut stats = self.stats.lock();
        let omitted = stats.set_retained(topic, values, started_at);
        if topic.is_none() {
            stats.summary.retained_failed = found.failed;
            stats.summary.retained_omitted = omitted;
        }
        Ok(bytes)
    }
}

async fn watch(mut subscription: Subscription, stats: Arc<Mutex<TopicStats>>) {
    while let Some(message) = subscription.recv().await {
        let last = preview(&message, PREFIX_BYTES_MAX);
        let mut stats = stats.lock();
        stats.summary.lost = subscription.lagged();
        if is_clearing(&message) {
            stats.clear(last.topic);
        } else {
            stats.take(last);
        }
    }
}

/// Statistics since the view was opened.
#[derive(Default)]
struct TopicStats {
    topics: HashMap<String, Topic>,
    /// Topics with a retained value that have received an empty message, which may have cleared it.
    emptied: BTreeSet<String>,
    summary: TopicsSeen,
}

struct Topic {
    messages: u64,
    last: MessagePreview,
    retained: Option<Retained>,
    /// Cached JSON row, cleared by the next change.
    row: Option<Box<RawValue>>,
}

/// The view's record of a topic's retained value.
#[derive(Clone, Copy)]
struct Retained {
    at_ms: Option<u64>,
    /// The view's message count when the value arrived, or 0 if it was looked up.
    arrival: u64,
}

impl TopicStats {
    /// Records a live message.
    fn take(&mut self, last: MessagePreview) {
        self.summary.messages += 1;
        let before = self.topics.remove(&last.topic);
        if before.is_none() && self.topics.len() >= TOPICS_MAX {
            self.evict();
        }
        let retained = match last.retained {
            true => Some(Retained { at_ms: last.at_ms, arrival: self.summary.messages }),
            false => before.as_ref().and_then(|topic| topic.retained),
        };
        if retained.is_some() && last.bytes == 0 && self.emptied.len() <= SINGLE_LOOKUPS_MAX {
            self.emptied.insert(last.topic.clone());
        }
        let messages = before.map_or(0, |topic| topic.messages) + 1;
        self.topics.insert(last.topic.clone(), Topic { messages, last, retained, row: None });
    }

    /// Removes a topic whose value was cleared. It is looked up again, since a running lookup may restore it.
    fn clear(&mut self, topic: String) {
        self.summary.messages += 1;
        self.topics.remove(&topic);
        if self.emptied.len() <= SINGLE_LOOKUPS_MAX {
            self.emptied.insert(topic);
        }
    }

    /// Applies a lookup of `only` or of all topics, and returns the number of values that did not fit.
    ///
    /// The lookup began at the message count `started_at`, so values that arrived later are newer.
    fn set_retained(&mut self, only: Option<&str>, values: Vec<MessagePreview>, started_at: u64) -> usize {
        let mut found: BTreeMap<_, _> =
            values.into_iter().map(|value| (value.topic.clone(), value)).collect_tree();
        self.topics.retain(|name, topic| {
            let value = found.remove(name);
            let is_newer = topic.retained.is_some_and(|retained| retained.arrival > started_at);
            if is_newer || only.is_some_and(|only| only != name.as_str()) {
                return true;
            }
            topic.retained = value.as_ref().map(|value| Retained { at_ms: value.at_ms, arrival: 0 });
            topic.row = None;
            if let Some(value) = value.filter(|_| topic.messages == 0) {
                topic.last = value;
            }
            topic.messages > 0 || topic.retained.is_some()
        });
        let room = TOPICS_MAX.saturating_sub(self.topics.len());
        let omitted = found.len().saturating_sub(room);
        for (name, last) in found.into_iter().take(room) {
            let retained = Some(Retained { at_ms: last.at_ms, arrival: 0 });
            self.topics.insert(name, Topic { messages: 0, last, retained, row: None });
        }
        omitted
    }

    /// Evicts the least recently active quarter of the topics.
    fn evict(&mut self) {
        let mut times: Vec<_> = self.topics.values().map(|topic| topic.last.at_ms).collect();
        let (_, limit, _) = times.select_nth_unstable(TOPICS_MAX / 4);
        let limit = *limit;
        let before = self.topics.len();
        let mut spare = TOPICS_MAX / 4;
        self.topics.retain(|_, topic| {
            let is_old = topic.last.at_ms <= limit && spare > 0;
            spare -= usize::from(is_old);
            !is_old
        });
        self.summary.forgotten += (before - self.topics.len()) as u64;
    }

    /// Returns one JSON row per topic, and the totals under the empty key.
    fn rows(&mut self) -> BTreeMap<String, Box<RawValue>> {
        let topics = self.topics.iter_mut().map(|(name, topic)| {
            let row = topic.row.take().unwrap_or_else(|| json(&topic.shown()));
            topic.row = Some(row.clone());
            (name.clone(), row)
        });
        let summary = (String::new(), json(&self.summary));
        topics.chain([summary]).collect_tree()
    }
}

fn json(document: &impl Serialize) -> Box<RawValue> {
    to_raw_value(document).expect("all map keys are strings")
}

impl Topic {
    fn shown(&self) -> TopicInUse {
        let last = self.last.clone();
        TopicInUse {
            levels: last.topic.split('.').map(|segment| spelling::level(segment).into_owned()).collect(),
            topic: last.topic,
            name: last.name,
            messages: self.messages,
            at_ms: last.at_ms.unwrap_or(0),
            publisher: last.publisher,
            retained: !last.live,
            retained_ms: self.retained.map(|retained| retained.at_ms.unwrap_or(0)),
            bytes: last.bytes,
            truncated: last.truncated,
            payload: last.payload,
            headers: last.headers,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{self, Payload};

    fn live(topic: &str, at_ms: u64, content: &[u8]) -> MessagePreview {
        MessagePreview {
            topic: topic.into(),
            name: topic.into(),
            publisher: String::new(),
            sequence: 1,
            at_ms: Some(at_ms),
            retained: false,
            live: true,
            bytes: content.len(),
            truncated: false,
            payload: Payload::show(content, api::JSON),
            headers: BTreeMap::new(),
        }
    }

    fn stored(topic: &str, at_ms: u64) -> MessagePreview {
        MessagePreview { retained: true, live: false, ..live(topic, at_ms, b"1") }
    }

    fn row(stats: &mut TopicStats, topic: &str) -> Option<TopicInUse> {
        stats.rows().get(topic).map(|row| serde_json::from_str(row.get()).unwrap())
    }

    #[test]
    fn topics_are_counted_and_idle_ones_evicted() {
        let mut seen = TopicStats::default();
        let limit = TOPICS_MAX as u64;
        for at in 0..limit {
            seen.take(live(&format!("topic.t{at}"), at, b"1"));
        }
        seen.take(live("topic.t0", limit, b"2"));
        seen.take(live("topic.new", limit, b"3"));
        let rows = seen.rows();
        let summary: TopicsSeen = serde_json::from_str(rows[""].get()).unwrap();
        assert_eq!((summary.messages, summary.forgotten), (limit + 2, limit / 4));
        assert!(!rows.contains_key("topic.t1"), "the least recently active topic is evicted");
        seen.take(live("topic.t0", limit, b"4"));
        let row = row(&mut seen, "topic.t0").unwrap();
        assert_eq!((row.messages, row.payload.payload), (3, 4.into()), "a recently active topic is kept");
    }

    #[test]
    fn retained_mark_outlives_other_messages_until_a_lookup_misses_the_value() {
        let mut seen = TopicStats::default();
        seen.set_retained(None, vec![stored("busy", 5), stored("idle", 6)], 0);
        seen.take(live("busy", 90, b""));
        let busy = row(&mut seen, "busy").unwrap();
        assert_eq!((busy.at_ms, busy.retained_ms), (90, Some(5)));
        assert!(seen.emptied.contains("busy"));

        seen.set_retained(Some("busy"), Vec::new(), 1);
        assert_eq!(row(&mut seen, "busy").unwrap().retained_ms, None);
        assert_eq!(row(&mut seen, "idle").unwrap().retained_ms, Some(6));
        seen.set_retained(None, Vec::new(), 1);
        assert!(row(&mut seen, "idle").is_none());
    }

    #[test]
    fn a_value_that_arrives_during_a_lookup_stays_retained() {
        let mut seen = TopicStats::default();
        seen.take(MessagePreview { retained: true, ..live("new", 7, b"1") });
        seen.set_retained(None, Vec::new(), 0);
        assert_eq!(row(&mut seen, "new").unwrap().retained_ms, Some(7));
    }
}
