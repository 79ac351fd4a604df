//! Sets of messages that a gateway lacks, and so knows only by their positions.

use std::collections::BTreeSet;

use macula::pubsub::durable::Span;
use serde::{Deserialize, Serialize};

/// Maximum number of messages that are remembered individually.
pub(super) const POSITIONS_MAX: usize = 65_536;

/// Maximum number of runs in the stored form, which is part of each write of a session's record.
const RUNS_MAX: usize = 512;

/// The source and the position of each message. Beyond [`POSITIONS_MAX`], the lowest ones are forgotten.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
pub(super) struct Positions(BTreeSet<(u64, u64)>);

impl Positions {
    /// Reverses [`to_runs`](Self::to_runs).
    pub(super) fn from_runs(runs: &[Span]) -> Self {
        let positions = runs.iter().flat_map(|run| (run.first..=run.last).map(|number| (run.source, number)));
        Self(positions.take(POSITIONS_MAX).collect())
    }

    /// Returns the runs of consecutive positions, and the number of positions for which there was no room.
    pub(super) fn to_runs(&self) -> (Vec<Span>, u64) {
        let mut runs: Vec<Span> = Vec::new();
        for (at, next) in self.iter().enumerate() {
            let is_full = runs.len() == RUNS_MAX;
            match runs.last_mut() {
                Some(run) if run.source == next.source && run.last + 1 == next.last => run.last = next.last,
                _ if is_full => return (runs, (self.0.len() - at) as u64),
                _ => runs.push(next),
            }
        }
        (runs, 0)
    }

    pub(super) fn count(&self) -> u64 {
        self.0.len() as u64
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Span> {
        self.0.iter().map(|(source, number)| Span::at(*source, *number))
    }

    /// Returns whether the set has the message that accounts for `span`.
    pub(super) fn contains(&self, span: Span) -> bool {
        self.0.contains(&(span.source, span.last))
    }

    /// Adds the messages that account for `spans`, and returns how many are new.
    pub(super) fn add(&mut self, spans: impl IntoIterator<Item = Span>) -> u64 {
        let added = spans.into_iter().filter(|span| self.0.insert((span.source, span.last))).count();
        while self.0.len() > POSITIONS_MAX {
            self.0.pop_first();
        }
        added as u64
    }

    /// Removes the messages within `span`, which must not be empty, and returns their number.
    pub(super) fn remove(&mut self, span: Span) -> u64 {
        self.0.extract_if((span.source, span.first)..=(span.source, span.last), |_| true).count() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_position_is_stored_or_counted() {
        let mut positions = Positions::default();
        positions.add((1..=5_000).map(|number| Span::at(1, number)));
        positions.add((1..=1_000).map(|number| Span::at(2, 2 * number)));
        let (runs, omitted) = positions.to_runs();
        let restored = Positions::from_runs(&runs);
        assert_eq!((runs.len(), restored.count() + omitted), (RUNS_MAX, 6_000));
        assert!(restored.iter().all(|span| positions.contains(span)));
    }
}
