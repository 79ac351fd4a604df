//! The publisher's side: decides which messages a stream sends, marks or refers to.
//!
//! A stream waits for another only to save a second transfer over the same link. It never waits for a subscription that is full.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use macula_proto::{NodeId, wire};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::queue::{CopyQueue, MessageKey, RETENTION, key_of};
use crate::store::{Offset, ReaderId};

/// Size of a batch's common messages below which they are not worth keeping.
const KEEP_BYTES_MIN: usize = 1 << 10;

/// Size of a batch's messages below which it repeats them instead of waiting for their copies. An alarm may otherwise wait for
/// a picture in the other stream's batch.
const WAIT_BYTES_MIN: usize = 8 << 10;

/// Multiple of its limit by which another stream may lag if a stream is to wait for it. Beyond that, the two have little in common.
const LAG_FACTOR_MAX: u64 = 8;

/// Another reader of an entry, and the entry's place in its queue.
#[derive(Clone, Copy)]
pub(crate) struct Referrer {
    pub(crate) reader: ReaderId,
    pub(crate) offset: Offset,
}

/// The copies that the peers have, by peer and by the reader whose stream has sent them.
#[derive(Default)]
pub(crate) struct SentCopies {
    peers: Mutex<HashMap<NodeId, BTreeMap<ReaderId, SentByReader>>>,
    /// Notified when a batch is acknowledged or a stream ends.
    pub(crate) changed: Notify,
}

#[derive(Default)]
struct SentByReader {
    copies: CopyQueue<SentCopy>,
    /// The last ordinal that the stream has sent, or `None` while there is no stream.
    sent: Option<u64>,
    acknowledged: u64,
    /// The ordinal of the stream's last reference.
    referred: u64,
}

struct SentCopy {
    ordinal: u64,
    sent_at: Instant,
    referrers: Vec<Referrer>,
}

/// One stream's access to [`SentCopies`].
pub(crate) struct CopySender<'a> {
    all: &'a SentCopies,
    peer: NodeId,
    reader: ReaderId,
    limit_bytes: usize,
}

impl SentCopies {
    pub(crate) fn open(&self, peer: NodeId, reader: ReaderId, limit_bytes: usize) -> CopySender<'_> {
        self.peers.lock().entry(peer).or_default().entry(reader).or_default().sent = Some(0);
        CopySender { all: self, peer, reader, limit_bytes }
    }

    pub(crate) fn expire(&self) {
        self.peers.lock().retain(|_, readers| {
            for reader in readers.values_mut() {
                reader.copies.evict_while(|copy, _| copy.is_expired());
            }
            readers.retain(|_, reader| reader.sent.is_some() || reader.copies.bytes() > 0);
            !readers.is_empty()
        });
    }
}

impl CopySender<'_> {
    /// Replaces the messages of the stream's next batch that the peer has, and marks those that it should keep. Returns `false`,
    /// and leaves the batch as it is, if that has to wait until [`SentCopies::changed`] is notified.
    ///
    /// `referrers_of` returns the peer's other readers of an entry. `lag_of` returns the size of a reader's queue up to an entry,
    /// or `None` if it has released that.
    pub(crate) fn abridge(
        &self,
        batch: &mut [wire::DurableEntry],
        referrers_of: &dyn Fn(MessageKey) -> Vec<Referrer>,
        lag_of: &dyn Fn(&Referrer) -> Option<u64>,
    ) -> bool {
        let mut peers = self.all.peers.lock();
        let readers = peers.entry(self.peer).or_default();
        let mut references = Vec::new();
        let mut originals = Vec::new();
        let mut bytes_in_flight = 0;
        for (at, entry) in batch.iter().enumerate().filter(|(_, entry)| is_own_message(entry)) {
            match readers.values().find_map(|holder| holder.has_arrived(key_of(entry), self.reader)) {
                Some(true) => references.push(at),
                Some(false) => bytes_in_flight += entry.message.len(),
                None => {
                    let sent_by = |reader| readers.get(&reader).and_then(|it| it.sent).unwrap_or(0);
                    let mut referrers = referrers_of(key_of(entry));
                    referrers.retain(|it| lag_of(it).is_some() && sent_by(it.reader) < it.offset.ordinal);
                    if !referrers.is_empty() {
                        originals.push((at, referrers));
                    }
                }
            }
        }
        if bytes_in_flight >= WAIT_BYTES_MIN {
            return false;
        }

        let open = BTreeSet::from_iter(readers.iter().filter(|(_, it)| it.sent.is_some()).map(|(id, _)| *id));
        let lag_max = LAG_FACTOR_MAX * self.limit_bytes as u64;
        let is_close =
            |it: &Referrer| open.contains(&it.reader) && lag_of(it).is_some_and(|lag| lag <= lag_max);
        let own = readers.entry(self.reader).or_default();
        if originals.iter().map(|(at, _)| batch[*at].message.len()).sum::<usize>() < KEEP_BYTES_MIN {
            originals.clear();
        } else {
            own.copies
                .evict_while(|copy, bytes| bytes >= self.limit_bytes && !copy.referrers.iter().any(is_close));
        }
        if own.copies.bytes() >= self.limit_bytes {
            if originals.iter().flat_map(|(_, referrers)| referrers).any(is_close) {
                return false;
            }
            originals.clear();
        }

        own.sent = batch.last().map(|entry| entry.ordinal).or(own.sent);
        for (at, referrers) in originals {
            let entry = &mut batch[at];
            entry.references = referrers.len() as u32;
            own.copies.push(entry, SentCopy { ordinal: entry.ordinal, sent_at: Instant::now(), referrers });
        }
        for at in references {
            let entry = &mut batch[at];
            entry.message = Bytes::new();
            entry.is_reference = true;
            own.referred = entry.ordinal;
        }
        true
    }

    /// Records that the stream's entries up to `ordinal` are stored, and have left the reader's queue.
    pub(crate) fn acknowledge(&self, ordinal: u64) {
        self.all.peers.lock().entry(self.peer).or_default().entry(self.reader).or_default().acknowledged =
            ordinal;
        self.all.changed.notify_waiters();
    }
}

impl Drop for CopySender<'_> {
    fn drop(&mut self) {
        let mut peers = self.all.peers.lock();
        let readers = peers.entry(self.peer).or_default();
        let SentByReader { copies, sent, acknowledged, referred } = readers.entry(self.reader).or_default();
        *sent = None;
        copies
            .copies_mut()
            .filter(|copy| copy.ordinal > *acknowledged)
            .for_each(|copy| copy.referrers.clear());
        // The peer may have ended the stream because it has lost the copies.
        if std::mem::take(referred) > *acknowledged {
            for copy in readers.values_mut().flat_map(|holder| holder.copies.copies_mut()) {
                copy.referrers.retain(|it| it.reader != self.reader);
            }
        }
        self.all.changed.notify_waiters();
    }
}

impl SentByReader {
    /// Returns whether a copy has arrived, or `None` if this reader has sent none to which `referrer` may refer.
    fn has_arrived(&self, key: MessageKey, referrer: ReaderId) -> Option<bool> {
        let copy = self.copies.get(key).filter(|copy| !copy.is_expired())?;
        copy.referrers.iter().any(|it| it.reader == referrer).then_some(copy.ordinal <= self.acknowledged)
    }
}

impl SentCopy {
    fn is_expired(&self) -> bool {
        self.sent_at.elapsed() >= RETENTION / 2
    }
}

/// Returns whether an entry has a message of its sender, which its key therefore identifies.
const fn is_own_message(entry: &wire::DurableEntry) -> bool {
    !entry.message.is_empty() && entry.publisher.is_empty() && !entry.is_inherited
}
