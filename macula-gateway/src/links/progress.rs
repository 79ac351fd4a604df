//! Records the messages that any node of a bridge with failover has forwarded.
//!
//! Each node has its own queue, so messages are identified by their position in their publisher's outbox. Losing
//! a record causes duplicates, but never a lost message.

use std::collections::BTreeMap;

use macula::Message;
use macula::pubsub::Pattern;
use macula::pubsub::durable::OutboxPosition;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::router::hash;
use crate::session::{Span, Spans};

/// Number of sources at which a [`SpanTracker`] starts over.
const SOURCES_MAX: usize = 4_096;

/// The progress of a bridge, which its queue and its failover task share.
#[derive(Default)]
pub(super) struct SharedProgress {
    pub(super) forwarded: Mutex<Spans>,
    /// The oldest message in a standby's queue.
    pub(super) oldest: Mutex<Option<Span>>,
    /// Notified after each exchange with the other nodes.
    pub(super) exchanged: Notify,
}

impl SharedProgress {
    /// Returns whether the message at the end of `span` has been forwarded.
    pub(super) fn is_forwarded(&self, span: Span) -> bool {
        self.forwarded.lock().covers(Span { first: span.last, ..span })
    }
}

/// The position of each source's latest message in a queue. It must be reset at a gap.
#[derive(Default)]
pub(super) struct SpanTracker(BTreeMap<u64, u64>);

impl SpanTracker {
    /// Returns the span that the queue's next message completes. It includes the positions since the source's
    /// previous message, which this queue did not want.
    ///
    /// Each of the bridge's `patterns` has its own sources, since another node may have further patterns that do
    /// want those positions.
    pub(super) fn advance(&mut self, message: &Message, patterns: &[Pattern]) -> Option<Span> {
        let OutboxPosition { run, sequence, .. } = OutboxPosition::of(message, &message.publisher)?;
        let pattern = patterns.iter().filter(|pattern| pattern.matches(&message.topic)).min();
        let pattern = pattern.map_or("", Pattern::as_str);
        let source = hash(&[message.publisher.as_bytes(), &run.to_le_bytes(), pattern.as_bytes()]);
        if self.0.len() >= SOURCES_MAX {
            self.0.clear();
        }
        let previous = self.0.insert(source, sequence).filter(|previous| *previous < sequence);
        Some(Span { source, first: previous.map_or(sequence, |previous| previous + 1), last: sequence })
    }
}
