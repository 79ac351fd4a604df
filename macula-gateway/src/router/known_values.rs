//! Tracks which retained value of each topic this gateway's subscribers have received.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use macula::pubsub::RetainedLookup;
use macula::{Message, Name};
use macula_http::retained::is_clearing;
use macula_proto::UnixMillis;
use tokio::time::Instant;

use super::refresh::Outage;
use crate::session::Quality;

/// Maximum number of topics. Beyond it, all are forgotten.
const TOPICS_MAX: usize = 200_000;

/// Maximum size of a payload that is compared by its hash.
const HASHED_BYTES_MAX: usize = 64 * 1024;

/// Time for which a live message is trusted over the store, whose local replica may still lack it.
const SETTLE_TIME: Duration = Duration::from_secs(10);

/// The subscribers' retained values, by hashed topic.
#[derive(Default)]
pub(super) struct KnownValues {
    hasher: RandomState,
    live: HashMap<u64, (KnownValue, Instant)>,
    /// The latest retained message from the durable subscription, unless a live one has followed it.
    durable: HashMap<u64, (Version, Instant)>,
}

#[derive(Clone, Copy)]
enum KnownValue {
    /// A new subscription has looked up the value that was published at this time.
    LookedUp(Option<UnixMillis>),
    /// All subscribers were sent this message.
    Routed(Version),
    Cleared,
}

/// A message's position among its publisher's messages on one topic.
#[derive(Clone, Copy)]
struct Version {
    /// Hash of the publisher's id.
    publisher: u64,
    epoch: u64,
    sequence: u64,
    /// Hash of the payload, unless it is large. Several gateways may publish a will or a QoS 2 message, and each stores
    /// its own copy.
    payload: Option<u64>,
}

/// The subscribers that lack a value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Lacking {
    /// Those that rely on live messages.
    pub(super) live: bool,
    /// Those that are served by the durable subscription.
    pub(super) durable: bool,
}

impl KnownValues {
    /// Records a live message with the retain flag.
    pub(super) fn routed(&mut self, message: &Message) {
        let known = if is_clearing(message) {
            KnownValue::Cleared
        } else {
            KnownValue::Routed(self.version(message))
        };
        self.set(&message.topic, known);
    }

    /// Records that all subscribers were sent a clearing message.
    pub(super) fn cleared(&mut self, topic: &Name) {
        self.set(topic, KnownValue::Cleared);
    }

    /// Records a message with the retain flag from the durable subscription.
    pub(super) fn routed_durably(&mut self, message: &Message) {
        let key = self.hasher.hash_one(&message.topic);
        let version = self.version(message);
        insert(&mut self.durable, key, version);
    }

    /// Records the values that a new subscription receives. Earlier subscribers may still have older ones.
    pub(super) fn looked_up(&mut self, found: &RetainedLookup) {
        for value in &found.values {
            self.add_looked_up(value);
        }
        for value in &found.deferred {
            self.add_looked_up(&value.without_payload());
        }
    }

    /// Returns the subscribers that lack the stored `value` after `outage`. It was published at `quality`.
    pub(super) fn lacking(&self, value: &Message, quality: Quality, outage: &Outage) -> Lacking {
        let key = self.hasher.hash_one(&value.topic);
        let version = self.version(value);
        let is_during = outage.includes(value);
        let live = match self.live.get(&key) {
            None => is_during && !outage.is_at_startup,
            // A lookup after the outage may have found a value that the earlier subscribers have missed.
            Some((KnownValue::LookedUp(published_at), at)) => {
                *published_at < value.published_at
                    || is_during && !outage.is_at_startup && outage.had_ended(*at)
            }
            Some((_, at)) if at.elapsed() < SETTLE_TIME => return Lacking::default(),
            Some((KnownValue::Routed(routed), _)) => is_during && !routed.covers(version),
            Some((KnownValue::Cleared, _)) => is_during,
        };
        // A QoS 1 or 2 value arrives with its publisher's backlog, but an older message from a backlog may follow it.
        let is_queued = quality > Quality::AtMostOnce;
        let durable = match self.durable.get(&key).filter(|(_, at)| outage.had_ended(*at)) {
            None => live && !is_queued,
            Some((last, _)) if is_queued => {
                is_during && last.publisher != version.publisher && !last.covers(version)
            }
            Some((last, _)) => is_during && !last.covers(version),
        };
        Lacking { live, durable }
    }

    /// Returns whether subscribers have a value of `topic` that the store should also have by now.
    pub(super) fn has_value(&self, topic: &Name) -> bool {
        match self.live.get(&self.hasher.hash_one(topic)) {
            Some((KnownValue::LookedUp(_), _)) => true,
            Some((KnownValue::Routed(_), at)) => at.elapsed() >= SETTLE_TIME,
            Some((KnownValue::Cleared, _)) | None => false,
        }
    }

    fn add_looked_up(&mut self, value: &Message) {
        let key = self.hasher.hash_one(&value.topic);
        if matches!(self.live.get(&key), None | Some((KnownValue::Cleared, _))) {
            insert(&mut self.live, key, KnownValue::LookedUp(value.published_at));
        }
    }

    fn set(&mut self, topic: &Name, known: KnownValue) {
        let key = self.hasher.hash_one(topic);
        self.durable.remove(&key);
        insert(&mut self.live, key, known);
    }

    fn version(&self, message: &Message) -> Version {
        let publisher = self.hasher.hash_one(message.publisher);
        let payload =
            (message.payload.len() <= HASHED_BYTES_MAX).then(|| self.hasher.hash_one(&message.payload));
        Version { publisher, epoch: message.epoch, sequence: message.sequence, payload }
    }
}

impl Version {
    /// Returns whether this is the message of `value`, one with the same payload, or a later one from its publisher.
    fn covers(self, value: Self) -> bool {
        let is_same_run = self.publisher == value.publisher && self.epoch == value.epoch;
        (is_same_run && self.sequence >= value.sequence)
            || (self.payload.is_some() && self.payload == value.payload)
    }
}

fn insert<V>(map: &mut HashMap<u64, (V, Instant)>, key: u64, value: V) {
    if map.len() >= TOPICS_MAX && !map.contains_key(&key) {
        map.clear();
    }
    map.insert(key, (value, Instant::now()));
}
