//! The local in-memory store, which holds the newest known version of each value.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};

use macula::NodeId;
use serde::{Deserialize, Serialize};

/// A last-writer-wins version, ordered by timestamp and then by writer id to break ties.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Version {
    at_ms: u64,
    writer: String,
}

/// A value with its version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) version: Version,
    /// `None` is a tombstone, which prevents a stale replica from restoring a deleted value.
    pub(crate) value: Option<String>,
}

/// The version of each key, used to compare replicas.
pub(crate) type Digest = BTreeMap<String, Version>;

pub(crate) struct Store {
    me: NodeId,
    entries: Mutex<BTreeMap<String, Entry>>,
}

impl Store {
    pub(crate) fn new(me: NodeId) -> Self {
        Self { me, entries: Mutex::default() }
    }

    /// Returns a version that is newer than `seen`, even if the local clock is behind.
    pub(crate) fn next_version(&self, seen: Option<&Version>) -> Version {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let now = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
        let after = seen.map_or(0, |seen| seen.at_ms.saturating_add(1));
        Version { at_ms: now.max(after), writer: self.me.to_string() }
    }

    pub(crate) fn get(&self, key: &str) -> Option<Entry> {
        self.entries().get(key).cloned()
    }

    /// Stores `entry` if it is newer than the current one.
    pub(crate) fn put(&self, key: String, entry: Entry) {
        let mut entries = self.entries();
        if entries.get(&key).is_none_or(|held| held.version < entry.version) {
            entries.insert(key, entry);
        }
    }

    /// Removes `key` if it is still at `version`.
    pub(crate) fn remove(&self, key: &str, version: &Version) {
        let mut entries = self.entries();
        if entries.get(key).is_some_and(|held| held.version == *version) {
            entries.remove(key);
        }
    }

    pub(crate) fn digest(&self) -> Digest {
        self.entries().iter().map(|(key, entry)| (key.clone(), entry.version.clone())).collect()
    }

    /// Returns the keys in `offered` that are missing or older in this store.
    pub(crate) fn stale_keys(&self, offered: Digest) -> Vec<String> {
        let entries = self.entries();
        let is_new =
            |(key, version): &(String, Version)| entries.get(key).is_none_or(|held| held.version < *version);
        offered.into_iter().filter(is_new).map(|(key, _)| key).collect()
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<String, Entry>> {
        // Poisoning is harmless, because every update is a single insertion or removal.
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
