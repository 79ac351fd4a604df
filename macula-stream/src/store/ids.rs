//! Deduplication of messages by [id](Payload::id), for local subscriptions.
//!
//! Each entry carries the hash of its id, and each checkpoint the newest keys of the window. Recovery rebuilds the
//! window from both, so an id survives a power failure only if its entry reached the disk, and outlives its log file.

use std::collections::{HashSet, VecDeque};

use macula_proto::Name;
use macula_pubsub::{IDS_REMEMBERED, MESSAGE_ID, Payload};
use sha2::{Digest as _, Sha256};

use super::record::{Entry, ReaderId, State, Tag};

/// Hash of a message's topic and id.
pub(crate) type IdHash = u64;

/// Window of the ids that were most recently queued for local readers. An id has one key for each of its readers.
#[derive(Default)]
pub(super) struct RecentIds {
    keys: HashSet<u64>,
    /// The keys, oldest first.
    order: VecDeque<u64>,
}

/// Returns the hash of a message's topic and id, or `None` if it has no id. Hashes are stored, so this function must
/// not change.
pub(crate) fn hash_id(topic: &Name, payload: &Payload) -> Option<IdHash> {
    let id = payload.headers.get(MESSAGE_ID).filter(|id| !id.is_empty())?;
    let digest = Sha256::new().chain_update(topic.as_str()).chain_update([0_u8]).chain_update(id).finalize();
    Some(digest[..8].iter().fold(0_u64, |hash, byte| (hash << 8) | u64::from(*byte)))
}

impl RecentIds {
    pub(super) fn contains(&self, reader: ReaderId, id_hash: IdHash) -> bool {
        self.keys.contains(&key(reader, id_hash))
    }

    /// Adds keys, oldest first, and evicts those that no longer fit.
    pub(super) fn remember(&mut self, keys: Vec<u64>) {
        for key in keys {
            if !self.keys.insert(key) {
                continue;
            }
            self.order.push_back(key);
            if self.order.len() > IDS_REMEMBERED
                && let Some(oldest) = self.order.pop_front()
            {
                self.keys.remove(&oldest);
            }
        }
    }

    /// Returns the newest `count` keys, oldest first.
    pub(super) fn newest(&self, count: usize) -> Vec<u64> {
        self.order.range(self.order.len().saturating_sub(count)..).copied().collect()
    }
}

impl State {
    /// Returns the keys that an entry adds to the window.
    pub(super) fn id_keys(&self, entry: &Entry) -> Vec<u64> {
        let Some(id_hash) = entry.id_hash else { return Vec::new() };
        let is_local =
            |tag: &&Tag| self.readers.get(&tag.reader).is_some_and(|reader| reader.destination.is_local());
        entry.tags.iter().filter(is_local).map(|tag| key(tag.reader, id_hash)).collect()
    }
}

/// Combines an id with a reader. Addition suffices because hashes are uniformly distributed.
const fn key(reader: ReaderId, id_hash: IdHash) -> u64 {
    id_hash.wrapping_add(reader)
}
