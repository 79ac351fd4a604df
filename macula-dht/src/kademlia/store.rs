//! Storage for the records that this node holds for other nodes, subject to quotas.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::ops::Bound::Unbounded;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Distance, Key, NodeId, Timestamp, UnixMillis};
use rand::{Rng, RngExt};

use super::config::{Quotas, SubnetLimits};
use super::message::{RECORDS_BYTES_MAX, Refusal};
use super::record::{RecordBody, SignedRecord};
use super::subnet::{Subnet, SubnetCounts};

/// Bookkeeping overhead charged per record, in addition to its envelope.
const RECORD_OVERHEAD_BYTES: usize = 256;

/// The effect of storing a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Put {
    /// The visible content changed, so watchers must be notified.
    Changed,
    /// The visible content is unchanged, although the time to live may have been extended.
    Refreshed,
}

/// One page of the records under a key.
#[derive(Clone, Debug, Default)]
pub struct Page {
    /// The records, including withdrawals, sorted by announcer id.
    pub records: Vec<Arc<SignedRecord>>,
    /// Total number of live records under the key.
    pub estimate: usize,
    /// Whether another page follows.
    pub more: bool,
}

/// The records that this node holds for other nodes.
///
/// Keys are ordered by their distance from this node. When the store is full, a new record evicts a record
/// under the farthest key, provided that its own key is closer.
#[derive(Debug)]
pub struct Store {
    own: Key,
    quotas: Quotas,
    keys: BTreeMap<Distance, KeyRecords>,
    /// The keys at which each announcer has records, as distances from this node.
    per_announcer: BTreeMap<NodeId, BTreeSet<Distance>>,
    limits: SubnetLimits,
    per_subnet: SubnetCounts,
    /// Dead or departed announcers whose records are hidden.
    gone: BTreeSet<NodeId>,
    expiry: BTreeSet<(Timestamp, Distance, NodeId)>,
    /// The entries of `expiry` that withdraw non-persistent records, for each quota that counts them.
    withdrawals: BTreeMap<QuotaOwner, BTreeSet<(Timestamp, Distance, NodeId)>>,
    bytes: usize,
}

/// A party whose number of records is limited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum QuotaOwner {
    Announcer(NodeId),
    Subnet(Subnet),
}

#[derive(Debug)]
struct KeyRecords {
    key: Key,
    records: BTreeMap<NodeId, StoredRecord>,
    refused: Refused,
}

/// Number of records rejected by a quota under one key, counted in windows of [`REFUSED_FOR`].
#[derive(Debug, Default)]
struct Refused {
    since: Timestamp,
    count: usize,
    /// Count for the previous window.
    before: usize,
}

#[derive(Debug)]
struct StoredRecord {
    record: Arc<SignedRecord>,
    expires: Timestamp,
    /// Time at which the record was last received.
    sent: Timestamp,
}

/// Length of the window in which rejected records are counted. A rejected announcer is expected to retry
/// within this time.
const REFUSED_FOR: Duration = Duration::from_mins(10);

/// Time to live used for persistent records, longer than any process runs.
const NEVER: Duration = Duration::from_hours(24 * 365 * 100);

impl Store {
    /// Creates an empty store for the node `own`. `limits` determines which subnets are exempt from the
    /// quotas.
    pub fn new(own: NodeId, quotas: Quotas, limits: SubnetLimits) -> Self {
        Self {
            own: own.into(),
            quotas,
            keys: BTreeMap::new(),
            per_announcer: BTreeMap::new(),
            limits,
            per_subnet: SubnetCounts::default(),
            gone: BTreeSet::new(),
            expiry: BTreeSet::new(),
            withdrawals: BTreeMap::new(),
            bytes: 0,
        }
    }

    /// Returns the number of records, including withdrawals.
    pub fn len(&self) -> usize {
        self.expiry.len()
    }

    /// Returns whether the store is empty.
    pub fn is_empty(&self) -> bool {
        self.expiry.is_empty()
    }

    /// Returns the total size of the records in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether the store is more than half full.
    pub fn is_half_full(&self) -> bool {
        2 * self.len() > self.quotas.records || 2 * self.bytes > self.quotas.bytes
    }

    /// Stores a record, replacing an older one with the same key and announcer.
    ///
    /// # Errors
    /// [`Refusal`] if the record is rejected, in which case it is not stored.
    pub fn put(
        &mut self,
        now: Timestamp,
        unix: UnixMillis,
        record: Arc<SignedRecord>,
    ) -> Result<Put, Refusal> {
        let key = record.body().key;
        let announcer = record.body().announcer.id;
        if record.is_expired(unix) {
            return Err(Refusal::Expired);
        }
        let left = if record.is_persistent() { NEVER } else { record.remaining(unix) };
        let has_moved =
            |held: &Arc<SignedRecord>| held.body().announcer.addrs != record.body().announcer.addrs;
        let put = match self.get(&key, &announcer) {
            Some(held) if held.body().sequence > record.body().sequence => return Err(Refusal::Outdated),
            // If two records have the same sequence number, the first one wins.
            Some(held) if held.body().sequence == record.body().sequence => return Ok(Put::Refreshed),
            // Watchers discard the record of an earlier instance, so they need its replacement.
            Some(held) if held.has_same_content(&record) && !held.is_from_other_instance(record.body()) => {
                Put::Refreshed
            }
            // An address change must not bypass the subnet quotas.
            Some(held) if has_moved(held) => {
                self.check_subnets(&key, &record)?;
                Put::Changed
            }
            Some(_) => Put::Changed,
            None => {
                self.evict_withdrawals(&record);
                self.check_subnets(&key, &record)?;
                let room = self.make_room(&key, &announcer, cost(&record));
                let more = !record.body().withdrawn;
                room.inspect_err(|_| self.count_refused(now, &key, more.into()))?;
                Put::Changed
            }
        };
        let distance = self.own.distance(&key);
        self.take(distance, &announcer);
        self.insert(distance, StoredRecord { record, expires: now + left, sent: now });
        Ok(put)
    }

    /// Returns an upper estimate of the number of announcers whose records under `key` were recently rejected
    /// because of a quota.
    pub(super) fn refused_at(&mut self, now: Timestamp, key: &Key) -> usize {
        self.count_refused(now, key, 0);
        let key_records = self.keys.get(&self.own.distance(key));
        key_records.map_or(0, |key_records| key_records.refused.count.max(key_records.refused.before))
    }

    fn count_refused(&mut self, now: Timestamp, key: &Key, more: usize) {
        let Some(key_records) = self.keys.get_mut(&self.own.distance(key)) else { return };
        let Refused { since, count, before } = &mut key_records.refused;
        if now.since(*since) >= REFUSED_FOR {
            *since = now;
            *before = *count;
            *count = 0;
        }
        *count += more;
    }

    /// Returns the record of `announcer` under `key`.
    pub fn get(&self, key: &Key, announcer: &NodeId) -> Option<&Arc<SignedRecord>> {
        Some(&self.keys.get(&self.own.distance(key))?.records.get(announcer)?.record)
    }

    /// Returns all records under `key`, including withdrawals.
    pub fn at(&self, key: &Key) -> impl Iterator<Item = &Arc<SignedRecord>> {
        let key_records = self.keys.get(&self.own.distance(key));
        key_records.into_iter().flat_map(|key_records| key_records.records.values().map(|held| &held.record))
    }

    /// Returns the records under `key` that are not [hidden](Self::hide), sorted by announcer.
    pub fn shown_at(&self, key: &Key) -> impl Iterator<Item = &Arc<SignedRecord>> {
        self.at(key).filter(|record| {
            let body = record.body();
            body.lasting || !self.gone.contains(&body.announcer.id)
        })
    }

    /// Hides the non-persistent records of a dead or departed announcer until they expire or the announcer
    /// comes back. Persistent records stay visible.
    pub fn hide(&mut self, announcer: &NodeId) {
        if self.per_announcer.contains_key(announcer) {
            self.gone.insert(*announcer);
        }
    }

    /// Restores and returns the hidden records of an announcer.
    pub fn show(&mut self, announcer: &NodeId) -> Vec<Arc<SignedRecord>> {
        if !self.gone.remove(announcer) {
            return Vec::new();
        }
        self.of(announcer).map(|(_, held)| held.record.clone()).collect()
    }

    /// Removes the records of `announcer` that match `is_obsolete`.
    pub(super) fn forget(&mut self, announcer: &NodeId, is_obsolete: impl Fn(&RecordBody) -> bool) {
        let over = self.of(announcer).filter(|(_, held)| is_obsolete(held.record.body()));
        let distances: Vec<Distance> = over.map(|(distance, _)| distance).collect();
        distances.into_iter().for_each(|distance| self.take(distance, announcer));
    }

    /// Removes all records that match `is_obsolete` and returns their number.
    pub(super) fn forget_all(&mut self, is_obsolete: impl Fn(&RecordBody) -> bool) -> usize {
        let before = self.len();
        for announcer in self.per_announcer.keys().copied().collect::<Vec<_>>() {
            self.forget(&announcer, &is_obsolete);
        }
        before - self.len()
    }

    /// Removes a record and returns it.
    pub(super) fn take_out(&mut self, key: &Key, announcer: &NodeId) -> Option<Arc<SignedRecord>> {
        let record = self.get(key, announcer)?.clone();
        self.take(self.own.distance(key), announcer);
        Some(record)
    }

    /// Updates the time at which a record was last received, after an identical copy has arrived.
    pub(super) fn sent_again(&mut self, now: Timestamp, key: &Key, announcer: &NodeId) {
        let key_records = self.keys.get_mut(&self.own.distance(key));
        if let Some(held) = key_records.and_then(|key_records| key_records.records.get_mut(announcer)) {
            held.sent = now;
        }
    }

    /// Returns whether any persistent record under `key` was last received at or before `since`, and sets the
    /// receive time of all of them to `now`. Returns `None` if there are no persistent records.
    pub(super) fn replicate(&mut self, key: &Key, since: Timestamp, now: Timestamp) -> Option<bool> {
        let key_records = self.keys.get_mut(&self.own.distance(key))?;
        let lasting = key_records.records.values_mut().filter(|held| held.record.body().lasting);
        lasting.map(|held| std::mem::replace(&mut held.sent, now) <= since).reduce(|one, other| one || other)
    }

    /// Removes the records under `key` that are past their time to live. If `keeps` is set, this only happens
    /// when the store is more than half full.
    pub(super) fn drop_abandoned(&mut self, key: &Key, unix: UnixMillis, keeps: bool) {
        if !keeps || self.is_half_full() {
            let is_abandoned = |record: &&Arc<SignedRecord>| record.remaining(unix).is_zero();
            let abandoned: Vec<NodeId> =
                self.at(key).filter(is_abandoned).map(|record| record.body().announcer.id).collect();
            abandoned.iter().for_each(|announcer| self.take(self.own.distance(key), announcer));
        }
    }

    /// Removes all persistent records.
    pub(super) fn drop_persistent(&mut self) {
        let kept = self.keys.iter().flat_map(|(distance, key_records)| {
            let kept = key_records.records.iter().filter(|(_, held)| held.record.is_persistent());
            kept.map(move |(announcer, _)| (*distance, *announcer))
        });
        let kept: Vec<(Distance, NodeId)> = kept.collect();
        kept.iter().for_each(|(distance, announcer)| self.take(*distance, announcer));
    }

    /// Returns all keys that have records, closest to this node first.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.keys.values().map(|key_records| &key_records.key)
    }

    /// Returns the keys and their distances, starting at `from`.
    pub(super) fn keys_from(&self, from: Bound<Distance>) -> impl Iterator<Item = (Distance, Key)> {
        self.keys.range((from, Unbounded)).map(|(distance, key_records)| (*distance, key_records.key))
    }

    /// Removes expired records; returns their number.
    pub fn expire(&mut self, now: Timestamp) -> usize {
        let before = self.len();
        while let Some((at, distance, announcer)) = self.expiry.first().copied()
            && at <= now
        {
            self.take(distance, &announcer);
        }
        before - self.len()
    }

    /// Returns the time at which the next record expires.
    pub fn next_expiry(&self) -> Option<Timestamp> {
        self.expiry.first().map(|(at, _, _)| *at)
    }

    /// Returns the records of `announcer`.
    fn of(&self, announcer: &NodeId) -> impl Iterator<Item = (Distance, &StoredRecord)> {
        let distances = self.per_announcer.get(announcer).into_iter().flatten();
        distances.filter_map(|distance| Some((*distance, self.keys.get(distance)?.records.get(announcer)?)))
    }

    /// Removes the oldest withdrawal under each quota that has no room for `record`. A holder that has missed that
    /// withdrawal can then show the old record until it expires.
    fn evict_withdrawals(&mut self, record: &SignedRecord) {
        for owner in self.quota_owners(record) {
            let is_full = match &owner {
                QuotaOwner::Announcer(id) => {
                    self.per_announcer.get(id).is_some_and(|keys| keys.len() >= self.quotas.per_announcer)
                }
                QuotaOwner::Subnet(subnet) => self.per_subnet.of(subnet) >= self.quotas.per_subnet,
            };
            if is_full
                && let Some(&(_, distance, announcer)) =
                    self.withdrawals.get(&owner).and_then(BTreeSet::first)
            {
                self.take(distance, &announcer);
            }
        }
    }

    fn quota_owners(&self, record: &SignedRecord) -> Vec<QuotaOwner> {
        let mut owners = vec![QuotaOwner::Announcer(record.body().announcer.id)];
        owners.extend(self.subnets(record).into_iter().map(QuotaOwner::Subnet));
        owners
    }

    /// Makes space for a new record by evicting records with farther keys. Fails with the quota that was
    /// exceeded if that is not possible.
    fn make_room(&mut self, key: &Key, announcer: &NodeId, bytes: usize) -> Result<(), Refusal> {
        let distance = self.own.distance(key);
        if self
            .keys
            .get(&distance)
            .is_some_and(|key_records| key_records.records.len() >= self.quotas.per_key)
        {
            return Err(Refusal::KeyFull);
        }
        if self
            .per_announcer
            .get(announcer)
            .is_some_and(|distances| distances.len() >= self.quotas.per_announcer)
        {
            return Err(Refusal::AnnouncerFull);
        }
        while self.len() >= self.quotas.records || self.bytes + bytes > self.quotas.bytes {
            let (farthest, key_records) = self.keys.last_key_value().ok_or(Refusal::Full)?;
            if *farthest <= distance {
                return Err(Refusal::Full);
            }
            let farthest = *farthest;
            let victim = *key_records.records.keys().next().expect("keys without records are removed");
            self.take(farthest, &victim);
        }
        Ok(())
    }

    /// Checks the per-key and overall quotas of the announcer's subnets.
    fn check_subnets(&self, key: &Key, record: &SignedRecord) -> Result<(), Refusal> {
        let subnets = self.subnets(record);
        let at_key = |subnet| {
            let others = self.at(key).filter(|other| other.body().announcer.id != record.body().announcer.id);
            others.filter(|other| self.subnets(other).contains(subnet)).count()
        };
        let is_full = !self.per_subnet.has_room(&subnets, self.quotas.per_subnet)
            || subnets.iter().any(|subnet| at_key(subnet) >= self.quotas.per_key_and_subnet);
        if is_full { Err(Refusal::SubnetFull) } else { Ok(()) }
    }

    fn subnets(&self, record: &SignedRecord) -> Vec<Subnet> {
        self.limits.subnets(&record.body().announcer)
    }

    fn insert(&mut self, distance: Distance, held: StoredRecord) {
        let body = held.record.body();
        let key = body.key;
        let announcer = body.announcer.id;
        self.bytes += cost(&held.record);
        self.per_subnet.add(&self.limits.subnets(&body.announcer));
        self.expiry.insert((held.expires, distance, announcer));
        if body.withdrawn && !body.lasting {
            for owner in self.quota_owners(&held.record) {
                self.withdrawals.entry(owner).or_default().insert((held.expires, distance, announcer));
            }
        }
        self.per_announcer.entry(announcer).or_default().insert(distance);
        let key_records = self.keys.entry(distance).or_insert_with(|| KeyRecords {
            key,
            records: BTreeMap::new(),
            refused: Refused::default(),
        });
        key_records.records.insert(announcer, held);
    }

    fn take(&mut self, distance: Distance, announcer: &NodeId) {
        let Some(key_records) = self.keys.get_mut(&distance) else { return };
        let Some(held) = key_records.records.remove(announcer) else { return };
        if key_records.records.is_empty() {
            self.keys.remove(&distance);
        }
        self.expiry.remove(&(held.expires, distance, *announcer));
        for owner in self.quota_owners(&held.record) {
            let Some(withdrawals) = self.withdrawals.get_mut(&owner) else { continue };
            withdrawals.remove(&(held.expires, distance, *announcer));
            if withdrawals.is_empty() {
                self.withdrawals.remove(&owner);
            }
        }
        self.bytes -= cost(&held.record);
        self.per_subnet.remove(&self.limits.subnets(&held.record.body().announcer));
        if let Some(distances) = self.per_announcer.get_mut(announcer) {
            distances.remove(&distance);
            if distances.is_empty() {
                self.per_announcer.remove(announcer);
                self.gone.remove(announcer);
            }
        }
    }
}

impl Page {
    /// Returns the page of `records` that starts after the announcer `after`. `records` must be sorted by
    /// announcer. If there are more than `complete_max` live records, returns a single page with a random
    /// sample instead.
    pub fn cut(
        records: Vec<Arc<SignedRecord>>,
        after: Option<NodeId>,
        complete_max: usize,
        rng: &mut impl Rng,
    ) -> Self {
        let estimate = records.iter().filter(|record| !record.body().withdrawn).count();
        if estimate > complete_max {
            return Self { records: sample(records, rng), estimate, more: false };
        }
        let is_next =
            |record: &Arc<SignedRecord>| after.is_none_or(|after| record.body().announcer.id > after);
        let mut page = Self { records: Vec::new(), estimate, more: false };
        let mut bytes = 0;
        for record in records.into_iter().filter(is_next) {
            bytes += record.wire_len() + ENTRY_BYTES;
            if bytes > RECORDS_BYTES_MAX {
                page.more = true;
                break;
            }
            page.records.push(record);
        }
        page
    }
}

/// Encoding overhead of a record in a list (tag and length).
const ENTRY_BYTES: usize = 4;

/// Returns a random sample that fits in one message, sorted by announcer.
fn sample(mut records: Vec<Arc<SignedRecord>>, rng: &mut impl Rng) -> Vec<Arc<SignedRecord>> {
    records.retain(|record| !record.body().withdrawn);
    let mut drawn = Vec::new();
    let mut bytes = 0;
    while !records.is_empty() {
        let record = records.swap_remove(rng.random_range(0..records.len()));
        bytes += record.wire_len() + ENTRY_BYTES;
        if bytes > RECORDS_BYTES_MAX {
            break;
        }
        drawn.push(record);
    }
    drawn.sort_by_key(|record| record.body().announcer.id);
    drawn
}

fn cost(record: &SignedRecord) -> usize {
    record.wire_len() + RECORD_OVERHEAD_BYTES
}

#[cfg(test)]
#[path = "store_test.rs"]
mod tests;
