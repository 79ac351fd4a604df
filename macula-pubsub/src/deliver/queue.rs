//! FIFO storage for the messages of one subscriber.
//!
//! ```text
//!   ┌─────────┬─────────┬────────────────────────┐
//!   │ message │ message │ run: 3 │ 4 │ 5 │ 6 │ 7 │   taken one by one all the same
//!   └─────────┴─────────┴────────────────────────┘
//! ```
//!
//! Messages that arrived in one frame are queued as a single entry (a *run*), and only split up on the thread
//! that receives them from the queue.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use macula_proto::{Name, NodeId};

use crate::Message;
use crate::deliver::receipt::Receipt;
use crate::deliver::run::Run;
use crate::message::Envelope;

#[derive(Debug, Default)]
pub(crate) struct Queue {
    entries: VecDeque<Entry>,
    messages: usize,
    /// Total payload size.
    bytes: usize,
    /// Publisher of the first message since the queue was last empty.
    first: Option<NodeId>,
    /// Whether a second publisher's message has been queued since the queue was last empty.
    is_mixed: bool,
    /// Number of evictions left before checking again whether one publisher dominates the queue.
    evictions_until_check: usize,
    /// Number of evicted messages whose publishers were waiting for an acknowledgement.
    pub(crate) evicted_awaited: u64,
}

/// The limit that a queue has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueueLimit {
    Messages,
    Bytes,
}

/// Summary of the queued messages, used to skip redundant retained values.
#[derive(Debug, Default)]
pub(crate) struct QueueSummary {
    /// Topics with a queued live message that its publisher also retained.
    retained: BTreeSet<Name>,
    /// Lowest queued sequence number by publisher, epoch and topic.
    lowest: BTreeMap<(NodeId, u64, Name), u64>,
}

#[derive(Debug)]
enum Entry {
    Message(Message),
    Run(Run, Arc<Envelope>),
}

impl Queue {
    /// Returns the number of messages.
    pub(crate) const fn len(&self) -> usize {
        self.messages
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.messages == 0
    }

    /// Returns the total payload size.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn push_back(&mut self, message: Message) {
        self.note(&message.publisher);
        self.count(1, message.payload.len());
        self.entries.push_back(Entry::Message(message));
    }

    pub(crate) fn push_front(&mut self, message: Message) {
        self.note(&message.publisher);
        self.count(1, message.payload.len());
        self.entries.push_front(Entry::Message(message));
    }

    pub(crate) fn push_run(&mut self, run: Run, envelope: Arc<Envelope>) {
        self.note(&envelope.publisher);
        self.count(run.messages, run.bytes);
        self.entries.push_back(Entry::Run(run, envelope));
    }

    #[inline]
    pub(crate) fn pop_front(&mut self) -> Option<Message> {
        let message = match self.entries.front_mut()? {
            Entry::Run(run, envelope) if run.messages > 1 => next_message(run, envelope.clone()),
            Entry::Run(..) | Entry::Message(_) => match self.entries.pop_front()? {
                Entry::Message(message) => message,
                Entry::Run(mut run, envelope) => next_message(&mut run, envelope),
            },
        };
        self.messages -= 1;
        self.bytes -= message.payload.len();
        Some(message)
    }

    /// Evicts messages to make room for one from `publisher`, and returns their number.
    ///
    /// Normally evicts the oldest message. If one publisher occupies more than half of the queue, evicts
    /// several of its messages instead, so that it cannot crowd out the others.
    pub(crate) fn make_room(&mut self, publisher: &NodeId, scarce: QueueLimit) -> usize {
        if self.is_mixed && self.evictions_until_check == 0 {
            let few = (self.messages / 8).max(1);
            if let Some(dominant_publisher) = self.dominant_publisher(publisher, scarce) {
                return self.drop_oldest_of(&dominant_publisher, few);
            }
            self.evictions_until_check = few;
        }
        self.evictions_until_check = self.evictions_until_check.saturating_sub(1);
        let Some(evicted) = self.pop_front() else { return 0 };
        self.evicted_awaited += u64::from(evicted.is_awaited());
        1
    }

    /// Returns the publisher, if any, that would account for more than half of the queue after one more
    /// message from `publisher`. `scarce` selects whether messages or bytes are counted.
    fn dominant_publisher(&self, publisher: &NodeId, scarce: QueueLimit) -> Option<NodeId> {
        let mut amounts: BTreeMap<&NodeId, usize> = BTreeMap::new();
        for entry in &self.entries {
            let (envelope, messages, bytes) = match entry {
                Entry::Message(message) => (&message.envelope, 1, message.payload.len()),
                Entry::Run(run, envelope) => (envelope, run.messages, run.bytes),
            };
            *amounts.entry(&envelope.publisher).or_default() +=
                if scarce == QueueLimit::Messages { messages } else { bytes };
        }
        // Assume that the new message has the average size.
        *amounts.entry(publisher).or_default() +=
            if scarce == QueueLimit::Messages { 1 } else { self.bytes / self.messages.max(1) };
        let all: usize = amounts.values().sum();
        let dominant_publisher = amounts.into_iter().max_by_key(|(_, amount)| *amount);
        dominant_publisher.filter(|(_, amount)| 2 * amount > all).map(|(id, _)| *id)
    }

    fn drop_oldest_of(&mut self, publisher: &NodeId, messages_max: usize) -> usize {
        let mut dropped = 0;
        let mut bytes = 0;
        let mut awaited = 0;
        self.entries.retain_mut(|entry| match entry {
            _ if dropped == messages_max => true,
            Entry::Message(message) if message.publisher == *publisher => {
                dropped += 1;
                bytes += message.payload.len();
                awaited += u64::from(message.is_awaited());
                false
            }
            Entry::Run(run, envelope) if envelope.publisher == *publisher => {
                let some = run.messages.min(messages_max - dropped);
                bytes += (0..some).map(|_| run.next_payload().len()).sum::<usize>();
                dropped += some;
                run.messages > 0
            }
            Entry::Message(_) | Entry::Run(..) => true,
        });
        self.evicted_awaited += awaited;
        self.messages -= dropped;
        self.bytes -= bytes;
        dropped
    }

    /// If the first entry is a run, moves up to `messages_max` of its messages into `messages`. Returns the
    /// number moved.
    pub(crate) fn take_run(&mut self, messages: &mut Vec<Message>, messages_max: usize) -> usize {
        let Some(Entry::Run(run, envelope)) = self.entries.front_mut() else { return 0 };
        let taken = run.messages.min(messages_max);
        let bytes = run.bytes;
        messages.extend((0..taken).map(|_| next_message(run, envelope.clone())));
        self.messages -= taken;
        self.bytes -= bytes - run.bytes;
        if run.messages == 0 {
            self.entries.pop_front();
        }
        taken
    }

    /// Removes and returns the receipts of the queued messages.
    pub(crate) fn take_receipts(&mut self) -> Vec<Receipt> {
        let receipt = |entry: &mut Entry| match entry {
            Entry::Message(message) => message.receipt.take(),
            Entry::Run(..) => None,
        };
        self.entries.iter_mut().filter_map(receipt).collect()
    }

    /// Summarizes the queued messages by topic.
    pub(crate) fn queued(&self) -> QueueSummary {
        let mut queued = QueueSummary::default();
        for entry in &self.entries {
            let (envelope, sequence, is_retained) = match entry {
                Entry::Message(message) => (&message.envelope, message.sequence, message.retained_as > 0),
                Entry::Run(run, envelope) => (envelope, run.sequence, false),
            };
            if is_retained {
                queued.retained.insert(envelope.topic.clone());
            }
            let source = (envelope.publisher, envelope.epoch, envelope.topic.clone());
            let lowest = queued.lowest.entry(source).or_insert(sequence);
            *lowest = sequence.min(*lowest);
        }
        queued
    }

    /// Tracks whether the queue holds messages from several publishers. Must be called before each push.
    fn note(&mut self, publisher: &NodeId) {
        if self.messages == 0 {
            self.first = Some(*publisher);
            self.is_mixed = false;
            self.evictions_until_check = 0;
        } else if self.first.as_ref() != Some(publisher) {
            self.is_mixed = true;
        }
    }

    fn count(&mut self, messages: usize, bytes: usize) {
        self.messages += messages;
        self.bytes += bytes;
    }
}

impl QueueSummary {
    /// Returns whether a retained value is redundant because the subscriber gets the same value, or a newer
    /// one, as a live message.
    pub(crate) fn covers(&self, value: &Message) -> bool {
        let source = (value.publisher, value.epoch, value.topic.clone());
        // If the value is at least as new as a queued message, it was published after the subscription began,
        // so it is also delivered live.
        let is_new = self.lowest.get(&source).is_some_and(|lowest| *lowest <= value.sequence);
        is_new || self.retained.contains(&value.topic)
    }
}

#[inline]
fn next_message(run: &mut Run, envelope: Arc<Envelope>) -> Message {
    Message {
        sequence: run.sequence,
        payload: run.next_payload(),
        is_retained: false,
        retained_as: 0,
        envelope,
        is_awaited: false,
        receipt: None,
    }
}
