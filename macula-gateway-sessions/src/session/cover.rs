//! Fits the patterns and queue groups of many sessions into a list that is short enough to send to every node.

use std::collections::{BTreeMap, BTreeSet};

use macula::pubsub::{Group, Pattern};

use crate::router::GROUPS_BYTES_MAX;

/// Number of patterns above which similar ones are merged.
pub(super) const PATTERNS_MAX: usize = 128;

/// Upper bound on the encoded size of a queue group, without its name and pattern.
const GROUP_OVERHEAD_BYTES: usize = 8;

/// Returns a set of patterns that covers `patterns` while matching as few extra topics as practical. A wider
/// pattern is only used if `is_allowed` accepts it, so the result may still be large.
pub(super) fn cover(
    mut patterns: BTreeSet<Pattern>,
    is_allowed: impl Fn(&Pattern) -> bool,
) -> BTreeSet<Pattern> {
    let mut forbidden = BTreeSet::new();
    while patterns.len() > PATTERNS_MAX {
        let mut merged: BTreeMap<String, usize> = BTreeMap::new();
        for wider in patterns.iter().flat_map(generalizations) {
            *merged.entry(wider).or_default() += 1;
        }
        // Prefer the most specific pattern among those that merge a fair share.
        let enough = (patterns.len() / PATTERNS_MAX).max(2);
        let candidates = merged.into_iter().filter(|(wider, count)| *count > 1 && !forbidden.contains(wider));
        let Some((text, _)) = candidates.max_by_key(|(wider, count)| {
            ((*count).min(enough), wider.split('.').filter(|segment| !is_wildcard(segment)).count(), *count)
        }) else {
            break;
        };
        match text.parse().ok().filter(&is_allowed) {
            Some(wider) => {
                patterns.retain(|pattern| !includes(&wider, pattern));
                patterns.insert(wider);
            }
            None if forbidden.len() < PATTERNS_MAX => _ = forbidden.insert(text),
            None => break,
        }
    }
    patterns
}

/// Returns the space that a group takes in the list.
pub(super) fn group_bytes((group, pattern): &(Group, Pattern)) -> usize {
    group.as_str().len() + pattern.as_str().len() + GROUP_OVERHEAD_BYTES
}

/// Removes the groups that do not fit into the list, and returns whether all `owned` ones fit. The others belong
/// to replicas and come last, since their owners announce them too. Within each kind, a new group never displaces an
/// `announced` one, for which publishers may have stored messages.
///
/// Groups cannot be merged like patterns, because a publisher decides for each group whether a message needs storing.
pub(super) fn fit_groups(
    groups: &mut BTreeSet<(Group, Pattern)>,
    owned: &BTreeSet<(Group, Pattern)>,
    announced: &BTreeSet<(Group, Pattern)>,
) -> bool {
    if groups.iter().map(group_bytes).sum::<usize>() <= GROUPS_BYTES_MAX {
        return true;
    }
    let mut ranked = Vec::from_iter(std::mem::take(groups));
    ranked.sort_by_cached_key(|group| (!owned.contains(group), !announced.contains(group)));
    let mut bytes = 0;
    groups.extend(ranked.into_iter().take_while(|group| {
        bytes += group_bytes(group);
        bytes <= GROUPS_BYTES_MAX
    }));
    owned.is_subset(groups)
}

/// Returns whether `wider` matches every topic that `pattern` does. It may miss cases in which `wider` has a `#`
/// before its end.
pub(super) fn includes(wider: &Pattern, pattern: &Pattern) -> bool {
    let mut wider = wider.as_str().split('.').peekable();
    let mut pattern = pattern.as_str().split('.');
    loop {
        match (wider.next(), pattern.next()) {
            (None, None) => return true,
            (Some("#"), _) if wider.peek().is_none() => return true,
            (Some("*"), Some(segment)) if segment != "#" => {}
            (Some(one), Some(other)) if one == other => {}
            _ => return false,
        }
    }
}

/// Returns the patterns that result from replacing one segment by `*`, or any tail by `#`.
fn generalizations(pattern: &Pattern) -> BTreeSet<String> {
    let segments: Vec<&str> = pattern.as_str().split('.').collect();
    let mut all = BTreeSet::new();
    for (at, segment) in segments.iter().enumerate() {
        if !is_wildcard(segment) {
            all.insert([&segments[..at], &["*"], &segments[at + 1..]].concat().join("."));
        }
        all.insert([&segments[..at], &["#"]].concat().join("."));
    }
    all
}

fn is_wildcard(segment: &str) -> bool {
    matches!(segment, "*" | "#")
}

#[cfg(test)]
#[path = "cover_test.rs"]
mod tests;
