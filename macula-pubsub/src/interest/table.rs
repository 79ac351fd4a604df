//! This node's interests, as it announces them in the directory.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use macula_dht::Records;
use macula_proto::{Key, Realm};
use prost::Message as _;

use super::keys::{
    ANNOUNCED_BYTES_MAX, INTEREST_PATTERNS_MAX, PREFIX_DEPTH, Want, announced_at, encode, parse,
};
use super::overflow::{Overflow, Pages, RESERVED_BYTES};
use crate::Pattern;
use crate::sealed::RealmRecords;

/// Number of distinct interests at one key above which filters are left out of the record without first
/// checking whether they fit. This exceeds the pattern limit because several filters can collapse into one
/// entry.
const WANTS_TRIED_MAX: usize = 4 * INTEREST_PATTERNS_MAX;

/// This node's interests, grouped by directory key.
#[derive(Debug, Default)]
pub(crate) struct Interests {
    pub(super) keys: BTreeMap<Key, AtKey>,
    pub(super) pages: Pages,
}

impl Interests {
    /// Adds a subscription and returns the key to announce it at. Its [page](Self::page_of), if any, must be
    /// announced too.
    ///
    /// Returns `None` if a queue group interest fits neither in the record nor on a page.
    pub(crate) fn add(&mut self, realm: &Realm, want: &Want) -> Option<Key> {
        let key = announced_at(realm, &want.pattern);
        let at_key = self.keys.entry(key).or_insert_with(|| AtKey::new(realm, &want.pattern));
        if at_key.overflow.page_of(want).is_none() {
            at_key.add(want);
            if want.group.is_none() || at_key.has_room_for_groups() {
                return Some(key);
            }
            at_key.remove(want);
        }
        let added = at_key.overflow.add(&mut self.pages, realm, want);
        if at_key.is_empty() {
            self.keys.remove(&key);
        }
        added.map(|()| key)
    }

    /// Returns the key of the overflow page that lists `want`, if any.
    pub(crate) fn page_of(&self, realm: &Realm, want: &Want) -> Option<Key> {
        want.group.as_ref()?;
        self.keys.get(&announced_at(realm, &want.pattern))?.overflow.page_of(want)
    }

    /// Returns whether any queue group can only be found through an overflow page.
    pub(crate) fn needs_pages(&self) -> bool {
        !self.pages.is_empty() && self.keys.values().any(AtKey::needs_pages)
    }

    /// Removes a subscription and returns the key to update, in addition to its [page](Self::page_of).
    pub(crate) fn remove(&mut self, realm: &Realm, want: &Want) -> Key {
        let key = announced_at(realm, &want.pattern);
        if let Some(at_key) = self.keys.get_mut(&key) {
            at_key.remove(want);
            at_key.overflow.remove(&mut self.pages, want);
            if at_key.is_empty() {
                self.keys.remove(&key);
            }
        }
        key
    }

    /// Sets this node's membership in a pattern's tree. Returns the key to update, or `None` if unchanged.
    pub(crate) fn set_tree(&mut self, realm: &Realm, pattern: &Pattern, is_in: bool) -> Option<Key> {
        self.mark(realm, pattern, is_in, |at_key| &mut at_key.trees)
    }

    /// Sets whether a pattern is omitted from the record. Returns the key to update, or `None` if unchanged.
    pub(crate) fn set_unlisted(
        &mut self,
        realm: &Realm,
        pattern: &Pattern,
        is_unlisted: bool,
    ) -> Option<Key> {
        self.mark(realm, pattern, is_unlisted, |at_key| &mut at_key.unlisted)
    }

    /// Returns whether this node announces `pattern` in the directory.
    pub(crate) fn is_listed(&self, realm: &Realm, pattern: &Pattern) -> bool {
        let at_key = self.keys.get(&announced_at(realm, pattern));
        at_key.is_some_and(|at_key| !at_key.unlisted.contains(pattern))
    }

    fn mark(
        &mut self,
        realm: &Realm,
        pattern: &Pattern,
        is_marked: bool,
        marks: fn(&mut AtKey) -> &mut BTreeSet<Pattern>,
    ) -> Option<Key> {
        let key = announced_at(realm, pattern);
        let marks = marks(self.keys.get_mut(&key)?);
        let has_changed = if is_marked { marks.insert(pattern.clone()) } else { marks.remove(pattern) };
        has_changed.then_some(key)
    }
}

impl Records for Interests {
    type Name = Key;

    fn value(&self, key: &Key) -> Option<Bytes> {
        match self.keys.get(key) {
            Some(at_key) => at_key.encode(),
            None => self.pages.get(key)?.encode(),
        }
    }
}

impl RealmRecords for Interests {
    fn realm(&self, key: &Key) -> Option<&Realm> {
        let of_page = || self.pages.get(key).map(|page| &page.realm);
        self.keys.get(key).map(|at_key| &at_key.realm).or_else(of_page)
    }
}

#[derive(Debug)]
pub(super) struct AtKey {
    pub(super) realm: Realm,
    /// A pattern that covers all others at this key, announced when they do not fit in one record.
    covering: Pattern,
    /// Number of subscriptions per interest.
    wants: BTreeMap<Want, usize>,
    /// Number of distinct interests per pattern, excluding queue groups.
    plain: BTreeMap<Pattern, usize>,
    /// The interests that belong to a queue group.
    grouped: BTreeSet<Want>,
    /// The queue group interests that did not fit. They are in neither `wants` nor `grouped`.
    pub(super) overflow: Overflow,
    /// Patterns for which this node has joined the fan-out tree.
    pub(super) trees: BTreeSet<Pattern>,
    /// Patterns left out of the record because the directory key is full. Publishers reach this node through
    /// the patterns' trees instead.
    pub(super) unlisted: BTreeSet<Pattern>,
}

impl AtKey {
    pub(super) fn new(realm: &Realm, first: &Pattern) -> Self {
        let covering = if first.is_exact() {
            first.clone()
        } else {
            // The result never exceeds the length limit, since every pattern at this key has at least one
            // segment after the prefix.
            let text = match first.literal_prefix(PREFIX_DEPTH) {
                "" => "#".to_owned(),
                prefix => format!("{prefix}.#"),
            };
            text.parse().expect("a pattern's prefix followed by a wildcard is a pattern")
        };
        Self {
            realm: realm.clone(),
            covering,
            wants: BTreeMap::new(),
            plain: BTreeMap::new(),
            grouped: BTreeSet::new(),
            overflow: Overflow::default(),
            trees: BTreeSet::new(),
            unlisted: BTreeSet::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.wants.is_empty() && self.overflow.is_empty()
    }

    /// Returns whether the queue groups fit in the record, whatever else is added later.
    pub(super) fn has_room_for_groups(&self) -> bool {
        self.encode_covering().is_some_and(|value| value.len() + RESERVED_BYTES <= ANNOUNCED_BYTES_MAX)
    }

    pub(super) fn add(&mut self, want: &Want) {
        let count = self.wants.entry(want.clone()).or_insert(0);
        *count += 1;
        if *count > 1 {
            return;
        }
        if want.group.is_some() {
            self.grouped.insert(want.clone());
        } else {
            *self.plain.entry(want.pattern.clone()).or_insert(0) += 1;
        }
    }

    pub(super) fn remove(&mut self, want: &Want) {
        if count_down(&mut self.wants, want) {
            if want.group.is_some() {
                self.grouped.remove(want);
            } else if count_down(&mut self.plain, &want.pattern) {
                self.trees.remove(&want.pattern);
                self.unlisted.remove(&want.pattern);
            }
        }
    }

    /// Encodes the record, or returns `None` if there is nothing to announce.
    ///
    /// If the record is too large, first drops the filters of ungrouped subscriptions, then the tree
    /// membership flags, and finally replaces all ungrouped patterns by one that covers them.
    pub(super) fn encode(&self) -> Option<Bytes> {
        let is_listed = |pattern: &Pattern| !self.unlisted.contains(pattern);
        if self.needs_pages() {
            return self.encode_with_overflow(self.plain.keys().any(is_listed));
        }
        if self.grouped.is_empty() && self.overflow.is_empty() && !self.plain.keys().any(is_listed) {
            return None;
        }
        let wants = || {
            let listed = self.wants.keys().filter(|want| want.group.is_some() || is_listed(&want.pattern));
            listed.chain(self.overflow.wants()).cloned()
        };
        let all = || (self.wants.len() <= WANTS_TRIED_MAX).then(wants);
        let patterns = || self.with_all_groups(self.plain.keys().filter(|pattern| is_listed(pattern)));
        let unfiltered = || (self.plain.len() <= INTEREST_PATTERNS_MAX).then(patterns);
        let encoded = all()
            .and_then(|wants| encode(wants, &self.trees))
            .or_else(|| encode(unfiltered()?, &self.trees))
            .or_else(|| encode(unfiltered()?, &BTreeSet::new()))
            .or_else(|| self.encode_all_groups());
        Some(encoded.expect("the queue groups fit with the covering pattern unless they need pages"))
    }

    /// Returns whether the record has to refer to pages.
    ///
    /// A group is put on a page before the record is full, to leave room for the reference. As long as all groups
    /// fit in the record, it lists them instead, so that publishers of older releases find them.
    pub(super) fn needs_pages(&self) -> bool {
        !self.overflow.is_empty()
            && (self.overflow.wants().len() > INTEREST_PATTERNS_MAX || self.encode_all_groups().is_none())
    }

    /// Encodes a record that refers to pages.
    ///
    /// Publishers of older releases cannot read the pages. The record shows them the covering pattern and no
    /// groups, so that they send a copy for all of this node's groups.
    fn encode_with_overflow(&self, has_plain: bool) -> Option<Bytes> {
        let mut message = parse(&self.encode_covering()?)?;
        message.overflow = self.overflow.encode();
        message.overflow_conditions = std::mem::take(&mut message.conditions);
        message.is_fallback = !has_plain;
        Some(message.encode_to_vec().into())
    }

    fn encode_covering(&self) -> Option<Bytes> {
        encode(self.with_groups([&self.covering]), &BTreeSet::new())
    }

    /// Like [`encode_covering`](Self::encode_covering), but includes the groups on pages.
    fn encode_all_groups(&self) -> Option<Bytes> {
        encode(self.with_all_groups([&self.covering]), &BTreeSet::new())
    }

    /// Like [`with_groups`](Self::with_groups), but includes the groups on pages.
    fn with_all_groups<'a>(
        &'a self,
        plain: impl IntoIterator<Item = &'a Pattern>,
    ) -> impl Iterator<Item = Want> {
        self.with_groups(plain).chain(self.overflow.wants().cloned())
    }

    /// Returns an unfiltered interest for each pattern in `plain`, followed by the queue groups that are on no page.
    fn with_groups<'a>(&'a self, plain: impl IntoIterator<Item = &'a Pattern>) -> impl Iterator<Item = Want> {
        let plain =
            plain.into_iter().map(|pattern| Want { pattern: pattern.clone(), filter: None, group: None });
        plain.chain(self.grouped.iter().cloned())
    }
}

/// Decrements the count for `key`, and returns whether it reached zero.
fn count_down<K: Ord>(counts: &mut BTreeMap<K, usize>, key: &K) -> bool {
    let Some(count) = counts.get_mut(key) else { return false };
    *count -= 1;
    let was_last = *count == 0;
    if was_last {
        counts.remove(key);
    }
    was_last
}
