//! Decides which messages a gateway's copy of a session still needs, and which of them another copy lacks.
//!
//! Each message accounts for a span of its publisher's positions: those since the previous message of one [series](SeriesLink).
//! Completing the message adds exactly that span to the completed set. The publisher vouches for the span, so the set is
//! true on every gateway, whatever the path and order of arrival, and two sets merge by union. Forgetting a span can
//! cause a duplicate, but no loss.
//!
//! A message that was published twice under one id has two positions. Recent messages are therefore recognized by
//! [key](Routed::key) as well.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use macula::pubsub::Pattern;
use macula::pubsub::durable::{SeriesLink, Span, SpanSet};
use macula_gateway_clients::message::{Position, Routed};
use macula_proto::SmallMap;

use super::shortfall::Shortfall;
use super::spans::{Completed, Holdings};
use crate::bugs::SessionBug;

/// Number of completed messages that are remembered by key.
pub(crate) const DONE_MAX: u64 = 1_024;

/// The identities of one session's QoS 1 and 2 messages on this gateway.
#[derive(Debug, Default)]
pub(crate) struct SessionBacklog {
    /// The series of which the session receives every message, each with the pattern of its subscription.
    subscribed: SmallMap<u32, Pattern>,
    completed: Completed,
    /// Keys of the messages in the queue.
    queued: BTreeSet<u64>,
    /// Keys of the last [`DONE_MAX`] completed messages.
    done: VecDeque<u64>,
    /// Total number of completed messages.
    done_count: u64,
    /// Set once the backlog has been compared with another gateway's.
    inventory: Option<Box<Inventory>>,
    shortfall: Shortfall,
    /// The source and the last number of the positions that this copy has assigned.
    assigned: (u64, u64),
}

/// The messages that are on disk, or are queued under another position. It may include completed and dropped ones.
#[derive(Debug, Default)]
struct Inventory {
    spans: Holdings,
    /// The scan of the disk that has yet to add older messages.
    scan: Option<u64>,
}

/// A message that a client has completed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Done {
    /// Number of messages that the session completed before this one.
    pub count: u64,
    pub message: u64,
}

impl SessionBacklog {
    /// Creates the backlog for a queue with these keys. `source` must be random.
    pub(crate) fn new(queued: BTreeSet<u64>, source: u64) -> Self {
        Self { queued, assigned: (source, 0), ..Self::default() }
    }

    /// Records that the session receives all messages of a series through its subscription to `pattern`. This only keeps
    /// the number of spans low.
    pub(crate) fn subscribe(&mut self, series: u32, pattern: &Pattern) {
        self.subscribed.insert(series, pattern.clone());
    }

    pub(crate) fn unsubscribe(&mut self, series: u32) {
        self.subscribed.remove(&series);
    }

    /// Returns the subscribed series, if there is exactly one.
    pub(crate) fn only_series(&self) -> Option<u32> {
        self.subscribed.keys().next().copied().filter(|_| self.subscribed.len() == 1)
    }

    /// Gives a message a position if it has none. It needs one on disk, and on other gateways.
    pub(crate) fn identify(&mut self, message: &mut Arc<Routed>) -> bool {
        let is_anonymous = message.position.is_none();
        if is_anonymous {
            self.assigned.1 += 1;
            let (source, number) = self.assigned;
            let position = Position { source, number, series: Box::default(), is_assigned: true };
            *message = Arc::new(message.with_position(position));
        }
        is_anonymous
    }

    /// Returns the spans to record for a message: those that are likely to join the spans of its neighbours.
    pub(crate) fn spans_of(&self, message: &Routed) -> Vec<Span> {
        let Some(position) = &message.position else { return Vec::new() };
        let subscribed = position.series.iter().filter(|series| self.subscribed.contains_key(&series.id));
        let mut spans: Vec<Span> = subscribed.map(|series| position.span_in(*series)).collect();
        if spans.is_empty() {
            // A topic that is used only once must not get a series of its own.
            let continued = position.series.iter().find(|series| series.distance > 0);
            spans.push(continued.map_or(position.span(), |series| position.span_in(*series)));
        }
        spans
    }

    /// Returns every span that any gateway may have recorded for a message.
    fn all_spans<'a>(&'a self, message: &'a Routed) -> impl Iterator<Item = Span> + 'a {
        message.position.iter().flat_map(move |position| {
            // Gateways of older releases strip the series.
            let is_stripped = position.series.is_empty() && !position.is_assigned;
            let matching = is_stripped.then(|| {
                let patterns = self.subscribed.iter().filter(|(_, pattern)| pattern.matches(&message.topic));
                patterns.map(|(id, _)| *id).chain([SeriesLink::id_of(message.topic.as_str())])
            });
            let restored = matching.into_iter().flatten().map(|id| SeriesLink { id, distance: 0 });
            let series = position.series.iter().copied().chain(restored);
            series.map(|series| position.span_in(series)).chain([position.span()])
        })
    }

    /// Returns whether `spans` include a message.
    pub(crate) fn is_in<const S: usize, const N: usize>(
        &self,
        message: &Routed,
        spans: &SpanSet<u64, S, N>,
    ) -> bool {
        self.all_spans(message).any(|span| spans.contains(Span::at(span.source, span.last)))
    }

    /// Returns whether `spans` include a later message of one of the message's series.
    pub(crate) fn is_overtaken<const S: usize, const N: usize>(
        &self,
        message: &Routed,
        spans: &SpanSet<u64, S, N>,
    ) -> bool {
        self.all_spans(message).any(|span| spans.of(span.source).last().is_some_and(|it| it.last > span.last))
    }

    /// Returns whether the client has completed a message, as far as this gateway knows.
    pub(crate) fn is_completed(&self, message: &Routed) -> bool {
        (self.is_in(message, &self.completed) || self.done.contains(&message.key()))
            && !SessionBug::ForgetCompleted.is_planted()
    }

    /// Returns whether a message is completed or in the queue.
    pub(crate) fn is_duplicate(&self, message: &Routed) -> bool {
        self.queued.contains(&message.key()) || self.is_completed(message)
    }

    /// Returns whether a message is neither completed, nor in the backlog, nor dropped for lack of room.
    pub(crate) fn lacks(&self, message: &Routed) -> bool {
        !self.is_duplicate(message)
            && !self.shortfall.has_key(message.key())
            && self.inventory.as_ref().is_none_or(|inventory| !self.is_in(message, &inventory.spans))
    }

    pub(crate) fn entered_queue(&mut self, key: u64) {
        self.queued.insert(key);
    }

    pub(crate) fn left_queue(&mut self, key: u64) {
        self.queued.remove(&key);
    }

    pub(crate) const fn completed(&self) -> &Completed {
        &self.completed
    }

    /// Adds to the completed spans, and returns the sources whose spans have changed.
    pub(crate) fn complete(&mut self, spans: impl IntoIterator<Item = Span>) -> BTreeSet<u64> {
        let mut changed = BTreeSet::new();
        for span in spans {
            if span.first <= span.last && !self.completed.contains(span) {
                self.shortfall.remove(span);
                changed.insert(span.source);
                changed.extend(self.completed.insert(span));
            }
        }
        changed
    }

    /// Remembers the key of a completed message.
    pub(crate) fn note_done(&mut self, message: u64) -> Done {
        if self.done.len() as u64 >= DONE_MAX {
            self.done.pop_front();
        }
        self.done.push_back(message);
        self.done_count += 1;
        Done { count: self.done_count, message }
    }

    /// Returns the keys of recently completed messages, oldest first.
    pub(crate) fn done(&self) -> impl Iterator<Item = u64> {
        self.done.iter().copied()
    }

    /// Adds the keys of the messages that another gateway knows to be completed, oldest first.
    pub(crate) fn merge_done(&mut self, messages: &[u64]) {
        let mut known: BTreeSet<u64> = self.done().collect();
        for message in messages.iter().filter(|message| known.insert(**message)) {
            self.note_done(*message);
        }
    }

    /// Restores the state from disk. `done` starts with the oldest message.
    pub(crate) fn restore(&mut self, completed: Completed, done: Vec<Done>) {
        self.completed = completed;
        self.done_count = done.last().map_or(0, |last| last.count);
        self.done = done.into_iter().map(|done| done.message).collect();
    }
}

/// Comparison with other gateways.
impl SessionBacklog {
    /// Returns the id of the scan that has to pass each message on disk to [`scanned`](Self::scanned), or `None` if the
    /// inventory is complete. `id` must be random.
    pub(crate) fn begin_scan(&mut self, id: u64) -> Option<u64> {
        self.inventory
            .get_or_insert_with(|| Box::new(Inventory { scan: Some(id), ..Inventory::default() }))
            .scan
    }

    pub(crate) fn has_inventory(&self) -> bool {
        self.inventory.as_ref().is_some_and(|inventory| inventory.scan.is_none())
    }

    pub(crate) fn scanned(&mut self, id: u64, message: &Routed) {
        if self.inventory.as_ref().is_some_and(|inventory| inventory.scan == Some(id)) {
            self.spilled(message);
        }
    }

    pub(crate) fn end_scan(&mut self, id: u64) {
        if let Some(inventory) = &mut self.inventory {
            inventory.scan.take_if(|scan| *scan == id);
        }
    }

    /// Makes an unfinished scan start over, because messages have moved.
    pub(crate) fn cancel_scan(&mut self) {
        self.inventory.take_if(|inventory| inventory.scan.is_some());
    }

    /// Discards the inventory, because it may list messages that are neither here nor completed.
    pub(crate) fn forget_inventory(&mut self) {
        self.inventory = None;
    }

    /// Discards an inventory that mostly lists messages which have left the disk, where `remaining` are.
    pub(crate) fn unspilled(&mut self, remaining: u64) {
        self.inventory.take_if(|inventory| inventory.spans.changes() > 16 * remaining + DONE_MAX);
    }

    /// Records that a message is on disk.
    pub(crate) fn spilled(&mut self, message: &Routed) {
        let spans = if self.inventory.is_some() { self.spans_of(message) } else { return };
        self.add_to_inventory(spans);
    }

    /// Records that this gateway does not [lack](Self::lacks) a message, under the spans that its sender lists for it.
    pub(crate) fn received(&mut self, message: &Routed, listed: &Holdings) {
        self.add_to_inventory(self.all_spans(message).filter(|span| listed.contains(*span)).collect());
    }

    fn add_to_inventory(&mut self, spans: Vec<Span>) {
        if let Some(inventory) = &mut self.inventory {
            inventory.spans.extend(spans);
        }
    }

    /// Returns the spans of the inventory and of the messages in the `queue`.
    pub(crate) fn holdings<'a>(&self, queue: impl IntoIterator<Item = &'a Routed>) -> Holdings {
        let mut holdings =
            self.inventory.as_ref().map(|inventory| inventory.spans.clone()).unwrap_or_default();
        holdings.extend(queue.into_iter().flat_map(|message| self.spans_of(message)));
        holdings
    }

    /// Returns the spans that this gateway does not need from any other.
    pub(crate) fn accounted<'a>(&self, queue: impl IntoIterator<Item = &'a Routed>) -> Holdings {
        let mut spans = self.holdings(queue);
        spans.extend(self.completed.iter().chain(self.shortfall.listed()));
        spans
    }

    /// Records that a replica has no room for a message.
    pub(crate) fn dropped(&mut self, mut message: Arc<Routed>) {
        self.identify(&mut message);
        if let Some(span) = self.spans_of(&message).first().filter(|span| !self.completed.contains(**span)) {
            self.shortfall.add(message.key(), *span);
        }
    }

    pub(crate) const fn shortfall(&self) -> &Shortfall {
        &self.shortfall
    }

    pub(crate) const fn shortfall_mut(&mut self) -> &mut Shortfall {
        &mut self.shortfall
    }

    /// Returns the dropped messages, which this gateway [lacks](Self::lacks) from now on.
    pub(crate) fn take_shortfall(&mut self) -> Shortfall {
        self.inventory.take_if(|_| !self.shortfall.is_empty());
        std::mem::take(&mut self.shortfall)
    }
}

#[cfg(test)]
#[path = "backlog_test.rs"]
mod tests;
