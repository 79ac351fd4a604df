//! Keeps the order of a client's messages when it moves from one publishing node to another.
//!
//! The old node describes the end of each backlog with a *mark*. The new node turns each mark into a *barrier* at the
//! end of its own queue for that subscription. Its forwarder ends the stream there and opens another one with the
//! marks, and the subscriber accepts that stream once it has received the marked entries.
//!
//! A barrier only refers to entries that are older than those behind it, so barriers cannot form a cycle. It is logged
//! before the entries behind it, so it survives every restart that they survive.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};
use macula_proto::NodeId;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::DurableError;
use crate::context::DeliveryContext;
use crate::store::{Barrier, Ledger, Origin, Position, Reader, ReaderId};

/// Size of an encoded [`Mark`].
pub(super) const MARK_BYTES: usize = 48;
/// Maximum number of marks with which a stream is opened.
const MARKS_MAX: usize = 16;
/// How long the old node waits for entries in flight, which then need no barrier.
const IN_FLIGHT_TIMEOUT: Duration = Duration::from_millis(100);
/// How long the old node waits for its backlog for the new node, whose own messages pass no barrier.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a subscriber waits for the next entry of a marked publisher that is absent.
const ABSENT_TIMEOUT: Duration = Duration::from_secs(15);
/// How long it waits if that publisher is present. The publisher may have lost the marked entry.
const PRESENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Limit on the whole wait for one mark, so that a false mark cannot stop a stream for good.
const MARK_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// Maximum number of awaited publishers that a subscriber remembers. Exceeding it restarts their timeouts.
const AWAITED_MAX: usize = 4_096;

/// The last entry of a publisher's backlog for one subscription.
#[derive(Clone, Copy)]
struct Mark {
    publisher: NodeId,
    /// The publisher's run if its outbox is in memory, where ordinals restart with each run. Otherwise zero.
    volatile_run: u64,
    ordinal: u64,
}

/// A subscriber's record of the marks that it did not reach.
#[derive(Default)]
struct MarkTimeouts {
    /// Recent timeouts, by local reader, waiting publisher and marked publisher. They keep a series of barriers for
    /// one dead node from timing out one by one.
    timed_out: Mutex<BTreeMap<(ReaderId, NodeId, NodeId), Instant>>,
    /// The wait for each marked publisher. Clients carry the marks of a backlog that is gone for good to other nodes, which
    /// must not all wait again.
    awaited: Mutex<BTreeMap<(ReaderId, NodeId), Wait>>,
}

/// The wait of all streams for the next entry of a marked publisher.
#[derive(Clone, Copy)]
struct Wait {
    /// The ordinal of the last entry that has arrived.
    received: u64,
    since: Instant,
    /// The highest mark that has timed out although its publisher was present.
    abandoned: u64,
}

/// The barriers at the front of a reader's queue.
#[derive(Default)]
pub(super) struct DueBarriers {
    /// Number of messages up to and including the first entry.
    pub(super) messages: u64,
    /// The payload of DURABLE_OPEN.
    pub(super) marks: Bytes,
}

impl MarkTimeouts {
    /// Records that a present publisher has sent nothing `since` its entry `received`, so that no stream waits for `mark`.
    fn abandon(&self, id: ReaderId, mark: Mark, received: u64, since: Instant) {
        if let Some(wait) = self.awaited.lock().get_mut(&(id, mark.publisher)) {
            *wait = Wait { received, since, abandoned: wait.abandoned.max(mark.ordinal) };
        }
    }

    fn is_abandoned(&self, id: ReaderId, mark: Mark, received: u64) -> bool {
        let awaited = self.awaited.lock();
        awaited
            .get(&(id, mark.publisher))
            .is_some_and(|wait| wait.received == received && mark.ordinal <= wait.abandoned)
    }
}

impl Mark {
    fn encode(&self, encoded: &mut Vec<u8>) {
        encoded.put_slice(self.publisher.as_bytes());
        encoded.put_u64(self.volatile_run);
        encoded.put_u64(self.ordinal);
    }

    fn decode(encoded: &[u8]) -> Option<Self> {
        let (publisher, mut rest) = encoded.split_at_checked(32)?;
        let publisher = NodeId::try_from(publisher).ok()?;
        let volatile_run = rest.try_get_u64().ok()?;
        let ordinal = rest.try_get_u64().ok()?;
        Some(Self { publisher, volatile_run, ordinal })
    }

    /// Returns the ordinal of the last entry that a local reader has received from the marked publisher.
    fn received_by(&self, reader: &Reader) -> u64 {
        reader.ordinal_before(&Origin {
            node: Bytes::copy_from_slice(self.publisher.as_bytes()),
            run: self.volatile_run,
            is_volatile: self.volatile_run != 0,
            ..Origin::default()
        })
    }

    /// Returns whether `reader` is local and has received the marked entry.
    fn is_reached_by(&self, reader: &Reader) -> bool {
        reader.destination.is_local() && self.received_by(reader) >= self.ordinal
    }
}

/// Returns each publisher's latest mark among the barriers that precede the reader's message number `messages`.
fn marks_before(reader: &Reader, messages: u64) -> Vec<Mark> {
    let mut latest = BTreeMap::new();
    for barrier in reader.barriers.iter().filter(|barrier| barrier.messages < messages) {
        let Ok(publisher) = NodeId::try_from(&barrier.publisher[..]) else { continue };
        latest.insert(
            publisher,
            Mark { publisher, volatile_run: barrier.volatile_run, ordinal: barrier.ordinal },
        );
    }
    latest.into_values().collect()
}

/// Creates marks and barriers as a publisher, and waits for marks as a subscriber.
pub(crate) struct Barriers {
    context: Arc<DeliveryContext>,
    mark_timeouts: MarkTimeouts,
}

impl Barriers {
    pub(super) fn new(context: Arc<DeliveryContext>) -> Self {
        Self { context, mark_timeouts: MarkTimeouts::default() }
    }

    /// Returns the marks that `successor` must follow, each preceded by the id of its subscription.
    pub(crate) async fn outbox_marks(&self, successor: NodeId) -> Vec<u8> {
        let mut ends = Vec::new();
        for (id, reader) in self.context.store.ledger().readers().filter(|(_, reader)| !reader.is_drained()) {
            if let Some(owner) =
                reader.destination.remote_owner().filter(|_| !reader.destination.is_inherited())
            {
                ends.push((id, owner, reader.tail));
            }
        }
        let is_forwarded = |ledger: &Ledger, id: ReaderId, index: u64| {
            ledger.reader(id).is_none_or(|reader| reader.progress.cursor.index >= index)
        };
        let begun = Instant::now();
        for (id, owner, end) in &ends {
            if *owner == successor || self.context.liveness.is_present(owner) {
                let limit = if *owner == successor { SUCCESSOR_TIMEOUT } else { IN_FLIGHT_TIMEOUT };
                let forwarded =
                    self.context.store.wait_for(|ledger| is_forwarded(ledger, *id, end.index).then_some(()));
                let _ = timeout(limit.saturating_sub(begun.elapsed()), forwarded).await;
            }
        }

        let ledger = self.context.store.ledger();
        let volatile_run = if self.context.is_volatile { ledger.run } else { 0 };
        let mut encoded = Vec::new();
        for (id, reader) in ledger.readers() {
            let own = ends
                .iter()
                .find(|(of, _, end)| *of == id && !is_forwarded(&ledger, id, end.index))
                .map(|(_, _, end)| Mark { publisher: self.context.me, volatile_run, ordinal: end.ordinal });
            // Pass on this node's barriers too, since the client may have published nothing behind them.
            let marks = marks_before(reader, u64::MAX).into_iter().filter(|mark| !mark.is_reached_by(reader));
            for mark in marks.chain(own) {
                encoded.put_u64(reader.destination.subscription);
                mark.encode(&mut encoded);
            }
        }
        encoded
    }

    /// Sets a barrier for each of another node's [marks](Self::outbox_marks).
    pub(crate) fn follow_marks(&self, encoded: &[u8]) {
        let mut ledger = self.context.store.ledger();
        for item in encoded.as_chunks::<{ 8 + MARK_BYTES }>().0 {
            let mut item = item.as_slice();
            let subscription = item.get_u64();
            let Some(mark) = Mark::decode(item).filter(|mark| mark.publisher != self.context.me) else {
                continue;
            };
            let is_marked = |reader: &Reader| {
                reader.destination.subscription == subscription
                    && !reader.destination.is_inherited()
                    && !mark.is_reached_by(reader)
            };
            // A local subscription's barrier delays nothing here. It is passed on if the client moves again.
            let end = |reader: &Reader| if reader.destination.is_local() { 0 } else { reader.tail.messages };
            let marked = ledger.readers().filter(|(_, reader)| is_marked(reader));
            let ends: Vec<(ReaderId, u64)> = marked.map(|(id, reader)| (id, end(reader))).collect();
            for (id, messages) in ends {
                let publisher = Bytes::copy_from_slice(mark.publisher.as_bytes());
                let barrier =
                    Barrier { messages, publisher, volatile_run: mark.volatile_run, ordinal: mark.ordinal };
                ledger.add_barrier(id, barrier);
            }
        }
        drop(ledger);
        self.context.store.wake_writer();
    }

    /// Returns the number of the reader's messages that precede its first barrier.
    pub(super) fn messages_before_barrier(&self, reader: ReaderId) -> u64 {
        let ledger = self.context.store.ledger();
        ledger
            .reader(reader)
            .and_then(|reader| reader.barriers.first())
            .map_or(u64::MAX, |first| first.messages)
    }

    /// Returns the barriers that precede the first entry in a reader's queue.
    pub(super) async fn due_barriers(&self, reader: ReaderId) -> Result<DueBarriers, DurableError> {
        if self.messages_before_barrier(reader) == u64::MAX {
            return Ok(DueBarriers::default());
        }
        let entries = self.context.store.read(&mut Position::front(reader), 1).await?;
        let messages = entries.first().and_then(|first| first.offset(reader)).unwrap_or_default().messages;
        let due = self.context.store.ledger().reader(reader).map(|reader| marks_before(reader, messages));
        let mut marks = Vec::new();
        for mark in due.iter().flatten().take(MARKS_MAX) {
            mark.encode(&mut marks);
        }
        Ok(DueBarriers { messages, marks: marks.into() })
    }

    /// Waits until a local reader has reached the marks with which `from` opened a stream, or until they time out.
    pub(super) async fn reach_marks(&self, reader: ReaderId, from: NodeId, encoded: &[u8]) {
        let marks =
            encoded.as_chunks::<MARK_BYTES>().0.iter().take(MARKS_MAX).filter_map(|it| Mark::decode(it));
        // Start all timeouts now, so that they do not add up.
        marks.clone().for_each(|mark| _ = self.awaited_for(reader, mark));
        for mark in marks {
            if self.awaited_for(reader, mark) >= ABSENT_TIMEOUT
                && !self.context.liveness.is_present(&mark.publisher)
            {
                continue;
            }
            let key = (reader, from, mark.publisher);
            let is_recent = |at: &Instant| at.elapsed() < PRESENT_TIMEOUT;
            if self.mark_timeouts.timed_out.lock().get(&key).is_some_and(is_recent) {
                continue;
            }
            if !timeout(MARK_TIMEOUT, self.reach_mark(reader, mark)).await.unwrap_or(false) {
                tracing::debug!(peer = %mark.publisher.short(), "stopped waiting for a publisher's backlog");
                let mut timed_out = self.mark_timeouts.timed_out.lock();
                timed_out.retain(|_, at| is_recent(at));
                timed_out.insert(key, Instant::now());
            }
        }
    }

    /// Returns how long streams have waited for the next entry of a mark's publisher, or zero if the mark is reached.
    fn awaited_for(&self, id: ReaderId, mark: Mark) -> Duration {
        let received = self.context.store.ledger().reader(id).map(|reader| mark.received_by(reader));
        let Some(received) = received.filter(|received| *received < mark.ordinal) else {
            return Duration::ZERO;
        };
        let mut awaited = self.mark_timeouts.awaited.lock();
        if awaited.len() >= AWAITED_MAX {
            awaited.clear();
        }
        let fresh = Wait { received, since: Instant::now(), abandoned: 0 };
        let wait = awaited.entry((id, mark.publisher)).or_insert(fresh);
        if wait.received != received {
            *wait = fresh;
        }
        wait.since.elapsed()
    }

    /// Returns `true` once the reader has the marked entry, or `false` if its publisher makes no progress.
    async fn reach_mark(&self, id: ReaderId, mark: Mark) -> bool {
        let received = |ledger: &Ledger| ledger.reader(id).map_or(0, |reader| mark.received_by(reader));
        let is_full =
            |ledger: &Ledger| ledger.reader(id).is_some_and(|reader| ledger.refusal(reader).is_some());
        let mut ordinal = received(&self.context.store.ledger());
        let mut progressed_at = Instant::now();
        while ordinal < mark.ordinal {
            if self.mark_timeouts.is_abandoned(id, mark, ordinal) {
                return false;
            }
            let next =
                self.context.store.wait_for(|ledger| Some(received(ledger)).filter(|next| *next > ordinal));
            let outcome = timeout(ABSENT_TIMEOUT, next).await;
            let is_present = self.context.liveness.is_present(&mark.publisher);
            match outcome {
                Ok(Ok(next)) => ordinal = next,
                // The publisher cannot make progress while the queue is full.
                Err(_) if is_full(&self.context.store.ledger()) => {}
                Err(_) if is_present && progressed_at.elapsed() < PRESENT_TIMEOUT => continue,
                Err(_) if is_present => {
                    self.mark_timeouts.abandon(id, mark, ordinal, progressed_at);
                    return false;
                }
                _ => return false,
            }
            progressed_at = Instant::now();
        }
        true
    }
}
