//! Records the messages that any node of a bridge with failover has forwarded.
//!
//! Each node has its own queue, so messages are identified by their position in their publisher's outbox. Positions
//! are recorded per pattern, because the nodes may map different topics. Losing a record causes duplicates, but never
//! a lost message.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicU64;

use macula::Message;
use macula::pubsub::Pattern;
use macula::pubsub::durable::OutboxPosition;
use macula::pubsub::durable::{Span, SpanSet};
use macula_gateway_core::hash::hash;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The progress of a bridge, which its queue and its failover task share.
#[derive(Default)]
pub(crate) struct SharedProgress {
    pub(crate) forwarded: Mutex<SpanSet>,
    /// The outgoing patterns of all nodes.
    pub(crate) patterns: Mutex<BTreeSet<Pattern>>,
    /// The oldest message in a standby's queue.
    pub(crate) oldest: Mutex<Option<Span>>,
    /// The Unix time in milliseconds up to which the broker has the changes that are not queued, or 0.
    pub(crate) watermark: AtomicU64,
    /// Notified after each exchange with the other nodes.
    pub(crate) exchanged: Notify,
}

impl SharedProgress {
    /// Returns whether any node has forwarded a stored message.
    pub(crate) fn is_forwarded(&self, message: &Message) -> bool {
        let patterns = self.patterns.lock();
        spans_of(message, &*patterns).any(|span| self.forwarded.lock().contains(span))
    }
}

/// Returns the position of `message` in its source for each of `patterns` that it matches.
pub(crate) fn spans_of<'a>(
    message: &'a Message,
    patterns: impl IntoIterator<Item = &'a Pattern>,
) -> impl Iterator<Item = Span> {
    let position = OutboxPosition::of(message, &message.publisher);
    patterns.into_iter().filter(|pattern| pattern.matches(&message.topic)).filter_map(move |pattern| {
        let OutboxPosition { run, sequence, .. } = position?;
        let source = hash(&[message.publisher.as_bytes(), &run.to_le_bytes(), pattern.as_str().as_bytes()]);
        Some(Span::at(source, sequence))
    })
}
