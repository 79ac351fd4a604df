//! Decides which gateway reports each message that a session has lost for lack of room.
//!
//! Gateways that cannot reach each other may drop the same message, or one may drop what the other delivers. Each copy of a
//! session therefore records the lost messages with the gateway that reports them, and sends them along with its
//! [completed](Completed) spans. A message that is completed and not lost was delivered. When copies merge, a delivery
//! overrides a loss, and of two reporters the one with the lower id remains.

use macula::NodeId;
use macula::pubsub::durable::Span;
use serde::{Deserialize, Serialize};

use super::runs::{RUNS_MAX, Runs};
use super::spans::{Completed, uncovered};

/// Number of reporters beyond which a new generation begins.
const REPORTERS_MAX: usize = 32;

/// One gateway's copy of a session, until an operator clears that gateway's list of losses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Reporter(u64);

/// The lost messages of one session. Those that are not completed may still arrive from another gateway.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LostMessages {
    /// Disjoint and not empty, in the order of their reporters.
    reports: Vec<(Reporter, Runs)>,
    /// Number of times that `reports` was cleared because it was full. A forgotten loss looks like a delivery, so the
    /// reports of earlier generations are final on every gateway.
    generation: u64,
    /// Number of messages in earlier generations.
    settled: u64,
}

impl Reporter {
    pub(crate) fn new(id: NodeId, session_id: u64, list_generation: u64) -> Self {
        let node = u64::from_be_bytes(std::array::from_fn(|at| id.as_bytes()[at]));
        Self(node ^ session_id.rotate_left(32) ^ list_generation)
    }
}

impl LostMessages {
    pub(crate) const NONE: Self = Self { reports: Vec::new(), generation: 0, settled: 0 };

    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::NONE
    }

    pub(crate) fn total(&self) -> u64 {
        self.reports.iter().fold(self.settled, |sum, (_, runs)| sum.saturating_add(runs.messages()))
    }

    /// Returns whether the message that accounts for `spans` is lost.
    pub(crate) fn contains(&self, spans: &[Span]) -> bool {
        spans.iter().any(|span| self.overlaps(Span::at(span.source, span.last)))
    }

    pub(crate) fn overlaps(&self, span: Span) -> bool {
        self.reports.iter().any(|(_, runs)| !runs.within(span).is_empty())
    }

    /// Returns the number of messages that each gateway reports, and under `None` those of earlier generations.
    pub(crate) fn counts(&self) -> Vec<(Option<Reporter>, u64)> {
        let reported = self.reports.iter().map(|(reporter, runs)| (Some(*reporter), runs.messages()));
        reported.chain([(None, self.settled)]).collect()
    }

    /// Adds the messages that no gateway reports yet, and returns their number.
    pub(crate) fn add(&mut self, reporter: Reporter, mut messages: Runs) -> u64 {
        for span in Vec::from_iter(messages.spans()) {
            for (_, runs) in &self.reports {
                runs.within(span).spans().for_each(|known| _ = messages.remove(known));
            }
        }
        self.insert(reporter, &messages);
        self.settle_if_full();
        messages.messages()
    }

    /// Records that the messages within `span` were delivered, and returns the change in the number that `me` reports.
    pub(crate) fn recover(&mut self, me: Reporter, span: Span) -> i64 {
        let before = self.reported_by(me);
        self.remove(span, None);
        self.reported_by(me) - before
    }

    /// Returns the part that has to accompany the completed `spans`.
    pub(crate) fn excerpt(&self, spans: &[Span]) -> Self {
        let mut excerpt = Self { reports: Vec::new(), ..*self };
        for (reporter, runs) in &self.reports {
            spans.iter().for_each(|span| excerpt.insert(*reporter, &runs.within(*span)));
        }
        excerpt
    }

    /// Merges another copy, and returns the change in the number that `me` reports. It rises only if `me` has lost writes in
    /// a crash. `completed` must not include `other_completed` yet.
    pub(crate) fn merge(
        &mut self,
        me: Reporter,
        completed: &Completed,
        other: &Self,
        other_completed: &[Span],
    ) -> i64 {
        if other.generation < self.generation {
            return 0;
        }
        if other.generation > self.generation {
            self.reports.clear();
            self.generation = other.generation;
        }
        self.settled = self.settled.max(other.settled);
        let before = self.reported_by(me);
        for (reporter, runs) in &other.reports {
            let mut accepted = runs.clone();
            for span in runs.spans() {
                self.overriding(*reporter, span, completed)
                    .into_iter()
                    .for_each(|it| _ = accepted.remove(it));
                self.remove(span, Some(*reporter));
            }
            self.insert(*reporter, &accepted);
        }
        for delivered in other_completed.iter().flat_map(|span| other.gaps(*span)) {
            self.remove(delivered, None);
        }
        let change = self.reported_by(me) - before;
        self.settle_if_full();
        change
    }

    /// Returns the parts of `span` that were delivered, or have a lower reporter than `reporter`.
    fn overriding(&self, reporter: Reporter, span: Span, completed: &Completed) -> Vec<Span> {
        let pending = uncovered(span, completed.of(span.source));
        let mut parts: Vec<Span> =
            self.gaps(span).into_iter().flat_map(|gap| uncovered(gap, &pending)).collect();
        for (_, runs) in self.reports.iter().filter(|(lower, _)| *lower < reporter) {
            parts.extend(runs.within(span).spans());
        }
        parts
    }

    /// Returns the parts of `span` that are not lost.
    fn gaps(&self, span: Span) -> Vec<Span> {
        let mut gaps = vec![span];
        for (_, runs) in &self.reports {
            gaps = gaps.into_iter().flat_map(|gap| runs.gaps(gap)).collect();
        }
        gaps
    }

    fn insert(&mut self, reporter: Reporter, messages: &Runs) {
        match self.reports.binary_search_by_key(&reporter, |(reporter, _)| *reporter) {
            Ok(at) => _ = self.reports[at].1.merge(messages),
            Err(_) if messages.is_empty() => {}
            Err(at) => self.reports.insert(at, (reporter, messages.clone())),
        }
    }

    /// Removes `span` from the reporters `above` the given one, or from all.
    fn remove(&mut self, span: Span, above: Option<Reporter>) {
        self.reports.retain_mut(|(reporter, runs)| {
            if Some(*reporter) > above {
                runs.remove(span);
            }
            !runs.is_empty()
        });
    }

    fn reported_by(&self, me: Reporter) -> i64 {
        let own = self.reports.iter().find(|(reporter, _)| *reporter == me);
        own.map_or(0, |(_, runs)| runs.messages().try_into().unwrap_or(i64::MAX))
    }

    fn settle_if_full(&mut self) {
        let runs: usize = self.reports.iter().map(|(_, runs)| runs.len()).sum();
        if runs > RUNS_MAX || self.reports.len() > REPORTERS_MAX {
            *self = Self {
                reports: Vec::new(),
                generation: self.generation.saturating_add(1),
                settled: self.total(),
            };
        }
    }
}

#[cfg(test)]
#[path = "lost_test.rs"]
mod tests;
