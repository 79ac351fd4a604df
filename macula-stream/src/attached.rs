//! The entries that travel with their live messages instead of on a forwarder's stream.
//!
//! ```text
//!   record ─▶ reserved ─▶ attached to the PUBLISH ─▶ stored in the stream's order ─▶ receipt in the PUBLISHED
//!                └─────────────┴─ no frame or no receipt in time ─▶ sent on the stream
//! ```
//!
//! An attached entry belongs to an open stream, whose two ends have checked rights, room and clocks. The stream carries
//! backlogs and retransmissions, and its receiver discards duplicates as usual.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{NodeId, wire};
use macula_pubsub::ReceiptSender;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::store::{Entry, Offset, Reader, ReaderId};
use crate::timeline::Recipient;

/// Backlog up to which further entries are attached.
const BACKLOG_BYTES_MAX: u64 = 256 * 1024;

/// Size of a stream's unstored arrivals at which further ones are ignored, and left to a retransmission.
const ARRIVALS_BYTES_MAX: usize = 4 * BACKLOG_BYTES_MAX as usize;

/// Approximate memory of an arrival without its message.
const ARRIVAL_BYTES: usize = 256;

/// How long an entry waits for its live message, which may need a lookup or the sync of a retained value first.
const RESERVATION_TIMEOUT: Duration = Duration::from_millis(100);

/// Time without a receipt after which an entry is sent again.
pub(crate) const RETRANSMISSION_TIMEOUT: Duration = Duration::from_secs(2);

/// The open streams that take attached entries, by peer. Both maps are locked after the ledger.
#[derive(Default)]
pub(crate) struct AttachedStreams {
    pub(crate) outgoing: Mutex<HashMap<NodeId, Vec<OutgoingStream>>>,
    /// `None` unless pub/sub passes attachments on.
    pub(crate) incoming: Mutex<Option<HashMap<NodeId, Vec<Arc<IncomingStream>>>>>,
}

/// The publisher's end of a stream.
pub(crate) struct OutgoingStream {
    pub(crate) id: u32,
    pub(crate) reader: ReaderId,
    pub(crate) recipient: Recipient,
    pub(crate) opened_at: Instant,
    /// The entries that the forwarder leaves to their live messages, in order.
    pub(crate) reserved: VecDeque<Reservation>,
}

pub(crate) struct Reservation {
    pub(crate) offset: Offset,
    pub(crate) stored_at: u64,
    pub(crate) sent_at: Option<Instant>,
    /// The time at which the forwarder takes over.
    pub(crate) due: Instant,
}

/// The subscriber's end of a stream.
#[derive(Default)]
pub(crate) struct IncomingStream {
    pub(crate) id: u32,
    arrivals: Mutex<Arrivals>,
    changed: Notify,
}

#[derive(Default)]
struct Arrivals {
    /// Sorted by ordinal. Live messages on different topics may overtake each other, and the stream.
    waiting: VecDeque<Arrival>,
    bytes: usize,
    /// The highest ordinal that has reached the stream's receiver.
    last: Option<u64>,
}

pub(crate) struct Arrival {
    pub(crate) entry: wire::DurableEntry,
    pub(crate) sent_ms: u64,
    pub(crate) receipts: ReceiptSender,
}

/// A guard that removes a stream from [`AttachedStreams`].
pub(crate) struct Registration<'a> {
    streams: &'a AttachedStreams,
    peer: NodeId,
    id: u32,
}

impl AttachedStreams {
    pub(crate) fn open_outgoing(&self, peer: NodeId, stream: OutgoingStream) -> Registration<'_> {
        let id = stream.id;
        self.outgoing.lock().entry(peer).or_default().push(stream);
        Registration { streams: self, peer, id }
    }

    pub(crate) fn open_incoming(&self, peer: NodeId) -> Option<(Arc<IncomingStream>, Registration<'_>)> {
        let id = rand::random::<u32>().max(1);
        let stream = Arc::new(IncomingStream { id, ..IncomingStream::default() });
        self.incoming.lock().as_mut()?.entry(peer).or_default().push(stream.clone());
        Some((stream, Registration { streams: self, peer, id }))
    }

    /// Leaves a reader's newest entry to its live message, and returns whether that is possible.
    pub(crate) fn reserve(&self, owner: &NodeId, id: ReaderId, reader: &Reader, entry: &Entry) -> bool {
        let mut outgoing = self.outgoing.lock();
        let (Some(stream), Some(offset)) = (stream_of(&mut outgoing, owner, id), entry.offset(id)) else {
            return false;
        };
        let has_room = reader.queued_bytes() <= BACKLOG_BYTES_MAX + entry.message.len() as u64;
        if has_room {
            let due = Instant::now() + RESERVATION_TIMEOUT;
            stream.reserved.push_back(Reservation { offset, stored_at: entry.stored_at, sent_at: None, due });
        }
        has_room
    }

    /// Returns the time until which a forwarder has nothing to send, if all entries after the ordinal `sent` are reserved.
    pub(crate) fn reserved_until(
        &self,
        owner: &NodeId,
        id: ReaderId,
        reader: &Reader,
        sent: u64,
    ) -> Option<Instant> {
        let mut outgoing = self.outgoing.lock();
        let reserved = &mut stream_of(&mut outgoing, owner, id)?.reserved;
        let sent = sent.max(reader.progress.cursor.ordinal);
        while reserved.front().is_some_and(|first| first.offset.ordinal <= sent) {
            reserved.pop_front();
        }
        let due = reserved.iter().map(|it| it.due).min()?;
        (sent + reserved.len() as u64 == reader.tail.ordinal && due > Instant::now()).then_some(due)
    }
}

pub(crate) fn stream_of<'a>(
    outgoing: &'a mut HashMap<NodeId, Vec<OutgoingStream>>,
    owner: &NodeId,
    reader: ReaderId,
) -> Option<&'a mut OutgoingStream> {
    outgoing.get_mut(owner)?.iter_mut().find(|stream| stream.reader == reader)
}

impl IncomingStream {
    pub(crate) fn push(&self, arrival: Arrival) {
        let mut arrivals = self.arrivals.lock();
        if arrivals.bytes < ARRIVALS_BYTES_MAX {
            arrivals.bytes += ARRIVAL_BYTES + arrival.entry.message.len();
            let at = arrivals.waiting.partition_point(|it| it.entry.ordinal <= arrival.entry.ordinal);
            arrivals.waiting.insert(at, arrival);
            self.changed.notify_one();
        }
    }

    /// Records that the stream itself has brought all entries up to `ordinal`.
    pub(crate) fn advance(&self, ordinal: u64) {
        let mut arrivals = self.arrivals.lock();
        arrivals.last = arrivals.last.max(Some(ordinal));
        self.changed.notify_one();
    }

    /// Waits until [`take_next`](Self::take_next) may have a result.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Takes the arrival that directly follows the last entry, and discards duplicates.
    pub(crate) fn take_next(&self) -> Option<Arrival> {
        let mut arrivals = self.arrivals.lock();
        let next = arrivals.last?.checked_add(1)?;
        while arrivals.waiting.front()?.entry.ordinal <= next {
            let arrival = arrivals.waiting.pop_front()?;
            arrivals.bytes -= ARRIVAL_BYTES + arrival.entry.message.len();
            if arrival.entry.ordinal == next {
                arrivals.last = Some(next);
                return Some(arrival);
            }
        }
        None
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        remove(&mut self.streams.outgoing.lock(), &self.peer, |stream| stream.id == self.id);
        if let Some(incoming) = &mut *self.streams.incoming.lock() {
            remove(incoming, &self.peer, |stream| stream.id == self.id);
        }
    }
}

fn remove<S>(streams: &mut HashMap<NodeId, Vec<S>>, peer: &NodeId, is_closed: impl Fn(&S) -> bool) {
    let Some(open) = streams.get_mut(peer) else { return };
    if let Some(at) = open.iter().position(is_closed) {
        open.swap_remove(at);
    }
    if open.is_empty() {
        streams.remove(peer);
    }
}
