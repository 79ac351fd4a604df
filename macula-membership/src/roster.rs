//! The member list: compact, indexed by id, with hashes that are kept up to date for anti-entropy.

use std::sync::Arc;
use std::time::Duration;

use hashbrown::HashTable;
use hashbrown::hash_table::Entry as Slot;
use macula_proto::{Contact, NodeId, Timestamp};

use crate::message::BUCKETS;
use crate::statement::Presence;
use crate::{Incarnation, Member, MemberState, Statement};

/// One member: 24 bytes, besides the shared statement.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    statement: Arc<Statement>,
    /// Until when accusations do not count against it, in nanoseconds since the clock's start.
    protected_until: u64,
    /// Tenths of a second since the clock's start, which overflows after 13 years.
    since: u32,
    state: MemberState,
    /// See [`bucket_of`]: to sort members into buckets without a look at their statements.
    bucket: u8,
}

/// All known members, the dead and this node itself included.
///
/// The entries lie in one vector, so that a random one is found in one step; a keyed hash table leads from id to place.
/// Iteration is in the vector's order, which depends on nothing but the order of events.
#[derive(Debug)]
pub(crate) struct Roster {
    entries: Vec<Entry>,
    places: HashTable<u32>,
    hash_key: u64,
    buckets: Box<[u64; BUCKETS]>,
    present: usize,
    version: u64,
}

impl Entry {
    pub(crate) const fn statement(&self) -> &Arc<Statement> {
        &self.statement
    }

    /// Which bucket of anti-entropy it is in.
    pub(crate) const fn bucket(&self) -> u8 {
        self.bucket
    }

    pub(crate) const fn state(&self) -> MemberState {
        self.state
    }

    pub(crate) fn id(&self) -> NodeId {
        self.statement.id()
    }

    pub(crate) fn incarnation(&self) -> Incarnation {
        self.statement.incarnation()
    }

    /// Whether it died or left at `at`.
    pub(crate) fn is_gone_since(&self, at: Timestamp) -> bool {
        !self.state.is_present() && self.since == tenths(at)
    }

    /// Whether it continues the state of `before` with a newer statement, so that [`since`](Self::since) stays. A
    /// member that died is forgotten by the time of its death, whichever statements arrive later; one that left, by the
    /// time of its last leave.
    fn continues(&self, before: &Self) -> bool {
        let instance = |entry: &Self| entry.statement.presence().map(|presence| presence.instance);
        self.state == before.state
            && match self.state {
                MemberState::Alive | MemberState::Suspect => instance(self) == instance(before),
                MemberState::Dead => true,
                MemberState::Left => false,
            }
    }

    /// Since when its state holds.
    pub(crate) fn since(&self) -> Timestamp {
        Timestamp::from_start(Duration::from_millis(u64::from(self.since) * 100))
    }

    /// Until when accusations do not count against it, because it refuted one or has just become known.
    pub(crate) fn protected_until(&self) -> Timestamp {
        Timestamp::from_start(Duration::from_nanos(self.protected_until))
    }

    /// The member as users see it; `None` if it left.
    pub(crate) fn member(&self) -> Option<Member> {
        Some(self.with(self.statement.presence()?))
    }

    /// The member as far as it is still known: without addresses and tags if it left.
    pub(crate) fn remembered(&self) -> Member {
        self.member().unwrap_or_else(|| {
            let contact = Arc::new(Contact { id: self.id(), addrs: Vec::new() });
            self.with(&Presence { contact, tags: Arc::default(), instance: 0 })
        })
    }

    /// The member with this contact and these tags.
    pub(crate) fn with(&self, presence: &Presence) -> Member {
        let Presence { contact, tags, instance } = presence.clone();
        Member {
            contact,
            state: self.state,
            incarnation: self.incarnation(),
            tags,
            instance,
            since: self.since(),
        }
    }

    /// What a member adds to its bucket's hash: nothing if it died or left, so that nodes which have forgotten it do
    /// not differ.
    fn hash(&self) -> u64 {
        if self.state.is_present() { mix(word(&self.id(), 1) ^ mix(self.incarnation().0)) } else { 0 }
    }
}

impl Roster {
    /// An empty list. With the secret `hash_key`, nobody can choose ids that collide in the table.
    pub(crate) fn new(hash_key: u64) -> Self {
        let entries = Vec::new();
        let places = HashTable::new();
        let buckets = Box::new([0; BUCKETS]);
        Self { entries, places, hash_key, buckets, present: 0, version: 0 }
    }

    pub(crate) fn get(&self, id: &NodeId) -> Option<&Entry> {
        self.place(id).map(|place| self.at(place))
    }

    /// The index of a member, valid until the next one is removed.
    pub(crate) fn place(&self, id: &NodeId) -> Option<usize> {
        let is_it = |place: &u32| self.entries[*place as usize].id() == *id;
        self.places.find(self.hash(id), is_it).map(|place| *place as usize)
    }

    /// The number of known members, including those that died or left.
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// The number of live and suspected members, including this node.
    pub(crate) const fn present(&self) -> usize {
        self.present
    }

    /// Grows with every change.
    pub(crate) const fn version(&self) -> u64 {
        self.version
    }

    pub(crate) const fn buckets(&self) -> &[u64; BUCKETS] {
        &self.buckets
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter()
    }

    /// The statements of all live and suspected members.
    pub(crate) fn present_statements(&self) -> impl Iterator<Item = &Statement> {
        self.iter().filter(|entry| entry.state.is_present()).map(|entry| &*entry.statement)
    }

    /// The entry at an index below [`len`](Self::len).
    pub(crate) fn at(&self, place: usize) -> &Entry {
        &self.entries[place]
    }

    /// Makes room for `more` members at once: growing step by step costs time and fragments memory.
    pub(crate) fn reserve(&mut self, more: usize) {
        self.entries.reserve(more);
        let key = self.hash_key;
        let entries = &self.entries;
        self.places.reserve(more, |place| keyed(key, &entries[*place as usize].id()));
    }

    /// Adds or replaces a member. Its state holds since `now`, unless it is the state that it had before.
    pub(crate) fn put(&mut self, statement: Arc<Statement>, state: MemberState, now: Timestamp) {
        self.version += 1;
        let id = statement.id();
        let since = tenths(now);
        let bucket = bucket_of(&id);
        let mut entry = Entry { statement, since, protected_until: 0, state, bucket };
        let hash = self.hash(&id);
        let key = self.hash_key;
        let entries = &self.entries;
        let same = |place: &u32| entries[*place as usize].id() == id;
        let rehash = |place: &u32| keyed(key, &entries[*place as usize].id());
        match self.places.entry(hash, same, rehash) {
            Slot::Occupied(slot) => {
                let place = *slot.get() as usize;
                let before = &self.entries[place];
                if entry.continues(before) {
                    entry.since = before.since;
                }
                entry.protected_until = before.protected_until;
                self.uncount(place);
                self.entries[place] = entry;
                self.count(place);
            }
            Slot::Vacant(slot) => {
                slot.insert(self.entries.len() as u32);
                self.entries.push(entry);
                self.count(self.entries.len() - 1);
            }
        }
    }

    /// A member refuted an accusation: until `until`, further ones do not count. Otherwise a liar could make members
    /// refute, and the whole mesh gossip that, as often as it lies.
    pub(crate) fn protect(&mut self, id: &NodeId, until: Timestamp) {
        if let Some(place) = self.place(id) {
            self.entries[place].protected_until =
                u64::try_from(until.since_start().as_nanos()).unwrap_or(u64::MAX);
        }
    }

    /// Raises the version, because something changed that snapshots show and that is not in the entries.
    pub(crate) const fn touch(&mut self) {
        self.version += 1;
    }

    /// Forgets a member.
    pub(crate) fn remove(&mut self, id: &NodeId) {
        let hash = self.hash(id);
        let entries = &self.entries;
        let Ok(slot) = self.places.find_entry(hash, |place| entries[*place as usize].id() == *id) else {
            return;
        };
        self.version += 1;
        let (place, _) = slot.remove();
        self.uncount(place as usize);
        self.entries.swap_remove(place as usize);
        let Some(moved) = self.entries.get(place as usize) else { return };
        let hash = self.hash(&moved.id());
        let from = self.entries.len() as u32;
        if let Some(slot) = self.places.find_mut(hash, |other| *other == from) {
            *slot = place;
        }
    }

    fn count(&mut self, place: usize) {
        let entry = &self.entries[place];
        let bucket = &mut self.buckets[usize::from(entry.bucket)];
        *bucket = bucket.wrapping_add(entry.hash());
        self.present += usize::from(entry.state.is_present());
    }

    fn uncount(&mut self, place: usize) {
        let entry = &self.entries[place];
        let bucket = &mut self.buckets[usize::from(entry.bucket)];
        *bucket = bucket.wrapping_sub(entry.hash());
        self.present -= usize::from(entry.state.is_present());
    }

    fn hash(&self, id: &NodeId) -> u64 {
        keyed(self.hash_key, id)
    }
}

/// Which bucket of anti-entropy an id is in.
const fn bucket_of(id: &NodeId) -> u8 {
    id.as_bytes()[0]
}

fn tenths(now: Timestamp) -> u32 {
    u32::try_from(now.since_start().as_millis() / 100).unwrap_or(u32::MAX)
}

/// A hash of `id` that nobody can predict without `key`.
pub(crate) fn keyed(key: u64, id: &NodeId) -> u64 {
    mix(word(id, 0) ^ key)
}

fn word(id: &NodeId, n: usize) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|i| id.as_bytes()[n * 8 + i]))
}

/// Spreads every bit over all (the finaliser of SplitMix64).
const fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
#[path = "roster_test.rs"]
mod tests;
