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
use macula_proto::limits::SEAL_BYTES_MAX;
use macula_proto::{Key, Name, Realm, wire};
use prost::Message as _;

use crate::interest::abbreviation;
use crate::{Filter, Group, Pattern};

/// Maximum number of leading literal segments that determine a pattern's key.
pub const PREFIX_DEPTH: usize = 4;

/// Maximum size of an interest record's value in bytes, as imposed by the directory.
pub const INTEREST_BYTES_MAX: usize = 1024;

/// Size limit for this node's own records, which leaves room for the overhead of sealing them.
pub(super) const ANNOUNCED_BYTES_MAX: usize = INTEREST_BYTES_MAX - SEAL_BYTES_MAX;

/// Maximum number of patterns in an interest record. The same limit applies to its filter and group
/// conditions.
pub const INTEREST_PATTERNS_MAX: usize = 128;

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
