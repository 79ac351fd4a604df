//! Aggregates patterns that differ in one segment, such as `devices.1.set` and `devices.2.set`.
//!
//! Thousands of devices may subscribe like this, and each mesh subscription costs memory on several nodes.
//! Above a threshold, the gateway subscribes to `devices.*.set` instead and drops the messages that no client
//! wants.

use std::collections::HashMap;

use macula::pubsub::Pattern;

/// Number of similar patterns that are subscribed individually.
const SIMILAR_MAX: usize = 64;

/// Counts exact patterns by shape, which is the pattern with one segment replaced by `*`.
#[derive(Default)]
pub(super) struct SimilarPatterns(HashMap<Box<str>, usize>);

impl SimilarPatterns {
    /// Returns a wildcard pattern to use instead of `pattern` if there are too many similar ones.
    pub(super) fn wider(&self, pattern: &Pattern) -> Option<Pattern> {
        let mut shapes = shapes(pattern);
        let shape =
            shapes.find(|shape| self.0.get(shape.as_str()).is_some_and(|count| *count >= SIMILAR_MAX));
        shape?.parse().ok()
    }

    /// Counts a pattern that is subscribed individually.
    pub(super) fn add(&mut self, pattern: &Pattern) {
        for shape in shapes(pattern) {
            *self.0.entry(shape.into()).or_default() += 1;
        }
    }

    /// Reverses [`add`](Self::add).
    pub(super) fn remove(&mut self, pattern: &Pattern) {
        for shape in shapes(pattern) {
            if let Some(count) = self.0.get_mut(shape.as_str()) {
                *count -= 1;
                if *count == 0 {
                    self.0.remove(shape.as_str());
                }
            }
        }
    }
}

/// Yields `pattern` with each segment in turn replaced by `*`. Yields nothing if it has a wildcard or only
/// one segment.
fn shapes(pattern: &Pattern) -> impl Iterator<Item = String> {
    let segments: Vec<&str> = pattern.as_str().split('.').collect();
    let count = if segments.len() > 1 && pattern.is_exact() { segments.len() } else { 0 };
    (0..count).map(move |at| {
        let mut shape = segments.clone();
        shape[at] = "*";
        shape.join(".")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn similar_patterns_are_aggregated() {
        let mut similar = SimilarPatterns::default();
        let device = |n: usize| format!("devices.{n}.set").parse::<Pattern>().unwrap();
        (0..SIMILAR_MAX - 1).for_each(|n| similar.add(&device(n)));
        assert_eq!(similar.wider(&device(1_000)), None);
        similar.add(&device(SIMILAR_MAX));
        assert_eq!(similar.wider(&device(1_000)).unwrap().as_str(), "devices.*.set");
        assert_eq!(similar.wider(&"devices.1.get".parse().unwrap()), None);
        assert_eq!(similar.wider(&"devices.*.set".parse().unwrap()), None);
        similar.remove(&device(1));
        assert_eq!(similar.wider(&device(1_000)), None);
    }
}
