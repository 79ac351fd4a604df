//! Recognises the other copy of a message that a device has resent after a crash of its node.
//!
//! A node sends a message before it has synced its outbox, so after a crash the two copies have different positions. If a
//! replica has one and the owner the other, the replica passes its copy on late, behind the messages that have followed.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;

use macula::NodeId;
use macula::pubsub::durable::{DurableCopy, OutboxPosition};
use macula_gateway_clients::hash::hash;
use macula_gateway_clients::message::{Position, Routed};

/// Number of positions at the start of a run among which a resent message is expected.
const EARLY_POSITIONS: u64 = 128;

/// The ring of such early messages, which are recognised by their content.
const EARLY_SLOTS: Range<u16> = 0..8_192;

/// The ring of messages with an id, which are recognised by their key.
const ID_SLOTS: Range<u16> = EARLY_SLOTS.end..EARLY_SLOTS.end + 1_024;

/// The records of routed messages, by ring slot.
pub(crate) type RoutedSlots = BTreeMap<u16, RoutedRecord>;

/// The record of a message that was routed to persistent sessions.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RoutedRecord {
    /// Number of earlier records in the same ring.
    pub count: u64,
    /// The message's key, or the hash of its content. It is stored, so neither function may change.
    pub fingerprint: u64,
    pub source: u64,
    pub number: u64,
}

/// The routed messages of which another gateway may have a second copy.
#[derive(Debug)]
pub(crate) struct ResendableMessages {
    me: NodeId,
    /// The source and the number of the first routed message of each publisher's latest run.
    first: HashMap<NodeId, (u64, u64)>,
    slots: RoutedSlots,
    /// The next count of each ring, by its first slot.
    counts: BTreeMap<u16, u64>,
    unsaved: BTreeSet<u16>,
}

impl ResendableMessages {
    pub(crate) fn restore(me: NodeId, slots: RoutedSlots) -> Self {
        let next = |ring| slots.range(ring).map(|(_, it)| it.count.saturating_add(1)).max().unwrap_or(0);
        let counts = [EARLY_SLOTS, ID_SLOTS].map(|ring| (ring.start, next(ring))).into();
        Self { me, first: HashMap::new(), slots, counts, unsaved: BTreeSet::new() }
    }

    /// Records a message if it is one of the first of its run, or if its key derives from an id.
    pub(crate) fn record(&mut self, message: &Routed, has_id: bool) {
        let Some(position) = message.outbox_position() else { return };
        if has_id {
            self.insert(ID_SLOTS, message.key(), position);
        }
        if self.first.len() >= EARLY_SLOTS.len() {
            self.first.clear();
        }
        let first = self.first.entry(message.origin.publisher).or_default();
        if first.0 != position.source {
            *first = (position.source, position.number);
        }
        if position.number.saturating_sub(first.1) < EARLY_POSITIONS {
            self.insert(EARLY_SLOTS, content_hash(message), position);
        }
    }

    /// Returns the records that are new since the last call.
    pub(crate) fn take_unsaved(&mut self) -> RoutedSlots {
        std::mem::take(&mut self.unsaved).into_iter().map(|slot| (slot, self.slots[&slot])).collect()
    }

    /// Returns the position of a routed message with an id, without its series.
    pub(crate) fn first_position(&self, key: u64) -> Option<Position> {
        let (_, it) = self.slots.range(ID_SLOTS).find(|(_, it)| it.fingerprint == key)?;
        Some(Position { source: it.source, number: it.number, series: Box::default(), is_assigned: false })
    }

    /// Returns the positions at which other copies of `message` were routed. Equal content counts only if the message may
    /// have been forgotten in a crash. See [`later_runs`] for `runs`.
    pub(crate) fn copies_of(&self, message: &Routed, runs: &[(u64, u64)]) -> Vec<Position> {
        let Some(own) = message.outbox_position() else { return Vec::new() };
        let matching = |ring, fingerprint| {
            self.slots.range(ring).map(|(_, it)| it).filter(move |it| it.fingerprint == fingerprint)
        };
        let mut copies: Vec<_> = matching(ID_SLOTS, message.key()).collect();
        let successors = self.successors(message, own, runs);
        if !successors.is_empty() {
            copies.extend(
                matching(EARLY_SLOTS, content_hash(message)).filter(|it| successors.contains(&it.source)),
            );
        }
        copies.iter().map(|it| Position { source: it.source, number: it.number, ..own.clone() }).collect()
    }

    /// Returns the sources of the later runs, if the message's run may have ended without sending it here.
    fn successors(&self, message: &Routed, own: &Position, runs: &[(u64, u64)]) -> Vec<u64> {
        if message.origin.publisher == self.me {
            // Numbers continue from the last entry that had reached the disk.
            let follows = |(source, first): &&(u64, u64)| {
                *source != own.source && first.saturating_sub(own.number) < EARLY_POSITIONS
            };
            return Vec::from_iter(self.first.get(&self.me).filter(follows).map(|(source, _)| *source));
        }
        let later = later_runs(message, runs).filter(|(last, _)| *last < own.number);
        later.into_iter().flat_map(|(_, starts)| starts).map(|start| start.source).collect()
    }

    fn insert(&mut self, ring: Range<u16>, fingerprint: u64, &Position { source, number, .. }: &Position) {
        let count = self.counts.entry(ring.start).or_default();
        let slot = ring.start + (*count % ring.len() as u64) as u16;
        self.slots.insert(slot, RoutedRecord { count: *count, fingerprint, source, number });
        self.unsaved.insert(slot);
        *count = count.wrapping_add(1);
    }
}

/// Returns the last number that was received from a message's run, and the start of each later run in the message's series.
/// `runs` has the runs that this gateway has received from the publisher, oldest first, each with its last number.
pub(crate) fn later_runs(message: &Routed, runs: &[(u64, u64)]) -> Option<(u64, Vec<Position>)> {
    let own = message.outbox_position()?;
    let mut starts = runs.iter().map(|&(run, last)| {
        let start = OutboxPosition { run, sequence: 0, copy: DurableCopy::None };
        (last, Position::new(&message.origin.publisher, start, own.series.clone()))
    });
    let (last, _) = starts.find(|(_, start)| start.source == own.source)?;
    Some((last, starts.map(|(_, start)| start).collect()))
}

fn content_hash(message: &Routed) -> u64 {
    hash(&[message.topic.as_str().as_bytes(), &[0], &message.payload.bytes])
}

#[cfg(test)]
#[path = "resent_test.rs"]
mod tests;
