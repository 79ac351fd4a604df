//! Keeps apart the outbox positions of copies that reach a gateway in separate sequences.
//!
//! A session records completed messages as ranges of positions, and assumes that it was owed nothing between two
//! consecutive arrivals. That holds only within one sequence. A backlog that was stored for a session's previous gateway
//! can fill the ranges of the new one, so its copies get positions and ranges of their own.
//!
//! The lane is part of a position's source and number, and so is stored and replicated with them.

use macula::pubsub::durable::{Span, SpanSet};

/// The lane is in the two highest bits of a number.
const SHIFT: u32 = 62;

/// A kind of position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// Copies that were stored for this gateway, and are routed for the first time.
    Direct,
    /// Copies from an adopted backlog that this gateway has routed before, possibly without the session.
    Repeated,
    /// Copies that were stored for an adopted gateway only.
    Inherited,
    /// No copy has this lane. Its ranges mark where direct ranges may span messages that never reached the session:
    /// before its first message, and while the publisher may not have known its subscriptions.
    Doubtful,
}

impl Lane {
    pub(crate) fn of(span: impl Into<Span>) -> Self {
        [Self::Direct, Self::Repeated, Self::Inherited, Self::Doubtful][(span.into().last >> SHIFT) as usize]
    }

    /// Returns the same positions in this lane.
    pub(crate) fn convert(self, span: impl Into<Span>) -> Span {
        let span = span.into();
        let number = |number: u64| number & ((1 << SHIFT) - 1) | (self as u64) << SHIFT;
        Span {
            source: span.source ^ Self::of(span) as u64 ^ self as u64,
            first: number(span.first),
            last: number(span.last),
        }
    }
}

/// Returns whether the ranges in `completed` show that a session's owner does not need the copy at `position`.
pub(crate) fn is_completed(completed: &SpanSet, position: impl Into<Span>) -> bool {
    let position = position.into();
    match Lane::of(position) {
        Lane::Inherited => completed.contains(position),
        _ => is_completed_at_replica(completed, position),
    }
}

/// Like [`is_completed`], for a replica. It inherits from the owner, whose direct ranges therefore apply.
pub(crate) fn is_completed_at_replica(completed: &SpanSet, position: impl Into<Span>) -> bool {
    let position = position.into();
    completed.contains(position) || was_routed(completed, position)
}

/// Returns whether a direct range includes `position`, and not just because it extends before the first message.
pub(crate) fn was_routed(completed: &SpanSet, position: Span) -> bool {
    let doubt = completed.find(Lane::Doubtful.convert(position));
    completed.contains(Lane::Direct.convert(position))
        && doubt.is_none_or(|doubt| Lane::Direct.convert(doubt).first > 0)
}

/// Returns whether the session with the ranges `later` knows of any progress in `earlier`.
pub(crate) fn have_common_past(earlier: &SpanSet, later: &SpanSet) -> bool {
    let mut direct = earlier.iter().filter(|span| Lane::of(*span) == Lane::Direct);
    direct.any(|span| was_routed(later, Span::at(span.source, span.last)))
}

/// Returns whether direct ranges may include `position` although the session never got its message.
pub(crate) fn is_doubtful(completed: &SpanSet, position: impl Into<Span>) -> bool {
    completed.contains(Lane::Doubtful.convert(position))
}

/// Returns the parts of a direct range that are not [doubtful](is_doubtful).
pub(crate) fn certain_parts(completed: &SpanSet, mut span: Span) -> Vec<Span> {
    let mut parts = Vec::new();
    for doubt in completed.of(Lane::Doubtful.convert(span).source) {
        let doubt = Lane::Direct.convert(*doubt);
        if doubt.first > span.first {
            parts.push(Span { last: span.last.min(doubt.first - 1), ..span });
        }
        span.first = span.first.max(doubt.last + 1);
    }
    parts.push(span);
    parts.retain(|part| part.first <= part.last);
    parts
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const fn span(first: u64, last: u64) -> Span {
        Span { source: 7, first, last }
    }

    #[test]
    fn direct_ranges_cover_only_the_copies_that_were_routed_to_the_session() {
        let mut completed = SpanSet::default();
        completed.extend([span(0, 20), Lane::Doubtful.convert(span(0, 9))]);
        let covers = |lane: Lane, number| is_completed(&completed, lane.convert(span(number, number)));
        assert!(covers(Lane::Direct, 5));
        assert!(!covers(Lane::Repeated, 5) && covers(Lane::Repeated, 15));
        assert!(!covers(Lane::Inherited, 15));
        assert!(is_completed_at_replica(&completed, Lane::Inherited.convert(span(15, 15))));
    }

    proptest! {
        #[test]
        fn certain_parts_are_the_range_without_its_doubts(
            doubts in prop::collection::vec((0..40_u64, 0..5_u64), 0..6),
            first in 0..40_u64,
            length in 0..20_u64,
        ) {
            let mut completed = SpanSet::default();
            completed.extend(doubts.iter().map(|(first, length)| Lane::Doubtful.convert(span(*first, first + length))));
            let parts = certain_parts(&completed, span(first, first + length));
            let found: Vec<u64> = parts.iter().flat_map(|part| part.first..=part.last).collect();
            let expected: Vec<u64> = (first..=first + length).filter(|n| !is_doubtful(&completed, span(*n, *n))).collect();
            prop_assert_eq!(found, expected);
        }
    }
}
