//! The routing table (Maymounkov & Mazières 2002, §2.2 and §2.4).
//!
//! ```text
//!   bucket 0      nodes that differ from this one in the first bit
//!   bucket 1      the same first bit, another second bit
//!   ...
//!   bucket n      the same first n bits: this node's own neighbourhood; the only one that splits
//! ```
//!
//! Only contacts that have communicated with this node are added. Half of a full bucket keeps its oldest live
//! contacts, and the other half is a random sample of all contacts seen (see `bucket.rs`). Other contacts
//! wait in the bucket's replacement cache until an entry fails to respond.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Contact, Distance, Key, MessageError, NodeId, Timestamp, decode, wire};
use prost::Message;
use rand::Rng;
use rand::seq::IteratorRandom as _;

use super::bucket::{Bucket, SamplingKey, TableEntry};
use super::config::{KademliaConfig, SubnetLimits};
use super::subnet::SubnetCounts;

/// Maximum number of buckets, one per id bit.
const BUCKETS_MAX: usize = 256;

/// Number of consecutive failures after which a contact is dropped even if there is no replacement.
const FAILURES_MAX: u32 = 3;

/// Maximum number of contacts in a saved table.
const SAVED_MAX: usize = 10_000;

/// A Kademlia routing table of k-buckets.
#[derive(Debug)]
pub struct Table {
    own: Key,
    k: usize,
    limits: SubnetLimits,
    buckets: Vec<Bucket>,
    subnets: SubnetCounts,
    sampling_key: SamplingKey,
    len: usize,
    last_heard: Timestamp,
}

/// The result of [`Table::observe`].
#[derive(Clone, Debug, PartialEq)]
pub enum InsertOutcome {
    /// The contact was added.
    Added,
    /// The contact was selected for a full bucket's random sample and replaced another contact.
    Drawn,
    /// The contact was already in the table and was updated.
    Updated,
    /// The bucket is full, so the contact went into the replacement cache. The caller may probe `oldest`.
    Waiting {
        /// The least recently seen contact in the bucket.
        oldest: TableEntry,
    },
    /// The contact was rejected by the subnet limits.
    SubnetFull,
    /// The contact is this node and was ignored.
    Myself,
}

/// A snapshot of one bucket.
#[derive(Clone, Debug, PartialEq)]
pub struct BucketSnapshot {
    /// Number of leading bits that the contacts share with this node. For the last bucket this is a minimum.
    pub shared_bits: usize,
    /// The contacts, least recently seen first.
    pub contacts: Vec<TableEntry>,
    /// The number of contacts in the replacement cache.
    pub waiting: usize,
}

/// A snapshot of the routing table.
#[derive(Clone, Debug, PartialEq)]
pub struct TableSnapshot {
    /// The local node's id as a key.
    pub own: Key,
    /// Time of the snapshot, for comparison with [`TableEntry::seen`].
    pub at: Timestamp,
    /// The buckets, farthest first.
    pub buckets: Vec<BucketSnapshot>,
}

impl TableSnapshot {
    /// Returns the number of contacts.
    pub fn len(&self) -> usize {
        self.buckets.iter().map(|bucket| bucket.contacts.len()).sum()
    }

    /// Returns whether there are no contacts.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl Table {
    /// Creates an empty table for the node `own`. `secret` determines which contacts are randomly sampled,
    /// and must not be known to other nodes.
    pub fn new(own: NodeId, config: &KademliaConfig, secret: u64) -> Self {
        Self {
            own: own.into(),
            k: config.k.max(1),
            limits: config.subnets,
            buckets: vec![Bucket::default()],
            subnets: SubnetCounts::default(),
            sampling_key: SamplingKey(secret),
            len: 0,
            last_heard: Timestamp::ZERO,
        }
    }

    /// Returns the number of contacts.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether there are no contacts.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the number of buckets, which grows by one with each split.
    pub fn bucket_count(&self) -> usize {
        self.buckets.len()
    }

    /// Returns the number of contacts in bucket `at`.
    pub(super) fn bucket_len(&self, at: usize) -> usize {
        self.buckets.get(at).map_or(0, |bucket| bucket.known.len())
    }

    /// Adds or updates a contact that responded, or that sent a request over an authenticated connection.
    pub fn observe(&mut self, now: Timestamp, contact: Contact, rtt: Option<Duration>) -> InsertOutcome {
        if Key::from(contact.id) == self.own {
            return InsertOutcome::Myself;
        }
        self.last_heard = now;
        let at = self.bucket_of(&contact.id.into());
        if self.buckets[at].position(&contact.id).is_some() {
            return self.update(at, now, contact, rtt);
        }
        let newcomer = TableEntry { contact, since: now, seen: now, rtt, failures: 0 };
        self.add(now, newcomer)
    }

    /// Records that a contact failed a request sent at `asked`. Returns whether the contact was removed.
    ///
    /// If no contact at all has been seen since `asked`, this node is probably disconnected. In that case the
    /// failed contact is retained, so that this node can reconnect later.
    pub fn failed(&mut self, id: &NodeId, asked: Timestamp) -> bool {
        let is_cut_off = self.last_heard <= asked;
        let at = self.bucket_of(&(*id).into());
        let bucket = &mut self.buckets[at];
        bucket.waiting.retain(|known| known.contact.id != *id);
        let Some(position) = bucket.position(id) else { return false };
        let known = &mut bucket.known[position];
        known.failures += 1;
        let is_over = known.failures >= FAILURES_MAX || !bucket.waiting.is_empty();
        if is_over && !is_cut_off {
            self.remove(id);
        }
        is_over && !is_cut_off
    }

    /// Removes a contact and promotes the most recently seen entry of the replacement cache.
    pub fn remove(&mut self, id: &NodeId) -> Option<TableEntry> {
        let at = self.bucket_of(&(*id).into());
        self.buckets[at].waiting.retain(|known| known.contact.id != *id);
        let position = self.buckets[at].position(id)?;
        let gone = self.buckets[at].known.remove(position);
        self.len -= 1;
        self.count_subnets(&gone.contact, false);
        while let Some(next) = self.buckets[at].waiting.pop_back() {
            if self.has_subnet_room(at, &next.contact) {
                self.put(at, next);
                break;
            }
        }
        Some(gone)
    }

    /// Returns the entry for `id`.
    pub fn get(&self, id: &NodeId) -> Option<&TableEntry> {
        let bucket = &self.buckets[self.bucket_of(&(*id).into())];
        bucket.position(id).map(|position| &bucket.known[position])
    }

    /// Returns the `count` contacts closest to `target`, closest first. Contacts whose last request failed
    /// are included only if `failed_too` is set.
    pub fn closest(&self, target: &Key, count: usize, failed_too: bool) -> Vec<Contact> {
        self.closest_where(target, count, |known| failed_too || known.failures == 0)
    }

    /// Returns the `count` closest contacts that satisfy `wanted`.
    pub(super) fn closest_where(
        &self,
        target: &Key,
        count: usize,
        wanted: impl Fn(&TableEntry) -> bool,
    ) -> Vec<Contact> {
        let mut by_distance: Vec<(Distance, &Contact)> = Vec::new();
        for buckets in self.by_closeness(target) {
            if by_distance.len() >= count {
                break;
            }
            let known = self.buckets[buckets].iter().flat_map(|bucket| &bucket.known);
            let known = known.filter(|known| wanted(known));
            by_distance
                .extend(known.map(|known| (target.distance(&known.contact.id.into()), &known.contact)));
        }
        if by_distance.len() > count && count > 0 {
            by_distance.select_nth_unstable_by_key(count - 1, |(distance, _)| *distance);
            by_distance.truncate(count);
        }
        by_distance.sort_unstable_by_key(|(distance, _)| *distance);
        by_distance.into_iter().take(count).map(|(_, contact)| contact.clone()).collect()
    }

    /// Returns the `count` oldest contacts, excluding those whose last request failed.
    pub fn oldest(&self, count: usize) -> Vec<Contact> {
        let mut known: Vec<&TableEntry> = self.iter().filter(|known| known.failures == 0).collect();
        known.sort_unstable_by_key(|known| (known.since, known.contact.id));
        known.into_iter().take(count).map(|known| known.contact.clone()).collect()
    }

    /// Returns `count` random contacts, excluding those whose last request failed.
    pub fn random_contacts(&self, count: usize, rng: &mut impl Rng) -> Vec<Contact> {
        let known = self.iter().filter(|known| known.failures == 0);
        known.map(|known| known.contact.clone()).sample(rng, count)
    }

    /// Counts the contacts closer to `target` than `distance`, excluding those whose last request failed.
    pub fn closer_than(&self, target: &Key, distance: &Distance) -> usize {
        let closer = |known: &&TableEntry| target.distance(&known.contact.id.into()) < *distance;
        self.iter().filter(|known| known.failures == 0).filter(closer).count()
    }

    /// Returns all contacts, farthest bucket first.
    pub fn iter(&self) -> impl Iterator<Item = &TableEntry> {
        self.buckets.iter().flat_map(|bucket| &bucket.known)
    }

    /// Records a lookup of `target`, which postpones the refresh of its bucket.
    pub fn looked_up(&mut self, now: Timestamp, target: &Key) {
        let at = self.bucket_of(target);
        self.buckets[at].looked_up = now;
    }

    /// Returns the indices of the buckets with no lookup since `since`.
    pub fn stale(&self, since: Timestamp) -> Vec<usize> {
        (0..self.buckets.len()).filter(|at| self.buckets[*at].looked_up < since).collect()
    }

    /// Returns a key in the range of bucket `at`, taking the unconstrained bits from `random`.
    pub fn target_in(&self, at: usize, random: [u8; 32]) -> Key {
        let own = self.own.as_bytes();
        let last = at + 1 >= self.buckets.len();
        let bit = |bytes: &[u8; 32], i: usize| bytes[i / 8] >> (7 - i % 8) & 1;
        let mut target = random;
        for i in 0..at.min(255) + 1 {
            let wanted = match (i == at, last) {
                (true, true) => continue,
                (true, false) => 1 - bit(own, i),
                (false, _) => bit(own, i),
            };
            let mask = 1 << (7 - i % 8);
            target[i / 8] = (target[i / 8] & !mask) | (wanted * mask);
        }
        Key::from_bytes(target)
    }

    /// Returns a snapshot of the table.
    pub fn snapshot(&self, at: Timestamp) -> TableSnapshot {
        let snapshot = |(shared_bits, bucket): (usize, &Bucket)| BucketSnapshot {
            shared_bits,
            contacts: bucket.known.clone(),
            waiting: bucket.waiting.len(),
        };
        TableSnapshot { own: self.own, at, buckets: self.buckets.iter().enumerate().map(snapshot).collect() }
    }

    /// Serialises the contacts for storage on disk, most recently seen first.
    pub fn save(&self) -> Bytes {
        let mut known: Vec<&TableEntry> = self.iter().collect();
        known.sort_by_key(|known| (known.failures, std::cmp::Reverse(known.seen), known.contact.id));
        let contacts = known.iter().take(SAVED_MAX).map(|known| known.contact.to_wire()).collect();
        wire::DhtTable { contacts }.encode_to_vec().into()
    }

    /// Decodes the output of [`save`](Self::save), skipping invalid contacts.
    ///
    /// # Errors
    /// [`MessageError`] if the bytes are not a saved table.
    pub fn saved(bytes: Bytes) -> Result<Vec<Contact>, MessageError> {
        let table: wire::DhtTable = decode(bytes)?;
        let contacts = table.contacts.iter().take(SAVED_MAX);
        Ok(contacts.filter_map(|contact| Contact::from_wire(Some(contact)).ok()).collect())
    }

    /// Returns ranges of bucket indices in order of increasing distance from `target`: first the target's own
    /// bucket, then all buckets with a higher index as one range, then each bucket with a lower index in
    /// descending order.
    fn by_closeness(&self, target: &Key) -> impl Iterator<Item = Range<usize>> {
        let at = self.bucket_of(target);
        let near = [at..at + 1, at + 1..self.buckets.len()];
        near.into_iter().chain((0..at).rev().map(|at| at..at + 1))
    }

    fn bucket_of(&self, id: &Key) -> usize {
        let shared = self.own.distance(id).leading_zeros() as usize;
        shared.min(self.buckets.len() - 1)
    }

    fn update(
        &mut self,
        at: usize,
        now: Timestamp,
        contact: Contact,
        rtt: Option<Duration>,
    ) -> InsertOutcome {
        let position = self.buckets[at].position(&contact.id).expect("the caller found it");
        let mut known = self.buckets[at].known.remove(position);
        self.count_subnets(&known.contact, false);
        known.seen = now;
        known.failures = 0;
        known.rtt = match (known.rtt, rtt) {
            (Some(old), Some(new)) => Some((old * 7 + new) / 8),
            (old, new) => new.or(old),
        };
        // Check a new address against the subnet limits, so that an address change cannot bypass them.
        if known.contact.addrs != contact.addrs && self.has_subnet_room(at, &contact) {
            known.contact = contact;
        }
        self.count_subnets(&known.contact, true);
        self.buckets[at].known.push(known);
        InsertOutcome::Updated
    }

    fn add(&mut self, now: Timestamp, newcomer: TableEntry) -> InsertOutcome {
        loop {
            let at = self.bucket_of(&newcomer.contact.id.into());
            if !self.has_subnet_room(at, &newcomer.contact) {
                return InsertOutcome::SubnetFull;
            }
            if self.buckets[at].known.len() < self.k {
                self.buckets[at].waiting.retain(|known| known.contact.id != newcomer.contact.id);
                self.put(at, newcomer);
                return InsertOutcome::Added;
            }
            if at + 1 < self.buckets.len() || self.buckets.len() >= BUCKETS_MAX {
                return self.compete(now, at, newcomer);
            }
            self.split();
        }
    }

    /// Inserts a contact into a full bucket. A failed entry is replaced first. Otherwise random sampling
    /// decides which contact goes to the replacement cache.
    fn compete(&mut self, now: Timestamp, at: usize, newcomer: TableEntry) -> InsertOutcome {
        // A replacement cache of half the bucket size is enough, since new contacts keep arriving.
        let waiting_max = self.k.div_ceil(2);
        let bucket = &mut self.buckets[at];
        let failed = bucket.known.iter().find(|known| known.failures > 0).map(|known| known.contact.id);
        if let Some(failed) = failed {
            bucket.wait(now, newcomer, self.sampling_key, usize::MAX);
            self.remove(&failed);
            return InsertOutcome::Added;
        }
        let Some(evicted) = bucket.evicted(&newcomer.contact.id, self.sampling_key) else {
            bucket.wait(now, newcomer, self.sampling_key, waiting_max);
            return InsertOutcome::Waiting { oldest: self.buckets[at].known[0].clone() };
        };
        let evicted = bucket.known.remove(evicted);
        bucket.waiting.retain(|known| known.contact.id != newcomer.contact.id);
        self.len -= 1;
        self.count_subnets(&evicted.contact, false);
        self.put(at, newcomer);
        self.buckets[at].wait(now, evicted, self.sampling_key, waiting_max);
        InsertOutcome::Drawn
    }

    /// Splits the last bucket into the half that contains this node's id and the half that does not.
    fn split(&mut self) {
        let depth = self.buckets.len() - 1;
        let last = self.buckets.last_mut().expect("there is always a bucket");
        let own = self.own;
        let is_far =
            |known: &TableEntry| own.distance(&known.contact.id.into()).leading_zeros() as usize == depth;
        let (far, near) = std::mem::take(&mut last.known).into_iter().partition(is_far);
        let (far_waiting, near_waiting) = std::mem::take(&mut last.waiting).into_iter().partition(is_far);
        let looked_up = last.looked_up;
        *last = Bucket { known: far, waiting: far_waiting, looked_up };
        self.buckets.push(Bucket { known: near, waiting: near_waiting, looked_up });
    }

    fn put(&mut self, at: usize, known: TableEntry) {
        self.count_subnets(&known.contact, true);
        self.buckets[at].known.push(known);
        self.len += 1;
    }

    fn has_subnet_room(&self, at: usize, contact: &Contact) -> bool {
        let subnets = self.limits.subnets(contact);
        let in_bucket = |subnet| {
            let known = self.buckets[at].known.iter();
            known.filter(|known| self.limits.subnets(&known.contact).contains(subnet)).count()
        };
        self.subnets.has_room(&subnets, self.limits.table_max)
            && subnets.iter().all(|subnet| in_bucket(subnet) < self.limits.bucket_max)
    }

    fn count_subnets(&mut self, contact: &Contact, is_added: bool) {
        let subnets = self.limits.subnets(contact);
        if is_added {
            self.subnets.add(&subnets);
        } else {
            self.subnets.remove(&subnets);
        }
    }
}

#[cfg(test)]
#[path = "table_test.rs"]
mod tests;
