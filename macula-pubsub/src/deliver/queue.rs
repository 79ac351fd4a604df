//! What waits for one subscriber, in order.
//!
//! ```text
//!   ┌─────────┬─────────┬────────────────────────┐
//!   │ message │ message │ run: 3 │ 4 │ 5 │ 6 │ 7 │   taken one by one all the same
//!   └─────────┴─────────┴────────────────────────┘
//! ```
//!
//! Plain messages that came in one frame stay together until they are taken: they are put here in one step, and cut apart on the
//! thread of whoever takes them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use macula_proto::{Name, NodeId};

use crate::Message;
use crate::deliver::run::Run;
use crate::message::Envelope;

#[derive(Debug, Default)]
pub(crate) struct Queue {
    entries: VecDeque<Entry>,
    messages: usize,
    /// Of their payloads.
    bytes: usize,
    /// Whose message came first since the queue was empty.
    first: Option<NodeId>,
    /// There were messages of others since then.
    is_mixed: bool,
    /// So many messages go before it is looked again who has most.
    even_for: usize,
}

/// Of what a queue has too much.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scarce {
    Messages,
    Bytes,
}

/// What waits on which topics, as far as that decides about retained values.
#[derive(Debug, Default)]
pub(crate) struct Queued {
    /// Topics with a message that is retained itself.
    retained: BTreeSet<Name>,
    /// The lowest number of a message, for each publisher, run of its process, and topic.
    lowest: BTreeMap<(NodeId, u64, Name), u64>,
}

#[derive(Debug)]
enum Entry {
    Message(Message),
    Run(Run, Arc<Envelope>),
}

impl Queue {
    /// How many messages there are.
    pub(crate) const fn len(&self) -> usize {
        self.messages
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.messages == 0
    }

    /// Of all payloads.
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

    /// Drops the oldest message for one of `publisher`; or, if one publisher has more than half of the queue, some of its own, so that it does not
    /// push out what others say. Returns how many.
    pub(crate) fn make_room(&mut self, publisher: &NodeId, scarce: Scarce) -> usize {
        if self.is_mixed && self.even_for == 0 {
            let few = (self.messages / 8).max(1);
            if let Some(loudest) = self.loudest(publisher, scarce) {
                return self.drop_oldest_of(&loudest, few);
            }
            self.even_for = few;
        }
        self.even_for = self.even_for.saturating_sub(1);
        usize::from(self.pop_front().is_some())
    }

    /// Who has more than half of what is scarce, if one more message of `publisher` counts.
    fn loudest(&self, publisher: &NodeId, scarce: Scarce) -> Option<NodeId> {
        let mut amounts: BTreeMap<&NodeId, usize> = BTreeMap::new();
        for entry in &self.entries {
            let (envelope, messages, bytes) = match entry {
                Entry::Message(message) => (&message.envelope, 1, message.payload.len()),
                Entry::Run(run, envelope) => (envelope, run.messages, run.bytes),
            };
            *amounts.entry(&envelope.publisher).or_default() +=
                if scarce == Scarce::Messages { messages } else { bytes };
        }
        // Of as many bytes as others have.
        *amounts.entry(publisher).or_default() +=
            if scarce == Scarce::Messages { 1 } else { self.bytes / self.messages.max(1) };
        let all: usize = amounts.values().sum();
        let loudest = amounts.into_iter().max_by_key(|(_, amount)| *amount);
        loudest.filter(|(_, amount)| 2 * amount > all).map(|(id, _)| *id)
    }

    fn drop_oldest_of(&mut self, publisher: &NodeId, messages_max: usize) -> usize {
        let mut dropped = 0;
        let mut bytes = 0;
        self.entries.retain_mut(|entry| match entry {
            _ if dropped == messages_max => true,
            Entry::Message(message) if message.publisher == *publisher => {
                (dropped, bytes) = (dropped + 1, bytes + message.payload.len());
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
        self.messages -= dropped;
        self.bytes -= bytes;
        dropped
    }

    /// If the first messages are a run, takes up to `messages_max` of them, and adds them to `messages`; returns how many.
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

    /// What there is of each topic.
    pub(crate) fn queued(&self) -> Queued {
        let mut queued = Queued::default();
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

    /// Before a message of this publisher is queued.
    fn note(&mut self, publisher: &NodeId) {
        if self.messages == 0 {
            (self.first, self.is_mixed, self.even_for) = (Some(*publisher), false, 0);
        } else if self.first.as_ref() != Some(publisher) {
            self.is_mixed = true;
        }
    }

    fn count(&mut self, messages: usize, bytes: usize) {
        self.messages += messages;
        self.bytes += bytes;
    }
}

impl Queued {
    /// Whether what a retained value says, or something in its place, is queued as a message, or will be: then the value need not come first.
    /// Other messages of its topic follow it.
    pub(crate) fn brings(&self, value: &Message) -> bool {
        let source = (value.publisher, value.epoch, value.topic.clone());
        // A value with a higher number than a message here was published since the subscription stands.
        let is_new = self.lowest.get(&source).is_some_and(|lowest| *lowest <= value.sequence);
        is_new || self.retained.contains(&value.topic)
    }
}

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
