//! The subscriber side of acknowledged delivery.
//!
//! A publisher numbers each message that requires an acknowledgement. The receiving node records the outcome
//! for each number, so that it can acknowledge a retransmission without delivering it twice.
//!
//! If the message is also [stored](crate::Outbox::store), its outcome and its receipts share one frame. Whichever is ready first
//! is delayed for the other, but only briefly, so that neither a slow subscriber nor a slow disk holds up both.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{NodeId, wire};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::ReceiptSender;
use crate::deliver::receipt::Outcome;
use crate::message::AckNumber;

/// Number of recent acknowledgement numbers remembered per publisher.
pub(crate) const REMEMBERED_MAX: usize = 4_096;

/// Maximum number of publishers to track.
const PUBLISHERS_MAX: usize = 1_024;

/// Maximum number of acknowledgements per frame.
const BATCH_MAX: usize = 512;

/// Size of a publisher's unsent receipts at which further ones are dropped. It then sends those entries again.
const RECEIPTS_BYTES_MAX: usize = 64 * 1024;

/// Minimum wait for the other half of an acknowledgement. The maximum is twice as long.
const ACK_DELAY: Duration = Duration::from_millis(25);

/// Recorded outcomes and unsent acknowledgements for all publishers.
#[derive(Debug, Default)]
pub(crate) struct Acks {
    publishers: Mutex<BTreeMap<NodeId, PublisherAcks>>,
    last_active: AtomicU64,
    /// Publishers that have unsent acknowledgements but no sending task. Contains no duplicates.
    to_notify: Mutex<VecDeque<NodeId>>,
    settled: Notify,
    /// Publishers that have half of an acknowledgement waiting.
    delayed: Mutex<VecDeque<NodeId>>,
    has_delayed: Notify,
}

/// A guard for the time in which the outbox stores a message.
struct PendingStore {
    acks: Arc<Acks>,
    publisher: NodeId,
    /// `None` if the message has no acknowledgement besides its receipts.
    number: Option<AckNumber>,
}

#[derive(Debug, Default)]
struct PublisherAcks {
    epoch: Option<u64>,
    /// The publisher's previous epoch, from which delayed messages may still arrive.
    superseded: Option<u64>,
    /// Outcome of each message, or `None` while subscriptions are still processing it.
    numbers: BTreeMap<AckNumber, Option<Outcome>>,
    unsent: VecDeque<(AckNumber, Outcome)>,
    /// The messages that the outbox is storing, in the order of their arrival.
    storing: VecDeque<AckNumber>,
    receipts: Vec<u8>,
    /// Whether a task is sending acknowledgements to this publisher, or is about to.
    is_sending: bool,
    last_active: u64,
}

/// Delivery status of an acknowledgement number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AckStatus {
    /// Not seen before, or no longer remembered.
    New,
    /// Received, but the outcome is not known yet.
    Open,
    /// Processed with this outcome.
    Settled(Outcome),
}

impl Acks {
    /// Returns the status of `number`.
    pub(crate) fn status(&self, publisher: NodeId, epoch: u64, number: AckNumber) -> AckStatus {
        let mut publishers = self.publishers.lock();
        let Some(entry) = publishers.get_mut(&publisher).filter(|entry| entry.epoch == Some(epoch)) else {
            return AckStatus::New;
        };
        entry.last_active = self.last_active.fetch_add(1, Ordering::Relaxed);
        match entry.numbers.get(&number) {
            None => AckStatus::New,
            Some(None) => AckStatus::Open,
            Some(Some(outcome)) => AckStatus::Settled(*outcome),
        }
    }

    /// Waits for a publisher with unsent acknowledgements. Cancel-safe.
    ///
    /// The caller must then call [`next_batch`](Self::next_batch) until it returns `None`.
    pub(crate) async fn next_to_notify(&self) -> NodeId {
        loop {
            if let Some(publisher) = self.try_next_to_notify() {
                return publisher;
            }
            self.settled.notified().await;
        }
    }

    /// Returns a publisher with unsent acknowledgements, without waiting.
    pub(crate) fn try_next_to_notify(&self) -> Option<NodeId> {
        self.to_notify.lock().pop_front()
    }

    /// Records that message `number` is being processed. Returns `false` if it is a duplicate or belongs to
    /// the publisher's previous epoch.
    pub(crate) fn open(&self, publisher: NodeId, epoch: u64, number: AckNumber) -> bool {
        let mut publishers = self.publishers.lock();
        let entry = self.entry_for(&mut publishers, publisher, epoch);
        let Some(entry) = entry.filter(|entry| !entry.numbers.contains_key(&number)) else { return false };
        entry.numbers.insert(number, None);
        if entry.numbers.len() > REMEMBERED_MAX {
            entry.numbers.pop_first();
        }
        true
    }

    /// Returns the entry for a publisher's epoch, or `None` if that has been superseded.
    fn entry_for<'a>(
        &self,
        publishers: &'a mut BTreeMap<NodeId, PublisherAcks>,
        publisher: NodeId,
        epoch: u64,
    ) -> Option<&'a mut PublisherAcks> {
        if publishers.len() >= PUBLISHERS_MAX && !publishers.contains_key(&publisher) {
            let oldest = publishers.iter().min_by_key(|(_, entry)| entry.last_active).map(|(id, _)| *id);
            oldest.and_then(|oldest| publishers.remove(&oldest));
        }
        let entry = publishers.entry(publisher).or_default();
        entry.last_active = self.last_active.fetch_add(1, Ordering::Relaxed);
        if entry.superseded == Some(epoch) {
            return None;
        }
        if entry.epoch != Some(epoch) {
            entry.superseded = entry.epoch.replace(epoch);
            entry.numbers.clear();
            entry.unsent.clear();
        }
        Some(entry)
    }

    /// Records the outcome of `number` and queues an acknowledgement. May be called from any thread.
    pub(crate) fn settle(&self, publisher: NodeId, epoch: u64, number: AckNumber, outcome: Outcome) {
        let mut publishers = self.publishers.lock();
        let Some(entry) = publishers.get_mut(&publisher).filter(|entry| entry.epoch == Some(epoch)) else {
            // The publisher has restarted, or its entry was evicted.
            return;
        };
        if let Some(open) = entry.numbers.get_mut(&number) {
            *open = Some(outcome);
        }
        if entry.unsent.len() < REMEMBERED_MAX {
            entry.unsent.push_back((number, outcome));
        }
        let is_complete = !entry.storing.contains(&number);
        self.schedule(publisher, entry, is_complete);
    }

    /// Schedules a publisher's acknowledgements, without a delay if one `is_complete`.
    fn schedule(&self, publisher: NodeId, entry: &mut PublisherAcks, is_complete: bool) {
        if entry.is_sending || (entry.unsent.is_empty() && entry.receipts.is_empty()) {
            return;
        }
        entry.is_sending = is_complete;
        let (queue, signal) =
            if is_complete { (&self.to_notify, &self.settled) } else { (&self.delayed, &self.has_delayed) };
        let mut queue = queue.lock();
        if queue.back() != Some(&publisher) {
            queue.push_back(publisher);
            signal.notify_one();
        }
    }

    /// Delays the acknowledgement of `number` until the result is dropped.
    pub(crate) fn begin_storing(
        self: &Arc<Self>,
        publisher: NodeId,
        epoch: u64,
        number: Option<AckNumber>,
    ) -> ReceiptSender {
        if let Some(entry) = self.entry_for(&mut self.publishers.lock(), publisher, epoch) {
            entry.storing.extend(number);
        }
        let storing = PendingStore { acks: self.clone(), publisher, number };
        Arc::new(move |receipt| storing.add(receipt))
    }

    /// Releases incomplete acknowledgements for sending after [`ACK_DELAY`]. Never returns.
    pub(crate) async fn release_delayed(&self) {
        loop {
            self.has_delayed.notified().await;
            let count = self.delayed.lock().len();
            tokio::time::sleep(ACK_DELAY).await;
            self.release(count);
        }
    }

    pub(crate) fn release_all(&self) {
        self.release(usize::MAX);
    }

    fn release(&self, count: usize) {
        let mut publishers = self.publishers.lock();
        for _ in 0..count {
            let Some(publisher) = self.delayed.lock().pop_front() else { break };
            if let Some(entry) = publishers.get_mut(&publisher) {
                self.schedule(publisher, entry, true);
            }
        }
    }

    /// Records the outcome of `number` without queuing an acknowledgement. One is sent only if the message
    /// arrives again.
    pub(crate) fn settle_quietly(&self, publisher: NodeId, number: AckNumber, outcome: Outcome) {
        let mut publishers = self.publishers.lock();
        if let Some(entry) = publishers.get_mut(&publisher)
            && let Some(open) = entry.numbers.get_mut(&number)
        {
            *open = Some(outcome);
        }
    }

    /// Takes the next batch of acknowledgements and receipts for `publisher`. The sending task must stop once this returns
    /// `None`.
    pub(crate) fn next_batch(&self, publisher: NodeId) -> Option<(wire::PublishAcks, Bytes)> {
        let mut publishers = self.publishers.lock();
        let entry = publishers.get_mut(&publisher)?;
        if entry.unsent.is_empty() && entry.receipts.is_empty() {
            entry.is_sending = false;
            return None;
        }
        let count = entry.unsent.len().min(BATCH_MAX);
        let mut acks = wire::PublishAcks { epoch: entry.epoch?, ..wire::PublishAcks::default() };
        for (AckNumber(number), outcome) in entry.unsent.drain(..count) {
            match outcome {
                Outcome::Taken => acks.taken.push(number),
                Outcome::Lagged => acks.lagged.push(number),
                Outcome::NoSubscriber => acks.nobody.push(number),
                Outcome::Unwanted => acks.unwanted.push(number),
                Outcome::Refused => acks.refused.push(number),
                Outcome::Forgotten => acks.forgotten.push(number),
            }
        }
        Some((acks, std::mem::take(&mut entry.receipts).into()))
    }

    /// Discards unsent acknowledgements for an unreachable publisher, which will retransmit.
    pub(crate) fn give_up(&self, publisher: NodeId) {
        if let Some(entry) = self.publishers.lock().get_mut(&publisher) {
            entry.unsent.clear();
            entry.is_sending = false;
        }
    }
}

impl PendingStore {
    fn add(&self, receipt: &[u8]) {
        if let Some(entry) = self.acks.publishers.lock().get_mut(&self.publisher)
            && entry.receipts.len() < RECEIPTS_BYTES_MAX
        {
            entry.receipts.extend_from_slice(receipt);
            self.acks.schedule(self.publisher, entry, false);
        }
    }
}

impl Drop for PendingStore {
    fn drop(&mut self) {
        let mut publishers = self.acks.publishers.lock();
        let Some(entry) = publishers.get_mut(&self.publisher) else { return };
        if let Some(at) = entry.storing.iter().position(|number| Some(*number) == self.number) {
            entry.storing.remove(at);
        }
        let is_complete = self.number.is_none_or(|number| entry.numbers.get(&number) != Some(&None));
        self.acks.schedule(self.publisher, entry, is_complete);
    }
}

/// Iterates over the numbers and outcomes in an acknowledgement frame.
pub(crate) fn read(acks: &wire::PublishAcks) -> impl Iterator<Item = (AckNumber, Outcome)> {
    let lists = [
        (&acks.taken, Outcome::Taken),
        (&acks.lagged, Outcome::Lagged),
        (&acks.nobody, Outcome::NoSubscriber),
        (&acks.unwanted, Outcome::Unwanted),
        (&acks.refused, Outcome::Refused),
        (&acks.forgotten, Outcome::Forgotten),
    ];
    lists
        .into_iter()
        .flat_map(|(numbers, outcome)| numbers.iter().map(move |number| (AckNumber(*number), outcome)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PUBLISHER: NodeId = NodeId::from_bytes([1; 32]);

    #[test]
    fn retransmission_is_acknowledged_again() {
        let acks = Acks::default();
        let status = |number| acks.status(PUBLISHER, 7, AckNumber(number));
        assert_eq!(status(1), AckStatus::New);
        acks.open(PUBLISHER, 7, AckNumber(1));
        assert_eq!((status(1), status(2)), (AckStatus::Open, AckStatus::New));
        acks.settle(PUBLISHER, 7, AckNumber(1), Outcome::Taken);
        assert_eq!(acks.try_next_to_notify(), Some(PUBLISHER));
        assert_eq!(status(1), AckStatus::Settled(Outcome::Taken));
        acks.settle(PUBLISHER, 7, AckNumber(1), Outcome::Taken);
        assert_eq!(acks.try_next_to_notify(), None, "a sender is already active");
        assert_eq!(acks.next_batch(PUBLISHER).unwrap().0.taken, [1, 1]);
        assert_eq!(acks.next_batch(PUBLISHER), None);
        acks.open(PUBLISHER, 7, AckNumber(4));
        acks.settle_quietly(PUBLISHER, AckNumber(4), Outcome::Forgotten);
        assert_eq!((acks.try_next_to_notify(), status(4)), (None, AckStatus::Settled(Outcome::Forgotten)));
        acks.settle(PUBLISHER, 7, AckNumber(2), Outcome::NoSubscriber);
        acks.give_up(PUBLISHER);
        acks.settle(PUBLISHER, 7, AckNumber(3), Outcome::Lagged);
        let (acks, _) = acks.next_batch(PUBLISHER).unwrap();
        assert_eq!(read(&acks).collect::<Vec<_>>(), [(AckNumber(3), Outcome::Lagged)]);
    }

    #[test]
    fn an_outcome_and_its_receipt_share_a_frame_unless_one_is_late() {
        let acks = Arc::new(Acks::default());
        let sent = || {
            let (header, receipts) = acks.next_batch(acks.try_next_to_notify()?)?;
            assert_eq!(acks.next_batch(PUBLISHER), None);
            Some((header.taken, receipts))
        };
        let [first, second] = [1, 2].map(|number| {
            acks.open(PUBLISHER, 7, AckNumber(number));
            acks.begin_storing(PUBLISHER, 7, Some(AckNumber(number)))
        });
        acks.settle(PUBLISHER, 7, AckNumber(1), Outcome::Taken);
        assert_eq!(sent(), None);
        first(b"one");
        drop(first);
        assert_eq!(sent(), Some((vec![1], "one".into())));

        second(b"two");
        drop(second);
        assert_eq!(sent(), None);
        acks.release_all();
        assert_eq!(sent(), Some((vec![], "two".into())));
    }

    #[test]
    fn state_is_bounded_and_reset_by_new_epoch() {
        let acks = Acks::default();
        for number in 1..=REMEMBERED_MAX as u64 + 1 {
            acks.open(PUBLISHER, 7, AckNumber(number));
        }
        assert_eq!(acks.status(PUBLISHER, 7, AckNumber(1)), AckStatus::New, "the oldest is forgotten");
        assert_eq!(acks.status(PUBLISHER, 7, AckNumber(2)), AckStatus::Open);
        assert!(acks.open(PUBLISHER, 8, AckNumber(1)));
        assert!(!acks.open(PUBLISHER, 8, AckNumber(1)), "duplicate number");
        assert!(!acks.open(PUBLISHER, 7, AckNumber(9)), "previous epoch");
        assert_eq!(acks.status(PUBLISHER, 8, AckNumber(2)), AckStatus::New);
        acks.settle(PUBLISHER, 7, AckNumber(2), Outcome::Taken);
        assert_eq!(acks.try_next_to_notify(), None, "the publisher has restarted");
        for n in 0..2 * PUBLISHERS_MAX {
            let mut id = [2; 32];
            id[..8].copy_from_slice(&(n as u64).to_be_bytes());
            acks.open(NodeId::from_bytes(id), 1, AckNumber(1));
            acks.status(PUBLISHER, 8, AckNumber(1));
        }
        assert_eq!(acks.publishers.lock().len(), PUBLISHERS_MAX);
        assert_eq!(
            acks.status(PUBLISHER, 8, AckNumber(1)),
            AckStatus::Open,
            "active publishers are not evicted"
        );
    }
}
