//! Aggregates patterns that differ in one segment, such as `devices.1.set` and `devices.2.set`.
//!
//! Thousands of devices may subscribe like this, and each mesh subscription costs memory on several nodes.
//! Above a threshold, the gateway subscribes to `devices.*.set` instead and drops the messages that no client
//! wants. With `gateway.merge_filters`, above a higher one, any patterns with a common prefix become `devices.#`.

use std::collections::HashMap;
use std::hash::BuildHasher as _;

use macula::pubsub::Pattern;

/// Number of similar patterns that are subscribed individually.
const SIMILAR_MAX: usize = 64;

/// The same limit for patterns that only have a prefix in common.
const PER_PREFIX_MAX: usize = 2_048;

/// Maximum number of segments in such a prefix.
const PREFIX_SEGMENTS_MAX: usize = 4;

/// Counts patterns by the hashes of their [shapes], which take less memory than the text.
#[derive(Default)]
pub(super) struct SimilarPatterns(HashMap<u64, usize>);

impl SimilarPatterns {
    /// Returns a wildcard pattern to use instead of `pattern` if there are too many similar ones.
    pub(super) fn wider(&self, pattern: &Pattern, by_prefix: bool) -> Option<Pattern> {
        let is_common = |shape: &String| {
            let count_max = if shape.ends_with('#') { PER_PREFIX_MAX } else { SIMILAR_MAX };
            self.0.get(&self.key(shape)).is_some_and(|count| *count >= count_max)
        };
        shapes(pattern).filter(|shape| by_prefix || !shape.ends_with('#')).find(is_common)?.parse().ok()
    }

    /// Counts a pattern that is subscribed individually.
    pub(super) fn add(&mut self, pattern: &Pattern) {
        for shape in shapes(pattern) {
            *self.0.entry(self.key(&shape)).or_default() += 1;
        }
    }

    /// Reverses [`add`](Self::add).
    pub(super) fn remove(&mut self, pattern: &Pattern) {
        for shape in shapes(pattern) {
            let key = self.key(&shape);
            if let Some(count) = self.0.get_mut(&key) {
                *count -= 1;
                if *count == 0 {
                    self.0.remove(&key);
                }
            }
        }
    }

    fn key(&self, shape: &str) -> u64 {
        self.0.hasher().hash_one(shape)
    }
}

/// Yields the patterns that may stand in for `pattern`, narrowest first. If it has several segments and no wildcard, each
/// segment in turn is replaced by `*`. Its prefixes follow, each with `#`.
fn shapes(pattern: &Pattern) -> impl Iterator<Item = String> {
    let text = pattern.as_str();
    let segments: Vec<&str> = text.split('.').collect();
    let count = if segments.len() > 1 && pattern.is_exact() { segments.len() } else { 0 };
    let ends: Vec<usize> = text.match_indices('.').take(PREFIX_SEGMENTS_MAX).map(|(at, _)| at).collect();
    let with_wildcard = (0..count).map(move |at| {
        let mut shape = segments.clone();
        shape[at] = "*";
        shape.join(".")
    });
    with_wildcard.chain(ends.into_iter().rev().map(|end| format!("{}.#", &text[..end])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_patterns_are_covered_by_their_longest_common_prefix() {
        let mut similar = SimilarPatterns::default();
        let wider = |similar: &SimilarPatterns, pattern: &str| similar.wider(&pattern.parse().unwrap(), true);
        for n in 0..PER_PREFIX_MAX {
            assert_eq!(wider(&similar, "plant.cmd.x.#"), None);
            similar.add(&format!("plant.cmd.{n}.#").parse().unwrap());
        }
        assert_eq!(wider(&similar, "plant.cmd.x.#").unwrap().as_str(), "plant.cmd.#");
        assert_eq!(wider(&similar, "office.cmd.x.#"), None);
        assert_eq!(similar.wider(&"plant.cmd.x.#".parse().unwrap(), false), None);
    }

    #[test]
    fn similar_patterns_are_aggregated() {
        let mut similar = SimilarPatterns::default();
        let device = |n: usize| format!("devices.{n}.set").parse::<Pattern>().unwrap();
        (0..SIMILAR_MAX - 1).for_each(|n| similar.add(&device(n)));
        assert_eq!(similar.wider(&device(1_000), false), None);
        similar.add(&device(SIMILAR_MAX));
        assert_eq!(similar.wider(&device(1_000), false).unwrap().as_str(), "devices.*.set");
        assert_eq!(similar.wider(&"devices.1.get".parse().unwrap(), false), None);
        assert_eq!(similar.wider(&"devices.*.set".parse().unwrap(), false), None);
        similar.remove(&device(1));
        assert_eq!(similar.wider(&device(1_000), false), None);
    }
}
