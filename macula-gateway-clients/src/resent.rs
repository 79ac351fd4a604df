//! Recognises the other copy of a message that a device has resent after a crash of its node.
//!
//! A node sends a message before it has synced its outbox, so after a crash the two copies have different positions. If a
//! replica has one and the owner the other, the replica would pass its copy on behind the messages that have followed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::hash::hash;
use crate::message::{Position, Routed};

/// The ring of messages that are [marked as resent](resent_id), which are recognised by their content.
const RESENT_SLOTS: Range<u16> = 0..8_192;

/// The ring of messages with another id, which are recognised by their key.
const ID_SLOTS: Range<u16> = RESENT_SLOTS.end..RESENT_SLOTS.end + 1_024;

/// The records of routed messages, by ring slot.
pub type RoutedSlots = BTreeMap<u16, RoutedRecord>;

/// The record of a message that was routed to persistent sessions.
#[derive(Debug, Clone, Copy)]
pub struct RoutedRecord {
    /// Number of earlier records in the same ring.
    count: u64,
    /// The message's key, or the hash of its content. It is stored, so neither function may change.
    fingerprint: u64,
    source: u64,
    number: u64,
    /// The number after which the publisher has forgotten the messages of its earlier runs.
    forgotten_after: u64,
}

/// The routed messages of which there may be a second copy.
#[derive(Debug, Default)]
pub struct ResendableMessages {
    slots: RoutedSlots,
    /// The fingerprint and the slot of each record.
    index: BTreeSet<(u64, u16)>,
    /// The next count of each ring, by its first slot.
    counts: BTreeMap<u16, u64>,
    unsaved: BTreeSet<u16>,
}

/// Converts from the stored form.
impl From<[u64; 5]> for RoutedRecord {
    fn from([count, fingerprint, source, number, forgotten_after]: [u64; 5]) -> Self {
        Self { count, fingerprint, source, number, forgotten_after }
    }
}

impl From<RoutedRecord> for [u64; 5] {
    fn from(record: RoutedRecord) -> Self {
        [record.count, record.fingerprint, record.source, record.number, record.forgotten_after]
    }
}

impl ResendableMessages {
    /// Continues with the records of an earlier run.
    pub fn restore(slots: RoutedSlots) -> Self {
        let next = |ring| slots.range(ring).map(|(_, it)| it.count.saturating_add(1)).max().unwrap_or(0);
        let counts = [RESENT_SLOTS, ID_SLOTS].map(|ring| (ring.start, next(ring))).into();
        let index = slots.iter().map(|(slot, it)| (it.fingerprint, *slot)).collect();
        Self { slots, index, counts, unsaved: BTreeSet::new() }
    }

    /// Records a message that was published with an `id`.
    pub fn record(&mut self, message: &Routed, id: &[u8]) {
        let Some(&Position { source, number, .. }) = message.outbox_position() else { return };
        let (ring, fingerprint, forgotten_after) = match resent_after(id) {
            Some(stored) => (RESENT_SLOTS, content_hash(message), stored),
            None => (ID_SLOTS, message.key(), 0),
        };
        let count = self.counts.entry(ring.start).or_default();
        let slot = ring.start + (*count % ring.len() as u64) as u16;
        let record = RoutedRecord { count: *count, fingerprint, source, number, forgotten_after };
        *count = count.wrapping_add(1);
        if let Some(replaced) = self.slots.insert(slot, record) {
            self.index.remove(&(replaced.fingerprint, slot));
        }
        self.index.insert((fingerprint, slot));
        self.unsaved.insert(slot);
    }

    /// Returns the records that are new since the last call.
    pub fn take_unsaved(&mut self) -> RoutedSlots {
        std::mem::take(&mut self.unsaved).into_iter().map(|slot| (slot, self.slots[&slot])).collect()
    }

    /// Returns the position of a routed message with an id, without its series.
    pub fn position_of(&self, key: u64) -> Option<Position> {
        let RoutedRecord { source, number, .. } = self.matching(ID_SLOTS, key).next()?;
        Some(Position { source, number, series: Box::default(), is_assigned: false })
    }

    /// Returns the positions of the resent messages that equal `message`, and whose publisher has forgotten its number. The
    /// caller has to check that they are from a later run.
    pub fn resent_as(&self, message: &Routed) -> Vec<Position> {
        let has_any = self.slots.range(RESENT_SLOTS).next().is_some();
        let Some(own) = message.outbox_position().filter(|_| has_any) else { return Vec::new() };
        let copies =
            self.matching(RESENT_SLOTS, content_hash(message)).filter(|it| it.forgotten_after < own.number);
        copies.map(|it| Position { source: it.source, number: it.number, ..own.clone() }).collect()
    }

    fn matching(&self, ring: Range<u16>, fingerprint: u64) -> impl Iterator<Item = RoutedRecord> {
        self.index.range((fingerprint, ring.start)..(fingerprint, ring.end)).map(|(_, slot)| self.slots[slot])
    }
}

/// Returns a unique id for a message that has the DUP flag. `stored` is the last sequence number that the node's outbox had
/// on disk at its start, after which it has forgotten any first copy.
pub fn resent_id(stored: u64) -> String {
    format!("resent-{stored:x}-{:x}", rand::random::<u64>())
}

/// Returns the sequence number in a [`resent_id`], or `None` for another id.
fn resent_after(id: &[u8]) -> Option<u64> {
    let (stored, _) = str::from_utf8(id.strip_prefix(b"resent-")?).ok()?.split_once('-')?;
    u64::from_str_radix(stored, 16).ok()
}

fn content_hash(message: &Routed) -> u64 {
    hash(&[message.topic.as_str().as_bytes(), &[0], &message.payload.bytes])
}

#[cfg(test)]
#[path = "resent_test.rs"]
mod tests;
