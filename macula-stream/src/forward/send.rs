//! The publisher's side: one forwarder for each remote subscription that has a backlog.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::erase::boxed;
use macula_proto::{Frame, FrameKind, wire};
use macula_transport::{ResetCode, StreamError, StreamRx, StreamTx, Transport};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::batch::{BATCH_BYTES, Batch};
use super::copies::{CopySender, Referrer};
use super::merge::Merge;
use super::receive::Receiver;
use super::route::{Ends, Route, has_work};
use super::{Forwarding, SessionError};
use crate::attached::OutgoingStream;
use crate::boundary::Side;
use crate::context::DeliveryContext;
use crate::message::may_expire;
use crate::read_rights::ReadRights;
use crate::store::{Entry, RUNS_MAX, ReaderId, Tally};
use crate::timeline::{CONFIRMATION_DELAY_MAX, Recipient};

/// Maximum number of unacknowledged bytes per subscription.
const WINDOW_BYTES: usize = 4 * 1024 * 1024;
/// The window of a new stream, which grows as batches are acknowledged. The first connection after an outage is often
/// a slow tunnel or relay, and data that was sent on it cannot move to the direct path that follows.
const INITIAL_WINDOW_BYTES: usize = 2 * BATCH_BYTES;
/// Number of acknowledged bytes that widen the window by one. Data in flight during that move is sent twice.
const WINDOW_GROWTH_DIVISOR: usize = 8;
/// Maximum number of unacknowledged batches per subscription. At this limit, new entries are coalesced into
/// larger batches.
const WINDOW_BATCHES: usize = 64;
/// Maximum number of publisher runs (periods between restarts of this node) that one stream may span. If
/// acknowledgements are lost, the peer must still remember every one of them to detect duplicates.
const STREAM_RUNS_MAX: usize = RUNS_MAX / 2;
/// Interval between attempts to reach a node.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Retry delay after a node refuses a stream or fails to store its entries. Avoids resending them in a tight loop.
const REFUSED_DELAY: Duration = Duration::from_secs(5);
/// Delay of an invitation beyond which a stream is opened once more. The receiver measures times in transit from the first
/// frame, and would underestimate them if that was held up.
const OPENING_DELAY_MAX: Duration = Duration::from_secs(2);
/// Time after which a stream is opened again if its invitation was too slow to compare the clocks.
const STALE_CLOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// Time after which an unused stream is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The same on a site's uplink, where the first message of a stream may cross twice.
const UPLINK_IDLE_TIMEOUT: Duration = Duration::from_secs(6 * 3_600);
/// Minimum age, in milliseconds, at which a batch is compressed. Newer batches are latency-sensitive live traffic.
const BACKLOG_MILLIS: u64 = 1_000;

struct Forwarder<T> {
    transport: T,
    context: Arc<DeliveryContext>,
    forwarding: Arc<Forwarding>,
    reader: ReaderId,
    /// Notified when there are new entries or the window has room again.
    signal: Arc<Notify>,
}

/// The state that the sending and the acknowledging half of a stream share.
struct StreamProgress<'a> {
    window: Mutex<Window>,
    copies: Option<CopySender<'a>>,
}

/// The unacknowledged batches of one stream.
#[derive(Default)]
struct Window {
    batches: VecDeque<InFlight>,
    bytes: usize,
    acknowledged: u64,
    acknowledged_bytes: usize,
}

struct InFlight {
    ends: Ends,
    bytes: usize,
    sent_at: Instant,
    first_stored_at: u64,
    last_stored_at: u64,
}

/// Spawns forwarders on demand. Never returns.
pub(crate) async fn run<T: Transport>(transport: &T, forwarding: &Arc<Forwarding>) {
    let context = &forwarding.context;
    let mut forwarders = JoinSet::new();
    let mut running = BTreeMap::new();
    loop {
        for (id, reader) in context.store.ledger().readers() {
            if has_work(reader) {
                running.entry(id).or_insert_with(|| {
                    let forwarder = Forwarder::new(
                        transport.clone(),
                        forwarding.clone(),
                        id,
                        reader.destination.is_local(),
                    );
                    forwarders.spawn(boxed(forwarder.run()))
                });
            }
        }
        tokio::select! {
            () = context.needs_forwarder.notified() => {}
            Some(finished) = forwarders.join_next() => match finished {
                Ok(id) => _ = running.remove(&id),
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                Err(_) => {}
            },
        }
    }
}

impl<T: Transport> Forwarder<T> {
    fn new(transport: T, forwarding: Arc<Forwarding>, reader: ReaderId, is_local: bool) -> Self {
        let context = forwarding.context.clone();
        let signal = Arc::default();
        // A local reader signals its consumer.
        if !is_local {
            context.store.attach(reader, &signal);
        }
        Self { transport, context, forwarding, reader, signal }
    }

    /// Forwards entries until the backlog is empty and the idle timeout expires.
    async fn run(self) -> ReaderId {
        let mut rights = ReadRights::default();
        let mut is_reopened = false;
        while let Some((mut route, must_wait)) = self.route() {
            let owner = route.node;
            let peer_connected = self.forwarding.peer_connected.notified();
            let is_local = owner == self.context.me;
            let is_reachable =
                is_local || self.context.liveness.is_present(&owner) || self.transport.is_connected(&owner);
            if must_wait || !is_reachable || rights.refresh(&self.context, self.reader).is_err() {
                let _ = timeout(RETRY_DELAY, peer_connected).await;
                continue;
            }
            if self.forwarding.replacement.holds_back(self.reader, RETRY_DELAY) {
                sleep(RETRY_DELAY).await;
                continue;
            }
            let ended = match is_local {
                true => self.pass_to_local(&route, &rights).await,
                false => self.session(&mut route, &mut rights, &mut is_reopened).await,
            };
            // Persist the cursor before sending further runs. The store reports its own failures.
            let _ = self.context.store.sync().await;
            let Err(error) = ended else { continue };
            tracing::debug!(peer = %owner.short(), %error, "could not forward durable messages; retrying");
            let is_refused = match error {
                SessionError::Stream(StreamError::Reset(code) | StreamError::Stopped(code)) => {
                    code != ResetCode::CANCELLED
                }
                SessionError::Protocol | SessionError::Store(_) => true,
                _ => false,
            };
            sleep(if is_refused { REFUSED_DELAY } else { RETRY_DELAY }).await;
        }
        self.reader
    }

    /// Returns the plan for the next stream and whether it has to wait, or `None` if there is nothing to send.
    fn route(&self) -> Option<(Route, bool)> {
        let mut ledger = self.context.store.ledger();
        ledger.prune_inherited(self.reader);
        ledger.reader(self.reader).filter(|reader| has_work(reader))?;
        let route = Route::of(&self.context, &ledger, self.reader)?;
        let must_wait = route.must_wait(&self.context, &ledger);
        Some((route, must_wait))
    }

    /// Moves one batch to a successor on this node, or to this node's proxy.
    async fn pass_to_local(&self, route: &Route, rights: &ReadRights) -> Result<(), SessionError> {
        let store = &self.context.store;
        let receiver =
            Receiver::open(&self.forwarding, self.context.me, route.open).ok_or(SessionError::Refused)?;
        receiver.wait_for_room().await?;
        let entries = Merge::front(route.readers()).read(store, INITIAL_WINDOW_BYTES).await?;
        let last = entries.last().ok_or(SessionError::Refused)?;
        if receiver.store_entries(route.prepare(&self.context, rights, &entries))? {
            store.sync().await?;
            route.release(store, &route.ends(&entries), last.stored_at);
        }
        Ok(())
    }

    /// Forwards entries over a single stream until either side closes it.
    async fn session(
        &self,
        route: &mut Route,
        rights: &mut ReadRights,
        is_reopened: &mut bool,
    ) -> Result<(), SessionError> {
        let due = self.forwarding.barriers.due_barriers(self.reader).await?;
        let tally = self.context.store.ledger().reader(self.reader).and_then(|reader| reader.progress.tally);
        // Marks are positions in the streams to the predecessor, which a successor would wait for in vain.
        let payload = match route.open.predecessor {
            0 => [due.marks.clone(), tally.map(Tally::to_bytes).unwrap_or_default()].concat().into(),
            _ => Bytes::new(),
        };
        let open = Frame::new(FrameKind::DURABLE_OPEN, &route.open, payload)?;
        let (mut tx, mut rx) = self.transport.stream(route.node, open).await?;
        route.opened_at = Instant::now();
        let invitation = rx.recv().await?.ok_or(StreamError::Reset(ResetCode::CANCELLED))?;
        let wire::DurableStored { unix_ms, stream: id, takes_plain, copy_limit_kib, .. } =
            invitation.header()?;
        let clock = &self.context.message_clock;
        let theirs = clock.read_reply(unix_ms, route.opened_at.elapsed());
        route.recipient = Recipient::Peer(theirs);
        route.has_stale_clock = route.opened_at.elapsed() > CONFIRMATION_DELAY_MAX;
        let boundary = &self.context.matcher.boundary;
        if boundary.side_of(&route.node) == Side::Scope {
            // Another board of the site must not replace the server's clock.
            clock.observe(route.node, theirs);
        } else {
            if boundary.0.is_some() {
                clock.defer_to(route.node);
            }
            clock.compare(route.node, theirs);
        }
        self.read_stored(route, &invitation).await?;
        self.context.store.ledger().confirm_barriers(self.reader, due.messages);
        *is_reopened = !*is_reopened && route.opened_at.elapsed() > OPENING_DELAY_MAX;
        if *is_reopened {
            return Ok(tx.finish()?);
        }

        let Route { node, recipient, opened_at, .. } = *route;
        let is_uplink = takes_plain && self.leaves_scope(route);
        let reserved = VecDeque::new();
        let stream = OutgoingStream { id, reader: self.reader, recipient, opened_at, is_uplink, reserved };
        let attaches = id != 0 && self.context.attached.incoming.lock().is_some();
        let registration = attaches.then(|| self.context.attached.open_outgoing(node, stream));
        let shares_copies = copy_limit_kib > 0 && self.leaves_scope(route);
        let copies = shares_copies.then(|| {
            self.forwarding.sent_copies.open(
                node,
                self.reader,
                (copy_limit_kib as usize).saturating_mul(1 << 10),
            )
        });
        let progress = StreamProgress { window: Mutex::default(), copies };
        let acknowledging = self.receive_acknowledgements(route, &mut rx, &progress);
        tokio::pin!(acknowledging);
        tokio::select! {
            ended = &mut acknowledging => ended,
            sent = self.send_batches(route, rights, &mut tx, &progress) => match sent {
                // Even if the peer has stopped reading, process its remaining acknowledgements.
                Ok(()) | Err(SessionError::Stream(_)) => {
                    drop(registration);
                    acknowledging.await
                }
                Err(error) => Err(error),
            },
        }
    }

    fn leaves_scope(&self, route: &Route) -> bool {
        let boundary = &self.context.matcher.boundary;
        boundary.0.is_some() && boundary.side_of(&route.node) == Side::Mesh
    }

    async fn send_batches(
        &self,
        route: &Route,
        rights: &mut ReadRights,
        tx: &mut T::Tx,
        progress: &StreamProgress<'_>,
    ) -> Result<(), SessionError> {
        let draining = tx.draining();
        let mut queues = Merge::front(route.readers());
        let mut runs = 0;
        let mut last_run = None;
        let clock_lead = self.context.message_clock.lead_of(&route.node);
        let idle_timeout = if self.leaves_scope(route) { UPLINK_IDLE_TIMEOUT } else { IDLE_TIMEOUT };
        while !draining.is_cancelled() {
            let has_room = progress.window.lock().has_room();
            let reserved_until = route.reserved_until(&self.context);
            let entries = match has_room && reserved_until.is_none() {
                true => queues.read(&self.context.store, BATCH_BYTES).await?,
                false => Vec::new(),
            };
            // Entries are dated by the clock that the peer had when the stream began.
            let is_same_clock = self.context.message_clock.lead_of(&route.node) == clock_lead
                && !(route.has_stale_clock && route.opened_at.elapsed() > STALE_CLOCK_TIMEOUT);
            let is_current = is_same_clock && route.is_current(&self.context.store.ledger());
            if rights.refresh(&self.context, self.reader).is_err() || !is_current {
                break;
            }
            if !entries.is_empty() {
                let messages_max = self.forwarding.barriers.messages_before_barrier(self.reader);
                let within_limit = entries.iter().take_while(|entry| {
                    runs += usize::from(last_run.replace(entry.run) != Some(entry.run));
                    runs <= STREAM_RUNS_MAX
                        && entry.offset(self.reader).unwrap_or_default().messages <= messages_max
                });
                let count = within_limit.count();
                self.send_batch(route, rights, &entries[..count], tx, progress).await?;
                if count < entries.len() {
                    break;
                }
                continue;
            }
            let deadline = reserved_until.unwrap_or_else(|| Instant::now() + idle_timeout);
            let woken = draining.run_until_cancelled(timeout_at(deadline, self.signal.notified())).await;
            if has_room && reserved_until.is_none() && matches!(woken, Some(Err(_))) {
                break;
            }
        }
        Ok(tx.finish()?)
    }

    async fn send_batch(
        &self,
        route: &Route,
        rights: &ReadRights,
        entries: &[Arc<Entry>],
        tx: &mut T::Tx,
        progress: &StreamProgress<'_>,
    ) -> Result<(), SessionError> {
        let Some((first, last)) = entries.first().zip(entries.last()) else { return Ok(()) };
        let mut prepared = route.prepare(&self.context, rights, entries);
        let ends = route.ends(entries);
        if prepared.is_empty() {
            // Skipped entries leave their queues together with the entries before them.
            let mut window = progress.window.lock();
            match window.batches.back_mut() {
                Some(previous) => previous.ends.extend(ends),
                None => self.release(route, &ends, last.stored_at),
            }
            return Ok(());
        }
        let expires = prepared.iter().any(|entry| may_expire(&entry.message));
        let sent = expires.then(|| route.opened_at.elapsed());
        if let Some(copies) = &progress.copies {
            self.abridge(route, entries, &mut prepared, copies).await;
        }
        let mut batch = Batch::encode(&prepared);
        // Also treat the batch as backlog if the clock has jumped backwards since it was stored.
        let is_backlog = self.context.clock.unix().0.abs_diff(first.stored_at) >= BACKLOG_MILLIS;
        if is_backlog || (self.leaves_scope(route) && entries.len() > 1) {
            batch = self.context.store.blocking(|_| Ok(batch.deflate())).await?;
        }
        progress.window.lock().push(InFlight {
            ends,
            bytes: batch.len(),
            sent_at: Instant::now(),
            first_stored_at: first.stored_at,
            last_stored_at: last.stored_at,
        });
        self.context.metrics.forwarded_bytes.inc_by(batch.len() as u64);
        for frame in batch.into_frames(sent)? {
            tx.send(frame).await?;
        }
        Ok(())
    }

    /// Omits the messages of a batch that another stream carries, which involves waiting until they have arrived.
    async fn abridge(
        &self,
        route: &Route,
        entries: &[Arc<Entry>],
        prepared: &mut [wire::DurableEntry],
        copies: &CopySender<'_>,
    ) {
        let by_key: HashMap<_, _> =
            entries.iter().map(|entry| ((entry.run, entry.sequence()), entry)).collect();
        loop {
            let changed = self.forwarding.sent_copies.changed.notified();
            {
                let ledger = self.context.store.ledger();
                let referrers_of =
                    |key| by_key.get(&key).map(|it| route.referrers(&ledger, it)).unwrap_or_default();
                let lag_of = |Referrer { reader, offset }: &Referrer| {
                    let cursor = ledger.reader(*reader)?.progress.cursor;
                    (cursor.ordinal < offset.ordinal).then(|| offset.bytes.saturating_sub(cursor.bytes))
                };
                if copies.abridge(prepared, &referrers_of, &lag_of) {
                    return;
                }
            }
            // Receipts and limits shorten a queue without a notification.
            let _ = timeout(RETRY_DELAY, changed).await;
        }
    }

    async fn receive_acknowledgements(
        &self,
        route: &Route,
        rx: &mut T::Rx,
        progress: &StreamProgress<'_>,
    ) -> Result<(), SessionError> {
        let StreamProgress { window, copies } = progress;
        while let Some(frame) = rx.recv().await? {
            let batches = self.read_stored(route, &frame).await?;
            let latency =
                window.lock().batches.front().map_or(Duration::ZERO, |batch| batch.sent_at.elapsed());
            self.context.store.ledger().record_latency(self.reader, latency);
            let (ends, next_stored_at) = window.lock().acknowledge(batches).ok_or(SessionError::Protocol)?;
            self.release(route, &ends, next_stored_at);
            if let Some((copies, end)) = copies.as_ref().zip(ends.get(&self.reader)) {
                copies.acknowledge(end.ordinal);
            }
            self.signal.notify_one();
        }
        Ok(())
    }

    /// Returns the number of batches in a DURABLE_STORED, once this node knows the moves of sessions that it reports.
    async fn read_stored(&self, route: &Route, frame: &Frame) -> Result<u64, SessionError> {
        let wire::DurableStored { batches, adoptions, .. } = frame.header()?;
        if let Some(tally) = Tally::from_bytes(frame.payload()).filter(|_| route.open.predecessor == 0) {
            self.context.store.ledger().set_tally(self.reader, tally);
        }
        if adoptions > 0 {
            self.forwarding.registry.adoptions().applied(&route.node, adoptions).await;
        }
        Ok(batches)
    }

    fn release(&self, route: &Route, ends: &Ends, next_stored_at: u64) {
        self.context.metrics.forwarded.inc_by(route.release(&self.context.store, ends, next_stored_at));
        self.context.store.ledger().prune_inherited(self.reader);
    }
}

impl<T> Drop for Forwarder<T> {
    fn drop(&mut self) {
        self.context.store.detach(self.reader, &self.signal);
    }
}

impl Window {
    fn has_room(&self) -> bool {
        let bytes_max =
            (INITIAL_WINDOW_BYTES + self.acknowledged_bytes / WINDOW_GROWTH_DIVISOR).min(WINDOW_BYTES);
        self.bytes < bytes_max && self.batches.len() < WINDOW_BATCHES
    }

    fn push(&mut self, batch: InFlight) {
        self.bytes += batch.bytes;
        self.batches.push_back(batch);
    }

    /// Removes acknowledged batches from the window, given the stream's cumulative count `total`. Returns the
    /// readers' last acknowledged entries and the timestamp of the next, or `None` if `total` is invalid.
    fn acknowledge(&mut self, total: u64) -> Option<(Ends, u64)> {
        let count =
            total.checked_sub(self.acknowledged).filter(|count| *count <= self.batches.len() as u64)?;
        self.acknowledged = total;
        let mut ends = Ends::new();
        let mut last_stored_at = None;
        for batch in self.batches.drain(..count as usize) {
            self.bytes -= batch.bytes;
            self.acknowledged_bytes = self.acknowledged_bytes.saturating_add(batch.bytes);
            last_stored_at = Some(batch.last_stored_at);
            ends.extend(batch.ends);
        }
        Some((ends, self.batches.front().map_or(last_stored_at?, |next| next.first_stored_at)))
    }
}
