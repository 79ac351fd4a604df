//! One live connection to a peer.

use std::collections::VecDeque;
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Clock, Frame, FrameKind, NodeId, Timestamp, wire};
use parking_lot::Mutex;
use quinn::{Connection, ConnectionStats, SendStream, VarInt};
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::accept::SourceSlot;
use super::certificate::{shown_by, validity};
use super::endpoint::canonical;
use super::hello::Acquaintance;
use super::lane;
use super::order::{LanesRead, Older};
use super::pool::Pooled;
use super::stream::is_acknowledged;
use crate::batch::Count;
use crate::transport::is_overdue;
use crate::{CloseReason, Identity, LaneId, LaneSender, PeerInfo, TransportMetrics, lane_queue};

/// Finished streams that are remembered until they are acknowledged. QUIC's own stream limit keeps the number near
/// this anyway.
const RETIRED_MAX: usize = 4_096;
/// Requests of one peer to the directory and to membership that are served at a time; further ones wait. So a peer that asks as much as it
/// can, with a thousand streams, does not keep out the others, who ask now and then.
pub(crate) const BRIEF_AT_ONCE: usize = 64;
/// After writing to a lane, its data may be unacknowledged for so many round trips.
const ACKNOWLEDGED_AFTER_RTTS: u32 = 4;
const ACKNOWLEDGED_AFTER_MIN: Duration = Duration::from_millis(200);
/// How often it is looked whether a ping was acknowledged.
const ANSWER_LOOK_INTERVAL: Duration = Duration::from_millis(5);
/// How often it is looked, while much is sent, whether anything was acknowledged.
const OWED_LOOK_INTERVAL: Duration = Duration::from_millis(10);

/// A connection whose hello is done.
pub(crate) struct Link {
    pub(crate) id: NodeId,
    pub(crate) connection: Connection,
    pub(crate) peer: Acquaintance,
    /// Where this side dialled, if it did.
    pub(crate) dialled: Option<SocketAddr>,
    pub(crate) metrics: TransportMetrics,
    /// Cancelled when no new lane or stream may begin and the lanes flush.
    pub(crate) draining: CancellationToken,
    /// Whether its end in order has a time limit.
    pub(crate) ends_soon: AtomicBool,
    /// Cancelled when the peer has flushed, too.
    pub(crate) peer_drained: CancellationToken,
    /// The tasks that write lanes.
    pub(crate) writers: TaskTracker,
    /// Lanes that the peer has opened, one bit each.
    pub(crate) lanes_in: AtomicU8,
    pub(crate) lanes_read: LanesRead,
    pub(crate) older: Older,
    pub(crate) goodbye_seen: AtomicBool,
    /// Turns of the peer's brief requests: see [`BRIEF_AT_ONCE`].
    pub(crate) turns: Semaphore,
    lanes: Mutex<[Option<LaneSender>; LaneId::COUNT]>,
    lane_bytes: usize,
    halves_open: AtomicUsize,
    half_closed: Notify,
    retired: Mutex<VecDeque<SendStream>>,
    sent: AtomicU64,
    received: AtomicU64,
    used: Moment,
    lane_used: Moment,
    owed: Mutex<Option<Owed>>,
    /// What was owed when it was last looked whether to ping.
    pinged: Mutex<Option<Owed>>,
    /// When the certificates end that the peer showed, in Unix seconds.
    pub(crate) expiries: Vec<u64>,
    /// What this node showed.
    pub(crate) shown: Identity,
    reason: OnceLock<CloseReason>,
    clock: Arc<dyn Clock>,
    runtime: Handle,
    _source: Option<SourceSlot>,
}

/// What a link is made of.
pub(crate) struct NewLink {
    pub(crate) id: NodeId,
    pub(crate) connection: Connection,
    pub(crate) peer: Acquaintance,
    pub(crate) dialled: Option<SocketAddr>,
    pub(crate) metrics: TransportMetrics,
    pub(crate) lane_bytes: usize,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) runtime: Handle,
    pub(crate) source: Option<SourceSlot>,
    pub(crate) shown: Identity,
    pub(crate) older: Older,
}

impl Link {
    pub(crate) fn new(new: NewLink) -> Arc<Self> {
        let now = new.clock.now();
        let chain = shown_by(&new.connection);
        let expiries = chain.iter().filter_map(validity).map(|(_, until)| until.unix_seconds()).collect();
        Arc::new(Self {
            id: new.id,
            connection: new.connection,
            peer: new.peer,
            dialled: new.dialled,
            metrics: new.metrics,
            draining: CancellationToken::new(),
            ends_soon: AtomicBool::new(false),
            peer_drained: CancellationToken::new(),
            writers: TaskTracker::new(),
            lanes_in: AtomicU8::new(0),
            lanes_read: LanesRead::default(),
            older: new.older,
            goodbye_seen: AtomicBool::new(false),
            turns: Semaphore::new(BRIEF_AT_ONCE),
            lanes: Mutex::default(),
            lane_bytes: new.lane_bytes,
            halves_open: AtomicUsize::new(0),
            half_closed: Notify::new(),
            retired: Mutex::default(),
            sent: AtomicU64::new(0),
            received: AtomicU64::new(0),
            used: Moment::at(now),
            lane_used: Moment::at(Timestamp::ZERO),
            owed: Mutex::default(),
            pinged: Mutex::default(),
            expiries,
            shown: new.shown,
            reason: OnceLock::new(),
            clock: new.clock,
            runtime: new.runtime,
            _source: new.source,
        })
    }

    /// The lane's queue, whose writer is started on first use. `None` once the link drains or is closed.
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
            // Its writer failed, so the connection is failing; a lane is opened once only.
            return None;
        }
        let (sender, queue) = lane_queue(self.lane_bytes);
        self.writers.spawn_on(lane::write(self.clone(), id, queue), &self.runtime);
        Some(slot.insert(sender).clone())
    }

    /// Whether this side has opened the lane.
    pub(crate) fn has_lane(&self, id: LaneId) -> bool {
        self.lanes.lock().get(usize::from(id.0)).is_some_and(Option::is_some)
    }

    /// Stops new lanes and streams and lets the lanes flush. Returns whether this was the first call.
    pub(crate) fn stop_lanes(&self) -> bool {
        // Under the lock, so that no lane begins unnoticed.
        let _lanes = self.lanes.lock();
        let first = !self.draining.is_cancelled();
        self.draining.cancel();
        self.writers.close();
        first
    }

    pub(crate) fn remote(&self) -> SocketAddr {
        canonical(self.connection.remote_address())
    }

    pub(crate) fn info(&self) -> PeerInfo {
        PeerInfo {
            id: self.id,
            remote: self.remote(),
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

    /// Closes at once. The first reason counts.
    pub(crate) fn close(&self, reason: CloseReason) {
        self.close_saying(reason, "");
    }

    /// The same, with words for the peer.
    pub(crate) fn close_saying(&self, reason: CloseReason, words: &str) {
        let reason = *self.reason.get_or_init(|| reason);
        self.connection.close(VarInt::from_u32(reason.code()), words.as_bytes());
    }

    /// Why this side closed it, or what the connection ended of.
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

    /// Counts frames that go with one look at the clock: see [`lane_written`](Self::lane_written).
    pub(crate) fn count_sent_many(&self, count: Count) {
        let Count { kind, frames, bytes } = count;
        tracing::trace!(peer = %self.id.short(), %kind, frames, bytes, "sent");
        self.sent.fetch_add(count.frames, Relaxed);
        self.metrics.sent_many(count.kind, count.frames, count.bytes);
    }

    /// The same for what is received: see [`touch`](Self::touch).
    pub(crate) fn count_received_untouched(&self, frame: &Frame) {
        tracing::trace!(peer = %self.id.short(), kind = %frame.kind(), bytes = frame.wire_len(), "received");
        self.received.fetch_add(1, Relaxed);
        self.metrics.received(frame.kind(), frame.wire_len());
    }

    /// It is in use.
    pub(crate) fn touch(&self) {
        self.used.set(self.clock.now());
    }

    pub(crate) fn lane_written(&self) {
        let now = self.clock.now();
        self.lane_used.set(now);
        self.used.set(now);
        self.expect_answer(now);
    }

    /// Something is about to be sent, which the peer acknowledges if it gets it.
    pub(crate) fn expect_answer(&self, now: Timestamp) {
        let mut owed = self.owed.lock();
        if owed.as_ref().is_some_and(|owed| now.since(owed.looked) < OWED_LOOK_INTERVAL) {
            return;
        }
        match &mut *owed {
            Some(owed) if owed.is_open(&self.connection) => owed.looked = now,
            over => *over = Some(Owed::new(now, &self.connection)),
        }
    }

    /// See [`Transport::silent_for`](crate::Transport::silent_for).
    pub(crate) fn silent_for(&self) -> Option<Duration> {
        let owed = *self.owed.lock();
        let owed = owed.filter(|owed| owed.is_open(&self.connection))?;
        let waited = self.clock.now().since(owed.since);
        is_overdue(waited, self.connection.rtt()).then_some(waited)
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

    /// Keeps a finished stream until the peer has acknowledged it.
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

    /// Whether the peer still answers: it is sent a packet that it must acknowledge.
    pub(crate) async fn answers(&self, patience: Duration) -> bool {
        let acknowledged = || self.connection.stats().frame_rx.acks;
        let before = acknowledged();
        if !self.ping() {
            return false;
        }
        let answered = async {
            while acknowledged() == before && !self.is_closed() {
                sleep(ANSWER_LOOK_INTERVAL).await;
            }
        };
        timeout(patience, answered).await.is_ok() && !self.is_closed()
    }

    /// Pings the peer if it has acknowledged nothing since the last call, though something was sent: its answer shows that a cut line is
    /// whole again.
    pub(crate) fn ping_if_silent(&self) {
        let mut pinged = self.pinged.lock();
        if pinged.as_ref().is_some_and(|owed| owed.is_open(&self.connection)) {
            self.ping();
        } else {
            *pinged = Some(Owed::new(self.clock.now(), &self.connection));
        }
    }

    /// Sends a packet that the peer must acknowledge. Returns whether that was possible.
    fn ping(&self) -> bool {
        let ping = Frame::new(FrameKind::PING, &wire::Ping {}, Bytes::new());
        ping.is_ok_and(|ping| self.connection.send_datagram(ping.to_bytes()).is_ok())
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

    fn is_same(&self, other: &Self) -> bool {
        Self::ptr_eq(self, other)
    }
}

impl Link {
    /// Whether the connection has ended.
    pub(crate) fn is_closed(&self) -> bool {
        self.reason.get().is_some() || self.connection.close_reason().is_some()
    }
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Link(to {} at {})", self.id.short(), self.remote())
    }
}

/// An acknowledgement that is waited for.
#[derive(Clone, Copy, Debug)]
struct Owed {
    since: Timestamp,
    looked: Timestamp,
    /// How many acknowledgements had come by then, and how much had gone that wants one.
    answers: u64,
    asked: u64,
}

impl Owed {
    fn new(now: Timestamp, connection: &Connection) -> Self {
        let stats = connection.stats();
        Self { since: now, looked: now, answers: stats.frame_rx.acks, asked: asked(&stats) }
    }

    /// Whether something has gone since, and nothing was acknowledged.
    fn is_open(&self, connection: &Connection) -> bool {
        let stats = connection.stats();
        stats.frame_rx.acks == self.answers && asked(&stats) > self.asked
    }
}

fn asked(stats: &ConnectionStats) -> u64 {
    let sent = &stats.frame_tx;
    sent.stream + sent.datagram + sent.ping
}

/// A timestamp that many may set. Zero stands for never.
#[derive(Debug)]
struct Moment(AtomicU64);

impl Moment {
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
