//! Sends a message once although the streams of several subscriptions carry it to the same peer.
//!
//! ```text
//!   publisher                                        subscriber
//!     stream A: the message, `references: 1` ─────▶  keeps a copy
//!               ◀──────────────────────────────────  DURABLE_STORED
//!     stream B: `is_reference` ───────────────────▶  restores the message, and frees the copy
//! ```
//!
//! The copies belong to the stream that has brought them, and are limited in size and age. A stream at that limit waits for the
//! others, as long as they make progress. A reference that finds no copy ends its stream, and the next one carries the message.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{NodeId, wire};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::message::reduce_lifetime;
use crate::store::ReaderId;

/// Size of a stream's copies at which it adds no further batch to them.
const STREAM_BYTES_MAX: usize = 1 << 20;

/// Approximate memory of a copy without its message.
const COPY_BYTES: usize = 128;

/// Size of a batch's common messages below which a second copy is cheaper than waiting a round trip for the first.
const BATCH_BYTES_MIN: usize = 1_024;

/// Time without progress of the other streams after which one at its limit continues alone.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Time after which a subscriber discards the copies of a stream without batches. The publisher relies on half of it.
const RETENTION: Duration = Duration::from_mins(10);

/// The `run` and `sequence` of an entry.
type MessageKey = (u64, u64);

/// A reader whose queue has an entry, and the entry's ordinal there.
pub(super) type Referrer = (ReaderId, u64);

/// The publisher's record of the copies that its peers have, by peer and by the reader whose stream has sent them.
#[derive(Default)]
pub(super) struct SentCopies {
    peers: Mutex<HashMap<NodeId, BTreeMap<ReaderId, SentByStream>>>,
    /// Notified when a batch is acknowledged or a stream ends.
    pub(super) changed: Notify,
}

struct SentByStream {
    copies: BTreeMap<MessageKey, SentCopy>,
    /// The ordinal of the last entry that the stream has sent.
    ordinal: u64,
    sent_batches: u64,
    acknowledged_batches: u64,
    /// The last time at which a copy has arrived, or was no longer needed.
    progressed_at: Instant,
}

struct SentCopy {
    bytes: usize,
    /// The number of the stream's batch that has the message, starting at 1.
    batch: u64,
    sent_at: Instant,
    /// The readers that have yet to release the entry, each with whether it has sent its reference.
    referrers: Vec<(Referrer, bool)>,
}

/// One stream's part of [`SentCopies`], which is removed when this is dropped.
pub(super) struct CopySender<'a> {
    all: &'a SentCopies,
    peer: NodeId,
    reader: ReaderId,
}

/// A batch has to wait until [`SentCopies::changed`] is notified, or at most until this time.
#[derive(Debug)]
pub(super) struct Deferred(pub(super) Instant);

impl SentCopies {
    pub(super) fn open(&self, peer: NodeId, reader: ReaderId) -> CopySender<'_> {
        let stream = SentByStream {
            copies: BTreeMap::new(),
            ordinal: 0,
            sent_batches: 0,
            acknowledged_batches: 0,
            progressed_at: Instant::now(),
        };
        self.peers.lock().entry(peer).or_default().insert(reader, stream);
        CopySender { all: self, peer, reader }
    }
}

impl CopySender<'_> {
    /// Replaces the messages of the stream's next batch that the peer has, and marks those that it should keep.
    ///
    /// `referrers_of` returns the peer's other readers that have an entry, and `is_queued` whether one still has it.
    pub(super) fn abridge(
        &self,
        batch: &mut [wire::DurableEntry],
        referrers_of: &dyn Fn(MessageKey) -> Vec<Referrer>,
        is_queued: &dyn Fn(Referrer) -> bool,
    ) -> Result<(), Deferred> {
        let now = Instant::now();
        let mut peers = self.all.peers.lock();
        let streams = peers.entry(self.peer).or_default();
        streams.values_mut().for_each(|stream| stream.prune(is_queued, now));

        let mut references = Vec::new();
        let mut originals = Vec::new();
        for (at, entry) in batch.iter().enumerate().filter(|(_, entry)| is_own_message(entry)) {
            let key = key_of(entry);
            let holder = streams.iter().find_map(|(id, it)| Some((*id, it, it.copy_for(self.reader, key)?)));
            if let Some((id, stream, copy)) = holder {
                if copy.batch > stream.acknowledged_batches {
                    return Err(Deferred(now + STALL_TIMEOUT));
                }
                references.push((at, id));
                continue;
            }
            let mut referrers = referrers_of(key);
            let is_sent = |(id, ordinal): Referrer| streams.get(&id).is_some_and(|it| it.ordinal >= ordinal);
            referrers.retain(|referrer| is_queued(*referrer) && !is_sent(*referrer));
            if !referrers.is_empty() {
                originals.push((at, referrers));
            }
        }

        let is_alone = streams.len() == 1;
        let Some(own) = streams.get_mut(&self.reader) else { return Ok(()) };
        if originals.iter().map(|(at, _)| batch[*at].message.len()).sum::<usize>() < BATCH_BYTES_MIN {
            originals.clear();
        } else if own.copies.values().map(|copy| copy.bytes).sum::<usize>() >= STREAM_BYTES_MAX {
            if let Some(deadline) = own.wait_deadline(now).filter(|_| !is_alone) {
                return Err(Deferred(deadline));
            }
            originals.clear();
        }
        own.sent_batches += 1;
        own.ordinal = batch.last().map_or(own.ordinal, |entry| entry.ordinal);
        for (at, referrers) in originals {
            own.add(&mut batch[at], referrers, now);
        }
        for (at, holder) in references {
            let entry = &mut batch[at];
            let copy = streams.get_mut(&holder).and_then(|stream| stream.copies.get_mut(&key_of(entry)));
            for ((id, _), has_referred) in copy.into_iter().flat_map(|copy| &mut copy.referrers) {
                *has_referred |= *id == self.reader;
            }
            entry.message = Bytes::new();
            entry.is_reference = true;
        }
        Ok(())
    }

    /// Records that the stream's first `batches` are stored, and have left the reader's queue.
    pub(super) fn acknowledge(&self, batches: u64) {
        let mut peers = self.all.peers.lock();
        if let Some(own) = peers.get_mut(&self.peer).and_then(|streams| streams.get_mut(&self.reader)) {
            if own.has_copies_in_flight() {
                own.progressed_at = Instant::now();
            }
            own.acknowledged_batches = batches;
        }
        self.all.changed.notify_waiters();
    }
}

impl Drop for CopySender<'_> {
    fn drop(&mut self) {
        let mut peers = self.all.peers.lock();
        peers.entry(self.peer).or_default().remove(&self.reader);
        peers.retain(|_, streams| !streams.is_empty());
        self.all.changed.notify_waiters();
    }
}

impl SentByStream {
    fn add(&mut self, entry: &mut wire::DurableEntry, referrers: Vec<Referrer>, now: Instant) {
        entry.references = referrers.len() as u32;
        let referrers = referrers.into_iter().map(|referrer| (referrer, false)).collect();
        let copy =
            SentCopy { bytes: memory_of(&entry.message), batch: self.sent_batches, sent_at: now, referrers };
        self.copies.insert(key_of(entry), copy);
    }

    /// Returns the copy to which `reader` may refer. It does so only once, in case the copy is gone.
    fn copy_for(&self, reader: ReaderId, key: MessageKey) -> Option<&SentCopy> {
        let is_expected = |((id, _), has_referred): &(Referrer, bool)| *id == reader && !has_referred;
        self.copies.get(&key).filter(|copy| copy.referrers.iter().any(is_expected))
    }

    /// Forgets the copies that are too old, or that no reader needs any more.
    fn prune(&mut self, is_queued: &dyn Fn(Referrer) -> bool, now: Instant) {
        self.copies.retain(|_, copy| {
            copy.referrers.retain(|(referrer, _)| is_queued(*referrer));
            if copy.referrers.is_empty() {
                self.progressed_at = now;
            }
            !copy.referrers.is_empty() && now - copy.sent_at < RETENTION / 2
        });
    }

    fn has_copies_in_flight(&self) -> bool {
        self.copies.values().any(|copy| copy.batch > self.acknowledged_batches)
    }

    /// Returns the time until which the stream waits for its copies to be used, or `None` if the other streams have stalled.
    fn wait_deadline(&self, now: Instant) -> Option<Instant> {
        let since = if self.has_copies_in_flight() { now } else { self.progressed_at };
        Some(since + STALL_TIMEOUT).filter(|deadline| now < *deadline)
    }
}

/// The copies that a subscriber keeps, by publisher and stream.
#[derive(Default)]
pub(super) struct KeptCopies(Mutex<HashMap<NodeId, BTreeMap<u64, KeptByStream>>>);

#[derive(Default)]
struct KeptByStream {
    copies: BTreeMap<MessageKey, KeptCopy>,
    /// The ordinals and keys of `copies`, oldest first.
    arrivals: BTreeSet<(u64, MessageKey)>,
    bytes: usize,
}

struct KeptCopy {
    message: Bytes,
    references: u32,
    ordinal: u64,
    /// The time to which the message's lifetime refers.
    sent_at: Instant,
}

/// One stream's part of [`KeptCopies`], which is removed when this is dropped.
pub(super) struct CopyReceiver<'a> {
    all: &'a KeptCopies,
    peer: NodeId,
    id: u64,
}

impl KeptCopies {
    pub(super) fn open(&self, peer: NodeId) -> CopyReceiver<'_> {
        let mut peers = self.0.lock();
        let streams = peers.entry(peer).or_default();
        let id = streams.last_key_value().map_or(0, |(id, _)| id + 1);
        streams.insert(id, KeptByStream::default());
        CopyReceiver { all: self, peer, id }
    }
}

impl CopyReceiver<'_> {
    /// Keeps the messages of a batch to which other streams will refer. `delay` is its time in transit.
    pub(super) fn keep(&self, batch: &[wire::DurableEntry], delay: Duration) {
        let mut originals = batch.iter().filter(|entry| entry.references > 0).peekable();
        if originals.peek().is_none() {
            return;
        }
        let now = Instant::now();
        let sent_at = now.checked_sub(delay).unwrap_or(now);
        let mut peers = self.all.0.lock();
        let own = peers.entry(self.peer).or_default().entry(self.id).or_default();
        // The publisher observes the limit, so it has given up the oldest ones.
        while own.bytes >= STREAM_BYTES_MAX
            && let Some(&(_, key)) = own.arrivals.first()
        {
            own.remove(key);
        }
        originals.for_each(|entry| own.insert(entry, sent_at));
    }

    /// Restores the messages of a batch's references. Returns `false` if one is missing, or if they exceed `bytes_max`.
    pub(super) fn restore(&self, batch: &mut [wire::DurableEntry], bytes_max: usize) -> bool {
        let mut bytes = 0;
        for entry in batch.iter_mut().filter(|entry| entry.is_reference) {
            let mut peers = self.all.0.lock();
            let mut streams = peers.entry(self.peer).or_default().values_mut();
            let Some(message) = streams.find_map(|stream| stream.take(key_of(entry))) else { return false };
            bytes += message.len();
            if bytes > bytes_max {
                return false;
            }
            entry.message = message;
        }
        true
    }

    /// Waits for the stream's `next` batch, and discards the copies if that takes too long.
    pub(super) async fn retain_during<T>(&self, next: impl Future<Output = T>) -> T {
        let mut next = pin!(next);
        if let Ok(batch) = timeout(RETENTION, &mut next).await {
            return batch;
        }
        self.clear();
        next.await
    }

    fn clear(&self) {
        self.all.0.lock().entry(self.peer).or_default().insert(self.id, KeptByStream::default());
    }
}

impl Drop for CopyReceiver<'_> {
    fn drop(&mut self) {
        let mut peers = self.all.0.lock();
        let streams = peers.entry(self.peer).or_default();
        streams.remove(&self.id);
        if streams.is_empty() {
            peers.remove(&self.peer);
        }
    }
}

impl KeptByStream {
    fn insert(&mut self, entry: &wire::DurableEntry, sent_at: Instant) {
        let key = key_of(entry);
        self.remove(key);
        self.arrivals.insert((entry.ordinal, key));
        self.bytes += memory_of(&entry.message);
        // A slice would keep the whole batch in memory.
        let message = Bytes::copy_from_slice(&entry.message);
        self.copies
            .insert(key, KeptCopy { message, references: entry.references, ordinal: entry.ordinal, sent_at });
    }

    /// Returns a message with its remaining lifetime, and frees the copy after its last reference.
    fn take(&mut self, key: MessageKey) -> Option<Bytes> {
        let copy = self.copies.get_mut(&key)?;
        let mut message = copy.message.clone();
        reduce_lifetime(&mut message, copy.sent_at.elapsed());
        copy.references -= 1;
        if copy.references == 0 {
            self.remove(key);
        }
        Some(message)
    }

    fn remove(&mut self, key: MessageKey) {
        if let Some(copy) = self.copies.remove(&key) {
            self.arrivals.remove(&(copy.ordinal, key));
            self.bytes -= memory_of(&copy.message);
        }
    }
}

/// Returns whether an entry has a message of its sender, which its key therefore identifies.
const fn is_own_message(entry: &wire::DurableEntry) -> bool {
    !entry.message.is_empty() && entry.publisher.is_empty() && !entry.is_inherited
}

const fn key_of(entry: &wire::DurableEntry) -> MessageKey {
    (entry.run, entry.sequence)
}

const fn memory_of(message: &Bytes) -> usize {
    COPY_BYTES + message.len()
}

#[cfg(test)]
#[path = "copies_test.rs"]
mod tests;
