//! The member list, indexed by id, with incrementally maintained hashes for anti-entropy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hashbrown::HashTable;
use hashbrown::hash_table::Entry as Slot;
use macula_proto::{Contact, NodeId, Reachability, Timestamp};

use crate::message::{BUCKETS, UPDATES_BYTES_MAX, UnconfirmedSuspicion, Update};
use crate::segment::{ListView, Segment};
use crate::statement::Presence;
use crate::{Incarnation, Member, MemberState, Statement};

/// Maximum size of the statements sent in reply to stale accusations. Half a packet leaves space for updates
/// about the peer itself.
const CORRECTIONS_BYTES_MAX: usize = UPDATES_BYTES_MAX / 2;

/// A member list entry. It takes 24 bytes, excluding the shared statement.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    statement: Arc<Statement>,
    /// Accusations are postponed until this time, in nanoseconds since the clock's start.
    protected_until: u64,
    /// Time of the last state change, in tenths of a second since the clock's start. Overflows after 13
    /// years.
    since: u32,
    state: MemberState,
    /// Cached [`bucket_of`], which avoids dereferencing the statement.
    bucket: u8,
}

/// All known members, including this node and tombstones.
///
/// Entries are stored in a vector for constant-time random selection, and a keyed hash table maps ids to
/// indices. Iteration order depends only on the order of events.
#[derive(Debug)]
pub(crate) struct Roster {
    entries: Vec<Entry>,
    indices: HashTable<u32>,
    hash_key: u64,
    buckets: Box<[u64; BUCKETS]>,
    /// The sum of the members' hashes in each segment, and in none.
    segment_hashes: BTreeMap<Option<Segment>, u64>,
    present: usize,
    census: Census,
    /// The live and suspected members that support tiers and are not private.
    core: BTreeSet<NodeId>,
    version: u64,
}

/// Numbers of live and suspected members, including this node.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Census {
    pub(crate) private: usize,
    pub(crate) public: usize,
    /// Members that do not publish [`TIERS_TAG`](crate::TIERS_TAG).
    pub(crate) untiered: usize,
}

impl Entry {
    pub(crate) const fn statement(&self) -> &Arc<Statement> {
        &self.statement
    }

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

    /// Returns whether the member died or left at `at`.
    pub(crate) fn is_gone_since(&self, at: Timestamp) -> bool {
        !self.state.is_present() && self.since == tenths(at)
    }

    /// Returns whether this entry continues the state of `before`, so that [`since`](Self::since) is
    /// preserved. A dead member's tombstone dates from its death, regardless of later statements. A departed
    /// member's dates from its latest leave.
    fn continues(&self, before: &Self) -> bool {
        let instance = |entry: &Self| entry.statement.presence().map(|presence| presence.instance);
        self.state == before.state
            && match self.state {
                MemberState::Alive | MemberState::Suspect => instance(self) == instance(before),
                MemberState::Dead => true,
                MemberState::Left => false,
            }
    }

    /// Returns when the member entered its current state.
    pub(crate) fn since(&self) -> Timestamp {
        Timestamp::from_start(Duration::from_millis(u64::from(self.since) * 100))
    }

    /// Returns the end of the grace period that follows a refutation or the member's first appearance.
    pub(crate) fn protected_until(&self) -> Timestamp {
        Timestamp::from_start(Duration::from_nanos(self.protected_until))
    }

    /// Returns the public view of the member, or `None` if it has left.
    pub(crate) fn member(&self) -> Option<Member> {
        Some(self.with(self.statement.presence()?))
    }

    /// Returns the last known details of the member. A departed member has no addresses or tags.
    pub(crate) fn remembered(&self) -> Member {
        self.member().unwrap_or_else(|| {
            let contact = Arc::new(Contact { id: self.id(), addrs: Vec::new() });
            self.with(&Presence { contact, tags: Arc::default(), instance: 0 })
        })
    }

    /// Returns the public view of the member with the contact and tags of `presence`.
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

    /// Returns the member's contribution to its bucket hash. Tombstones contribute zero, so that the hash
    /// matches on nodes that have dropped them.
    fn hash(&self) -> u64 {
        if self.state.is_present() { hash_of(&self.statement) } else { 0 }
    }
}

impl Roster {
    /// Creates an empty list. The secret `hash_key` prevents hash flooding.
    pub(crate) fn new(hash_key: u64) -> Self {
        let entries = Vec::new();
        let indices = HashTable::new();
        let buckets = Box::new([0; BUCKETS]);
        Self {
            entries,
            indices,
            hash_key,
            buckets,
            segment_hashes: BTreeMap::new(),
            present: 0,
            census: Census::default(),
            core: BTreeSet::new(),
            version: 0,
        }
    }

    pub(crate) fn get(&self, id: &NodeId) -> Option<&Entry> {
        self.index(id).map(|index| self.at(index))
    }

    /// Returns the index of a member. Removing any member invalidates it.
    pub(crate) fn index(&self, id: &NodeId) -> Option<usize> {
        let is_it = |index: &u32| self.entries[*index as usize].id() == *id;
        self.indices.find(self.hash(id), is_it).map(|index| *index as usize)
    }

    /// Returns the number of entries, including tombstones.
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the number of live and suspected members, including this node.
    pub(crate) const fn present(&self) -> usize {
        self.present
    }

    pub(crate) const fn census(&self) -> Census {
        self.census
    }

    /// Returns the members that could be hubs.
    pub(crate) fn core(&self) -> impl Iterator<Item = &NodeId> {
        self.core.iter()
    }

    /// Returns a hash of all live and suspected members and their incarnations. It is never zero.
    pub(crate) fn list_hash(&self) -> u64 {
        self.buckets.iter().fold(0, |sum: u64, bucket| sum.wrapping_add(*bucket)).max(1)
    }

    /// Returns the [`list_hash`](Self::list_hash) of a node that keeps `view`.
    pub(crate) fn list_hash_in(&self, view: ListView) -> u64 {
        if view == ListView::ALL {
            return self.list_hash();
        }
        let sum = |segment| self.segment_hashes.get(&segment).copied().unwrap_or(0);
        sum(None).wrapping_add(sum(view.0)).max(1)
    }

    /// Returns the [`buckets`](Self::buckets) of a node that keeps `view`.
    pub(crate) fn buckets_in(&self, view: ListView) -> [u64; BUCKETS] {
        let mut buckets = *self.buckets;
        if view != ListView::ALL {
            for entry in self.iter().filter(|entry| !view.includes(entry.statement.segment())) {
                let bucket = &mut buckets[usize::from(entry.bucket)];
                *bucket = bucket.wrapping_sub(entry.hash());
            }
        }
        buckets
    }

    /// Returns a counter that increases with every change.
    pub(crate) const fn version(&self) -> u64 {
        self.version
    }

    pub(crate) const fn buckets(&self) -> &[u64; BUCKETS] {
        &self.buckets
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter()
    }

    /// Returns the statements of all live and suspected members.
    pub(crate) fn present_statements(&self) -> impl Iterator<Item = &Statement> {
        self.iter().filter(|entry| entry.state.is_present()).map(|entry| &*entry.statement)
    }

    /// Returns the entry at `index`, which must be below [`len`](Self::len).
    pub(crate) fn at(&self, index: usize) -> &Entry {
        &self.entries[index]
    }

    /// Reserves capacity for `more` members, since growing incrementally is slow and fragments memory.
    pub(crate) fn reserve(&mut self, more: usize) {
        self.entries.reserve(more);
        let key = self.hash_key;
        let entries = &self.entries;
        self.indices.reserve(more, |index| keyed(key, &entries[*index as usize].id()));
    }

    /// Inserts or replaces a member. Its `since` is set to `now` unless the previous state continues.
    pub(crate) fn put(&mut self, statement: Arc<Statement>, state: MemberState, now: Timestamp) {
        self.version += 1;
        let id = statement.id();
        let since = tenths(now);
        let bucket = bucket_of(&id);
        let mut entry = Entry { statement, since, protected_until: 0, state, bucket };
        let hash = self.hash(&id);
        let key = self.hash_key;
        let entries = &self.entries;
        let same = |index: &u32| entries[*index as usize].id() == id;
        let rehash = |index: &u32| keyed(key, &entries[*index as usize].id());
        match self.indices.entry(hash, same, rehash) {
            Slot::Occupied(slot) => {
                let index = *slot.get() as usize;
                let before = &self.entries[index];
                if entry.continues(before) {
                    entry.since = before.since;
                }
                entry.protected_until = before.protected_until;
                self.uncount(index);
                self.entries[index] = entry;
                self.count(index);
            }
            Slot::Vacant(slot) => {
                slot.insert(self.entries.len() as u32);
                self.entries.push(entry);
                self.count(self.entries.len() - 1);
            }
        }
    }

    /// Postpones accusations against `id` until `until`. Without this grace period, a malicious member could
    /// force a mesh-wide refutation with every false accusation.
    pub(crate) fn protect(&mut self, id: &NodeId, until: Timestamp) {
        if let Some(index) = self.index(id) {
            self.entries[index].protected_until =
                u64::try_from(until.since_start().as_nanos()).unwrap_or(u64::MAX);
        }
    }

    /// Increments the version after a change that is visible in snapshots but not stored in the entries.
    pub(crate) const fn touch(&mut self) {
        self.version += 1;
    }

    pub(crate) fn remove(&mut self, id: &NodeId) {
        let hash = self.hash(id);
        let entries = &self.entries;
        let Ok(slot) = self.indices.find_entry(hash, |index| entries[*index as usize].id() == *id) else {
            return;
        };
        self.version += 1;
        let (index, _) = slot.remove();
        self.uncount(index as usize);
        self.entries.swap_remove(index as usize);
        let Some(moved) = self.entries.get(index as usize) else { return };
        let hash = self.hash(&moved.id());
        let from = self.entries.len() as u32;
        if let Some(slot) = self.indices.find_mut(hash, |other| *other == from) {
            *slot = index;
        }
    }

    fn count(&mut self, index: usize) {
        let entry = &self.entries[index];
        let bucket = &mut self.buckets[usize::from(entry.bucket)];
        *bucket = bucket.wrapping_add(entry.hash());
        if !entry.state.is_present() {
            return;
        }
        let statement = &entry.statement;
        let sum = self.segment_hashes.entry(statement.segment()).or_default();
        *sum = sum.wrapping_add(entry.hash());
        self.present += 1;
        self.census.private += usize::from(statement.is_private());
        self.census.public += usize::from(statement.reachability() == Reachability::Public);
        self.census.untiered += usize::from(!statement.supports_tiers());
        if statement.supports_tiers() && !statement.is_private() {
            self.core.insert(statement.id());
        }
    }

    fn uncount(&mut self, index: usize) {
        let entry = &self.entries[index];
        let bucket = &mut self.buckets[usize::from(entry.bucket)];
        *bucket = bucket.wrapping_sub(entry.hash());
        if !entry.state.is_present() {
            return;
        }
        let statement = &entry.statement;
        let sum = self.segment_hashes.entry(statement.segment()).or_default();
        *sum = sum.wrapping_sub(entry.hash());
        if *sum == 0 {
            self.segment_hashes.remove(&statement.segment());
        }
        self.present -= 1;
        self.census.private -= usize::from(statement.is_private());
        self.census.public -= usize::from(statement.reachability() == Reachability::Public);
        self.census.untiered -= usize::from(!statement.supports_tiers());
        self.core.remove(&statement.id());
    }

    fn hash(&self, id: &NodeId) -> u64 {
        keyed(self.hash_key, id)
    }

    pub(crate) fn state_of(&self, id: &NodeId) -> Option<MemberState> {
        self.get(id).map(Entry::state)
    }

    /// Returns the contact of a member that has not left.
    pub(crate) fn contact_of(&self, id: &NodeId) -> Option<Arc<Contact>> {
        Some(self.get(id)?.statement.presence()?.contact.clone())
    }

    /// Returns the updates that let `id` refute this node's view that it is not alive (Lifeguard §IV-C). A
    /// dead member also receives its own latest statement, since it may have lost its incarnation in a
    /// restart.
    pub(crate) fn updates_to_refute(&self, id: &NodeId) -> Vec<Update> {
        let Some(entry) = self.get(id) else { return Vec::new() };
        let doubt = Update::Doubt(UnconfirmedSuspicion { id: *id, incarnation: entry.incarnation() });
        match entry.state() {
            MemberState::Alive => Vec::new(),
            MemberState::Suspect => vec![doubt],
            MemberState::Dead => vec![Update::Statement(entry.statement().clone()), doubt],
            MemberState::Left => vec![Update::Statement(entry.statement().clone())],
        }
    }

    /// If `update` is a stale accusation, appends the subject's newer statement to `corrections`, space
    /// permitting. The subject may be this node.
    pub(crate) fn correct(&self, update: &Update, corrections: &mut Vec<Update>) {
        let (id, incarnation) = match update {
            Update::Suspect(accusation) | Update::Dead(accusation) => {
                (accusation.subject(), accusation.incarnation())
            }
            Update::Doubt(doubt) => (doubt.id, doubt.incarnation),
            Update::Statement(_) => return,
        };
        let Some(entry) = self.get(&id) else { return };
        let is_outdated = match entry.state() {
            MemberState::Left => incarnation <= entry.incarnation(),
            MemberState::Alive | MemberState::Suspect | MemberState::Dead => {
                incarnation < entry.incarnation()
            }
        };
        if !is_outdated {
            return;
        }
        let newer = Update::Statement(entry.statement().clone());
        let bytes = corrections.iter().chain([&newer]).map(Update::wire_len).sum::<usize>();
        if bytes <= CORRECTIONS_BYTES_MAX && !corrections.contains(&newer) {
            corrections.push(newer);
        }
    }
}

/// Returns a live member's contribution to the hash of its bucket.
pub(crate) fn hash_of(statement: &Statement) -> u64 {
    mix(word(&statement.id(), 1) ^ mix(statement.incarnation().0))
}

/// Returns the anti-entropy bucket of `id`.
pub(crate) const fn bucket_of(id: &NodeId) -> u8 {
    id.as_bytes()[0]
}

fn tenths(now: Timestamp) -> u32 {
    u32::try_from(now.since_start().as_millis() / 100).unwrap_or(u32::MAX)
}

/// Returns a hash of `id` that is unpredictable without `key`.
pub(crate) fn keyed(key: u64, id: &NodeId) -> u64 {
    mix(word(id, 0) ^ key)
}

fn word(id: &NodeId, n: usize) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|i| id.as_bytes()[n * 8 + i]))
}

/// Mixes the bits of `x` with the SplitMix64 finaliser.
const fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
#[path = "roster_test.rs"]
mod tests;
