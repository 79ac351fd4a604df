//! Reorder buffer for one stream.
//!
//! ```text
//!   via the tree ─┐
//!                 ├─▶ held ──▶ next, next + 1, … ──▶ delivered
//!   directly  ────┘    │
//!                      └── buffer full, or the missing message is lost: skip the gap
//! ```

use std::collections::BTreeMap;

use super::effect::Gossip;

#[derive(Debug)]
pub(super) struct Reorder<M> {
    /// Next number to deliver, or `None` until the start of the stream is known.
    next: Option<u64>,
    /// Buffered messages; `None` marks a lost one.
    held: BTreeMap<u64, Option<Gossip<M>>>,
    held_max: usize,
}

impl<M> Reorder<M> {
    pub(super) fn new(held_max: usize) -> Self {
        Self { next: None, held: BTreeMap::new(), held_max: held_max.max(1) }
    }

    pub(super) fn is_open(&self) -> bool {
        self.next.is_some()
    }

    /// Starts delivery at `next` and discards earlier messages, unless delivery has already started.
    pub(super) fn open(&mut self, next: u64) {
        if self.next.is_none() {
            self.next = Some(next);
            self.held = self.held.split_off(&next);
        }
    }

    /// Starts delivery at the first buffered message.
    pub(super) fn open_at_first(&mut self) {
        if let Some(first) = self.held.keys().next() {
            self.open(*first);
        }
    }

    /// Starts delivery at `number` or at the first buffered message, whichever is lower.
    pub(super) fn open_by(&mut self, number: u64) {
        let first = self.held.keys().next().copied().unwrap_or(number);
        self.open(first.min(number));
    }

    /// Returns the missing numbers below `number`.
    pub(super) fn gaps_before(&self, number: u64) -> Vec<u64> {
        let first = self.next.unwrap_or(number).max(number.saturating_sub(self.held_max as u64));
        (first..number).filter(|gap| !self.held.contains_key(gap)).collect()
    }

    /// Buffers a message. Returns `false` if it is already buffered or delivered.
    pub(super) fn put(&mut self, gossip: Gossip<M>) -> bool {
        let number = gossip.number;
        let is_new =
            self.next.is_none_or(|next| number >= next) && self.held.get(&number).is_none_or(Option::is_none);
        if is_new {
            self.held.insert(number, Some(gossip));
        }
        if self.held.len() > self.held_max {
            self.open_at_first();
        }
        is_new
    }

    /// Marks `number` as lost.
    pub(super) fn give_up(&mut self, number: u64) {
        if self.next.is_none_or(|next| number >= next) {
            self.held.entry(number).or_insert(None);
        }
    }

    /// Takes the next message in order, skipping a gap if the buffer is over capacity.
    pub(super) fn take(&mut self) -> Option<Gossip<M>> {
        loop {
            let next = self.next?;
            let first = *self.held.keys().next()?;
            if first > next && self.held.len() <= self.held_max {
                return None;
            }
            let gossip = self.held.remove(&first)?;
            self.next = Some(first + 1);
            if gossip.is_some() {
                return gossip;
            }
        }
    }

    /// Returns the lowest number that can still be delivered.
    pub(super) fn floor(&self) -> u64 {
        self.next.unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use macula_proto::NodeId;

    use super::*;
    use crate::fanout::tree::StreamId;

    fn put(reorder: &mut Reorder<()>, number: u64) -> bool {
        let stream = StreamId { origin: NodeId::from_bytes([1; 32]), run: 1 };
        reorder.put(Gossip { stream, number, since: 1, continued: false, hops: 0, answer: false, body: () })
    }

    fn taken(reorder: &mut Reorder<()>) -> Vec<u64> {
        std::iter::from_fn(|| reorder.take()).map(|gossip| gossip.number).collect()
    }

    #[test]
    fn out_of_order_messages_are_buffered() {
        let mut reorder = Reorder::new(10);
        reorder.open(3);
        assert!(
            put(&mut reorder, 5) && put(&mut reorder, 4) && !put(&mut reorder, 2) && !put(&mut reorder, 5)
        );
        assert!(taken(&mut reorder).is_empty());
        put(&mut reorder, 3);
        assert_eq!(taken(&mut reorder), [3, 4, 5]);
    }

    #[test]
    fn lost_messages_are_skipped_unless_they_arrive() {
        let mut reorder = Reorder::new(10);
        reorder.open(1);
        put(&mut reorder, 3);
        reorder.give_up(2);
        assert!(taken(&mut reorder).is_empty());
        reorder.give_up(1);
        assert_eq!(taken(&mut reorder), [3]);
        put(&mut reorder, 6);
        reorder.give_up(5);
        assert!(put(&mut reorder, 5));
        put(&mut reorder, 4);
        assert_eq!(taken(&mut reorder), [4, 5, 6]);
    }

    #[test]
    fn overflow_skips_the_gap() {
        let mut reorder = Reorder::new(3);
        reorder.open(1);
        (2..5).for_each(|number| assert!(put(&mut reorder, number)));
        assert!(taken(&mut reorder).is_empty());
        put(&mut reorder, 7);
        assert_eq!(taken(&mut reorder), [2, 3, 4]);
        assert!(!put(&mut reorder, 1));
    }

    #[test]
    fn delivery_waits_for_stream_start() {
        let mut reorder = Reorder::new(10);
        for number in [9, 7, 8] {
            put(&mut reorder, number);
        }
        assert!(taken(&mut reorder).is_empty());
        reorder.open(8);
        assert_eq!(taken(&mut reorder), [8, 9]);
        let mut other = Reorder::new(10);
        put(&mut other, 4);
        other.open_at_first();
        assert_eq!(taken(&mut other), [4]);
        let mut full = Reorder::new(2);
        for number in [7, 5, 6] {
            put(&mut full, number);
        }
        assert_eq!(taken(&mut full), [5, 6, 7], "delivery starts when the buffer overflows");
    }
}
