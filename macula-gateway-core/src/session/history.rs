//! Detects messages that a session already has or has completed.
//!
//! A message can arrive twice because its publisher resent it, or because another gateway forwards its own copy. Recent
//! messages are recognized by key. Messages from an outbox are also recognized by position, regardless of their age.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use macula::pubsub::durable::{Span, SpanSet};

use crate::lane::{self, Lane};
use crate::message::Position;
use crate::store::{DONE_MAX, Done};

/// Maximum number of sources with an open span. Exceeding it closes all of them.
const OPEN_MAX: usize = 4_096;

/// The messages of one session.
#[derive(Debug, Default)]
pub(super) struct History {
    /// [Keys](crate::message::Routed::key) of the queued and unacknowledged messages.
    present: BTreeSet<u64>,
    /// Keys of the last [`DONE_MAX`] completed messages.
    done: VecDeque<u64>,
    /// Total number of completed messages.
    done_count: u64,
    /// Position ranges in which every message for this session has been queued.
    pub(super) queued: SpanSet,
    /// Position ranges in which every message is either completed or still queued.
    pub(super) completed: SpanSet,
    /// The sources whose messages have arrived without a gap.
    open: BTreeMap<u64, OpenSpans>,
    /// How far each source's messages have been marked as [doubtful](Lane::Doubtful).
    doubts: BTreeMap<u64, Doubt>,
    /// Whether this gateway has owned the session from the start, and so cannot be missing earlier messages.
    pub(super) is_original: bool,
    pub(super) backlogs: Backlogs,
    /// Whether another gateway has reported an earlier session of the same client. The backlogs of the two may each
    /// lack topics and fill each other's ranges, so their messages are recognized by key alone.
    pub(super) has_predecessor: bool,
}

/// The adopted backlogs that a session takes part in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Backlogs {
    /// The session began on this gateway, and no other one has reported an earlier session of its client.
    None,
    /// The gateway has yet to announce the session's patterns.
    Unannounced,
    /// Those that are sent for the order with this number or a later one. Earlier ones may lack some of its topics.
    Since(u64),
}

impl Default for Backlogs {
    fn default() -> Self {
        Self::Since(0)
    }
}

/// The ends of the spans that the next message of a source extends.
#[derive(Debug)]
struct OpenSpans {
    latest: u64,
    /// The last message that followed a later one. Such messages come from another backlog, in their own order.
    late: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
enum Doubt {
    /// Only stored copies have arrived, up to this position. They may predate the session's subscriptions.
    Until(u64),
    /// A live copy has arrived, so the publisher is connected and knows the subscriptions.
    Resolved,
}

impl History {
    pub(super) fn of(present: BTreeSet<u64>) -> Self {
        Self { present, ..Self::default() }
    }

    /// Returns whether the message with this key is present or was completed recently.
    pub(super) fn knows(&self, message: u64) -> bool {
        self.present.contains(&message) || self.done.contains(&message)
    }

    pub(super) fn add(&mut self, message: u64) {
        self.present.insert(message);
    }

    /// Records that a message has left the queue.
    pub(super) fn forget(&mut self, message: u64) {
        self.present.remove(&message);
    }

    pub(super) fn forget_present(&mut self) {
        self.present.clear();
    }

    /// Records the next message from its source.
    pub(super) fn arrived(&mut self, Position { source, number, .. }: Position) {
        if self.open.len() >= OPEN_MAX {
            self.open.clear();
        }
        let open = self.open.entry(source).or_insert(OpenSpans { latest: number, late: None });
        let previous = match number < open.latest {
            true => open.late.replace(number).unwrap_or(number),
            false => std::mem::replace(&mut open.latest, number),
        };
        self.queued.insert(Span { source, first: number.min(previous), last: number });
    }

    /// Returns whether the session takes a copy from an adopted backlog.
    pub(super) fn takes_adopted(&self, lane: Lane, adoption: u64) -> bool {
        match self.backlogs {
            // A rebuilt gateway inherits messages for the new sessions of its former clients.
            Backlogs::None => lane == Lane::Inherited,
            Backlogs::Unannounced => false,
            Backlogs::Since(first) => adoption >= first,
        }
    }

    /// Records a direct copy, and returns the positions that become doubtful. `is_whole` means that it comes from an
    /// adopted backlog that has all of the session's topics.
    pub(super) fn routed(&mut self, position: Position, is_whole: bool) -> Option<Span> {
        let Position { source, number, is_live, .. } = position;
        if self.doubts.len() >= OPEN_MAX {
            self.doubts.clear();
        }
        let doubt = self.doubts.entry(source).or_insert(Doubt::Until(number));
        let Doubt::Until(previous) = *doubt else { return None };
        *doubt = if is_live { Doubt::Resolved } else { Doubt::Until(number) };
        let last = number.checked_sub(is_live.into())?;
        (previous <= last && !is_whole)
            .then(|| Lane::Doubtful.convert(Span { source, first: previous, last }))
    }

    /// Prepares for this gateway to become the session's owner. Returns the inherited positions that the session has
    /// already had from its previous gateways.
    pub(super) fn acquired(&mut self) -> Vec<Span> {
        self.open.retain(|source, open| Lane::of(Span::at(*source, open.latest)) == Lane::Direct);
        let direct =
            self.completed.iter().chain(self.queued.iter()).filter(|it| Lane::of(*it) == Lane::Direct);
        let certain = direct.flat_map(|span| lane::certain_parts(&self.completed, span));
        certain.map(|span| Lane::Inherited.convert(span)).collect()
    }

    /// Returns the ranges to record when the client completes the last position of `span`.
    pub(super) fn ranges_for(&self, span: Span) -> impl Iterator<Item = Span> + use<> {
        let (doubt, direct) = match Lane::of(span) {
            Lane::Direct if span.first == 0 && self.completed.of(span.source).is_empty() => {
                (span.last.checked_sub(1).map(|last| Span { last, ..span }), None)
            }
            Lane::Direct | Lane::Doubtful => (None, None),
            // The adopted gateway may not have had all of the session's topics.
            Lane::Repeated | Lane::Inherited => (Some(span), Some(Lane::Direct.convert(span))),
        };
        doubt.map(|doubt| Lane::Doubtful.convert(doubt)).into_iter().chain(direct).chain([span])
    }

    /// Records that a message was dropped, which another gateway may still have.
    pub(super) fn dropped(&mut self, position: Position) {
        self.open.remove(&position.source);
    }

    /// Records that messages may be missing before the next one from any source.
    pub(super) fn close_spans(&mut self) {
        self.open.clear();
    }

    /// Returns the range of positions implicitly completed when the client completes `position`.
    pub(super) fn span_up_to(&self, position: Position) -> Span {
        let first = match self.is_original && Lane::of(position) == Lane::Direct {
            true => 0,
            false => self.queued.find(position).map_or(position.number, |span| span.first),
        };
        Span { source: position.source, first, last: position.number }
    }

    pub(super) fn note_done(&mut self, message: u64) -> Done {
        if self.done.len() as u64 >= DONE_MAX {
            self.done.pop_front();
        }
        self.done.push_back(message);
        self.done_count += 1;
        Done { count: self.done_count, message }
    }

    pub(super) fn done(&self) -> impl Iterator<Item = u64> {
        self.done.iter().copied()
    }

    /// Restores the completed messages from disk, oldest first.
    pub(super) fn restore(&mut self, done: Vec<Done>) {
        self.done_count = done.last().map_or(0, |last| last.count);
        self.done = done.into_iter().map(|done| done.message).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(number: u64) -> Position {
        Position { source: 1, number, is_local: false, is_live: false }
    }

    #[test]
    fn completing_a_message_never_covers_one_that_this_gateway_lacks() {
        let mut history = History::default();
        history.arrived(at(10));
        history.arrived(at(14));
        history.dropped(at(17));
        history.arrived(at(20));
        history.arrived(at(25));
        let range = |history: &History, number| {
            let span = history.span_up_to(at(number));
            span.first..=span.last
        };
        assert_eq!((range(&history, 14), range(&history, 25)), (10..=14, 20..=25));
        assert_eq!(range(&history, 3), 3..=3);
        history.arrived(at(5));
        assert_eq!(range(&history, 25), 20..=25, "more messages may follow the late one");
        history.is_original = true;
        assert_eq!(range(&history, 14), 0..=14);
    }

    /// Routes a stored copy to the session and completes it. Returns whether the client got it.
    fn deliver(history: &mut History, number: u64, lane: Lane) -> bool {
        if lane == Lane::Direct {
            let doubt = history.routed(at(number), false);
            history.completed.extend(doubt);
        }
        let position = at(number).in_lane(lane);
        let is_new = !lane::is_completed(&history.completed, position);
        history.arrived(position);
        let ranges = history.ranges_for(history.span_up_to(position));
        history.completed.extend(ranges);
        is_new
    }

    fn acquire(history: &mut History) {
        let inherited = history.acquired();
        history.completed.extend(inherited);
    }

    #[test]
    fn messages_that_a_publisher_stored_for_the_previous_gateway_are_delivered_once() {
        let mut history = History::default();
        history.completed.insert(Span { source: 1, first: 0, last: 3 });
        acquire(&mut history);
        let direct = [1, 3, 5, 7, 9].map(|number| deliver(&mut history, number, Lane::Direct));
        assert_eq!(direct, [false, false, true, true, true]);
        let mut inherit = || [2, 4, 6, 8].map(|number| deliver(&mut history, number, Lane::Inherited));
        assert_eq!(inherit(), [false, true, true, true]);
        assert_eq!(inherit(), [false; 4]);
    }

    #[test]
    fn a_second_move_hides_no_message_between_those_of_a_narrower_backlog() {
        let mut history = History { is_original: true, ..History::default() };
        assert!([5, 7, 9].into_iter().all(|number| deliver(&mut history, number, Lane::Direct)));
        history.is_original = false;
        acquire(&mut history);
        assert!([2, 4, 6, 8].into_iter().all(|number| deliver(&mut history, number, Lane::Inherited)));
    }

    #[test]
    fn a_live_copy_ends_the_doubt() {
        let mut history = History::default();
        let mut doubt = |number, is_live| {
            let span = Lane::Direct.convert(history.routed(Position { is_live, ..at(number) }, false)?);
            Some(span.first..=span.last)
        };
        assert_eq!([doubt(5, false), doubt(9, true), doubt(12, false)], [Some(5..=5), Some(5..=8), None]);
    }

    #[test]
    fn new_messages_do_not_complete_the_rest_of_an_adopted_backlog() {
        let mut history = History::default();
        for number in 1..10 {
            assert!(deliver(&mut history, number, Lane::Repeated), "{number}");
            assert!(deliver(&mut history, 100 + number, Lane::Direct));
        }
        assert!((1..10).all(|number| !deliver(&mut history, number, Lane::Repeated)));
    }
}
