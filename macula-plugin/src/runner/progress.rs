//! The set of durable messages that a plugin has processed.
//!
//! Messages are identified by their position in their publisher's outbox, which is the same on all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;
use macula::NodeId;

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
pub(super) struct Claim {
    first: u64,
    position: Position,
}

/// A range of a stream in which every message for the plugin has been processed.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Span {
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
    streams: BTreeMap<Stream, Spans>,
    /// The start of each span that has changed since it was saved.
    unsaved: BTreeSet<Position>,
    /// A counter that orders the streams by their last change.
    clock: u64,
}

#[derive(Default)]
struct Spans {
    /// The last sequence number of each span, by its first. Spans do not overlap.
    ranges: BTreeMap<u64, u64>,
    /// The subscription's previous message. It has had none in between, so the next one claims that range.
    previous: Option<u64>,
    changed: u64,
}

impl Progress {
    pub(super) fn contains(&self, position: Position) -> bool {
        self.span_of(position).is_some()
    }

    fn span_of(&self, position: Position) -> Option<RangeInclusive<u64>> {
        let (first, last) =
            self.streams.get(&position.stream)?.ranges.range(..=position.sequence).next_back()?;
        (position.sequence <= *last).then_some(*first..=*last)
    }

    /// Records the subscription's next message. Returns `None` if it has been processed already.
    pub(super) fn claim(&mut self, position: Position) -> Option<Claim> {
        let Position { stream, sequence } = position;
        let previous = self.streams.entry(stream).or_default().previous.replace(sequence);
        let first =
            previous.filter(|previous| *previous < sequence).map_or(sequence, |previous| previous + 1);
        (!self.contains(position)).then_some(Claim { first, position })
    }

    /// Records that a message has been processed. Claims can be completed in any order.
    pub(super) fn complete(&mut self, claim: &Claim) {
        let Position { stream, sequence } = claim.position;
        let first = self.insert(stream, claim.first, sequence);
        self.unsaved.insert(Position { stream, sequence: first });
    }

    /// Records that the subscription may have missed messages, which another node could still process.
    pub(super) fn interrupt(&mut self) {
        self.streams.values_mut().for_each(|spans| spans.previous = None);
    }

    /// Returns the spans that have changed since the last call.
    pub(super) fn take_changes(&mut self) -> Vec<Span> {
        let unsaved = std::mem::take(&mut self.unsaved);
        unsaved.into_iter().filter_map(|start| Some(Span::new(start.stream, self.span_of(start)?))).collect()
    }

    /// Forgets the oldest streams if there are too many, and returns all spans with the most recent last.
    pub(super) fn snapshot(&mut self) -> Vec<Span> {
        let mut streams: Vec<(Stream, Spans)> = std::mem::take(&mut self.streams).into_iter().collect();
        streams.sort_unstable_by_key(|(_, spans)| spans.changed);
        let mut count: usize = streams.iter().map(|(_, spans)| spans.ranges.len()).sum();
        for (_, spans) in &mut streams {
            while count > SPANS_MAX && spans.ranges.pop_first().is_some() {
                count -= 1;
            }
        }
        let mut snapshot = Vec::new();
        for (stream, spans) in &streams {
            snapshot.extend(spans.ranges.iter().map(|(first, last)| Span::new(*stream, *first..=*last)));
        }
        self.streams = streams.into_iter().filter(|(_, spans)| !spans.ranges.is_empty()).collect();
        snapshot
    }

    pub(super) fn restore(&mut self, spans: &[Span]) {
        for span in spans.iter().filter(|span| span.first <= span.last) {
            if let Ok(publisher) = NodeId::try_from(span.publisher.as_ref()) {
                self.insert(Stream { publisher, run: span.run }, span.first, span.last);
            }
        }
    }

    /// Merges a span with those that it overlaps or adjoins, and returns the start of the result.
    fn insert(&mut self, stream: Stream, mut first: u64, mut last: u64) -> u64 {
        self.clock += 1;
        let spans = self.streams.entry(stream).or_default();
        spans.changed = self.clock;
        while let Some((&start, &end)) = spans.ranges.range(..=last.saturating_add(1)).next_back()
            && end.saturating_add(1) >= first
        {
            spans.ranges.remove(&start);
            first = first.min(start);
            last = last.max(end);
        }
        spans.ranges.insert(first, last);
        first
    }
}

impl Span {
    fn new(stream: Stream, range: RangeInclusive<u64>) -> Self {
        let publisher = Bytes::copy_from_slice(stream.publisher.as_bytes());
        Self { publisher, run: stream.run, first: *range.start(), last: *range.end() }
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
        assert_eq!(restarted.span_of(position(7, 4)), Some(1..=9));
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
