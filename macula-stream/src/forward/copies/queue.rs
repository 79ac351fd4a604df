//! The copies of one subscription, as both the publisher and the subscriber count them.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::wire;
use tokio::time::Instant;

/// Time after its last copy at which a subscriber discards a queue. The publisher relies on half of it.
pub(super) const RETENTION: Duration = Duration::from_mins(10);

/// Approximate memory of a copy without its message.
pub(super) const COPY_BYTES: usize = 128;

/// The `run` and `sequence` of an entry.
pub(crate) type MessageKey = (u64, u64);

/// One `T` for each copy, in the order of their arrival.
pub(super) struct CopyQueue<T> {
    slots: BTreeMap<MessageKey, Slot<T>>,
    arrivals: BTreeMap<u64, MessageKey>,
    bytes: usize,
    used_at: Instant,
}

struct Slot<T> {
    copy: T,
    arrival: u64,
    bytes: usize,
}

impl<T> CopyQueue<T> {
    pub(super) fn push(&mut self, entry: &wire::DurableEntry, copy: T) {
        let key = key_of(entry);
        self.remove(key);
        let arrival = self.arrivals.last_key_value().map_or(0, |(last, _)| last + 1);
        let bytes = COPY_BYTES + entry.message.len();
        self.arrivals.insert(arrival, key);
        self.slots.insert(key, Slot { copy, arrival, bytes });
        self.bytes += bytes;
        self.used_at = Instant::now();
    }

    pub(super) fn get(&self, key: MessageKey) -> Option<&T> {
        self.slots.get(&key).map(|slot| &slot.copy)
    }

    pub(super) fn get_mut(&mut self, key: MessageKey) -> Option<&mut T> {
        self.slots.get_mut(&key).map(|slot| &mut slot.copy)
    }

    pub(super) fn copies_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.slots.values_mut().map(|slot| &mut slot.copy)
    }

    pub(super) fn remove(&mut self, key: MessageKey) {
        if let Some(slot) = self.slots.remove(&key) {
            self.arrivals.remove(&slot.arrival);
            self.bytes -= slot.bytes;
        }
    }

    /// Removes the oldest copy for as long as `is_evicted` accepts it and the queue's size.
    pub(super) fn evict_while(&mut self, is_evicted: impl Fn(&T, usize) -> bool) {
        while let Some((_, &key)) = self.arrivals.first_key_value()
            && is_evicted(&self.slots[&key].copy, self.bytes)
        {
            self.remove(key);
        }
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn is_expired(&self) -> bool {
        self.used_at.elapsed() >= RETENTION
    }
}

impl<T> Default for CopyQueue<T> {
    fn default() -> Self {
        Self { slots: BTreeMap::new(), arrivals: BTreeMap::new(), bytes: 0, used_at: Instant::now() }
    }
}

pub(super) const fn key_of(entry: &wire::DurableEntry) -> MessageKey {
    (entry.run, entry.sequence)
}
