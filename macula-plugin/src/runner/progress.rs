//! The set of durable messages that a plugin has processed.
//!
//! Messages are identified by their position in their publisher's outbox, which is the same on all nodes.

use std::collections::BTreeSet;

use bytes::Bytes;
use macula::NodeId;
use macula::pubsub::durable::{Span, SpanSet, SpanTracker};

/// Maximum number of spans. Beyond it, the streams that have been silent longest are forgotten.
const SPANS_MAX: usize = 8192;

/// The messages of one publisher between two of its restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Stream {
    pub(super) publisher: NodeId,
    pub(super) run: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub(super) stream: Stream,
    pub(super) sequence: u64,
}

/// A message that has been read but not processed, together with the sequence numbers since the previous one.
pub(super) struct Claim(Span<Stream>);

/// A range of a stream in which every message for the plugin has been processed.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct SavedSpan {
    #[prost(bytes = "bytes", tag = "1")]
    publisher: Bytes,
    #[prost(fixed64, tag = "2")]
    run: u64,
    #[prost(uint64, tag = "3")]
    first: u64,
    #[prost(uint64, tag = "4")]
    last: u64,
}

#[derive(Default)]
pub(super) struct Progress {
    /// Limited by [`snapshot`](Self::snapshot), since each held message leaves a hole.
    processed: SpanSet<Stream, { usize::MAX }, { usize::MAX }>,
    tracker: SpanTracker<Stream>,
    /// The start of each span that has changed since it was saved.
    unsaved: BTreeSet<Position>,
}

impl Progress {
    pub(super) fn contains(&self, position: Position) -> bool {
        self.processed.contains(position)
    }

    /// Records the subscription's next message. Returns `None` if it has been processed already.
    pub(super) fn claim(&mut self, position: Position) -> Option<Claim> {
        let span = self.tracker.advance(position.stream, position.sequence);
        (!self.contains(position)).then_some(Claim(span))
    }

    /// Records that a message has been processed. Claims can be completed in any order.
    pub(super) fn complete(&mut self, Claim(span): &Claim) {
        self.processed.insert(*span);
        let merged = self.processed.find(*span).unwrap_or(*span);
        self.unsaved.insert(Position { stream: merged.source, sequence: merged.first });
    }

    /// Records that the subscription may have missed messages, which another node could still process.
    pub(super) fn interrupt(&mut self) {
        self.tracker.reset();
    }

    /// Returns the spans that have changed since the last call.
    pub(super) fn take_changes(&mut self) -> Vec<SavedSpan> {
        let unsaved = std::mem::take(&mut self.unsaved);
        unsaved.into_iter().filter_map(|start| self.processed.find(start)).map(SavedSpan::from).collect()
    }

    /// Forgets the oldest streams if there are too many, and returns all spans with the most recent last.
    pub(super) fn snapshot(&mut self) -> Vec<SavedSpan> {
        self.processed.keep_latest(SPANS_MAX).into_iter().map(SavedSpan::from).collect()
    }

    pub(super) fn restore(&mut self, spans: &[SavedSpan]) {
        self.processed.extend(spans.iter().filter_map(|SavedSpan { publisher, run, first, last }| {
            let source = Stream { publisher: NodeId::try_from(publisher.as_ref()).ok()?, run: *run };
            Some(Span { source, first: *first, last: *last })
        }));
    }
}

impl From<Position> for Span<Stream> {
    fn from(position: Position) -> Self {
        Self::at(position.stream, position.sequence)
    }
}

impl From<Span<Stream>> for SavedSpan {
    fn from(Span { source, first, last }: Span<Stream>) -> Self {
        Self { publisher: Bytes::copy_from_slice(source.publisher.as_bytes()), run: source.run, first, last }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn position(run: u64, sequence: u64) -> Position {
        Position { stream: Stream { publisher: NodeId::from_bytes([1; 32]), run }, sequence }
    }

    impl Progress {
        /// Processes the subscription's next message, and returns whether it is new.
        fn add(&mut self, position: Position) -> bool {
            self.claim(position).inspect(|claim| self.complete(claim)).is_some()
        }
    }

    proptest! {
        /// Nodes take turns, and each has an arbitrary contiguous part of the messages.
        #[test]
        fn each_message_is_new_exactly_once(
            messages in prop::collection::btree_set(0..200_u64, 1..40),
            turns in prop::collection::vec((0..40_usize, 1..15_usize), 1..8),
        ) {
            let mut saved = Vec::new();
            let mut processed = BTreeSet::new();
            for (start, count) in turns {
                let mut progress = Progress::default();
                progress.restore(&saved);
                for sequence in messages.iter().skip(start).take(count) {
                    prop_assert_eq!(progress.add(position(7, *sequence)), processed.insert(*sequence));
                    saved.extend(progress.take_changes());
                }
                for sequence in &messages {
                    prop_assert_eq!(progress.contains(position(7, *sequence)), processed.contains(sequence));
                }
            }
        }
    }

    #[test]
    fn a_held_message_stays_unprocessed_and_later_closes_its_hole() {
        let mut progress = Progress::default();
        progress.add(position(7, 1));
        let held = progress.claim(position(7, 4)).unwrap();
        progress.add(position(7, 9));
        let mut restarted = Progress::default();
        restarted.restore(&progress.take_changes());
        assert_eq!([1, 4, 9].map(|sequence| restarted.contains(position(7, sequence))), [true, false, true]);
        progress.complete(&held);
        restarted.restore(&progress.take_changes());
        assert_eq!(restarted.processed.find(position(7, 4)).map(|span| span.first..=span.last), Some(1..=9));
    }

    #[test]
    fn messages_in_a_gap_stay_unprocessed() {
        let mut progress = Progress::default();
        progress.add(position(7, 1));
        progress.interrupt();
        progress.add(position(7, 5));
        assert!(!progress.contains(position(7, 3)));
    }

    #[test]
    fn a_snapshot_forgets_the_streams_that_were_silent_longest() {
        let mut progress = Progress::default();
        (0..=SPANS_MAX as u64).for_each(|run| _ = progress.add(position(run, 1)));
        progress.add(position(0, 2));
        assert_eq!(progress.snapshot().len(), SPANS_MAX);
        assert!(progress.contains(position(0, 1)) && !progress.contains(position(1, 1)));
    }
}
