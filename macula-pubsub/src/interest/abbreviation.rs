//! Abbreviations of patterns that are too long for an interest record.
//!
//! An abbreviation is a pattern in which each long segment is replaced by its hash. It matches a topic whose segments
//! are replaced in the same way. A hash collision only causes an unwanted copy, because the subscriber's node matches
//! the real pattern.

use std::borrow::Cow;

use macula_proto::limits::BASE_NAME_BYTES_MAX;
use macula_proto::{Key, Name, Realm};

use crate::Pattern;

/// Prefix of a hashed segment.
const MARKER: &str = "_h_";

/// Number of base32 characters in a hash. Small enough that a pattern with the maximum number of segments fits in a
/// record.
const HASH_CHARS: usize = 10;

/// Returns the text that stands for `pattern` in an interest record.
pub(super) fn announced(pattern: &Pattern) -> String {
    if pattern.as_str().len() > BASE_NAME_BYTES_MAX {
        abbreviate(pattern.as_str())
    } else {
        pattern.to_string()
    }
}

/// Returns whether an announced pattern matches `topic`.
///
/// A matching abbreviation is replaced by the topic, so that the caller can check it against the policy.
pub(super) fn resolve(pattern: &mut Pattern, topic: &Name) -> bool {
    if pattern.matches(topic) {
        return true;
    }
    let is_match = pattern.as_str().contains(MARKER)
        && abbreviate(topic.as_str()).parse::<Name>().is_ok_and(|short| pattern.matches(&short));
    if is_match {
        *pattern = Pattern::from(topic);
    }
    is_match
}

fn abbreviate(name: &str) -> String {
    name.split('.').map(abbreviate_segment).collect::<Vec<_>>().join(".")
}

fn abbreviate_segment(segment: &str) -> Cow<'_, str> {
    if segment.len() <= MARKER.len() + HASH_CHARS {
        return Cow::Borrowed(segment);
    }
    let hash = Key::derive("topic-segment", &Realm::default(), segment).to_string();
    Cow::Owned(format!("{MARKER}{}", &hash[..HASH_CHARS]))
}
