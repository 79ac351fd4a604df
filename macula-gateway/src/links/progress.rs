//! Records the messages that any node of a bridge with failover has forwarded.
//!
//! Each node has its own queue, so messages are identified by their position in their publisher's outbox. Positions
//! are recorded per pattern, because the nodes may map different topics. Losing a record causes duplicates, but never
//! a lost message.

use std::collections::{BTreeMap, BTreeSet};

use macula::Message;
use macula::pubsub::Pattern;
use macula::pubsub::durable::OutboxPosition;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::hash::hash;
use crate::spans::{Span, Spans};

/// Number of sources at which a [`SpanTracker`] starts over.
const SOURCES_MAX: usize = 4_096;

/// The progress of a bridge, which its queue and its failover task share.
#[derive(Default)]
pub(super) struct SharedProgress {
    pub(super) forwarded: Mutex<Spans>,
    /// The outgoing patterns of all nodes.
    pub(super) patterns: Mutex<BTreeSet<Pattern>>,
    /// The oldest message in a standby's queue.
    pub(super) oldest: Mutex<Option<Span>>,
    /// Notified after each exchange with the other nodes.
    pub(super) exchanged: Notify,
}

impl SharedProgress {
    /// Returns whether any node has forwarded a stored message.
    pub(super) fn is_forwarded(&self, message: &Message) -> bool {
        let patterns = self.patterns.lock();
        spans_of(message, &*patterns).any(|span| self.forwarded.lock().covers(span))
    }
}

/// The position of each source's latest message in a queue. It must be reset at a gap.
#[derive(Default)]
pub(super) struct SpanTracker(BTreeMap<u64, u64>);

impl SpanTracker {
    /// Returns the spans that the queue's next message completes, one for each of `patterns` that it matches. A span
    /// includes the positions since the source's previous message, which did not match the pattern.
    pub(super) fn advance(&mut self, message: &Message, patterns: &[Pattern]) -> Vec<Span> {
        if self.0.len() >= SOURCES_MAX {
            self.0.clear();
        }
        let extend = |span: Span| match self.0.insert(span.source, span.last) {
            Some(previous) if previous < span.last => Span { first: previous + 1, ..span },
            _ => span,
        };
        spans_of(message, patterns).map(extend).collect()
    }
}

/// Returns the position of `message` in its source for each of `patterns` that it matches.
fn spans_of<'a>(
    message: &'a Message,
    patterns: impl IntoIterator<Item = &'a Pattern>,
) -> impl Iterator<Item = Span> {
    let position = OutboxPosition::of(message, &message.publisher);
    patterns.into_iter().filter(|pattern| pattern.matches(&message.topic)).filter_map(move |pattern| {
        let OutboxPosition { run, sequence, .. } = position?;
        let source = hash(&[message.publisher.as_bytes(), &run.to_le_bytes(), pattern.as_str().as_bytes()]);
        Some(Span { source, first: sequence, last: sequence })
    })
}
