//! Recognises the other copy of a message with an id that a client has resent after a crash of its node.
//!
//! A node sends a message before it has synced its outbox, so after a crash the two copies have different positions. If a
//! replica has one and the owner the other, the replica would pass its copy on behind the messages that have followed.
//!
//! Equal content must not stand in for an id, even with the DUP flag. An outbox also forgets acknowledged messages, and a
//! device may have published the same payload before.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::message::{Position, Routed};

/// Number of messages that are remembered.
const SLOTS: u64 = 1_024;

/// The stored records by ring slot: the number of earlier records, the message's key, and its source and number.
pub type RoutedSlots = BTreeMap<u16, [u64; 4]>;

/// The latest messages with an id that were routed to persistent sessions.
#[derive(Debug, Default)]
pub struct ResendableMessages {
    slots: RoutedSlots,
    /// The slot of each key.
    index: HashMap<u64, u16>,
    count: u64,
    unsaved: BTreeSet<u16>,
}

impl ResendableMessages {
    /// Continues with the records of an earlier run.
    pub fn restore(slots: RoutedSlots) -> Self {
        let count = slots.values().map(|[count, ..]| count.saturating_add(1)).max().unwrap_or(0);
        let index = slots.iter().map(|(slot, [_, key, ..])| (*key, *slot)).collect();
        Self { slots, index, count, unsaved: BTreeSet::new() }
    }

    /// Records a message whose key derives from its id, unless another copy is known.
    pub fn record(&mut self, message: &Routed) {
        let key = message.key();
        let Some(position) = message.outbox_position().filter(|_| !self.index.contains_key(&key)) else {
            return;
        };
        let slot = (self.count % SLOTS) as u16;
        if let Some([_, replaced, ..]) =
            self.slots.insert(slot, [self.count, key, position.source, position.number])
        {
            self.index.remove(&replaced);
        }
        self.index.insert(key, slot);
        self.unsaved.insert(slot);
        self.count = self.count.wrapping_add(1);
    }

    /// Returns the records that are new since the last call.
    pub fn take_unsaved(&mut self) -> RoutedSlots {
        std::mem::take(&mut self.unsaved).into_iter().map(|slot| (slot, self.slots[&slot])).collect()
    }

    /// Returns the position of the message with a key, without its series.
    pub fn position_of(&self, key: u64) -> Option<Position> {
        let [_, _, source, number] = self.slots[self.index.get(&key)?];
        Some(Position { source, number, series: Box::default(), is_assigned: false })
    }
}

#[cfg(test)]
mod tests {
    use macula::NodeId;
    use macula::pubsub::Payload;

    use super::*;
    use crate::message::Origin;

    fn message(key: u64, number: u64) -> Routed {
        let origin = Origin { publisher: NodeId::from_bytes([2; 32]), epoch: 1, sequence: number };
        let position = Position { source: 1, number, series: Box::default(), is_assigned: false };
        Routed::new("door".parse().unwrap(), Payload::new(""), origin).with_key(key).at(position)
    }

    #[test]
    fn a_restored_ring_keeps_first_copies_and_replaces_its_oldest_record() {
        let mut routed = ResendableMessages::default();
        (0..1_500).for_each(|key| routed.record(&message(key, key)));
        let mut routed = ResendableMessages::restore(routed.take_unsaved());
        routed.record(&message(1_499, 7));
        routed.record(&message(1_500, 1_500));
        let known = (0..2_000).filter_map(|key| routed.position_of(key)).map(|it| it.number);
        assert!(known.eq(1_501 - SLOTS..1_501));
    }
}
