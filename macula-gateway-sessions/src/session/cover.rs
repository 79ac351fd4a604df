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
mod tests {
    use super::*;

    fn patterns(texts: impl IntoIterator<Item = String>) -> BTreeSet<Pattern> {
        texts.into_iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn per_device_patterns_become_one() {
        let devices = (0..5_000).map(|n| format!("shop.device{n}.set.#"));
        let all = patterns(devices.chain(["alarm".into()]));
        assert_eq!(cover(all.clone(), |_| true), patterns(["alarm".into(), "shop.*.set.#".into()]));
        assert_eq!(cover(all.clone(), |_| false), all);
    }

    #[test]
    fn unrelated_patterns_are_all_covered() {
        let all = patterns((0..1_000).map(|n| format!("a{}.b{n}.c{n}", n % 300)));
        let covering = cover(all.clone(), |_| true);
        assert!(covering.len() <= PATTERNS_MAX);
        assert!(all.iter().all(|pattern| covering.iter().any(|wider| includes(wider, pattern))));
    }

    #[test]
    fn new_groups_displace_only_those_of_replicas() {
        let groups = |prefix: &str| -> BTreeSet<(Group, Pattern)> {
            let group = |n: u32| {
                (format!("{prefix}{n:038}").parse().unwrap(), format!("site.{n:038}.#").parse().unwrap())
            };
            (0..10_000).map(group).collect()
        };
        let mut announced = groups("b");
        assert!(fit_groups(&mut announced, &groups("b"), &BTreeSet::new()));
        assert_eq!(announced.len(), 10_000);

        let mut all = &groups("a") | &announced;
        let owned = all.clone();
        assert!(!fit_groups(&mut all, &owned, &announced));
        assert!(all.is_superset(&announced));
        assert_eq!(all.len(), GROUPS_BYTES_MAX / (39 + 45 + GROUP_OVERHEAD_BYTES));

        let mut all = owned;
        assert!(fit_groups(&mut all, &groups("a"), &announced));
        assert!(all.is_superset(&groups("a")));
    }

    #[test]
    fn a_single_wildcard_does_not_include_a_multiple_one() {
        let includes =
            |wider: &str, pattern: &str| includes(&wider.parse().unwrap(), &pattern.parse().unwrap());
        assert!(includes("a.#", "a") && includes("a.#", "a.*.#") && includes("a.*", "a.b"));
        assert!(!includes("a.*", "a.#") && !includes("a.b", "a.*") && !includes("a.*", "a.b.c"));
    }
}
