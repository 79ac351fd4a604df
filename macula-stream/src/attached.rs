//! The entries that travel with their live messages instead of on a forwarder's stream.
//!
//! ```text
//!   record ─▶ reserved ─▶ attached to the PUBLISH ─▶ stored in the stream's order ─▶ receipt in the PUBLISHED
//!                └─────────────┴─ no frame or no receipt in time ─▶ sent on the stream
//! ```
//!
//! An attached entry belongs to an open stream, whose two ends have checked rights, room and clocks. The stream carries
//! backlogs and retransmissions, and its receiver discards duplicates as usual.
//!
//! On a site's *uplink*, every message is attached, and pub/sub sends a frame for it even without a live subscriber. An entry for
//! which nobody waits shares its receipt with those of the next seconds. It is not written at the site meanwhile, as long as
//! the transport reports that the frames arrive, because the receiver syncs them within a second.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use macula_proto::{NodeId, wire};
use macula_pubsub::{ReceiptSender, RetainedObserver};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::store::{Entry, Ledger, Offset, Reader, ReaderId};
use crate::timeline::Recipient;

/// Backlog up to which further entries are attached.
const BACKLOG_BYTES_MAX: u64 = 256 * 1024;

/// Size of a stream's unstored arrivals at which further ones are ignored, and left to a retransmission.
const ARRIVALS_BYTES_MAX: usize = 4 * BACKLOG_BYTES_MAX as usize;

/// Approximate memory of an arrival without its message.
const ARRIVAL_BYTES: usize = 256;

/// How long an entry waits for its live message, which may need a lookup or the sync of a retained value first.
const RESERVATION_TIMEOUT: Duration = Duration::from_millis(100);

/// The same on an uplink, where a second copy costs more than the delay. It suffices to notice that the uplink is cut.
const UPLINK_RESERVATION_TIMEOUT: Duration = Duration::from_secs(2);

/// Time without a receipt after which an entry is sent again.
const RETRANSMISSION_TIMEOUT: Duration = Duration::from_secs(2);

/// Rate at which a slow uplink is expected to carry the entries that precede a receipt.
const SLOW_BYTES_PER_SECOND: u64 = 8 * 1024;

/// Maximum time for which the receipt of an entry is postponed if nobody waits for it.
const RECEIPT_DELAY: Duration = Duration::from_secs(5);

/// Size of the stored entries at which their receipt is no longer postponed.
const UNRECEIPTED_BYTES_MAX: usize = BACKLOG_BYTES_MAX as usize / 4;

/// The open streams that take attached entries, by peer. Both maps are locked after the ledger.
#[derive(Default)]
pub(crate) struct AttachedStreams {
    pub(crate) outgoing: Mutex<HashMap<NodeId, Vec<OutgoingStream>>>,
    /// `None` unless pub/sub passes attachments on.
    pub(crate) incoming: Mutex<Option<HashMap<NodeId, Vec<Arc<IncomingStream>>>>>,
    /// The time of the first arrival, from which receipts are scheduled.
    pub(crate) epoch: OnceLock<Instant>,
    /// Tells pub/sub of the retained messages that arrive on a stream, and so do not pass through it.
    pub(crate) retained_observer: OnceLock<RetainedObserver>,
}

/// The publisher's end of a stream.
pub(crate) struct OutgoingStream {
    pub(crate) id: u32,
    pub(crate) reader: ReaderId,
    pub(crate) recipient: Recipient,
    pub(crate) opened_at: Instant,
    /// Whether the stream leaves this node's scope, and its receiver takes plain messages.
    pub(crate) is_uplink: bool,
    /// The entries that the forwarder leaves to their live messages, in order.
    pub(crate) reserved: VecDeque<Reservation>,
}

pub(crate) struct Reservation {
    pub(crate) offset: Offset,
    pub(crate) stored_at: u64,
    bytes: usize,
    pub(crate) sent_at: Option<Instant>,
    /// The time at which the forwarder takes over.
    pub(crate) due: Instant,
    pub(crate) urgency: Urgency,
}

/// The delays that a message allows on an uplink.
#[derive(Clone, Copy)]
pub(crate) struct Urgency {
    pub(crate) is_acknowledged: bool,
    /// Whether the publisher waits for the receipt.
    pub(crate) is_awaited: bool,
    /// Time for which pub/sub may collect the message.
    pub(crate) export_delay: Duration,
}

impl OutgoingStream {
    /// Records that the reserved entry `at` has been attached, while `queued_bytes` await a receipt.
    pub(crate) fn mark_sent(&mut self, at: usize, queued_bytes: u64) {
        let now = Instant::now();
        let reservation = &mut self.reserved[at];
        reservation.sent_at = Some(now + reservation.urgency.export_delay);
        reservation.due = now + RETRANSMISSION_TIMEOUT;
        if self.is_uplink {
            let transfer = Duration::from_secs(queued_bytes / SLOW_BYTES_PER_SECOND);
            let postponed = if reservation.urgency.is_awaited { Duration::ZERO } else { RECEIPT_DELAY };
            reservation.due += reservation.urgency.export_delay + transfer + postponed;
        }
    }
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
    /// Whether the receipt must not be postponed.
    pub(crate) is_awaited: bool,
}

/// The receipt for the arrivals that have been stored since the last one.
pub(crate) struct PendingReceipt {
    pub(crate) ordinal: u64,
    /// The last one sends the receipt. The others delay the acknowledgements of their messages until then.
    pub(crate) senders: Vec<ReceiptSender>,
    pub(crate) due: Instant,
    /// The time of the last arrival.
    pub(crate) arrived_at: Instant,
    pub(crate) is_postponed: bool,
    bytes: usize,
}

impl PendingReceipt {
    /// Extends the `previous` receipt, if there is one, by an arrival.
    ///
    /// A postponed receipt is due a whole number of seconds after `epoch`, so that those of all sites share their syncs.
    pub(crate) fn after(previous: Option<Self>, arrival: &Arrival, epoch: Instant) -> Self {
        let now = Instant::now();
        let latest = epoch + Duration::from_secs((now + RECEIPT_DELAY - epoch).as_secs());
        let (mut senders, due, bytes) =
            previous.map_or((Vec::new(), latest, 0), |it| (it.senders, it.due, it.bytes));
        if due > now {
            senders.clear();
        }
        senders.push(arrival.receipts.clone());
        let bytes = bytes + arrival.entry.message.len();
        let is_postponed = !arrival.is_awaited && bytes < UNRECEIPTED_BYTES_MAX;
        let due = if is_postponed { due } else { now };
        Self { ordinal: arrival.entry.ordinal, senders, due, arrived_at: now, is_postponed, bytes }
    }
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
    pub(crate) fn reserve(
        &self,
        owner: &NodeId,
        id: ReaderId,
        reader: &Reader,
        entry: &Entry,
        urgency: Urgency,
    ) -> bool {
        let mut outgoing = self.outgoing.lock();
        let (Some(stream), Some(offset)) = (stream_of(&mut outgoing, owner, id), entry.offset(id)) else {
            return false;
        };
        let has_room = reader.queued_bytes() <= BACKLOG_BYTES_MAX + entry.message.len() as u64;
        if !has_room || !(urgency.is_acknowledged || stream.is_uplink) {
            return false;
        }
        let (timeout, urgency) = match stream.is_uplink {
            true => (UPLINK_RESERVATION_TIMEOUT, urgency),
            false => {
                (RESERVATION_TIMEOUT, Urgency { is_awaited: true, export_delay: Duration::ZERO, ..urgency })
            }
        };
        let due = Instant::now() + timeout;
        stream.reserved.push_back(Reservation {
            offset,
            stored_at: entry.stored_at,
            bytes: entry.message.len(),
            sent_at: None,
            due,
            urgency,
        });
        true
    }

    /// Returns the readers with an uplink to a peer that `is_responsive`, unless their forwarders have entries to send.
    pub(crate) fn in_transit(
        &self,
        ledger: &Ledger,
        is_responsive: &dyn Fn(&NodeId) -> bool,
    ) -> BTreeSet<ReaderId> {
        let mut readers = BTreeSet::new();
        let now = Instant::now();
        for (peer, streams) in &*self.outgoing.lock() {
            for stream in streams.iter().filter(|stream| stream.is_uplink && is_responsive(peer)) {
                let Some(reader) = ledger.reader(stream.reader) else { continue };
                let cursor = reader.progress.cursor.ordinal;
                let pending = stream.reserved.iter().filter(|it| it.offset.ordinal > cursor && it.due > now);
                if pending.count() as u64 == reader.queued_messages() {
                    readers.insert(stream.reader);
                }
            }
        }
        readers
    }

    /// Extends the reservations on the uplinks to each peer that `is_late`. A second copy would only queue behind the first.
    pub(crate) fn extend_reservations(&self, by: Duration, is_late: &dyn Fn(&NodeId) -> bool) {
        for (peer, streams) in &mut *self.outgoing.lock() {
            for stream in streams.iter_mut().filter(|stream| stream.is_uplink && is_late(peer)) {
                stream.reserved.iter_mut().for_each(|reservation| reservation.due += by);
            }
        }
    }

    /// Cancels the reservations whose receipts may be postponed, and returns the readers that must then be forwarded.
    pub(crate) fn expedite(&self) -> Vec<ReaderId> {
        let mut readers = Vec::new();
        for stream in self.outgoing.lock().values_mut().flatten() {
            if stream.reserved.iter().any(|it| !it.urgency.is_awaited) {
                stream.reserved.clear();
                readers.push(stream.reader);
            }
        }
        readers
    }

    /// Returns the time until which a forwarder has nothing to send, if all entries after the ordinal `sent` are reserved.
    ///
    /// On an uplink, it also waits for reserved entries that precede the others, if they are too large to be sent again. Their
    /// receipt is not postponed.
    pub(crate) fn reserved_until(
        &self,
        owner: &NodeId,
        id: ReaderId,
        reader: &Reader,
        sent: u64,
    ) -> Option<Instant> {
        let mut outgoing = self.outgoing.lock();
        let OutgoingStream { reserved, is_uplink, .. } = stream_of(&mut outgoing, owner, id)?;
        let sent = sent.max(reader.progress.cursor.ordinal);
        while reserved.front().is_some_and(|first| first.offset.ordinal <= sent) {
            reserved.pop_front();
        }
        let due = reserved.iter().map(|it| it.due).min()?;
        let leading = reserved.iter().zip(sent + 1..).take_while(|(it, next)| it.offset.ordinal == *next);
        let must_wait = sent + reserved.len() as u64 == reader.tail.ordinal
            || *is_uplink && leading.map(|(it, _)| it.bytes).sum::<usize>() >= UNRECEIPTED_BYTES_MAX;
        (must_wait && due > Instant::now()).then_some(due)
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
