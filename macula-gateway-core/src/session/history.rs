//! Detects messages that a session already has or has completed.
//!
//! A message can arrive twice because its publisher resent it, or because another gateway forwards its own copy. Recent
//! messages are recognized by key. Messages from an outbox are also recognized by position, regardless of their age.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use macula::pubsub::durable::{Span, SpanSet};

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
    /// The latest position of each source whose messages have arrived without a gap.
    open: BTreeMap<u64, u64>,
    /// Whether this gateway has owned the session from the start, and so cannot be missing earlier messages.
    pub(super) is_original: bool,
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
        // An earlier message starts a new span, because more may follow that precede the latest one.
        let previous = self.open.insert(source, number).unwrap_or(number);
        self.queued.insert(Span { source, first: number.min(previous), last: number });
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
}
