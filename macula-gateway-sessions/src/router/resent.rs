//! Recognises the first copy of a message that a device has resent after a crash of its node.
//!
//! A node sends a message before it has synced its outbox. After a crash, only a replica may have that copy, which the device
//! has never seen acknowledged. The replica passes it on late, when the client has had the resent copy and later messages.

use std::collections::{HashMap, VecDeque};

use macula::pubsub::durable::{DurableCopy, OutboxPosition};
use macula::{Message, Name, NodeId};
use macula_gateway_clients::hash::hash;
use macula_gateway_clients::message::{Position, Routed};

/// Number of positions at the start of a run among which a resent message is expected.
const EARLY_POSITIONS: u64 = 128;

/// Maximum number of messages that are remembered, and of publishers.
const MESSAGES_MAX: usize = 8_192;

/// The first messages that this gateway has routed from each run of a publisher.
#[derive(Debug, Default)]
pub(super) struct EarlyMessages {
    first: HashMap<NodeId, OutboxPosition>,
    /// Oldest first.
    messages: VecDeque<EarlyMessage>,
}

#[derive(Debug)]
struct EarlyMessage {
    /// Hash of the publisher, the topic and the payload.
    content: u64,
    run: u64,
    sequence: u64,
}

impl EarlyMessages {
    /// Records a message that its publisher has stored for this gateway.
    pub(super) fn record(&mut self, message: &Message, position: OutboxPosition) {
        if self.first.len() >= MESSAGES_MAX {
            self.first.clear();
        }
        let first = self.first.entry(message.publisher).or_insert(position);
        if first.run != position.run {
            *first = position;
        }
        if position.sequence.saturating_sub(first.sequence) < EARLY_POSITIONS {
            if self.messages.len() >= MESSAGES_MAX {
                self.messages.pop_front();
            }
            let content = content_hash(&message.publisher, &message.topic, &message.payload);
            self.messages.push_back(EarlyMessage { content, run: position.run, sequence: position.sequence });
        }
    }

    /// Returns the positions under which a later run has published `message` again, if its own run has ended without sending
    /// it here. `runs` has each run that this gateway has received with its last sequence number, oldest first.
    pub(super) fn repetitions(&self, message: &Routed, runs: &[(u64, u64)]) -> Vec<Position> {
        let Some(own) = message.outbox_position() else { return Vec::new() };
        let publisher = &message.origin.publisher;
        let position_at = |run, sequence| {
            let position = OutboxPosition { run, sequence, copy: DurableCopy::None };
            Position::new(publisher, position, own.series.clone())
        };
        let lacks_message =
            |&(run, last): &(u64, u64)| last < own.number && position_at(run, last).source == own.source;
        let later = runs.iter().position(lacks_message).map_or(&[][..], |at| &runs[at + 1..]);
        if later.is_empty() {
            return Vec::new();
        }
        let content = content_hash(publisher, &message.topic, &message.payload.bytes);
        let is_repetition =
            |it: &&EarlyMessage| it.content == content && later.iter().any(|(run, _)| *run == it.run);
        self.messages.iter().filter(is_repetition).map(|it| position_at(it.run, it.sequence)).collect()
    }
}

fn content_hash(publisher: &NodeId, topic: &Name, payload: &[u8]) -> u64 {
    hash(&[publisher.as_bytes(), topic.as_str().as_bytes(), &[0], payload])
}
