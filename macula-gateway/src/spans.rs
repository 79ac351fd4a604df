//! Message sets, stored as ranges of publisher outbox positions.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::message::Position;

/// Maximum number of sources. The least recently changed one is evicted.
const SOURCES_MAX: usize = 4_096;

/// Maximum number of ranges per source. The oldest one is evicted.
const RANGES_MAX: usize = 64;

/// The messages of one source from `first` to `last`, inclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Span {
    /// See [`Position::source`].
    pub(crate) source: u64,
    pub(crate) first: u64,
    pub(crate) last: u64,
}

/// A set of positions. Eviction only removes positions, which can cause duplicates but no loss.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(from = "Vec<Span>", into = "Vec<Span>")]
pub(crate) struct Spans {
    sources: BTreeMap<u64, Source>,
    changes: u64,
}

#[derive(Debug, Clone, Default)]
struct Source {
    /// Sorted and disjoint.
    spans: Vec<Span>,
    /// The value of `Spans::changes` at the last insertion.
    changed: u64,
}

impl Spans {
    /// Adds a span, and returns the source that was evicted for it, if any.
    pub(crate) fn insert(&mut self, mut span: Span) -> Option<u64> {
        self.changes += 1;
        let source = self.sources.entry(span.source).or_default();
        source.changed = self.changes;
        source.spans.retain(|other| {
            let is_apart =
                other.last.saturating_add(1) < span.first || span.last.saturating_add(1) < other.first;
            if !is_apart {
                span.first = span.first.min(other.first);
                span.last = span.last.max(other.last);
            }
            is_apart
        });
        source.spans.insert(source.spans.partition_point(|other| other.first < span.first), span);
        if source.spans.len() > RANGES_MAX {
            source.spans.remove(0);
        }
        if self.sources.len() <= SOURCES_MAX {
            return None;
        }
        let (&oldest, _) = self.sources.iter().min_by_key(|(_, source)| source.changed)?;
        self.sources.remove(&oldest);
        Some(oldest)
    }

    /// Returns the span that contains `position`.
    pub(crate) fn find(&self, position: Position) -> Option<Span> {
        let mut spans = self.of(position.source).iter().copied();
        spans.find(|span| (span.first..=span.last).contains(&position.number))
    }

    pub(crate) fn contains(&self, position: Position) -> bool {
        self.find(position).is_some()
    }

    /// Returns whether the set has every position of `span`.
    pub(crate) fn covers(&self, span: Span) -> bool {
        self.of(span.source).iter().any(|other| other.first <= span.first && span.last <= other.last)
    }

    /// Adds another node's spans. Known ones do not count as changes, so that they are not reported back forever.
    pub(crate) fn merge(&mut self, spans: Vec<Span>) {
        for span in spans {
            if span.first <= span.last && !self.covers(span) {
                self.insert(span);
            }
        }
    }

    /// Returns the number of insertions so far.
    pub(crate) const fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns the spans of the sources that have changed since [`changes`](Self::changes) returned this value.
    pub(crate) fn changed_since(&self, changes: u64) -> impl Iterator<Item = Span> {
        let changed = self.sources.values().filter(move |source| source.changed > changes);
        changed.flat_map(|source| &source.spans).copied()
    }

    pub(crate) fn of(&self, source: u64) -> &[Span] {
        self.sources.get(&source).map_or(&[], |source| &source.spans)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Span> {
        self.sources.values().flat_map(|source| &source.spans).copied()
    }
}

impl Extend<Span> for Spans {
    fn extend<I: IntoIterator<Item = Span>>(&mut self, spans: I) {
        for span in spans {
            self.insert(span);
        }
    }
}

impl From<Vec<Span>> for Spans {
    fn from(list: Vec<Span>) -> Self {
        let mut spans = Self::default();
        spans.extend(list.into_iter().filter(|span| span.first <= span.last));
        spans
    }
}

impl From<Spans> for Vec<Span> {
    fn from(spans: Spans) -> Self {
        spans.iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    const fn at(source: u64, number: u64) -> Position {
        Position { source, number, is_local: false }
    }

    proptest! {
        #[test]
        fn contains_exactly_the_inserted_positions(
            ranges in prop::collection::vec((0..2_u64, 0..100_u64, 0..6_u64), 0..40),
        ) {
            let mut spans = Spans::default();
            let mut model = BTreeSet::new();
            for (source, first, len) in ranges {
                spans.insert(Span { source, first, last: first + len });
                model.extend((first..=first + len).map(|number| (source, number)));
            }
            let spans: Spans = serde_json::from_slice(&serde_json::to_vec(&spans).unwrap()).unwrap();
            for (source, number) in (0..2).flat_map(|source| (0..110).map(move |number| (source, number))) {
                prop_assert_eq!(spans.contains(at(source, number)), model.contains(&(source, number)));
            }
            prop_assert!(spans.of(0).windows(2).all(|pair| pair[0].last + 1 < pair[1].first));
        }
    }

    #[test]
    fn the_least_recently_changed_source_is_evicted() {
        let mut spans = Spans::default();
        let mut insert = |source| spans.insert(Span { source, first: 1, last: 1 });
        assert!((0..SOURCES_MAX as u64).chain([0]).all(|source| insert(source).is_none()));
        assert_eq!(insert(u64::MAX), Some(1));
    }
}
