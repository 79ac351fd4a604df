//! The subscriber side of acknowledged delivery.
//!
//! A publisher numbers each message that requires an acknowledgement. The receiving node records the outcome
//! for each number, so that it can acknowledge a retransmission without delivering it twice.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use macula_dht::Directory;
use macula_proto::{Contact, Frame, FrameKind, NodeId, wire};
use macula_transport::{LaneId, Transport};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::deliver::receipt::Outcome;
use crate::message::{Content, Incoming};
use crate::metrics::RefuseReason;
use crate::pubsub::Inner;

/// Number of recent acknowledgement numbers remembered per publisher.
pub(crate) const REMEMBERED_MAX: usize = 4_096;

/// Maximum number of publishers to track.
const PUBLISHERS_MAX: usize = 1_024;

/// Maximum number of acknowledgements per frame.
const BATCH_MAX: usize = 512;

/// Publisher-assigned identifier of a message that requires an acknowledgement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Number(pub(crate) u64);

/// Recorded outcomes and unsent acknowledgements for all publishers.
#[derive(Debug, Default)]
pub(crate) struct Acks {
    publishers: Mutex<BTreeMap<NodeId, PublisherAcks>>,
    heard: AtomicU64,
    /// Publishers that have unsent acknowledgements but no sending task. Contains no duplicates.
    unheard: Mutex<VecDeque<NodeId>>,
    settled: Notify,
}

#[derive(Debug, Default)]
struct PublisherAcks {
    epoch: Option<u64>,
    /// The previous epoch, from which delayed messages may still arrive.
    superseded: Option<u64>,
    /// Outcome by number; `None` while subscriptions are still processing the message.
    numbers: BTreeMap<Number, Option<Outcome>>,
    to_say: VecDeque<(Number, Outcome)>,
    /// Whether a task is sending acknowledgements to this publisher, or is about to.
    saying: bool,
    heard: u64,
}

/// Delivery status of an acknowledgement number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Known {
    /// Not seen before, or no longer remembered.
    New,
    /// Received, but the outcome is not known yet.
    Open,
    /// Processed with this outcome.
    Settled(Outcome),
}

impl Acks {
    /// Returns the status of `number`.
    pub(crate) fn know(&self, publisher: NodeId, epoch: u64, number: Number) -> Known {
        let mut publishers = self.publishers.lock();
        let Some(known) = publishers.get_mut(&publisher).filter(|known| known.epoch == Some(epoch)) else {
            return Known::New;
        };
        known.heard = self.heard.fetch_add(1, Ordering::Relaxed);
        match known.numbers.get(&number) {
            None => Known::New,
            Some(None) => Known::Open,
            Some(Some(outcome)) => Known::Settled(*outcome),
        }
    }

    /// Waits for a publisher with unsent acknowledgements. Cancel-safe.
    ///
    /// The caller must then call [`next_batch`](Self::next_batch) until it returns `None`.
    pub(crate) async fn next_to_tell(&self) -> NodeId {
        loop {
            if let Some(publisher) = self.try_next_to_tell() {
                return publisher;
            }
            self.settled.notified().await;
        }
    }

    /// Returns a publisher with unsent acknowledgements, without waiting.
    pub(crate) fn try_next_to_tell(&self) -> Option<NodeId> {
        self.unheard.lock().pop_front()
    }

    /// Records `number` as open. Returns `false` if it is a duplicate or belongs to the previous epoch.
    pub(crate) fn open(&self, publisher: NodeId, epoch: u64, number: Number) -> bool {
        let mut publishers = self.publishers.lock();
        if publishers.len() >= PUBLISHERS_MAX && !publishers.contains_key(&publisher) {
            let oldest = publishers.iter().min_by_key(|(_, known)| known.heard).map(|(id, _)| *id);
            oldest.and_then(|oldest| publishers.remove(&oldest));
        }
        let known = publishers.entry(publisher).or_default();
        known.heard = self.heard.fetch_add(1, Ordering::Relaxed);
        if known.superseded == Some(epoch)
            || (known.epoch == Some(epoch) && known.numbers.contains_key(&number))
        {
            return false;
        }
        if known.epoch != Some(epoch) {
            known.superseded = known.epoch.replace(epoch);
            known.numbers.clear();
            known.to_say.clear();
        }
        known.numbers.insert(number, None);
        if known.numbers.len() > REMEMBERED_MAX {
            known.numbers.pop_first();
        }
        true
    }

    /// Records the outcome of `number` and queues an acknowledgement. May be called from any thread.
    pub(crate) fn settle(&self, publisher: NodeId, epoch: u64, number: Number, outcome: Outcome) {
        let mut publishers = self.publishers.lock();
        let Some(known) = publishers.get_mut(&publisher).filter(|known| known.epoch == Some(epoch)) else {
            // The publisher has restarted, or its entry was evicted.
            return;
        };
        if let Some(open) = known.numbers.get_mut(&number) {
            *open = Some(outcome);
        }
        if known.to_say.len() < REMEMBERED_MAX {
            known.to_say.push_back((number, outcome));
        }
        if !std::mem::replace(&mut known.saying, true) {
            self.unheard.lock().push_back(publisher);
            self.settled.notify_one();
        }
    }

    /// Records the outcome of an open number, to be acknowledged only if the message arrives again.
    pub(crate) fn settle_quietly(&self, publisher: NodeId, number: Number, outcome: Outcome) {
        let mut publishers = self.publishers.lock();
        if let Some(known) = publishers.get_mut(&publisher)
            && let Some(open) = known.numbers.get_mut(&number)
        {
            *open = Some(outcome);
        }
    }

    /// Takes the next batch of acknowledgements for `publisher`. After `None`, the sending task must stop.
    pub(crate) fn next_batch(&self, publisher: NodeId) -> Option<wire::PublishAcks> {
        let mut publishers = self.publishers.lock();
        let known = publishers.get_mut(&publisher)?;
        if known.to_say.is_empty() {
            known.saying = false;
            return None;
        }
        let count = known.to_say.len().min(BATCH_MAX);
        let mut acks = wire::PublishAcks { epoch: known.epoch?, ..wire::PublishAcks::default() };
        for (Number(number), outcome) in known.to_say.drain(..count) {
            match outcome {
                Outcome::Taken => acks.taken.push(number),
                Outcome::Lagged => acks.lagged.push(number),
                Outcome::Nobody => acks.nobody.push(number),
                Outcome::Unwanted => acks.unwanted.push(number),
                Outcome::Refused => acks.refused.push(number),
                Outcome::Forgotten => acks.forgotten.push(number),
            }
        }
        Some(acks)
    }

    /// Discards unsent acknowledgements for an unreachable publisher, which will retransmit.
    pub(crate) fn give_up(&self, publisher: NodeId) {
        if let Some(known) = self.publishers.lock().get_mut(&publisher) {
            known.to_say.clear();
            known.saying = false;
        }
    }
}

/// Iterates over the numbers and outcomes in an acknowledgement frame.
pub(crate) fn read(acks: &wire::PublishAcks) -> impl Iterator<Item = (Number, Outcome)> {
    let lists = [
        (&acks.taken, Outcome::Taken),
        (&acks.lagged, Outcome::Lagged),
        (&acks.nobody, Outcome::Nobody),
        (&acks.unwanted, Outcome::Unwanted),
        (&acks.refused, Outcome::Refused),
        (&acks.forgotten, Outcome::Forgotten),
    ];
    lists
        .into_iter()
        .flat_map(|(numbers, outcome)| numbers.iter().map(move |number| (Number(*number), outcome)))
}

impl<T: Transport, D: Directory> Inner<T, D> {
    /// Returns whether this is a retransmission, and repeats its acknowledgement if the outcome is known.
    pub(super) fn came_before(&self, incoming: &Incoming) -> bool {
        let Some(number) = incoming.number else { return false };
        let Content { publisher, epoch, .. } = incoming.content;
        match self.acks.know(publisher, epoch, number) {
            Known::New => false,
            Known::Open => true,
            Known::Settled(outcome) => {
                self.acks.settle(publisher, epoch, number, outcome);
                true
            }
        }
    }

    /// Reports the outcome of an undelivered message, if the publisher asked for an acknowledgement.
    pub(super) fn answer(&self, incoming: &Incoming, outcome: Outcome) {
        let Some(number) = incoming.number else { return };
        let Content { publisher, epoch, .. } = incoming.content;
        if self.acks.open(publisher, epoch, number) {
            self.acks.settle(publisher, epoch, number, outcome);
        }
    }

    /// Handles a peer's acknowledgements of messages published by this node.
    pub(super) fn on_acks(&self, from: NodeId, frame: &Frame) -> Result<(), RefuseReason> {
        let acks: wire::PublishAcks = frame.header().map_err(|_| RefuseReason::Malformed)?;
        if acks.epoch == self.epoch {
            let link = self.routes.link(&Contact { id: from, addrs: Vec::new() });
            read(&acks).for_each(|(number, outcome)| link.acknowledge(number, outcome));
        }
        Ok(())
    }

    /// Sends acknowledgements to publishers as they become due. Never returns.
    pub(crate) async fn tell_publishers(self: &Arc<Self>) {
        loop {
            let publisher = self.acks.next_to_tell().await;
            self.tasks.spawn(self.clone().tell(publisher));
        }
    }

    /// Starts sending all acknowledgements that are currently queued.
    pub(crate) fn tell_waiting_publishers(self: &Arc<Self>) {
        while let Some(publisher) = self.acks.try_next_to_tell() {
            self.tasks.spawn(self.clone().tell(publisher));
        }
    }

    async fn tell(self: Arc<Self>, publisher: NodeId) {
        while let Some(acks) = self.acks.next_batch(publisher) {
            let frame = Frame::new(FrameKind::PUBLISHED, &acks, Bytes::new());
            let told = async {
                let lane = self.transport.lane(publisher, LaneId::CONTROL).await.ok()?;
                lane.send(frame.ok()?).await.ok()
            };
            if tokio::time::timeout(self.config.dial_timeout, told).await.ok().flatten().is_none() {
                // The publisher retransmits on its next connection.
                tracing::debug!(peer = %publisher.short(), "an acknowledgement could not be sent");
                return self.acks.give_up(publisher);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PUBLISHER: NodeId = NodeId::from_bytes([1; 32]);

    #[test]
    fn a_number_is_known_from_its_opening_and_said_again_when_asked_again() {
        let acks = Acks::default();
        let know = |number| acks.know(PUBLISHER, 7, Number(number));
        assert_eq!(know(1), Known::New);
        acks.open(PUBLISHER, 7, Number(1));
        assert_eq!((know(1), know(2)), (Known::Open, Known::New));
        acks.settle(PUBLISHER, 7, Number(1), Outcome::Taken);
        assert_eq!(acks.try_next_to_tell(), Some(PUBLISHER));
        assert_eq!(know(1), Known::Settled(Outcome::Taken));
        acks.settle(PUBLISHER, 7, Number(1), Outcome::Taken);
        assert_eq!(acks.try_next_to_tell(), None, "a sender is already active");
        assert_eq!(acks.next_batch(PUBLISHER).unwrap().taken, [1, 1]);
        assert_eq!(acks.next_batch(PUBLISHER), None);
        acks.open(PUBLISHER, 7, Number(4));
        acks.settle_quietly(PUBLISHER, Number(4), Outcome::Forgotten);
        assert_eq!((acks.try_next_to_tell(), know(4)), (None, Known::Settled(Outcome::Forgotten)));
        acks.settle(PUBLISHER, 7, Number(2), Outcome::Nobody);
        acks.give_up(PUBLISHER);
        acks.settle(PUBLISHER, 7, Number(3), Outcome::Lagged);
        let acks = acks.next_batch(PUBLISHER).unwrap();
        assert_eq!(read(&acks).collect::<Vec<_>>(), [(Number(3), Outcome::Lagged)]);
    }

    #[test]
    fn numbers_and_publishers_are_bounded_and_a_new_epoch_begins_anew() {
        let acks = Acks::default();
        for number in 1..=REMEMBERED_MAX as u64 + 1 {
            acks.open(PUBLISHER, 7, Number(number));
        }
        assert_eq!(acks.know(PUBLISHER, 7, Number(1)), Known::New, "the oldest is forgotten");
        assert_eq!(acks.know(PUBLISHER, 7, Number(2)), Known::Open);
        assert!(acks.open(PUBLISHER, 8, Number(1)));
        assert!(!acks.open(PUBLISHER, 8, Number(1)), "duplicate number");
        assert!(!acks.open(PUBLISHER, 7, Number(9)), "previous epoch");
        assert_eq!(acks.know(PUBLISHER, 8, Number(2)), Known::New);
        acks.settle(PUBLISHER, 7, Number(2), Outcome::Taken);
        assert_eq!(acks.try_next_to_tell(), None, "the publisher has restarted");
        for n in 0..2 * PUBLISHERS_MAX {
            let mut id = [2; 32];
            id[..8].copy_from_slice(&(n as u64).to_be_bytes());
            acks.open(NodeId::from_bytes(id), 1, Number(1));
            acks.know(PUBLISHER, 8, Number(1));
        }
        assert_eq!(acks.publishers.lock().len(), PUBLISHERS_MAX);
        assert_eq!(acks.know(PUBLISHER, 8, Number(1)), Known::Open, "active publishers are not evicted");
    }
}
