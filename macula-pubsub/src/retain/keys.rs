//! Directory keys and indexes for retained values.
//!
//! ```text
//!   value of a.b      at  retained  a.b               the message, in one record per publisher
//!   index entry       at  prefixes  (root), a, a.b    the topic name, for pattern subscriptions
//! ```
//!
//! A publisher's index for a prefix is split into shards of one record each. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use macula_dht::Records;
use macula_proto::limits::SEAL_BYTES_MAX;
use macula_proto::{Key, Name, Realm, wire};
use prost::Message as _;

use crate::interest::keys::prefixes;
use crate::sealed::RealmRecords;
use crate::{PREFIX_DEPTH, Pattern};

/// Maximum size of the payload in a [`StoredValue`](crate::retain::store::StoredValue), in bytes. Larger payloads are
/// [stored separately](crate::retain::store::LastValues::keep_large).
pub const STORED_PAYLOAD_BYTES_MAX: usize = 64 * 1024;

/// Maximum size of a retained record in the directory, in bytes. [`LastValues`](crate::LastValues) supports
/// larger values.
pub const RETAINED_BYTES_MAX: usize = 1024;

/// Maximum number of topics for which one node can retain values in the directory.
pub const RETAINED_TOPICS_MAX: usize = 1_000;

/// Maximum number of shards in one node's index for a prefix. A long topic takes a whole shard.
pub(crate) const SHARDS_MAX: usize = RETAINED_TOPICS_MAX;

/// Maximum number of topics accepted from another node's shard.
const SHARD_TOPICS_MAX: usize = 512;

/// Returns the directory key of a topic's retained values.
pub fn retained_at(realm: &Realm, topic: &Name) -> Key {
    Key::derive("retained", realm, topic.as_str())
}

/// Returns the key of a shard in the index that covers `pattern`.
pub(crate) fn index_at(realm: &Realm, pattern: &Pattern, shard: usize) -> Key {
    shard_at(realm, pattern.literal_prefix(PREFIX_DEPTH), shard)
}

pub(crate) fn shard_at(realm: &Realm, prefix: &str, shard: usize) -> Key {
    Key::derive("retained-index", realm, &format!("{prefix}/{shard}"))
}

/// A retained message, encoded as a record value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RetainedValue {
    sequence: u64,
    bytes: Bytes,
}

/// This node has reached [`RETAINED_TOPICS_MAX`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RetainedFull;

impl RetainedValue {
    /// Wraps the record of the message with this sequence number.
    pub(crate) const fn new(sequence: u64, record: Bytes) -> Self {
        Self { sequence, bytes: record }
    }

    /// Wraps a record from before the last restart, which any new value supersedes.
    pub(crate) const fn left(record: Bytes) -> Self {
        Self { sequence: 0, bytes: record }
    }
}

/// A decoded index shard.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Listed {
    /// Total number of shards in the index. Only set in the first shard.
    pub(crate) shards: usize,
    pub(crate) topics: Vec<Name>,
}

/// Decodes another node's index shard, skipping invalid and excess topics.
pub(crate) fn read_shard(value: &Bytes) -> Listed {
    let value = Some(value).filter(|value| value.len() <= RETAINED_BYTES_MAX);
    let shard = value.and_then(|value| macula_proto::decode::<wire::RetainedIndex>(value.clone()).ok());
    let Some(wire::RetainedIndex { shards, topics }) = shard else { return Listed::default() };
    let topics = topics.iter().take(SHARD_TOPICS_MAX).filter_map(|topic| topic.parse().ok());
    Listed { shards: (shards as usize).min(SHARDS_MAX), topics: topics.collect() }
}

/// This node's own retained values.
#[derive(Debug, Default)]
pub(crate) struct RetainedTable {
    values: BTreeMap<(Realm, Name), RetainedValue>,
    indexes: BTreeMap<Prefix, Index>,
    at_key: BTreeMap<Key, RecordOf>,
    /// Whether the records are withheld from the directory because no member reads retained values from it.
    is_hidden: bool,
}

type Prefix = (Realm, Arc<str>);

#[derive(Debug)]
enum RecordOf {
    Value(Realm, Name),
    Shard(Prefix, usize),
}

/// The topics that share a prefix.
#[derive(Debug, Default)]
struct Index {
    shards: Vec<Shard>,
}

#[derive(Debug, Default)]
struct Shard {
    topics: BTreeSet<Name>,
    bytes: usize,
}

impl RetainedTable {
    /// Stores a value unless a newer one exists. Returns the keys of the records to announce again.
    pub(crate) fn set(
        &mut self,
        realm: &Realm,
        topic: &Name,
        value: RetainedValue,
    ) -> Result<Vec<Key>, RetainedFull> {
        let name = (realm.clone(), topic.clone());
        let key = retained_at(realm, topic);
        if let Some(current) = self.values.get_mut(&name) {
            if current.sequence < value.sequence {
                *current = value;
            }
            return Ok(vec![key]);
        }
        if self.values.len() >= RETAINED_TOPICS_MAX {
            return Err(RetainedFull);
        }
        self.values.insert(name, value);
        self.at_key.insert(key, RecordOf::Value(realm.clone(), topic.clone()));
        let mut keys = vec![key];
        for prefix in prefixes(topic) {
            let prefix: Prefix = (realm.clone(), prefix.into());
            let index = self.indexes.entry(prefix.clone()).or_default();
            for shard in index.add(topic) {
                let key = shard_at(realm, &prefix.1, shard);
                self.at_key.insert(key, RecordOf::Shard(prefix.clone(), shard));
                keys.push(key);
            }
        }
        Ok(keys)
    }

    /// Removes a topic's value, if any. Returns the keys of the changed records.
    pub(crate) fn clear(&mut self, realm: &Realm, topic: &Name) -> Vec<Key> {
        if self.values.remove(&(realm.clone(), topic.clone())).is_none() {
            return Vec::new();
        }
        let mut keys = vec![retained_at(realm, topic)];
        for text in prefixes(topic) {
            let prefix: Prefix = (realm.clone(), text.into());
            let Some(index) = self.indexes.get_mut(&prefix) else { continue };
            keys.extend(index.remove(topic).into_iter().map(|shard| shard_at(realm, text, shard)));
            if index.shards.is_empty() {
                self.indexes.remove(&prefix);
            }
        }
        for key in &keys {
            if self.record(key).is_none() {
                self.at_key.remove(key);
            }
        }
        keys
    }

    /// Like [`clear`](Self::clear), but only if the value has this sequence number.
    pub(crate) fn clear_if(&mut self, realm: &Realm, topic: &Name, sequence: u64) -> Vec<Key> {
        let existing = self.values.get(&(realm.clone(), topic.clone()));
        let is_this = existing.is_some_and(|value| value.sequence == sequence);
        if is_this { self.clear(realm, topic) } else { Vec::new() }
    }

    fn record(&self, key: &Key) -> Option<Bytes> {
        match self.at_key.get(key)? {
            RecordOf::Value(realm, topic) => {
                self.values.get(&(realm.clone(), topic.clone())).map(|value| value.bytes.clone())
            }
            RecordOf::Shard(prefix, shard) => self.indexes.get(prefix)?.value(*shard),
        }
    }

    /// Returns the number of values announced in the directory.
    pub(crate) fn len(&self) -> usize {
        if self.is_hidden { 0 } else { self.values.len() }
    }

    /// Sets whether the records are announced in the directory.
    pub(crate) const fn show(&mut self, is_shown: bool) {
        self.is_hidden = !is_shown;
    }

    /// Returns the keys of all records.
    pub(crate) fn keys(&self) -> Vec<Key> {
        self.at_key.keys().copied().collect()
    }

    /// Returns the realm, topic and sequence number of each value retained since the last restart.
    pub(crate) fn of_this_run(&self) -> Vec<(Realm, Name, u64)> {
        let new = self.values.iter().filter(|(_, value)| value.sequence > 0);
        new.map(|((realm, topic), value)| (realm.clone(), topic.clone(), value.sequence)).collect()
    }
}

impl Records for RetainedTable {
    type Name = Key;

    const LASTING: bool = true;

    fn value(&self, key: &Key) -> Option<Bytes> {
        if self.is_hidden { None } else { self.record(key) }
    }
}

impl RealmRecords for RetainedTable {
    fn realm(&self, key: &Key) -> Option<&Realm> {
        self.at_key.get(key).map(|record| match record {
            RecordOf::Value(realm, _) | RecordOf::Shard((realm, _), _) => realm,
        })
    }
}

impl Index {
    /// Adds a topic and returns the changed shards.
    fn add(&mut self, topic: &Name) -> BTreeSet<usize> {
        let bytes = listed_len(topic);
        let room = self.shards.iter().position(|shard| shard.bytes + bytes <= SHARD_BYTES_MAX);
        let at = room.unwrap_or_else(|| {
            self.shards.push(Shard::default());
            self.shards.len() - 1
        });
        self.shards[at].bytes += bytes;
        self.shards[at].topics.insert(topic.clone());
        // The first shard holds the shard count.
        if room.is_none() { BTreeSet::from([0, at]) } else { BTreeSet::from([at]) }
    }

    /// Removes a topic and returns the changed shards.
    fn remove(&mut self, topic: &Name) -> BTreeSet<usize> {
        let Some(at) = self.shards.iter().position(|shard| shard.topics.contains(topic)) else {
            return BTreeSet::new();
        };
        self.shards[at].bytes -= listed_len(topic);
        self.shards[at].topics.remove(topic);
        let mut changed = BTreeSet::from([at]);
        while self.shards.last().is_some_and(|shard| shard.topics.is_empty()) {
            self.shards.pop();
            changed.extend([0, self.shards.len()]);
        }
        changed
    }

    fn value(&self, shard: usize) -> Option<Bytes> {
        let topics = self.shards.get(shard)?.topics.iter().map(ToString::to_string).collect();
        let shards = if shard == 0 { self.shards.len() as u32 } else { 0 };
        Some(wire::RetainedIndex { shards, topics }.encode_to_vec().into())
    }
}

/// Bytes available for topics in a shard, after reserving space for the shard count and the sealing overhead.
const SHARD_BYTES_MAX: usize = RETAINED_BYTES_MAX - 8 - SEAL_BYTES_MAX;

/// Returns an upper bound on a topic's encoded size: a tag, up to two length bytes, and the name.
fn listed_len(topic: &Name) -> usize {
    3 + topic.as_str().len()
}

#[cfg(test)]
#[path = "keys_test.rs"]
mod tests;
