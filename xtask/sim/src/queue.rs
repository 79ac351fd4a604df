//! The event queue, ordered by time and then by insertion order.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use macula_proto::Timestamp;

/// A priority queue of events. The heap only holds small entries, so events are never moved.
#[derive(Debug)]
pub(crate) struct EventQueue<E> {
    heap: BinaryHeap<Reverse<Entry>>,
    slots: Vec<Option<E>>,
    free: Vec<u32>,
    serial: u64,
}

/// Due time, sequence number and slot index.
type Entry = (Timestamp, u64, u32);

impl<E> EventQueue<E> {
    pub(crate) const fn new() -> Self {
        Self { heap: BinaryHeap::new(), slots: Vec::new(), free: Vec::new(), serial: 0 }
    }

    /// Schedules `event` for the time `at`.
    pub(crate) fn push(&mut self, at: Timestamp, event: E) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() as u32 - 1
        });
        self.slots[slot as usize] = Some(event);
        self.serial += 1;
        self.heap.push(Reverse((at, self.serial, slot)));
    }

    /// Removes the next event if it is due no later than `until`.
    pub(crate) fn pop(&mut self, until: Timestamp) -> Option<(Timestamp, E)> {
        if self.heap.peek()?.0.0 > until {
            return None;
        }
        let Reverse((at, _, slot)) = self.heap.pop()?;
        self.free.push(slot);
        self.slots[slot as usize].take().map(|event| (at, event))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn events_are_ordered_by_time_then_insertion() {
        let at = |seconds| Timestamp::from_start(Duration::from_secs(seconds));
        let mut queue = EventQueue::new();
        for (seconds, event) in [(2, 'c'), (1, 'a'), (2, 'd'), (1, 'b'), (9, 'z')] {
            queue.push(at(seconds), event);
        }
        let order: String = std::iter::from_fn(|| queue.pop(at(5))).map(|(_, event)| event).collect();
        assert_eq!(order, "abcd", "later events stay queued");
    }
}
