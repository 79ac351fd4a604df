//! One live connection to a peer.

use std::collections::VecDeque;
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use macula_proto::erase::boxed;
use macula_proto::{Clock, Frame, FrameKind, NodeId, Timestamp, wire};
use parking_lot::Mutex;
use quinn::{Connection, ConnectionStats, SendStream, VarInt};
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::accept::SourceSlot;
use super::addresses::canonical;
use super::certificate::{peer_chain, validity};
use super::hello::PeerHello;
use super::lane;
use super::order::{LanesRead, OlderLinks};
use super::path::{LinkPath, is_virtual};
use super::pool::Pooled;
use super::stream::is_acknowledged;
use crate::batch::Count;
use crate::transport::is_overdue;
use crate::{CloseReason, Identity, LaneId, LaneSender, PeerInfo, TransportMetrics, lane_queue};

/// Time beyond a round trip after which an acknowledgement is late.
const ACK_LATENESS: Duration = Duration::from_millis(250);

/// Maximum number of finished streams that are tracked until they are acknowledged. QUIC's stream limit
/// normally keeps the number below this.
const RETIRED_MAX: usize = 4_096;
/// Maximum number of concurrent directory and membership requests per peer. Further requests wait, so that a
/// peer with a thousand streams cannot starve the others.
pub(crate) const CONTROL_REQUESTS_MAX: usize = 64;
/// Number of round trips after a lane write during which its data is assumed to be unacknowledged.
const ACKNOWLEDGED_AFTER_RTTS: u32 = 4;
const ACKNOWLEDGED_AFTER_MIN: Duration = Duration::from_millis(200);
/// Interval for polling whether a ping has been acknowledged.
const PING_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Minimum interval between checks for acknowledgements while sending.
const ACK_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// A connection that has completed its hello exchange.
pub(crate) struct Link {
    pub(crate) id: NodeId,
    pub(crate) connection: Connection,
    pub(crate) peer: PeerHello,
    /// The dialled address, or `None` for an incoming connection.
    pub(crate) dialled: Option<SocketAddr>,
    pub(crate) path: LinkPath,
    pub(crate) metrics: TransportMetrics,
    /// Cancelled when the link starts draining: lanes flush, and no new lane or stream may open.
    pub(crate) draining: CancellationToken,
    /// Whether a deadline has been set for the graceful close.
    pub(crate) ends_soon: AtomicBool,
    /// Cancelled when the peer signals that it has flushed its lanes and streams.
    pub(crate) peer_drained: CancellationToken,
    /// The tasks that write lanes.
    pub(crate) writers: TaskTracker,
    /// Lanes that the peer has opened, one bit each.
    pub(crate) lanes_in: AtomicU8,
    pub(crate) lanes_read: LanesRead,
    pub(crate) older: OlderLinks,
    pub(crate) go_away_seen: AtomicBool,
    /// Enforces [`CONTROL_REQUESTS_MAX`].
    pub(crate) control_permits: Semaphore,
    lanes: Mutex<[Option<LaneSender>; LaneId::COUNT]>,
    lane_bytes: usize,
    halves_open: AtomicUsize,
    half_closed: Notify,
    retired: Mutex<VecDeque<SendStream>>,
    sent: AtomicU64,
    received: AtomicU64,
    used: AtomicTimestamp,
    lane_used: AtomicTimestamp,
    pending_ack: Mutex<Option<PendingAck>>,
    /// The snapshot that `ping_if_silent` uses to detect unacknowledged data.
    pinged: Mutex<Option<PendingAck>>,
    /// Expiry times of the certificates in the peer's chain, in Unix seconds.
    pub(crate) expiries: Vec<u64>,
    /// The identity that this node presented in the handshake.
    pub(crate) shown: Identity,
    reason: OnceLock<CloseReason>,
    clock: Arc<dyn Clock>,
    runtime: Handle,
    source: Mutex<Option<SourceSlot>>,
}

/// The arguments of [`Link::new`].
pub(crate) struct NewLink {
    pub(crate) id: NodeId,
    pub(crate) connection: Connection,
    pub(crate) peer: PeerHello,
    pub(crate) dialled: Option<SocketAddr>,
    pub(crate) path: LinkPath,
    pub(crate) metrics: TransportMetrics,
    pub(crate) lane_bytes: usize,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) runtime: Handle,
    pub(crate) source: Option<SourceSlot>,
    pub(crate) shown: Identity,
    pub(crate) older: OlderLinks,
}

impl Link {
    pub(crate) fn new(new: NewLink) -> Arc<Self> {
        let now = new.clock.now();
        let chain = peer_chain(&new.connection);
        let expiries = chain.iter().filter_map(validity).map(|(_, until)| until.unix_seconds()).collect();
        Arc::new(Self {
            id: new.id,
            connection: new.connection,
            peer: new.peer,
            dialled: new.dialled,
            path: new.path,
            metrics: new.metrics,
            draining: CancellationToken::new(),
            ends_soon: AtomicBool::new(false),
            peer_drained: CancellationToken::new(),
            writers: TaskTracker::new(),
            lanes_in: AtomicU8::new(0),
            lanes_read: LanesRead::default(),
            older: new.older,
            go_away_seen: AtomicBool::new(false),
            control_permits: Semaphore::new(CONTROL_REQUESTS_MAX),
            lanes: Mutex::default(),
            lane_bytes: new.lane_bytes,
            halves_open: AtomicUsize::new(0),
            half_closed: Notify::new(),
            retired: Mutex::default(),
            sent: AtomicU64::new(0),
            received: AtomicU64::new(0),
            used: AtomicTimestamp::at(now),
            lane_used: AtomicTimestamp::at(Timestamp::ZERO),
            pending_ack: Mutex::default(),
            pinged: Mutex::default(),
            expiries,
            shown: new.shown,
            reason: OnceLock::new(),
            clock: new.clock,
            runtime: new.runtime,
            source: Mutex::new(new.source),
        })
    }

    /// Returns a lane's sender, spawning its writer on first use. Returns `None` if the link is draining or
    /// closed.
    pub(crate) fn lane(self: &Arc<Self>, id: LaneId) -> Option<LaneSender> {
        let mut lanes = self.lanes.lock();
        if self.draining.is_cancelled() || self.is_closed() {
            return None;
        }
        let slot = lanes.get_mut(usize::from(id.0))?;
        if let Some(open) = slot.as_ref().filter(|lane| !lane.is_closed()) {
            return Some(open.clone());
        }
        if slot.is_some() {
            // The writer failed, so the connection is failing too. A lane cannot be reopened.
            return None;
        }
        let (sender, queue) = lane_queue(self.lane_bytes);
        self.writers.spawn_on(boxed(lane::write(self.clone(), id, queue)), &self.runtime);
        Some(slot.insert(sender).clone())
    }

    /// Returns whether this side has opened the lane.
    pub(crate) fn has_lane(&self, id: LaneId) -> bool {
        self.lanes.lock().get(usize::from(id.0)).is_some_and(Option::is_some)
    }

    /// Stops new lanes and streams and lets the lanes flush. Returns whether this was the first call.
    pub(crate) fn stop_lanes(&self) -> bool {
        // Hold the lock, so that no lane can be opened concurrently.
        let _lanes = self.lanes.lock();
        let first = !self.draining.is_cancelled();
        self.draining.cancel();
        self.writers.close();
        first
    }

    /// Returns the address at which QUIC sees the peer, which is virtual unless the path is direct.
    pub(crate) fn remote(&self) -> SocketAddr {
        canonical(self.connection.remote_address())
    }

    /// Returns the real address of the peer, or of its first relay.
    pub(crate) fn real_remote(&self) -> SocketAddr {
        let remote = self.remote();
        if is_virtual(remote) { self.path.first_hop } else { remote }
    }

    /// Stops counting this connection towards the limit of its source address.
    pub(crate) fn release_source(&self) {
        self.source.lock().take();
    }

    pub(crate) fn info(&self) -> PeerInfo {
        PeerInfo {
            id: self.id,
            remote: self.real_remote(),
            contact: self.peer.contact.clone(),
            realms: self.peer.realms.clone(),
            capabilities: self.peer.capabilities,
            version: self.peer.version,
            agent: self.peer.agent.clone(),
            instance: self.peer.instance,
            rtt: self.connection.rtt(),
            dialled: self.dialled.is_some(),
            frames_sent: self.sent.load(Relaxed),
            frames_received: self.received.load(Relaxed),
        }
    }

    /// Closes the connection immediately. Only the first reason is recorded.
    pub(crate) fn close(&self, reason: CloseReason) {
        self.close_with_reason(reason, "");
    }

    /// Like [`close`](Self::close), with an explanation for the peer.
    pub(crate) fn close_with_reason(&self, reason: CloseReason, reason_text: &str) {
        let reason = *self.reason.get_or_init(|| reason);
        self.connection.close(VarInt::from_u32(reason.code()), reason_text.as_bytes());
    }

    /// Returns the reason for which this node closed the connection, or else derives one from the
    /// connection's error.
    pub(crate) fn close_reason(&self) -> CloseReason {
        self.reason.get().copied().unwrap_or_else(|| {
            self.connection.close_reason().map_or(CloseReason::Lost, |error| CloseReason::of(&error))
        })
    }

    pub(crate) fn count_sent(&self, frame: &Frame) {
        let kind = frame.kind();
        let bytes = frame.wire_len();
        self.count_sent_many(Count { kind, frames: 1, bytes });
        self.touch();
    }

    pub(crate) fn count_received(&self, frame: &Frame) {
        self.count_received_untouched(frame);
        self.touch();
    }

    /// Counts sent frames without reading the clock. Call [`lane_written`](Self::lane_written) once per
    /// batch.
    pub(crate) fn count_sent_many(&self, count: Count) {
        let Count { kind, frames, bytes } = count;
        tracing::trace!(peer = %self.id.short(), %kind, frames, bytes, "sent");
        self.sent.fetch_add(count.frames, Relaxed);
        self.metrics.sent_many(count.kind, count.frames, count.bytes);
    }

    /// Counts a received frame without reading the clock. Call [`touch`](Self::touch) once per batch.
    pub(crate) fn count_received_untouched(&self, frame: &Frame) {
        tracing::trace!(peer = %self.id.short(), kind = %frame.kind(), bytes = frame.wire_len(), "received");
        self.received.fetch_add(1, Relaxed);
        self.metrics.received(frame.kind(), frame.wire_len());
    }

    /// Resets the idle timer.
    pub(crate) fn touch(&self) {
        self.used.set(self.clock.now());
    }

    pub(crate) fn lane_written(&self) {
        let now = self.clock.now();
        self.lane_used.set(now);
        self.used.set(now);
        self.expect_answer(now);
    }

    /// Records that data is about to be sent, which the peer is expected to acknowledge.
    pub(crate) fn expect_answer(&self, now: Timestamp) {
        let mut pending_ack = self.pending_ack.lock();
        if pending_ack
            .as_ref()
            .is_some_and(|pending_ack| now.since(pending_ack.checked_at) < ACK_CHECK_INTERVAL)
        {
            return;
        }
        match &mut *pending_ack {
            Some(pending_ack) if pending_ack.is_open(&self.connection) => pending_ack.checked_at = now,
            over => *over = Some(PendingAck::new(now, &self.connection)),
        }
    }

    pub(crate) fn expect_answer_now(&self) {
        self.expect_answer(self.clock.now());
    }

    /// Returns whether an acknowledgement is overdue for any kind of packet, including pings.
    pub(crate) fn is_silent(&self) -> bool {
        let pinged = *self.pinged.lock();
        // The snapshot may precede the first unacknowledged packet by a whole tick.
        let waited =
            pinged.filter(|it| it.is_open(&self.connection)).map(|it| self.clock.now().since(it.since) / 2);
        waited.is_some_and(|waited| is_overdue(waited, self.connection.rtt())) || self.silent_for().is_some()
    }

    /// See [`Transport::silent_for`](crate::Transport::silent_for).
    pub(crate) fn silent_for(&self) -> Option<Duration> {
        self.unacknowledged_for().filter(|waited| is_overdue(*waited, self.connection.rtt()))
    }

    pub(crate) fn is_ack_late(&self) -> bool {
        self.unacknowledged_for().is_some_and(|waited| waited > self.connection.rtt() + ACK_LATENESS)
    }

    fn unacknowledged_for(&self) -> Option<Duration> {
        let pending_ack = *self.pending_ack.lock();
        let pending_ack = pending_ack.filter(|pending_ack| pending_ack.is_open(&self.connection))?;
        Some(self.clock.now().since(pending_ack.since))
    }

    pub(crate) fn half_opened(&self) {
        self.halves_open.fetch_add(1, Relaxed);
    }

    pub(crate) fn half_closed(&self) {
        if self.halves_open.fetch_sub(1, Relaxed) == 1 {
            self.half_closed.notify_waiters();
        }
    }

    /// Waits until no stream is open.
    pub(crate) async fn streams_ended(&self) {
        loop {
            let closed = self.half_closed.notified();
            tokio::pin!(closed);
            closed.as_mut().enable();
            if self.halves_open.load(Relaxed) == 0 {
                return;
            }
            closed.await;
        }
    }

    /// Tracks a finished stream until the peer has acknowledged it.
    pub(crate) fn retire(&self, stream: SendStream) {
        let mut retired = self.retired.lock();
        while retired.front().is_some_and(is_acknowledged) || retired.len() >= RETIRED_MAX {
            retired.pop_front();
        }
        retired.push_back(stream);
    }

    /// Waits until every finished stream is acknowledged.
    pub(crate) async fn retired_acknowledged(&self) {
        loop {
            let Some(stream) = self.retired.lock().pop_front() else { return };
            let _ = stream.stopped().await;
        }
    }

    /// Pings the peer, and returns whether an acknowledgement arrives within `max_wait`.
    pub(crate) async fn answers(&self, max_wait: Duration) -> bool {
        let acknowledged = || self.connection.stats().frame_rx.acks;
        let before = acknowledged();
        if !self.ping() {
            return false;
        }
        let answered = async {
            while acknowledged() == before && !self.is_closed() {
                sleep(PING_POLL_INTERVAL).await;
            }
        };
        timeout(max_wait, answered).await.is_ok() && !self.is_closed()
    }

    /// Pings the peer if previously sent data is still unacknowledged, so that the end of an outage is
    /// detected quickly.
    pub(crate) fn ping_if_silent(&self) {
        let mut pinged = self.pinged.lock();
        if pinged.as_ref().is_some_and(|pending_ack| pending_ack.is_open(&self.connection)) {
            self.ping();
        } else {
            *pinged = Some(PendingAck::new(self.clock.now(), &self.connection));
        }
    }

    /// Sends a datagram that the peer must acknowledge, and returns whether it was queued.
    pub(crate) fn ping(&self) -> bool {
        let ping = Frame::new(FrameKind::PING, &wire::Ping {}, Bytes::new());
        ping.is_ok_and(|ping| self.connection.send_datagram(ping.to_bytes()).is_ok())
    }

    /// Returns whether the connection is closed.
    pub(crate) fn is_closed(&self) -> bool {
        self.reason.get().is_some() || self.connection.close_reason().is_some()
    }

    fn has_unacknowledged(&self, now: Timestamp) -> bool {
        let queued = self.lanes.lock().iter().flatten().any(|lane| lane.queued_bytes() > 0);
        let pause = (self.connection.rtt() * ACKNOWLEDGED_AFTER_RTTS).max(ACKNOWLEDGED_AFTER_MIN);
        let mut retired = self.retired.lock();
        retired.retain(|stream| !is_acknowledged(stream));
        queued || !retired.is_empty() || self.lane_used.get().is_some_and(|at| now.since(at) < pause)
    }
}

impl Pooled for Arc<Link> {
    fn is_closed(&self) -> bool {
        Link::is_closed(self)
    }

    fn last_used(&self) -> Timestamp {
        self.used.get().unwrap_or_default()
    }

    fn is_busy(&self, now: Timestamp) -> bool {
        self.halves_open.load(Relaxed) > 0 || self.has_unacknowledged(now)
    }

    fn is_pinned(&self) -> bool {
        self.path.is_pinned()
    }

    fn is_same(&self, other: &Self) -> bool {
        Self::ptr_eq(self, other)
    }
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Link(to {} at {})", self.id.short(), self.remote())
    }
}

/// A snapshot of the connection's counters, used to detect missing acknowledgements.
#[derive(Clone, Copy, Debug)]
struct PendingAck {
    since: Timestamp,
    checked_at: Timestamp,
    /// The number of ACK frames received before the snapshot was taken.
    answers: u64,
    /// The number of ack-eliciting frames sent before the snapshot was taken.
    ack_eliciting: u64,
}

impl PendingAck {
    fn new(now: Timestamp, connection: &Connection) -> Self {
        let stats = connection.stats();
        Self {
            since: now,
            checked_at: now,
            answers: stats.frame_rx.acks,
            ack_eliciting: ack_eliciting(&stats),
        }
    }

    /// Returns whether frames have been sent since the snapshot without any acknowledgement arriving.
    fn is_open(&self, connection: &Connection) -> bool {
        let stats = connection.stats();
        stats.frame_rx.acks == self.answers && ack_eliciting(&stats) > self.ack_eliciting
    }
}

fn ack_eliciting(stats: &ConnectionStats) -> u64 {
    let sent = &stats.frame_tx;
    sent.stream + sent.datagram + sent.ping
}

/// A timestamp that can be updated concurrently. Zero means never.
#[derive(Debug)]
struct AtomicTimestamp(AtomicU64);

impl AtomicTimestamp {
    fn at(now: Timestamp) -> Self {
        let moment = Self(AtomicU64::new(0));
        moment.set(now);
        moment
    }

    fn set(&self, now: Timestamp) {
        self.0.store(u64::try_from(now.since_start().as_nanos()).unwrap_or(u64::MAX), Relaxed);
    }

    fn get(&self) -> Option<Timestamp> {
        let nanos = self.0.load(Relaxed);
        (nanos > 0).then(|| Timestamp::from_start(Duration::from_nanos(nanos)))
    }
}
