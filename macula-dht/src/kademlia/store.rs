//! Records held for others, within quotas.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{self, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Distance, Key, NodeId, Timestamp, UnixMillis};
use rand::{Rng, RngExt};

use super::config::{Quotas, SubnetLimits};
use super::message::RECORDS_BYTES_MAX;
use super::record::{RecordBody, SignedRecord};
use super::subnet::{Subnet, Tally};

/// Bytes counted for each record besides its envelope.
const RECORD_OVERHEAD_BYTES: usize = 256;

/// Why a holder refuses a record. The code goes over the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The record is invalid, or not signed by its announcer.
    #[error("it is no valid record")]
    Invalid,
    /// The holder has a newer one.
    #[error("a newer record is held")]
    Outdated,
    /// The key has the most records allowed.
    #[error("the key is full")]
    KeyFull,
    /// The announcer has the most records allowed.
    #[error("the announcer's share is full")]
    AnnouncerFull,
    /// The store is full, with records whose keys are closer to the holder.
    #[error("the store is full")]
    Full,
    /// Enough other nodes are closer to the key than the holder.
    #[error("the key is too far away")]
    Far,
    /// Announcers of one subnet have the most records allowed, at this key or in all.
    #[error("the announcer's subnet has its share")]
    SubnetFull,
    /// The holder's policy forbids it.
    #[error("forbidden")]
    Forbidden,
    /// The record has expired.
    #[error("it has expired")]
    Expired,
    /// A code that this version does not know.
    #[error("refused for another reason")]
    Other,
}

impl Refusal {
    const CODES: [(u32, Self); 9] = [
        (1, Self::Invalid),
        (2, Self::Outdated),
        (3, Self::KeyFull),
        (4, Self::AnnouncerFull),
        (5, Self::Full),
        (6, Self::Far),
        (7, Self::Forbidden),
        (8, Self::Expired),
        (9, Self::SubnetFull),
    ];

    /// Whether the record would be stored if there were fewer others.
    pub(super) const fn is_for_room(self) -> bool {
        matches!(self, Self::KeyFull | Self::AnnouncerFull | Self::SubnetFull | Self::Full)
    }

    /// The code on the wire; 0 means "stored".
    pub fn code(self) -> u32 {
        Self::CODES.iter().find(|(_, refusal)| *refusal == self).map_or(u32::MAX, |(code, _)| *code)
    }

    /// Decodes the code on the wire.
    pub fn from_code(code: u32) -> Option<Self> {
        let known = Self::CODES.iter().find(|(known, _)| *known == code);
        (code != 0).then(|| known.map_or(Self::Other, |(_, refusal)| *refusal))
    }
}

/// The effect of storing a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Put {
    /// Users see a difference: the watchers must be told.
    Changed,
    /// Nothing but a longer time to live, or nothing at all.
    Refreshed,
}

/// A part of the records at a key.
#[derive(Clone, Debug, Default)]
pub struct Page {
    /// In order of announcer id, including withdrawals.
    pub records: Vec<Arc<SignedRecord>>,
    /// The number of all live records at the key.
    pub estimate: usize,
    /// Whether there are more after the last one.
    pub more: bool,
}

/// The records that this node holds for others.
///
/// Keys are in order of their distance from this node. When the store is full, a record with a closer key replaces the
/// one with the farthest.
#[derive(Debug)]
pub struct Store {
    own: Key,
    quotas: Quotas,
    keys: BTreeMap<Distance, Shelf>,
    /// The keys at which each announcer has records, as distances from this node.
    per_announcer: BTreeMap<NodeId, BTreeSet<Distance>>,
    limits: SubnetLimits,
    per_subnet: Tally,
    /// Announcers that are gone and have records here.
    gone: BTreeSet<NodeId>,
    expiry: BTreeSet<(Timestamp, Distance, NodeId)>,
    bytes: usize,
}

#[derive(Debug)]
struct Shelf {
    key: Key,
    records: BTreeMap<NodeId, Held>,
    refused: Refused,
}

/// Records for which a key had no room, counted over [`REFUSED_FOR`].
#[derive(Debug, Default)]
struct Refused {
    since: Timestamp,
    count: usize,
    /// In the time before that.
    before: usize,
}

#[derive(Debug)]
struct Held {
    record: Arc<SignedRecord>,
    expires: Timestamp,
    /// When a node last sent it.
    sent: Timestamp,
}

/// An announcer that was refused for lack of room, and still wants some, tries again within this time.
const REFUSED_FOR: Duration = Duration::from_mins(10);

/// The expiry of a record that is kept for ever: later than this process can run.
const NEVER: Duration = Duration::from_hours(24 * 365 * 100);

impl Store {
    /// An empty store for the node `own`. `limits` says which subnets are exempt from the quotas.
    pub fn new(own: NodeId, quotas: Quotas, limits: SubnetLimits) -> Self {
        Self {
            own: own.into(),
            quotas,
            keys: BTreeMap::new(),
            per_announcer: BTreeMap::new(),
            limits,
            per_subnet: Tally::default(),
            gone: BTreeSet::new(),
            expiry: BTreeSet::new(),
            bytes: 0,
        }
    }

    /// The number of records, including withdrawals.
    pub fn len(&self) -> usize {
        self.expiry.len()
    }

    /// Whether the store is empty.
    pub fn is_empty(&self) -> bool {
        self.expiry.is_empty()
    }

    /// The size of all records, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the store is more than half full.
    pub fn is_half_full(&self) -> bool {
        2 * self.len() > self.quotas.records || 2 * self.bytes > self.quotas.bytes
    }

    /// Stores a record, in place of an older one by the same announcer at the same key.
    ///
    /// # Errors
    /// The reason for refusing it. The store is unchanged then.
    pub fn put(
        &mut self,
        now: Timestamp,
        unix: UnixMillis,
        record: Arc<SignedRecord>,
    ) -> Result<Put, Refusal> {
        let key = record.body().key;
        let announcer = record.body().announcer.id;
        if record.is_over(unix) {
            return Err(Refusal::Expired);
        }
        let left = if record.is_kept() { NEVER } else { record.remaining(unix) };
        let has_moved =
            |held: &Arc<SignedRecord>| held.body().announcer.addrs != record.body().announcer.addrs;
        let put = match self.get(&key, &announcer) {
            Some(held) if held.body().sequence > record.body().sequence => return Err(Refusal::Outdated),
            // Of two different records with the same sequence number, the first stays.
            Some(held) if held.body().sequence == record.body().sequence => return Ok(Put::Refreshed),
            Some(held) if held.says_the_same(&record) => Put::Refreshed,
            // Moving must not get around the limit.
            Some(held) if has_moved(held) => {
                self.check_subnets(&key, &record)?;
                Put::Changed
            }
            Some(_) => Put::Changed,
            None => {
                self.check_subnets(&key, &record)?;
                let room = self.make_room(&key, &announcer, cost(&record));
                let more = !record.body().withdrawn;
                room.inspect_err(|_| self.count_refused(now, &key, more.into()))?;
                Put::Changed
            }
        };
        let distance = self.own.distance(&key);
        self.take(distance, &announcer);
        self.insert(distance, Held { record, expires: now + left, sent: now });
        Ok(put)
    }

    /// How many announcers, at most, would have a record at `key` if there were room.
    pub(super) fn refused_at(&mut self, now: Timestamp, key: &Key) -> usize {
        self.count_refused(now, key, 0);
        let shelf = self.keys.get(&self.own.distance(key));
        shelf.map_or(0, |shelf| shelf.refused.count.max(shelf.refused.before))
    }

    fn count_refused(&mut self, now: Timestamp, key: &Key, more: usize) {
        let Some(shelf) = self.keys.get_mut(&self.own.distance(key)) else { return };
        let Refused { since, count, before } = &mut shelf.refused;
        if now.since(*since) >= REFUSED_FOR {
            (*since, *before, *count) = (now, *count, 0);
        }
        *count += more;
    }

    /// The record of one announcer at one key.
    pub fn get(&self, key: &Key, announcer: &NodeId) -> Option<&Arc<SignedRecord>> {
        Some(&self.keys.get(&self.own.distance(key))?.records.get(announcer)?.record)
    }

    /// All records at a key, withdrawals included.
    pub fn at(&self, key: &Key) -> impl Iterator<Item = &Arc<SignedRecord>> {
        let shelf = self.keys.get(&self.own.distance(key));
        shelf.into_iter().flat_map(|shelf| shelf.records.values().map(|held| &held.record))
    }

    /// All records at a key in order of announcer, without those that are hidden because their announcer is gone.
    pub fn shown_at(&self, key: &Key) -> impl Iterator<Item = &Arc<SignedRecord>> {
        self.at(key).filter(|record| {
            let body = record.body();
            body.lasting || !self.gone.contains(&body.announcer.id)
        })
    }

    /// Hides the records of an announcer that is gone, except lasting ones. They are kept until they expire or the
    /// announcer returns.
    pub fn hide(&mut self, announcer: &NodeId) {
        if self.per_announcer.contains_key(announcer) {
            self.gone.insert(*announcer);
        }
    }

    /// Shows the records of an announcer that has returned. Returns those that were hidden.
    pub fn show(&mut self, announcer: &NodeId) -> Vec<Arc<SignedRecord>> {
        if !self.gone.remove(announcer) {
            return Vec::new();
        }
        self.of(announcer).map(|(_, held)| held.record.clone()).collect()
    }

    /// Removes the records of an announcer that are over.
    pub(super) fn forget(&mut self, announcer: &NodeId, is_over: impl Fn(&RecordBody) -> bool) {
        let over = self.of(announcer).filter(|(_, held)| is_over(held.record.body()));
        let places: Vec<Distance> = over.map(|(distance, _)| distance).collect();
        places.into_iter().for_each(|distance| self.take(distance, announcer));
    }

    /// Removes all records that are over; returns their number.
    pub(super) fn forget_all(&mut self, is_over: impl Fn(&RecordBody) -> bool) -> usize {
        let before = self.len();
        for announcer in self.per_announcer.keys().copied().collect::<Vec<_>>() {
            self.forget(&announcer, &is_over);
        }
        before - self.len()
    }

    /// Removes a record and returns it.
    pub(super) fn take_out(&mut self, key: &Key, announcer: &NodeId) -> Option<Arc<SignedRecord>> {
        let record = self.get(key, announcer)?.clone();
        self.take(self.own.distance(key), announcer);
        Some(record)
    }

    /// Notes that a node has sent this record again.
    pub(super) fn sent_again(&mut self, now: Timestamp, key: &Key, announcer: &NodeId) {
        let shelf = self.keys.get_mut(&self.own.distance(key));
        if let Some(held) = shelf.and_then(|shelf| shelf.records.get_mut(announcer)) {
            held.sent = now;
        }
    }

    /// Whether no node has sent one of the lasting records at `key` since `since`; if so, they count as sent `now`.
    /// `None` if there are no lasting records.
    pub(super) fn tend(&mut self, key: &Key, since: Timestamp, now: Timestamp) -> Option<bool> {
        let shelf = self.keys.get_mut(&self.own.distance(key))?;
        let lasting = shelf.records.values_mut().filter(|held| held.record.body().lasting);
        lasting.map(|held| std::mem::replace(&mut held.sent, now) <= since).reduce(|one, other| one || other)
    }

    /// Removes lasting records at `key` whose announcer has not renewed them in time; if `keeps`, only where the store is
    /// more than half full.
    pub(super) fn drop_abandoned(&mut self, key: &Key, unix: UnixMillis, keeps: bool) {
        if !keeps || self.is_half_full() {
            let is_abandoned = |record: &&Arc<SignedRecord>| record.remaining(unix).is_zero();
            let abandoned: Vec<NodeId> =
                self.at(key).filter(is_abandoned).map(|record| record.body().announcer.id).collect();
            abandoned.iter().for_each(|announcer| self.take(self.own.distance(key), announcer));
        }
    }

    /// Removes all records that are kept beyond their time to live.
    pub(super) fn drop_kept(&mut self) {
        let kept = self.keys.iter().flat_map(|(place, shelf)| {
            let kept = shelf.records.iter().filter(|(_, held)| held.record.is_kept());
            kept.map(move |(announcer, _)| (*place, *announcer))
        });
        let kept: Vec<(Distance, NodeId)> = kept.collect();
        kept.iter().for_each(|(place, announcer)| self.take(*place, announcer));
    }

    /// All keys with records, closest to this node first.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.keys.values().map(|shelf| &shelf.key)
    }

    /// The same with their distances, starting at one.
    pub(super) fn keys_from(&self, from: Bound<Distance>) -> impl Iterator<Item = (Distance, Key)> {
        self.keys.range((from, Unbounded)).map(|(distance, shelf)| (*distance, shelf.key))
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

    /// When the next record expires.
    pub fn next_expiry(&self) -> Option<Timestamp> {
        self.expiry.first().map(|(at, _, _)| *at)
    }

    /// The records of one announcer.
    fn of(&self, announcer: &NodeId) -> impl Iterator<Item = (Distance, &Held)> {
        let places = self.per_announcer.get(announcer).into_iter().flatten();
        places.filter_map(|place| Some((*place, self.keys.get(place)?.records.get(announcer)?)))
    }

    /// Makes room for a new record, or returns the reason for refusing it. Only records with farther keys are dropped.
    fn make_room(&mut self, key: &Key, announcer: &NodeId, bytes: usize) -> Result<(), Refusal> {
        let distance = self.own.distance(key);
        if self.keys.get(&distance).is_some_and(|shelf| shelf.records.len() >= self.quotas.per_key) {
            return Err(Refusal::KeyFull);
        }
        if self.per_announcer.get(announcer).is_some_and(|places| places.len() >= self.quotas.per_announcer) {
            return Err(Refusal::AnnouncerFull);
        }
        while self.len() >= self.quotas.records || self.bytes + bytes > self.quotas.bytes {
            let (farthest, shelf) = self.keys.last_key_value().ok_or(Refusal::Full)?;
            if *farthest <= distance {
                return Err(Refusal::Full);
            }
            let farthest = *farthest;
            let victim = *shelf.records.keys().next().expect("no shelf is empty");
            self.take(farthest, &victim);
        }
        Ok(())
    }

    /// Checks the quotas of the announcer's subnet, at this key and in all.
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

    fn insert(&mut self, distance: Distance, held: Held) {
        let body = held.record.body();
        let key = body.key;
        let announcer = body.announcer.id;
        self.bytes += cost(&held.record);
        self.per_subnet.add(&self.limits.subnets(&body.announcer));
        self.expiry.insert((held.expires, distance, announcer));
        self.per_announcer.entry(announcer).or_default().insert(distance);
        let shelf = self.keys.entry(distance).or_insert_with(|| Shelf {
            key,
            records: BTreeMap::new(),
            refused: Refused::default(),
        });
        shelf.records.insert(announcer, held);
    }

    fn take(&mut self, distance: Distance, announcer: &NodeId) {
        let Some(shelf) = self.keys.get_mut(&distance) else { return };
        let Some(held) = shelf.records.remove(announcer) else { return };
        if shelf.records.is_empty() {
            self.keys.remove(&distance);
        }
        self.expiry.remove(&(held.expires, distance, *announcer));
        self.bytes -= cost(&held.record);
        self.per_subnet.remove(&self.limits.subnets(&held.record.body().announcer));
        if let Some(places) = self.per_announcer.get_mut(announcer) {
            places.remove(&distance);
            if places.is_empty() {
                self.per_announcer.remove(announcer);
                self.gone.remove(announcer);
            }
        }
    }
}

impl Page {
    /// The part of `records` (in order of announcer) for one answer: as many as fit after the announcer `after`. If
    /// more than `complete_max` are live, it is a random sample without further pages.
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

/// Bytes of a record in a list besides its own: tag and length.
const ENTRY_BYTES: usize = 4;

/// A random sample that fits into one message, in order of announcer.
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
