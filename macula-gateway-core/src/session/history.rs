//! Detects messages that a session already has or has completed.
//!
//! A message can arrive twice because its publisher resent it, or because another gateway forwards its own copy. Recent
//! messages are recognized by key. Messages from an outbox are also recognized by position, regardless of their age.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use macula::pubsub::durable::{DurableCopy, Span, SpanSet};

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
    /// The messages of each source that were routed to the session since this gateway became its owner.
    routed: BTreeMap<u64, RoutedRange>,
    /// Whether this gateway has owned the session from the start, and so cannot be missing earlier messages.
    pub(super) is_original: bool,
    /// Whether the session began on this gateway, and no other one has reported an earlier session of its client.
    pub(super) began_here: bool,
}

/// The ends of the spans that the next message of a source extends.
#[derive(Debug)]
struct OpenSpans {
    latest: u64,
    /// The last message that followed a later one. Such messages come from an adopted backlog, in their own order.
    late: Option<u64>,
}

#[derive(Debug)]
struct RoutedRange {
    /// The lowest position at which an inherited message may still be missing.
    first: u64,
    latest: u64,
    /// Whether a message has come that is not from an adopted backlog.
    has_direct: bool,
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

    /// Records a message for a session that has moved to this gateway, and returns whether the spans are wrong about it.
    ///
    /// They assume that the session has no message between two consecutive arrivals. That does not hold while the
    /// publisher is unaware of the move, and stores some of the session's topics for the previous gateway only.
    pub(super) fn was_skipped(&mut self, position: Position, copy: DurableCopy) -> bool {
        let Position { source, number, .. } = position;
        if !self.routed.contains_key(&source) {
            if self.completed.contains(position) {
                return false;
            }
            // Messages may be missing since those that were completed at the previous gateway.
            self.open.remove(&source);
            if self.routed.len() >= OPEN_MAX {
                self.routed.clear();
            }
        }
        let is_direct = !copy.is_adopted();
        let new = RoutedRange { first: number, latest: number, has_direct: is_direct };
        let routed = self.routed.entry(source).or_insert(new);
        if is_direct && !std::mem::replace(&mut routed.has_direct, true) {
            // The rest of the adopted backlog may follow.
            self.open.remove(&source);
        }
        routed.latest = routed.latest.max(number);
        if copy != DurableCopy::INHERITED || number < routed.first {
            return false;
        }
        routed.first = number.saturating_add(1);
        number < routed.latest
    }

    /// Records that this gateway has become the session's owner.
    pub(super) fn acquired(&mut self) {
        self.routed.clear();
    }

    /// Records that a message was dropped, which another gateway may still have.
    pub(super) fn dropped(&mut self, position: Position) {
        self.open.remove(&position.source);
    }

    /// Returns the range of positions implicitly completed when the client completes `position`.
    pub(super) fn span_up_to(&self, position: Position) -> Span {
        let first = match self.is_original {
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
        Position { source: 1, number, is_local: false }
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

    /// Routes a message to the session and completes it. Returns whether the client got it.
    fn deliver(history: &mut History, number: u64, copy: DurableCopy) -> bool {
        if history.was_skipped(at(number), copy) {
            return true;
        }
        let is_new = !history.completed.contains(at(number));
        history.arrived(at(number));
        history.completed.insert(history.span_up_to(at(number)));
        is_new
    }

    #[test]
    fn messages_that_a_publisher_stored_for_the_previous_gateway_are_delivered_once() {
        let mut history = History::default();
        history.completed.insert(Span { source: 1, first: 0, last: 3 });
        let direct = [1, 3, 5, 7, 9].map(|number| deliver(&mut history, number, DurableCopy::Queued(number)));
        assert_eq!(direct, [false, false, true, true, true]);
        let mut inherit = || [2, 4, 6, 8].map(|number| deliver(&mut history, number, DurableCopy::INHERITED));
        assert_eq!(inherit(), [false, true, true, true]);
        assert_eq!(inherit(), [false; 4]);
    }

    #[test]
    fn new_messages_do_not_complete_the_rest_of_an_adopted_backlog() {
        let mut history = History::default();
        for number in 1..10 {
            assert!(deliver(&mut history, number, DurableCopy::REPEATED), "{number}");
            assert!(deliver(&mut history, 100 + number, DurableCopy::Queued(number)));
        }
        assert!((1..10).all(|number| !deliver(&mut history, number, DurableCopy::REPEATED)));
    }
}
