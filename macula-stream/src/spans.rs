//! Sets of processed messages, stored as ranges of their publishers' outbox positions.
//!
//! A position is the same on all nodes, so a consumer that moves to another node can skip what it has processed.
//! `S` identifies a source: a sequence of positions, such as one run of one publisher.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Number of sources at which a [`SpanTracker`] starts over.
const TRACKED_MAX: usize = 4_096;

/// The positions of one source from `first` to `last`, inclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span<S = u64> {
    /// The source that has assigned the positions.
    pub source: S,
    /// The lowest position.
    pub first: u64,
    /// The highest position.
    pub last: u64,
}

impl<S> Span<S> {
    /// Returns the span of a single position.
    pub const fn at(source: S, position: u64) -> Self {
        Self { source, first: position, last: position }
    }
}

/// A set of positions, which is serialized as a list of spans.
///
/// Beyond `SOURCES_MAX` sources it evicts the least recently changed one, and beyond `SPANS_MAX` spans of a source
/// the lowest. That can cause duplicates, but no loss.
#[derive(Debug, Clone)]
pub struct SpanSet<S = u64, const SOURCES_MAX: usize = 4_096, const SPANS_MAX: usize = 64> {
    sources: BTreeMap<S, Source<S>>,
    changes: u64,
}

#[derive(Debug, Clone)]
struct Source<S> {
    /// Sorted, and neither overlapping nor adjacent.
    spans: Vec<Span<S>>,
    /// The value of `SpanSet::changes` at the last insertion.
    changed: u64,
}

impl<S: Copy + Ord, const SOURCES_MAX: usize, const SPANS_MAX: usize> SpanSet<S, SOURCES_MAX, SPANS_MAX> {
    /// Adds a span, and returns the source that was evicted for it, if any.
    pub fn insert(&mut self, mut span: Span<S>) -> Option<S> {
        self.changes += 1;
        let Source { spans, changed } = self
            .sources
            .entry(span.source)
            .or_insert_with(|| Source { spans: Vec::with_capacity(1), changed: 0 });
        *changed = self.changes;
        let start = spans.partition_point(|other| other.last.saturating_add(1) < span.first);
        let end = spans.partition_point(|other| other.first <= span.last.saturating_add(1)).max(start);
        for other in spans.drain(start..end) {
            span.first = span.first.min(other.first);
            span.last = span.last.max(other.last);
        }
        spans.insert(start, span);
        if spans.len() > SPANS_MAX {
            spans.remove(0);
        }
        if self.sources.len() <= SOURCES_MAX {
            return None;
        }
        let (&oldest, _) = self.sources.iter().min_by_key(|(_, source)| source.changed)?;
        self.sources.remove(&oldest);
        Some(oldest)
    }

    /// Adds the spans that are new. Known ones do not count as changes, so that two nodes do not report them to each
    /// other forever.
    pub fn merge(&mut self, spans: impl IntoIterator<Item = Span<S>>) {
        for span in spans {
            if span.first <= span.last && !self.contains(span) {
                self.insert(span);
            }
        }
    }

    /// Returns the span of the set that includes all of `positions`.
    pub fn find(&self, positions: impl Into<Span<S>>) -> Option<Span<S>> {
        let Span { source, first, last } = positions.into();
        let spans = self.of(source);
        spans.get(spans.partition_point(|span| span.last < last)).copied().filter(|span| span.first <= first)
    }

    /// Returns whether the set has all of `positions`.
    pub fn contains(&self, positions: impl Into<Span<S>>) -> bool {
        self.find(positions).is_some()
    }

    /// Returns the number of insertions so far.
    pub const fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns the spans of the sources that have changed since [`changes`](Self::changes) returned this value.
    pub fn changed_since(&self, changes: u64) -> impl Iterator<Item = Span<S>> {
        let changed = self.sources.values().filter(move |source| source.changed > changes);
        changed.flat_map(|source| &source.spans).copied()
    }

    /// Returns the spans of one source in ascending order.
    pub fn of(&self, source: S) -> &[Span<S>] {
        self.sources.get(&source).map_or(&[], |source| &source.spans)
    }

    /// Returns all spans in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = Span<S>> {
        self.changed_since(0)
    }

    /// Keeps `count` spans, of the most recently changed sources. Returns them with the most recent last.
    pub fn keep_latest(&mut self, count: usize) -> Vec<Span<S>> {
        let mut sources: Vec<Source<S>> = std::mem::take(&mut self.sources).into_values().collect();
        sources.sort_unstable_by_key(|source| source.changed);
        let mut spans: Vec<Span<S>> = sources.into_iter().flat_map(|source| source.spans).collect();
        spans.drain(..spans.len().saturating_sub(count));
        self.extend(spans.iter().copied());
        spans
    }
}

impl<S, const SOURCES_MAX: usize, const SPANS_MAX: usize> Default for SpanSet<S, SOURCES_MAX, SPANS_MAX> {
    fn default() -> Self {
        Self { sources: BTreeMap::new(), changes: 0 }
    }
}

/// Skips the spans that end before they begin, which only damaged input has.
impl<S: Copy + Ord, const SOURCES_MAX: usize, const SPANS_MAX: usize> Extend<Span<S>>
    for SpanSet<S, SOURCES_MAX, SPANS_MAX>
{
    fn extend<I: IntoIterator<Item = Span<S>>>(&mut self, spans: I) {
        for span in spans.into_iter().filter(|span| span.first <= span.last) {
            self.insert(span);
        }
    }
}

impl<const SOURCES_MAX: usize, const SPANS_MAX: usize> Serialize for SpanSet<u64, SOURCES_MAX, SPANS_MAX> {
    fn serialize<W: Serializer>(&self, serializer: W) -> Result<W::Ok, W::Error> {
        self.iter().collect::<Vec<_>>().serialize(serializer)
    }
}

impl<'de, const SOURCES_MAX: usize, const SPANS_MAX: usize> Deserialize<'de>
    for SpanSet<u64, SOURCES_MAX, SPANS_MAX>
{
    fn deserialize<R: Deserializer<'de>>(deserializer: R) -> Result<Self, R::Error> {
        let mut set = Self::default();
        set.extend(Vec::<Span>::deserialize(deserializer)?);
        Ok(set)
    }
}

/// Closes the holes between the positions of a subscription's messages, which belong to messages that did not match.
#[derive(Debug)]
pub struct SpanTracker<S = u64> {
    previous: BTreeMap<S, u64>,
}

impl<S: Copy + Ord> SpanTracker<S> {
    /// Returns the span of the subscription's next message, which begins after the source's previous message.
    pub fn advance(&mut self, source: S, position: u64) -> Span<S> {
        if self.previous.len() >= TRACKED_MAX {
            self.reset();
        }
        let previous = self.previous.insert(source, position).filter(|previous| *previous < position);
        Span { source, first: previous.map_or(position, |previous| previous + 1), last: position }
    }

    /// Records that the subscription may have missed messages.
    pub fn reset(&mut self) {
        self.previous.clear();
    }
}

impl<S> Default for SpanTracker<S> {
    fn default() -> Self {
        Self { previous: BTreeMap::new() }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn contains_exactly_the_inserted_positions(
            ranges in prop::collection::vec((0..2_u64, 0..100_u64, 0..6_u64), 0..40),
        ) {
            let mut spans = <SpanSet>::default();
            let mut model = BTreeSet::new();
            for (source, first, len) in ranges {
                spans.insert(Span { source, first, last: first + len });
                model.extend((first..=first + len).map(|number| (source, number)));
            }
            let spans: SpanSet = serde_json::from_slice(&serde_json::to_vec(&spans).unwrap()).unwrap();
            for (source, number) in (0..2).flat_map(|source| (0..110).map(move |number| (source, number))) {
                prop_assert_eq!(spans.contains(Span::at(source, number)), model.contains(&(source, number)));
            }
            prop_assert!(spans.of(0).windows(2).all(|pair| pair[0].last + 1 < pair[1].first));
        }
    }

    #[test]
    fn the_least_recently_changed_source_is_evicted() {
        let mut spans = SpanSet::<u64, 3>::default();
        let mut insert = |source| spans.insert(Span::at(source, 1));
        assert_eq!([0, 1, 2, 0, 3].map(&mut insert), [None, None, None, None, Some(1)]);
        assert_eq!(spans.keep_latest(2), [Span::at(0, 1), Span::at(3, 1)]);
        assert!(!spans.contains(Span::at(2, 1)));
    }
}
