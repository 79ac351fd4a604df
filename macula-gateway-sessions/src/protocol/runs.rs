//! Sets of messages that a gateway lacks, and so knows only by their spans and their number.

use std::ops::Range;

use macula::pubsub::durable::{Span, SpanSet};
use serde::{Deserialize, Serialize};

use super::spans::uncovered;

/// Number of runs up to which every count is exact.
const EXACT_RUNS: usize = 1_024;

/// Number of runs at which a set counts as full. It is part of each write of a session's record.
pub(super) const RUNS_MAX: usize = 4 * EXACT_RUNS;

/// A set of messages, as sorted runs that do not overlap.
///
/// The positions and the total are always exact. Beyond [`EXACT_RUNS`], short runs of different spacing are joined, and
/// the number of messages in a part of such a run is interpolated.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "EncodedRuns", into = "EncodedRuns")]
pub(crate) struct Runs(Vec<Run>);

/// For each source, the first position, the last position and the number of messages of its runs.
type EncodedRuns = Vec<(u64, Vec<[u64; 3]>)>;

/// Evenly spaced messages, the last of which is at the end of `span`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Run {
    span: Span,
    messages: u64,
}

impl Runs {
    /// Returns the set of the one message that accounts for `span`.
    pub(crate) fn single(span: Span) -> Self {
        Self(Vec::from_iter((span.first <= span.last).then_some(Run { span, messages: 1 })))
    }

    pub(crate) fn messages(&self) -> u64 {
        total(&self.0)
    }

    /// Returns the number of runs.
    pub(super) const fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn spans(&self) -> impl Iterator<Item = Span> {
        self.0.iter().map(|run| run.span)
    }

    /// Returns the messages within `span`.
    pub(super) fn within(&self, span: Span) -> Self {
        Self(self.0[self.overlapping(span)].iter().map(|run| run.within(span)).collect())
    }

    /// Returns the messages that `covered` does not include.
    pub(super) fn without<const S: usize, const N: usize>(&self, covered: &SpanSet<u64, S, N>) -> Self {
        let mut rest = Vec::new();
        for run in &self.0 {
            rest.extend(
                uncovered(run.span, covered.of(run.span.source)).into_iter().map(|it| run.within(it)),
            );
        }
        Self(rest)
    }

    /// Returns the parts of `span` that are outside the set.
    pub(super) fn gaps(&self, span: Span) -> Vec<Span> {
        uncovered(span, &Vec::from_iter(self.within(span).spans()))
    }

    /// Adds the messages of `other`, and returns how many are new.
    pub(super) fn merge(&mut self, other: &Self) -> u64 {
        let mut added = 0_u64;
        for run in &other.0 {
            for gap in self.gaps(run.span) {
                let new = run.within(gap);
                added = added.saturating_add(new.messages);
                self.insert(new);
            }
        }
        added
    }

    /// Removes the messages within `span`, and returns their number.
    pub(super) fn remove(&mut self, span: Span) -> u64 {
        let removed = self.within(span).messages();
        let range = self.overlapping(span);
        let mut rest = Vec::new();
        for run in &self.0[range.clone()] {
            rest.extend(uncovered(run.span, &[span]).into_iter().map(|it| run.within(it)));
        }
        self.0.splice(range, rest);
        removed
    }

    /// Adds a run that overlaps no other.
    fn insert(&mut self, run: Run) {
        let at = self.overlapping(run.span).start;
        if let Some(previous) = self.0[..at].last_mut()
            && previous.has_spacing_of(run)
            && previous.append(run)
        {
            return;
        }
        self.0.insert(at, run);
        if self.len() > EXACT_RUNS && self.len() % EXACT_RUNS == 1 {
            let short = self.messages() / (EXACT_RUNS as u64 / 4);
            self.0.dedup_by(|next, run| total(&[*run, *next]) <= short && run.append(*next));
        }
    }

    /// Returns the indices of the runs that have a position in `span`.
    fn overlapping(&self, span: Span) -> Range<usize> {
        let start =
            self.0.partition_point(|run| (run.span.source, run.span.last) < (span.source, span.first));
        let end = self.0.partition_point(|run| (run.span.source, run.span.first) <= (span.source, span.last));
        start..if span.first <= span.last { end } else { start }
    }
}

impl Run {
    fn width(self) -> u128 {
        u128::from(self.span.last - self.span.first) + 1
    }

    fn has_spacing_of(self, other: Self) -> bool {
        self.width() * u128::from(other.messages) == other.width() * u128::from(self.messages)
    }

    /// Returns the part within `span`, which must overlap the run.
    fn within(self, span: Span) -> Self {
        let first = span.first.max(self.span.first);
        let last = span.last.min(self.span.last);
        let messages_before =
            |end: u128| (end - u128::from(self.span.first)) * u128::from(self.messages) / self.width();
        let messages = messages_before(u128::from(last) + 1) - messages_before(first.into());
        Self { span: Span { first, last, ..span }, messages: messages as u64 }
    }

    /// Extends the run by `next`, and returns `false` if that does not follow it directly.
    fn append(&mut self, next: Self) -> bool {
        let follows = self.span.source == next.span.source && self.span.last + 1 == next.span.first;
        if follows {
            self.span.last = next.span.last;
            self.messages = total(&[*self, next]);
        }
        follows
    }
}

/// Skips the runs that are reversed or out of order, which only damaged input has.
impl From<EncodedRuns> for Runs {
    fn from(sources: EncodedRuns) -> Self {
        let mut all: Vec<Run> = Vec::new();
        for (source, runs) in sources {
            for [first, last, messages] in runs {
                if first <= last
                    && all.last().is_none_or(|it| (it.span.source, it.span.last) < (source, first))
                {
                    all.push(Run { span: Span { source, first, last }, messages });
                }
            }
        }
        Self(all)
    }
}

impl From<Runs> for EncodedRuns {
    fn from(runs: Runs) -> Self {
        let encode = |run: &Run| [run.span.first, run.span.last, run.messages];
        let sources = runs.0.chunk_by(|one, next| one.span.source == next.span.source);
        sources.map(|runs| (runs[0].span.source, runs.iter().map(encode).collect())).collect()
    }
}

fn total(runs: &[Run]) -> u64 {
    runs.iter().fold(0, |sum, run| sum.saturating_add(run.messages))
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// Returns the spans of a series whose messages have these distances.
    pub(in crate::protocol) fn series(distances: impl IntoIterator<Item = u64>) -> Vec<Span> {
        let mut last = 0;
        let next = |distance| {
            last += distance;
            Span { source: 1, first: last + 1 - distance, last }
        };
        distances.into_iter().map(next).collect()
    }

    fn runs(spans: &[Span]) -> Runs {
        let mut runs = Runs::default();
        spans.iter().for_each(|span| assert_eq!(runs.merge(&Runs::single(*span)), 1));
        runs
    }

    #[test]
    fn evenly_spaced_messages_take_one_run() {
        assert_eq!(serde_json::to_string(&runs(&series([3; 5_000]))).unwrap(), "[[1,[[1,15000,5000]]]]");
    }

    #[test]
    fn an_irregular_series_takes_bounded_space_and_keeps_its_total() {
        let spans = series((0..50_000_u64).map(|number| 1 + number * number % 7 + number / 1_000));
        let mut runs = runs(&spans);
        assert!(runs.len() <= EXACT_RUNS);
        let older = runs.remove(Span { first: 0, ..spans[19_999] });
        assert!(older.abs_diff(20_000) < 5, "{older}");
        assert_eq!(older + spans[20_000..].iter().map(|span| runs.remove(*span)).sum::<u64>(), 50_000);
        assert!(runs.is_empty());
    }

    #[test]
    fn every_count_is_exact_up_to_the_limit() {
        let spans = series((0..EXACT_RUNS as u64).map(|number| 1 + number % 2 * 9));
        let runs = runs(&spans);
        assert!(spans.iter().all(|span| runs.within(*span).messages() == 1));
    }

    #[test]
    fn runs_are_joined_and_encoded_by_source() {
        let mut runs = Runs::from(vec![(1, vec![[1, 6, 2]]), (2, vec![[20, 20, 1]])]);
        runs.merge(&Runs::from(vec![(1, vec![[7, 15, 3], [16, 19, 2]])]));
        assert_eq!(EncodedRuns::from(runs), [(1, vec![[1, 15, 5], [16, 19, 2]]), (2, vec![[20, 20, 1]])]);
    }

    #[test]
    fn a_message_is_at_the_end_of_its_span() {
        let runs = Runs::single(Span { source: 1, first: 5, last: 7 });
        assert_eq!([5, 6, 7].map(|at| runs.within(Span::at(1, at)).messages()), [0, 0, 1]);
    }

    #[test]
    fn damaged_input_is_skipped() {
        let encoded = vec![(1, vec![[5, 4, 1], [5, 9, 5], [9, 12, 4]]), (2, vec![[0, u64::MAX, u64::MAX]])];
        let mut runs = Runs::from(encoded);
        assert_eq!((runs.len(), runs.messages()), (2, u64::MAX));
        assert_eq!(runs.remove(Span { source: 1, first: 8, last: 6 }), 0);
        assert_eq!(runs.remove(Span::at(2, u64::MAX)), 1);
    }

    proptest! {
        #[test]
        fn counts_match_a_plain_set(
            distances in prop::collection::vec(1..4_u64, 40),
            steps in prop::collection::vec((any::<bool>(), 0..30_usize, 0..10_usize), 0..40),
        ) {
            let spans = series(distances);
            let mut set = Runs::default();
            let mut model = BTreeSet::new();
            for (is_added, first, more) in steps {
                let range = first..=first + more;
                let changed = match is_added {
                    true => set.merge(&runs(&spans[range.clone()])),
                    false => set.remove(Span { last: spans[first + more].last, ..spans[first] }),
                };
                let expected = range.filter(|at| if is_added { model.insert(*at) } else { model.remove(at) });
                prop_assert_eq!(changed, expected.count() as u64);
            }
            let set: Runs = serde_json::from_slice(&serde_json::to_vec(&set).unwrap()).unwrap();
            for (at, span) in spans.iter().enumerate() {
                prop_assert_eq!(set.within(*span).messages(), u64::from(model.contains(&at)));
            }
        }
    }
}
