//! K-buckets and their eviction policy.
//!
//! ```text
//!   full bucket of k      k − k/2 slots: oldest contacts        k/2 slots: random sample
//! ```
//!
//! Standard Kademlia keeps the oldest contacts. That resists any number of malicious nodes that join later,
//! but not those that joined first. Half of a full bucket is therefore a random sample of all nodes ever
//! seen. Each id is hashed with a local secret to give its rank, and the sample consists of the contacts with
//! the lowest ranks (min-wise sampling, as in Brahms, Bortnikov et al. 2009). A node cannot improve its rank
//! by joining early or by sending many requests. Malicious nodes therefore make up the same share of the
//! sample as of the mesh, and joining early gains them at most the other half of the bucket.

use std::collections::VecDeque;
use std::time::Duration;

use macula_proto::{Contact, NodeId, Timestamp};

/// A k-bucket and its replacement cache.
#[derive(Debug, Default)]
pub(super) struct Bucket {
    /// The bucket's contacts, least recently seen first.
    pub(super) known: Vec<TableEntry>,
    /// The replacement cache, most recently seen last.
    pub(super) waiting: VecDeque<TableEntry>,
    /// The time of the last lookup in this bucket's range.
    pub(super) looked_up: Timestamp,
}

/// The secret with which node ids are hashed to select a bucket's random sample.
#[derive(Clone, Copy, Debug)]
pub(super) struct SamplingKey(pub(super) u64);

/// Time since a contact was last seen after which it is the first to be evicted from the replacement cache.
const WAIT_MAX: Duration = Duration::from_mins(5);

impl SamplingKey {
    /// Returns the rank of `id`: a keyed hash that cannot be predicted without the secret.
    pub(super) fn of(self, id: &NodeId) -> u64 {
        // Use the last bytes, which differ even between ids with a long common prefix, and mix them with
        // SplitMix64.
        let last = id.as_bytes().last_chunk().copied().unwrap_or_default();
        let mut rank = (u64::from_le_bytes(last) ^ self.0).wrapping_add(0x9e37_79b9_7f4a_7c15);
        rank = (rank ^ (rank >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        rank = (rank ^ (rank >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        rank ^ (rank >> 31)
    }
}

impl Bucket {
    pub(super) fn position(&self, id: &NodeId) -> Option<usize> {
        self.known.iter().position(|known| known.contact.id == *id)
    }

    /// Returns the index of the contact to evict from this full bucket in favour of `newcomer`, or `None` if
    /// `newcomer` should not be added.
    pub(super) fn evicted(&self, newcomer: &NodeId, sampling_key: SamplingKey) -> Option<usize> {
        let drawn = self.known.len() / 2;
        let rank = sampling_key.of(newcomer);
        let mut numbers: Vec<u64> =
            self.known.iter().map(|known| sampling_key.of(&known.contact.id)).collect();
        numbers.sort_unstable();
        if drawn == 0 || rank >= numbers[drawn - 1] {
            return None;
        }
        // Half of the bucket is reserved for the contacts with the lowest id hashes, and the newcomer is now
        // one of them. The contacts whose hash is at least `edge` no longer qualify, so evict the most
        // recently added of those.
        let edge = numbers[drawn - 1];
        let others = self.known.iter().enumerate();
        let undrawn = others.filter(|(_, known)| sampling_key.of(&known.contact.id) >= edge);
        undrawn.max_by_key(|(_, known)| (known.since, known.contact.id)).map(|(at, _)| at)
    }

    /// Adds a contact to the replacement cache. If the cache then has more than `max` entries, evicts a stale
    /// entry if there is one, and otherwise the entry with the highest id hash.
    pub(super) fn wait(&mut self, now: Timestamp, known: TableEntry, sampling_key: SamplingKey, max: usize) {
        self.waiting.retain(|other| other.contact.id != known.contact.id);
        self.waiting.push_back(known);
        if self.waiting.len() <= max {
            return;
        }
        let is_silent = |known: &TableEntry| now.since(known.seen) > WAIT_MAX;
        if self.waiting.front().is_some_and(is_silent) {
            self.waiting.pop_front();
            return;
        }
        let numbers = self.waiting.iter().map(|known| sampling_key.of(&known.contact.id)).enumerate();
        if let Some((at, _)) = numbers.max_by_key(|(_, number)| *number) {
            self.waiting.remove(at);
        }
    }
}

/// A contact in the routing table and its liveness data.
#[derive(Clone, Debug, PartialEq)]
pub struct TableEntry {
    /// The node's id and addresses.
    pub contact: Contact,
    /// Time at which the contact was added. For an entry in the replacement cache, the time at which it was
    /// last seen.
    pub since: Timestamp,
    /// Time at which the contact was last seen.
    pub seen: Timestamp,
    /// Smoothed round-trip time, or `None` if it has not been measured.
    pub rtt: Option<Duration>,
    /// Number of consecutive failed requests.
    pub failures: u32,
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use macula_proto::{Contact, Key, Realm};

    use super::*;

    const K: usize = 20;

    fn known(n: u32, seconds: u64) -> TableEntry {
        let key = Key::derive("bucket", &Realm::default(), &n.to_string());
        let contact =
            Contact::new(NodeId::from_bytes(*key.as_bytes()), SocketAddr::from(([127, 0, 0, 1], 4000)));
        let at = Timestamp::from_start(Duration::from_secs(seconds));
        TableEntry { contact, since: at, seen: at, rtt: None, failures: 0 }
    }

    fn full(numbers: std::ops::Range<u32>) -> Bucket {
        Bucket { known: numbers.map(|n| known(n, n.into())).collect(), ..Bucket::default() }
    }

    fn offer(bucket: &mut Bucket, n: u32, sampling_key: SamplingKey) {
        let newcomer = known(n, n.into());
        if let Some(evicted) = bucket.evicted(&newcomer.contact.id, sampling_key) {
            bucket.known.remove(evicted);
            bucket.known.push(newcomer);
        }
    }

    #[test]
    fn full_bucket_keeps_oldest_half_and_samples_the_rest() {
        let mut first = 0;
        let mut late = 0;
        for secret in 0..20 {
            let sampling_key = SamplingKey(secret);
            let mut bucket = full(0..K as u32);
            (20..520).for_each(|n| offer(&mut bucket, n, sampling_key));
            let is_first = |known: &&TableEntry| known.since < Timestamp::from_start(Duration::from_secs(20));
            let kept = bucket.known.iter().filter(is_first).count();
            assert_eq!(bucket.known.len(), K);
            assert!(kept >= K / 2, "the oldest contacts should keep half of the bucket: {kept}");
            first += kept - K / 2;
            late += K - kept;
        }
        // The initial contacts make up 4 % of all those offered.
        assert!(first * 10 < late, "the sample has {first} initial and {late} later contacts");
    }

    #[test]
    fn repeated_offers_do_not_change_bucket() {
        let sampling_key = SamplingKey(7);
        let mut bucket = full(0..K as u32);
        (20..120).for_each(|n| offer(&mut bucket, n, sampling_key));
        let before = bucket.known.clone();
        for _ in 0..50 {
            for n in 20..120 {
                if bucket.position(&known(n, 0).contact.id).is_none() {
                    offer(&mut bucket, n, sampling_key);
                }
            }
        }
        assert_eq!(bucket.known, before);
    }

    #[test]
    fn replacement_cache_keeps_lowest_recent_ranks() {
        let sampling_key = SamplingKey(3);
        let mut bucket = Bucket::default();
        for n in 0..100 {
            let now = Timestamp::from_start(Duration::from_secs(n.into()));
            bucket.wait(now, known(n, n.into()), sampling_key, 5);
        }
        let mut numbers: Vec<u64> = (0..100).map(|n| sampling_key.of(&known(n, 0).contact.id)).collect();
        numbers.sort_unstable();
        let mut waiting: Vec<u64> =
            bucket.waiting.iter().map(|known| sampling_key.of(&known.contact.id)).collect();
        waiting.sort_unstable();
        assert_eq!(waiting, numbers[..5]);
        for n in 1_000..1_005 {
            let now = Timestamp::from_start(Duration::from_secs(n.into()));
            bucket.wait(now, known(n, n.into()), sampling_key, 5);
        }
        let late = Timestamp::from_start(Duration::from_secs(1_000));
        assert!(
            bucket.waiting.iter().all(|known| known.seen >= late),
            "stale entries should have been evicted"
        );
    }
}
