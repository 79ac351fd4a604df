//! Decides which subscribers lack a topic's stored value.
//!
//! A subscriber has the result of its own lookup, or the last retained message that was routed after it. Only this
//! gateway's monotonic clock orders these events.

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::ops::Range;
use std::time::Duration;

use macula::pubsub::clearing::is_clearing;
use macula::pubsub::{RetainedEntry, RetainedLookup};
use macula::{Message, Name, NodeId};
use macula_gateway_clients::message::qos_header;
use macula_mqtt::QoS;
use macula_proto::UnixMillis;
use tokio::time::Instant;

/// Maximum number of topics. Further ones are not tracked until the next [reset](KnownValues::reset_if_full).
const TOPICS_MAX: usize = 200_000;

/// Maximum number of publishers. If there are more, every node counts as one.
const PUBLISHERS_MAX: usize = 16_384;

/// Maximum number of incomplete lookups that are recorded.
const INCOMPLETE_LOOKUPS_MAX: usize = 16_384;

/// Maximum number of lookups whose beginnings are recorded.
const SLOW_LOOKUPS_MAX: usize = 1_024;

/// Minimum interval between resets, each of which costs a lookup for every pattern.
const RESET_INTERVAL: Duration = Duration::from_secs(3_600);

/// Maximum size of a payload that is compared by its hash.
const HASHED_BYTES_MAX: usize = 64 * 1024;

/// Time for which a routed message is trusted over the store, since a replica may still lack it.
const SETTLE_TIME: Duration = Duration::from_secs(10);

/// Maximum time for which a backlog postpones a refresh. In a busy mesh, durable messages never stop arriving.
const BACKLOG_WAIT_MAX: Duration = Duration::from_secs(30);

/// Period after a live message in which a different stored value means that the store is lagging.
///
/// The lower bound excludes messages that arrive while the store is being read.
pub(crate) const STORE_LAG: Range<Duration> = Duration::from_secs(2)..Duration::from_secs(60);

/// The retained messages that this gateway has routed, and the versions that it has read from the store.
pub(crate) struct KnownValues {
    /// Whether the node has met another one. Until then, payloads are not hashed.
    has_peers: bool,
    hasher: RandomState,
    /// Keyed by the hash of the topic.
    topics: HashMap<u64, TopicState>,
    /// The publishers of those messages and versions.
    publishers: HashSet<NodeId>,
    /// The times of the first lookups that were incomplete, in order. Later ones find the values that a site holds.
    incomplete_lookups: Vec<Instant>,
    /// The latest lookups that have overlapped other events, in the order of their ends.
    slow_lookups: VecDeque<Range<Instant>>,
    last_event: Instant,
    last_reset: Instant,
    backlog_began_at: Instant,
    /// Whether no backlog has begun since a node last returned.
    expects_backlog: bool,
    backlog_settles_at: Instant,
}

#[derive(Default)]
struct TopicState {
    stored: Option<StoredVersion>,
    /// Whether `stored` has replaced another value, which earlier lookups may have returned.
    has_replaced: bool,
    /// The last message for the subscribers that rely on live messages.
    live: Option<Delivered>,
    /// The last message for the subscribers that the durable subscription serves.
    durable: Option<Delivered>,
    /// Payload hash of the last `durable` message that was replaced by another publisher's, or by a correction.
    overwritten: Option<u64>,
}

/// The newest version that any lookup has returned.
#[derive(Clone, Copy)]
struct StoredVersion {
    timestamp: Option<UnixMillis>,
    is_cleared: bool,
    /// Hash of the payload.
    payload: Option<u64>,
    /// Subscribers whose lookups ended before this time did not get the version from them.
    seen_at: Instant,
}

#[derive(Clone, Copy)]
struct Delivered {
    /// `None` for a clearing message.
    value: Option<Fingerprint>,
    /// Hash of the publisher's id, or `None` for a tombstone from the store.
    publisher: Option<u64>,
    path: DeliveryPath,
    at: Instant,
}

/// The way in which a message has reached its subscribers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DeliveryPath {
    /// Live, or from the store.
    Direct,
    /// From the durable subscription, in which a message is numbered differently from its stored value.
    Backlog,
    /// From the store, in place of a message from the durable subscription.
    Correction,
}

#[derive(Clone, Copy)]
struct Fingerprint {
    epoch: u64,
    sequence: u64,
    /// Hash of the payload. Several gateways may publish a will or a QoS 2 message, and each stores its own copy.
    payload: Option<u64>,
    /// The time of publication, or zero if that is unknown.
    time: UnixMillis,
}

/// The subscribers to which a message is routed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Subscribers {
    All,
    Live,
    Durable,
}

impl KnownValues {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self {
            has_peers: false,
            hasher: RandomState::new(),
            topics: HashMap::new(),
            publishers: HashSet::new(),
            incomplete_lookups: Vec::new(),
            slow_lookups: VecDeque::new(),
            last_event: now,
            last_reset: now,
            backlog_began_at: now,
            expects_backlog: true,
            backlog_settles_at: now,
        }
    }

    /// Returns a time that is later than all recorded events, even if the clock has not advanced.
    pub(crate) fn now(&mut self) -> Instant {
        self.last_event = Instant::now().max(self.last_event + Duration::from_nanos(1));
        self.last_event
    }

    /// Forgets all topics if there is no room for more, and returns whether it has. Earlier lookups are then void.
    pub(crate) fn reset_if_full(&mut self) -> bool {
        let is_due = self.topics.len() >= TOPICS_MAX && self.last_reset.elapsed() >= RESET_INTERVAL;
        if is_due {
            tracing::warn!(max = TOPICS_MAX, "too many retained topics to refresh them all after an outage");
            self.topics.clear();
            self.last_reset = self.now();
        }
        is_due
    }

    /// Records that a node has joined or returned, and may deliver a backlog.
    pub(crate) fn peer_returned(&mut self) {
        self.has_peers = true;
        self.expects_backlog = true;
        self.backlog_began_at = Instant::now();
    }

    /// Returns whether `node` has published a retained value that a subscriber wanted.
    pub(crate) fn is_publisher(&self, node: &NodeId) -> bool {
        self.publishers.len() >= PUBLISHERS_MAX || self.publishers.contains(node)
    }

    fn add_publisher(&mut self, node: NodeId) {
        if self.publishers.len() < PUBLISHERS_MAX {
            self.publishers.insert(node);
        }
    }

    /// Records that a message has arrived from another node's backlog, so that more may follow.
    pub(super) fn backlog_arrived(&mut self) {
        let now = Instant::now();
        self.has_peers = true;
        // Stored copies also overtake live ones now and then, which must not postpone every refresh.
        if !self.is_receiving_backlog() && std::mem::take(&mut self.expects_backlog) {
            self.backlog_began_at = now;
        }
        self.backlog_settles_at = now + SETTLE_TIME;
    }

    pub(super) fn is_receiving_backlog(&self) -> bool {
        Instant::now() < self.backlog_settles_at
    }

    /// Records that `subscribers` were sent a retained message, or a clearing message if it is `None`.
    pub(super) fn delivered(&mut self, topic: &Name, message: Option<&Message>, subscribers: Subscribers) {
        if let Some(message) = message {
            self.add_publisher(message.publisher);
        }
        let value = message.filter(|message| !is_clearing(message)).map(|message| Fingerprint {
            epoch: message.epoch,
            sequence: message.sequence,
            payload: self.payload_hash(message),
            time: message.time.map_or(UnixMillis(0), |time| time.at),
        });
        let publisher = message.map(|message| self.hasher.hash_one(message.publisher));
        let at = self.now();
        let Some(state) = self.track(topic) else { return };
        let follows_backlog = state.durable.is_some_and(|last| last.path != DeliveryPath::Direct);
        let path = match subscribers {
            Subscribers::Durable if message.is_some_and(|it| !it.is_retained) => DeliveryPath::Backlog,
            Subscribers::Durable if follows_backlog => DeliveryPath::Correction,
            _ => DeliveryPath::Direct,
        };
        let delivered = Some(Delivered { value, publisher, path, at });
        if subscribers != Subscribers::Durable {
            state.live = delivered;
        }
        if subscribers != Subscribers::Live {
            if let Some(last) = state.durable
                && (last.publisher != publisher || path == DeliveryPath::Correction)
            {
                state.overwritten = last.value.and_then(|it| it.payload);
            }
            state.durable = delivered;
        }
    }

    /// Returns whether a backlog has just brought a later message than a stored `value`, which the store is about to get too.
    pub(super) fn is_overtaken(&self, value: &Message) -> bool {
        let last = self.state(&value.topic).and_then(|state| state.durable);
        let last = last.filter(|last| last.path == DeliveryPath::Backlog && last.at.elapsed() < SETTLE_TIME);
        last.and_then(|last| last.value).is_some_and(|last| {
            value.published_at < Some(last.time) && last.payload != self.payload_hash(value)
        })
    }

    /// Records the values that a new subscription receives, and returns the time of its lookup.
    pub(super) fn looked_up(&mut self, found: &RetainedLookup, began_at: Instant) -> Instant {
        let is_slow = self.last_event > began_at;
        let now = self.now();
        if is_slow {
            if self.slow_lookups.len() >= SLOW_LOOKUPS_MAX {
                self.slow_lookups.pop_front();
            }
            self.slow_lookups.push_back(began_at..now);
        }
        if found.failed > 0 && self.incomplete_lookups.len() < INCOMPLETE_LOOKUPS_MAX {
            self.incomplete_lookups.push(now);
        }
        for value in &found.values {
            self.observe_value(value, now);
        }
        for value in &found.deferred {
            self.observe_value(&value.without_payload(), now);
        }
        now
    }

    /// Records a stored entry, and returns whether it is the newest known version. Ignores the tombstone of a value
    /// that no subscriber has had.
    pub(super) fn observe(&mut self, topic: &Name, entry: &RetainedEntry) -> bool {
        let seen_at = self.now();
        match entry {
            RetainedEntry::Value(value) => self.observe_value(value, seen_at),
            RetainedEntry::Deferred(value) => self.observe_value(&value.without_payload(), seen_at),
            RetainedEntry::Cleared(timestamp) => {
                let version =
                    StoredVersion { timestamp: Some(*timestamp), is_cleared: true, payload: None, seen_at };
                self.topics.get_mut(&self.hasher.hash_one(topic)).is_some_and(|state| state.observe(version))
            }
        }
    }

    /// Returns whether the newest version of `topic` was first seen after `time`.
    pub(super) fn has_changed_since(&self, topic: &Name, time: Instant) -> bool {
        let stored = self.state(topic).and_then(|state| state.stored);
        stored.is_some_and(|stored| stored.seen_at > time)
    }

    /// Returns whether a subscriber lacks the newest observed version, which is `value` or else a tombstone.
    pub(super) fn is_lacking(
        &self,
        topic: &Name,
        value: Option<&Message>,
        is_durable: bool,
        looked_up_at: Instant,
    ) -> bool {
        let Some(state) = self.state(topic) else { return false };
        let last = if is_durable { state.durable } else { state.live };
        if last.is_some_and(|last| last.at.elapsed() < SETTLE_TIME) || is_durable && self.awaits_backlog() {
            return false;
        }
        let since_lookup = last.filter(|last| last.at > looked_up_at);
        let is_lookup_stale = self.has_changed_since(topic, looked_up_at);
        let Some(value) = value else {
            return since_lookup.map_or(is_lookup_stale, |last| last.value.is_some());
        };

        let publisher = self.hasher.hash_one(value.publisher);
        let last_value = last.and_then(|last| last.value);
        let is_same_publisher = last.is_some_and(|last| last.publisher == Some(publisher));
        let path = last.map_or(DeliveryPath::Direct, |last| last.path);
        let covers_value = |last: Fingerprint| last.epoch == value.epoch && last.sequence >= value.sequence;
        if path != DeliveryPath::Backlog && is_same_publisher && last_value.is_some_and(covers_value) {
            return false;
        }
        let was_routed = last_value
            .and_then(|last| last.payload)
            .is_some_and(|hash| Some(hash) == self.payload_hash(value));
        // A QoS 1 or 2 value arrives with its publisher's backlog, but another publisher's backlog may overwrite it,
        // and so may a lookup or a refresh from a replica that has not been repaired yet.
        let is_overwritten = match path {
            DeliveryPath::Backlog if was_routed => state.has_replaced,
            DeliveryPath::Backlog => !is_same_publisher,
            DeliveryPath::Correction => true,
            DeliveryPath::Direct => false,
        };
        if is_durable && qos_header(&value.headers) > Some(QoS::AtMostOnce) && !is_overwritten {
            return false;
        }
        if since_lookup.is_none() {
            // A message that arrives during a lookup follows its result, or replaces it.
            let is_during_lookup = last.is_some_and(|last| self.lookup(looked_up_at).contains(&last.at));
            return is_lookup_stale && !(was_routed && is_during_lookup);
        }
        !was_routed
    }

    /// Returns whether a stored `value` may have overtaken its message, which the durable subscription has yet to bring.
    pub(super) fn may_precede_backlog(&self, value: &Message) -> bool {
        let Some(state) = self.state(&value.topic) else { return false };
        let Some(last) = state.durable else { return false };
        let routed = [last.value.and_then(|it| it.payload), state.overwritten];
        qos_header(&value.headers) > Some(QoS::AtMostOnce)
            && self.has_changed_since(&value.topic, last.at)
            && self.payload_hash(value).is_none_or(|hash| !routed.contains(&Some(hash)))
    }

    /// Returns whether the last message from the durable subscription was that of a stored `value`.
    pub(super) fn has_routed(&self, value: &Message) -> bool {
        let last = self.state(&value.topic).and_then(|state| state.durable?.value?.payload);
        last.is_some() && last == self.payload_hash(value)
    }

    /// Returns whether an incomplete lookup has missed a value, and no backlog has brought it. None does
    /// if the value is older than the subscription.
    pub(super) fn was_missed(&self, value: &Message, looked_up_at: Instant) -> bool {
        let state = self.state(&value.topic);
        self.incomplete_lookups.binary_search(&looked_up_at).is_ok()
            && self.has_changed_since(&value.topic, looked_up_at)
            && state.is_some_and(|state| state.durable.is_none())
            && state
                .and_then(|state| state.stored)
                .is_some_and(|stored| stored.seen_at.elapsed() >= SETTLE_TIME)
            && !self.awaits_backlog()
    }

    /// Returns whether a lookup began after the live message of `value`, and ended before the store had that value.
    pub(super) fn was_in_transit(&self, value: &Message, is_durable: bool, looked_up_at: Instant) -> bool {
        let Some(state) = self.state(&value.topic) else { return false };
        let Some((routed_at, payload)) = state.live_payload() else { return false };
        routed_at < self.lookup(looked_up_at).start
            && (!is_durable || state.durable.is_none_or(|last| last.at == routed_at))
            && self.has_changed_since(&value.topic, looked_up_at)
            && self.payload_hash(value) == Some(payload)
    }

    /// Returns whether the stored `value` has yet to be replaced by that of a recent live message.
    pub(super) fn is_lagging(&self, value: &Message) -> bool {
        let last = self.state(&value.topic).and_then(TopicState::live_payload);
        last.is_some_and(|(routed_at, payload)| {
            STORE_LAG.contains(&routed_at.elapsed()) && self.payload_hash(value) != Some(payload)
        })
    }

    /// Returns the period of the lookup that has ended at `end`. It is empty unless the lookup has overlapped other events.
    fn lookup(&self, end: Instant) -> Range<Instant> {
        let index = self.slow_lookups.binary_search_by_key(&end, |lookup| lookup.end);
        index.map_or(end..end, |at| self.slow_lookups[at].clone())
    }

    fn awaits_backlog(&self) -> bool {
        self.is_receiving_backlog() && self.backlog_began_at.elapsed() < BACKLOG_WAIT_MAX
    }

    fn observe_value(&mut self, value: &Message, seen_at: Instant) -> bool {
        self.add_publisher(value.publisher);
        let version = StoredVersion {
            timestamp: value.published_at,
            is_cleared: false,
            payload: self.payload_hash(value),
            seen_at,
        };
        self.track(&value.topic).is_some_and(|state| state.observe(version))
    }

    fn payload_hash(&self, message: &Message) -> Option<u64> {
        let is_hashed = self.has_peers && (1..=HASHED_BYTES_MAX).contains(&message.payload.len());
        is_hashed.then(|| self.hasher.hash_one(&message.payload))
    }

    fn state(&self, topic: &Name) -> Option<&TopicState> {
        self.topics.get(&self.hasher.hash_one(topic))
    }

    fn track(&mut self, topic: &Name) -> Option<&mut TopicState> {
        let key = self.hasher.hash_one(topic);
        if self.topics.len() < TOPICS_MAX {
            Some(self.topics.entry(key).or_default())
        } else {
            self.topics.get_mut(&key)
        }
    }
}

impl TopicState {
    /// Returns the time of the last live message, and the hash of its payload.
    fn live_payload(&self) -> Option<(Instant, u64)> {
        let last = self.live?;
        Some((last.at, last.value?.payload?))
    }

    fn observe(&mut self, mut version: StoredVersion) -> bool {
        if let Some(known) = self.stored.filter(|known| known.timestamp >= version.timestamp) {
            return known.timestamp == version.timestamp;
        }
        // The values of a retired gateway are issued again, which changes nothing for subscribers.
        if let Some(known) =
            self.stored.filter(|known| known.payload.is_some() && known.payload == version.payload)
        {
            version.seen_at = known.seen_at;
        } else {
            self.has_replaced = self.stored.is_some_and(|known| !known.is_cleared);
        }
        if version.is_cleared {
            // Subscribers' lookups omit tombstones, so use the time since which the topic is known to be empty.
            let routed = self.live.map(|last| (last.at, last.value.is_none()));
            let stored = self.stored.map(|known| (known.seen_at, known.is_cleared));
            if let Some((empty_since, true)) = routed.max(stored) {
                version.seen_at = empty_since;
            }
        }
        self.stored = Some(version);
        true
    }
}

#[cfg(test)]
#[path = "known_values_test.rs"]
mod tests;
