//! Directory keys and record values for subscriptions.
//!
//! ```text
//!   subscription          announced at                    a publisher of a.b.c resolves
//!   a.b.c                 topic  a.b.c                    topic  a.b.c
//!   a.b.*   a.b.#.x       prefix a.b                      prefix (root), a, a.b, a.b.c
//!   *.b     #             prefix (root)
//! ```
//!
//! A node has one record per key, listing its patterns and their filters. If they do not all fit, the record
//! is simplified so that it matches more messages, never fewer. Queue groups cannot be simplified, and continue
//! on overflow pages. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use macula_dht::Records;
use macula_proto::limits::SEAL_BYTES_MAX;
use macula_proto::{Key, Name, Realm, wire};
use prost::Message as _;

use super::overflow::{Overflow, Pages, RESERVED_BYTES};
use crate::interest::abbreviation;
use crate::sealed::RealmRecords;
use crate::{Filter, Group, Pattern};

/// Maximum number of leading literal segments that determine a pattern's key.
pub const PREFIX_DEPTH: usize = 4;

/// Maximum size of an interest record's value in bytes, as imposed by the directory.
pub const INTEREST_BYTES_MAX: usize = 1024;

/// Size limit for this node's own records, which leaves room for the overhead of sealing them.
const ANNOUNCED_BYTES_MAX: usize = INTEREST_BYTES_MAX - SEAL_BYTES_MAX;

/// Maximum number of patterns in an interest record. The same limit applies to its filter and group
/// conditions.
pub const INTEREST_PATTERNS_MAX: usize = 128;

/// Number of distinct interests at one key above which filters are left out of the record without first
/// checking whether they fit. This exceeds the pattern limit because several filters can collapse into one
/// entry.
const WANTS_TRIED_MAX: usize = 4 * INTEREST_PATTERNS_MAX;

/// An interest in the messages that match a pattern and an optional filter.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Want {
    /// The topic or pattern.
    pub pattern: Pattern,
    /// The filter that messages must pass, if any.
    pub filter: Option<Filter>,
    /// The queue group, if any.
    pub group: Option<Group>,
}

/// The nodes that can see a record, which determines its directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reach {
    /// The members of this node's [`Scope`](crate::Scope).
    Scope,
    Mesh,
}

/// Returns the key at which a subscription to `pattern` is announced.
pub fn announced_at(realm: &Realm, pattern: &Pattern) -> Key {
    if pattern.is_exact() {
        topic_key(realm, pattern.as_str())
    } else {
        prefix_key(realm, pattern.literal_prefix(PREFIX_DEPTH))
    }
}

/// Returns the keys at which subscriptions matching `topic` can be announced: the topic's own key, and one
/// for each of its prefixes of up to [`PREFIX_DEPTH`] segments, including the empty prefix.
pub fn resolved_at(realm: &Realm, topic: &Name) -> Vec<Key> {
    let prefixes = prefixes(topic).map(|prefix| prefix_key(realm, prefix));
    std::iter::once(topic_key(realm, topic.as_str())).chain(prefixes).collect()
}

/// Iterates over the prefixes of `topic` with zero to [`PREFIX_DEPTH`] segments. A short topic counts as its
/// own prefix.
pub(crate) fn prefixes(topic: &Name) -> impl Iterator<Item = &str> {
    let ends = topic.segments().take(PREFIX_DEPTH).scan(0, |end, segment| {
        *end += segment.len() + usize::from(*end > 0);
        Some(*end)
    });
    std::iter::once(0).chain(ends).map(|end| &topic.as_str()[..end])
}

/// Decodes another node's interest record. Invalid patterns are skipped and counted, and filters that this
/// version cannot parse are ignored.
pub fn decode(value: &Bytes) -> Decoded {
    let Some(message) = parse(value) else {
        return Decoded { invalid: 1, ..Decoded::default() };
    };
    let wire::Interest { patterns, conditions, trees, overflow, overflow_conditions, is_fallback } = message;
    let conditions = if overflow.is_empty() { conditions } else { overflow_conditions };
    let conditions = &conditions[..conditions.len().min(INTEREST_PATTERNS_MAX)];
    let invalid = patterns.len().saturating_sub(INTEREST_PATTERNS_MAX);
    let mut decoded = Decoded { invalid, ..Decoded::default() };
    for (index, text) in patterns.iter().take(INTEREST_PATTERNS_MAX).enumerate() {
        match text.parse::<Pattern>() {
            Ok(pattern) => {
                let of_this = conditions.iter().filter(|condition| condition.pattern as usize == index);
                decoded.add(&pattern, of_this);
                if trees.iter().any(|tree| usize::from(*tree) == index) {
                    decoded.trees.push(pattern);
                }
            }
            Err(_) => decoded.invalid += 1,
        }
    }
    if is_fallback {
        decoded.wants.retain(|want| want.group.is_some());
    }
    decoded
}

/// Parses a record's value without validating its contents.
pub(super) fn parse(value: &Bytes) -> Option<wire::Interest> {
    let value = Some(value).filter(|value| value.len() <= INTEREST_BYTES_MAX)?;
    macula_proto::decode(value.clone()).ok()
}

/// The contents of an interest record.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Decoded {
    /// The announcer's interests at the record's key.
    pub wants: Vec<Want>,
    /// Patterns for which the announcer has joined the fan-out tree.
    pub trees: Vec<Pattern>,
    /// Number of entries that were invalid or over the limit.
    pub invalid: usize,
}

impl Decoded {
    fn add<'c>(&mut self, pattern: &Pattern, conditions: impl Iterator<Item = &'c wire::InterestCondition>) {
        let mut conditions = conditions.peekable();
        if conditions.peek().is_none() {
            self.wants.push(Want { pattern: pattern.clone(), filter: None, group: None });
        }
        for condition in conditions {
            let group = match condition.group.as_str() {
                "" => None,
                group => match group.parse() {
                    Ok(group) => Some(group),
                    Err(_) => {
                        self.invalid += 1;
                        continue;
                    }
                },
            };
            // An empty string fails to parse, and so also means no filter.
            self.wants.push(Want { pattern: pattern.clone(), filter: condition.filter.parse().ok(), group });
        }
    }
}

/// This node's interests, grouped by directory key.
#[derive(Debug, Default)]
pub(crate) struct Interests {
    keys: BTreeMap<Key, AtKey>,
    pages: Pages,
}

#[derive(Debug)]
struct AtKey {
    realm: Realm,
    /// A pattern that covers all others at this key, announced when they do not fit in one record.
    covering: Pattern,
    /// Number of subscriptions per interest.
    wants: BTreeMap<Want, usize>,
    /// Number of distinct interests per pattern, excluding queue groups.
    plain: BTreeMap<Pattern, usize>,
    /// The interests that belong to a queue group.
    grouped: BTreeSet<Want>,
    /// The queue group interests that did not fit. They are in neither `wants` nor `grouped`.
    overflow: Overflow,
    /// Patterns for which this node has joined the fan-out tree.
    trees: BTreeSet<Pattern>,
    /// Patterns left out of the record because the directory key is full. Publishers reach this node through
    /// the patterns' trees instead.
    unlisted: BTreeSet<Pattern>,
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

impl AtKey {
    fn new(realm: &Realm, first: &Pattern) -> Self {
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

    fn is_empty(&self) -> bool {
        self.wants.is_empty() && self.overflow.is_empty()
    }

    /// Returns whether the queue groups fit in the record, whatever else is added later.
    fn has_room_for_groups(&self) -> bool {
        self.encode_covering().is_some_and(|value| value.len() + RESERVED_BYTES <= ANNOUNCED_BYTES_MAX)
    }

    fn add(&mut self, want: &Want) {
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

    fn remove(&mut self, want: &Want) {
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
    fn encode(&self) -> Option<Bytes> {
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
    fn needs_pages(&self) -> bool {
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

/// The combinations of group and filter with which a pattern is subscribed.
type Conditions = BTreeSet<(Option<Group>, Option<Filter>)>;

/// Encodes `wants` as a record value, or returns `None` if they do not fit.
pub(super) fn encode(wants: impl IntoIterator<Item = Want>, trees: &BTreeSet<Pattern>) -> Option<Bytes> {
    let mut by_pattern: BTreeMap<Pattern, Conditions> = BTreeMap::new();
    for want in wants {
        by_pattern.entry(want.pattern).or_default().insert((want.group, want.filter));
    }
    let mut message = wire::Interest::default();
    let mut in_trees = Vec::new();
    for (index, (pattern, mut conditions)) in by_pattern.into_iter().enumerate() {
        message.patterns.push(abbreviation::announced(&pattern));
        if trees.contains(&pattern) {
            in_trees.push(u8::try_from(index).ok()?);
        }
        // An unfiltered subscription makes the other ungrouped filters redundant.
        if conditions.contains(&(None, None)) {
            conditions.retain(|(group, filter)| group.is_some() || filter.is_none());
        }
        if conditions.iter().any(|condition| *condition != (None, None)) {
            message.conditions.extend(conditions.into_iter().map(|(group, filter)| {
                wire::InterestCondition {
                    pattern: index as u32,
                    filter: filter.map(|filter| filter.to_string()).unwrap_or_default(),
                    group: group.map(|group| group.to_string()).unwrap_or_default(),
                }
            }));
        }
        let too_many = message.patterns.len().max(message.conditions.len()) > INTEREST_PATTERNS_MAX;
        if too_many || message.encoded_len() > ANNOUNCED_BYTES_MAX {
            return None;
        }
    }
    message.trees = in_trees.into();
    let is_small = message.encoded_len() <= ANNOUNCED_BYTES_MAX;
    is_small.then(|| message.encode_to_vec().into())
}

fn topic_key(realm: &Realm, topic: &str) -> Key {
    Key::derive("topic", realm, topic)
}

fn prefix_key(realm: &Realm, prefix: &str) -> Key {
    Key::derive("topic-prefix", realm, prefix)
}

#[cfg(test)]
#[path = "keys_test.rs"]
mod tests;
