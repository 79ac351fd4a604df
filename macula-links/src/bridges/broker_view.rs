//! Remembers which retained values the broker has accepted, and which topics its other clients write.
//!
//! This takes the place of a [lookup](super::lookups) if the broker does not reveal its values, and tells which of two
//! different values is the newer one.

use std::collections::{HashMap, HashSet};

use super::history::{ENTRIES_MAX, History};
use super::publication::{Publication, topic_key};

/// The state of a bridge's retained values. Only the history outlasts the process. Topics are stored as their keys.
#[derive(Default)]
pub(super) struct BrokerView {
    /// Digest of the broker's latest known value, or `None` if the topic's latest local change may not have arrived.
    latest: HashMap<u64, Option<u64>>,
    has_started_over: bool,
    /// The topics that were changed with QoS 0 since the latest ping, and those that were changed before it.
    unpinged: HashSet<u64>,
    pinged: HashSet<u64>,
    pub(super) history: History,
    /// The shared topics on which the broker's clients have published without the retain flag since the latest local
    /// change. Many brokers clear the flag of a message that they forward, so it may have been a change.
    unflagged: HashSet<u64>,
}

impl BrokerView {
    pub(super) fn new(history: History) -> Self {
        Self { history, ..Self::default() }
    }

    /// Starts a connection.
    pub(super) fn begin(&mut self) {
        for key in std::mem::take(&mut self.unpinged).into_iter().chain(std::mem::take(&mut self.pinged)) {
            self.record(key, None);
        }
    }

    /// Records that a retained message has been sent, and acknowledged if it needs that.
    pub(super) fn accepted(&mut self, change: &Publication) {
        let key = topic_key(&change.topic);
        self.record(key, Some(change.digest()));
        self.unflagged.remove(&key);
        if change.needs_receipt() {
            self.unpinged.remove(&key);
            self.pinged.remove(&key);
        } else {
            self.unpinged.insert(key);
        }
        if change.is_clearing() {
            self.history.cleared(key, &change.local_topic);
        } else {
            self.history.replaced(key);
            self.sent(change);
        }
    }

    /// Records that the broker has had a value from the bridge.
    pub(super) fn sent(&mut self, value: &Publication) {
        if self.history.sent(value.digest(), value.shared_change.is_some()) {
            // Carry the current values over, so that busy topics do not displace those of the quiet ones.
            let current = self.latest.values().flatten().copied().filter(|digest| self.has_sent(*digest));
            for digest in current.take(ENTRIES_MAX / 2).collect::<Vec<_>>() {
                self.history.sent(digest, false);
            }
        }
    }

    /// Records that both sides have the value with this digest.
    pub(super) fn agreed(&mut self, topic: &str, digest: u64) {
        self.record(topic_key(topic), Some(digest));
    }

    /// Records that a local change has not reached the broker.
    pub(super) fn dropped(&mut self, topic: &str) {
        self.record(topic_key(topic), None);
    }

    /// Records another client's message on a shared topic.
    pub(super) fn received(&mut self, topic: &str, is_flagged: bool) {
        let key = topic_key(topic);
        self.history.received(key);
        if is_flagged {
            self.unflagged.remove(&key);
        } else {
            insert(&mut self.unflagged, key);
        }
    }

    /// Returns whether a local value has reached the broker. `is_tracked` is the answer for an unknown topic.
    pub(super) fn is_delivered(&self, value: &Publication, is_tracked: bool) -> bool {
        let latest = self.latest.get(&topic_key(&value.topic));
        latest.map_or(is_tracked && !self.has_started_over, |latest| *latest == Some(value.digest()))
    }

    pub(super) fn is_dropped(&self, topic: &str) -> bool {
        self.latest.get(&topic_key(topic)) == Some(&None)
    }

    pub(super) fn has_sent(&self, digest: u64) -> bool {
        self.history.has_sent(digest)
    }

    /// Returns whether the broker's value is an earlier one of the bridge, which no other client can have set.
    pub(super) fn is_own(&self, topic: &str, digest: u64) -> bool {
        self.has_sent(digest) && !self.history.is_foreign(topic_key(topic))
    }

    /// Returns whether another client may have changed the value without the bridge importing that.
    pub(super) fn may_be_replaced(&self, topic: &str) -> bool {
        self.unflagged.contains(&topic_key(topic))
    }

    pub(super) fn pinged(&mut self) {
        self.pinged.extend(self.unpinged.drain());
    }

    pub(super) fn ponged(&mut self) {
        self.pinged.clear();
    }

    fn record(&mut self, key: u64, digest: Option<u64>) {
        if self.latest.len() >= ENTRIES_MAX && !self.latest.contains_key(&key) {
            self.latest.clear();
            self.has_started_over = true;
        }
        self.latest.insert(key, digest);
    }
}

fn insert(table: &mut HashSet<u64>, entry: u64) {
    if table.len() >= ENTRIES_MAX && !table.contains(&entry) {
        table.clear();
    }
    table.insert(entry);
}
