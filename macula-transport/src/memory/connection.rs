//! An in-memory connection: its two sides, and the task that enforces its timeouts.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use macula_proto::erase::boxed;
use macula_proto::{Capabilities, Contact, Frame, NodeId, Realm, Version};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::datagrams::Datagrams;
use super::endpoint::Endpoint;
use super::network::Network;
use super::pipe::{PipeProbe, PipeRx};
use super::stream::{MemoryRx, MemoryTx};
use crate::transport::is_overdue;
use crate::{CloseReason, Dropped, LaneId, LaneSender, PeerInfo};

/// The details that a node announces when it connects.
#[derive(Clone)]
pub(super) struct Hello {
    pub(super) contact: Contact,
    pub(super) listen: SocketAddr,
    pub(super) realms: Vec<Realm>,
    pub(super) capabilities: Capabilities,
    pub(super) agent: String,
    pub(super) instance: u64,
}

/// A connection between two nodes. Side 0 is the dialler.
pub(super) struct Connection {
    network: Arc<Network>,
    version: Version,
    peer_timeout: Duration,
    idle_timeout: Duration,
    sides: [Side; 2],
    usage: Mutex<Usage>,
    /// The time since which traffic has been blocked in at least one direction.
    silent_since: Mutex<Option<Instant>>,
    /// Signalled when a lane or stream ends.
    work_ended: Notify,
}

/// One node's side of a connection.
pub(super) struct Side {
    pub(super) hello: Hello,
    pub(super) endpoint: Weak<Endpoint>,
    pub(super) lane_queue_bytes: usize,
    pub(super) window_bytes: usize,
    drain_timeout: Duration,
    /// Outgoing lanes.
    pub(super) lanes: Mutex<BTreeMap<LaneId, (LaneSender, PipeProbe)>>,
    /// Permits for outgoing streams.
    pub(super) streams: Arc<Semaphore>,
    /// Lanes and streams that the peer opened and this side has not accepted yet. Bounded by the peer's
    /// stream permits and [`LaneId::COUNT`].
    inbox: Mutex<VecDeque<Arrival>>,
    inbox_filled: Notify,
    /// Incoming datagrams.
    pub(super) datagrams: Datagrams,
    /// The time at which the outgoing link finishes transmitting its backlog.
    link_free_at: Mutex<Instant>,
    frames_sent: AtomicU64,
    frames_received: AtomicU64,
    /// Cancelled when this side stops accepting new work and only finishes existing work.
    draining: CancellationToken,
    closed: CancellationToken,
    reason: OnceLock<CloseReason>,
    /// Whether this side was added to its node's pool, and therefore counted in the metrics.
    pooled: AtomicBool,
}

/// A lane or stream that the peer opened.
pub(super) enum Arrival {
    Lane(LaneId, PipeRx, WorkGuard),
    Stream(MemoryTx, MemoryRx),
}

struct Usage {
    last: Instant,
    /// Sequence number of the last use. It breaks ties between equal instants, which are common with paused
    /// time.
    last_nth: u64,
    lanes: usize,
    streams: usize,
}

/// A connection as seen from one of its sides.
#[derive(Clone)]
pub(super) struct ConnectionEnd {
    connection: Arc<Connection>,
    at: usize,
}

/// A guard that counts a lane or stream as open.
pub(super) struct WorkGuard {
    connection: Arc<Connection>,
    permit: Option<OwnedSemaphorePermit>,
}

impl Side {
    /// Creates `endpoint`'s side of a new connection.
    pub(super) fn new(endpoint: &Arc<Endpoint>) -> Self {
        let config = &endpoint.config;
        Self {
            hello: endpoint.hello(),
            endpoint: Arc::downgrade(endpoint),
            lane_queue_bytes: config.lane_queue_bytes,
            window_bytes: config.window_bytes,
            drain_timeout: config.drain_timeout,
            lanes: Mutex::default(),
            streams: Arc::new(Semaphore::new(config.streams_max)),
            inbox: Mutex::default(),
            inbox_filled: Notify::new(),
            datagrams: Datagrams::new(config.datagrams_max),
            link_free_at: Mutex::new(Instant::now()),
            frames_sent: AtomicU64::new(0),
            frames_received: AtomicU64::new(0),
            draining: CancellationToken::new(),
            closed: CancellationToken::new(),
            reason: OnceLock::new(),
            pooled: AtomicBool::new(false),
        }
    }
}

impl Connection {
    /// Creates a connection from `dialler` to `acceptor`, and spawns its supervisor.
    pub(super) fn open(
        network: &Arc<Network>,
        version: Version,
        dialler: &Arc<Endpoint>,
        acceptor: &Arc<Endpoint>,
    ) -> Arc<Self> {
        let both = [dialler, acceptor];
        let least = |of: fn(&Endpoint) -> Duration| of(dialler).min(of(acceptor));
        let connection = Arc::new(Self {
            network: network.clone(),
            version,
            peer_timeout: least(|endpoint| endpoint.config.peer_timeout),
            idle_timeout: least(|endpoint| endpoint.config.idle_timeout),
            sides: both.map(Side::new),
            usage: Mutex::new(Usage {
                last: Instant::now(),
                last_nth: network.next_use(),
                lanes: 0,
                streams: 0,
            }),
            silent_since: Mutex::default(),
            work_ended: Notify::new(),
        });
        tokio::spawn(boxed(supervise(connection.clone())));
        connection
    }

    /// Returns the dialler's end (0) or the acceptor's end (1).
    pub(super) fn end(self: &Arc<Self>, at: usize) -> ConnectionEnd {
        ConnectionEnd { connection: self.clone(), at }
    }

    /// Returns the end that belongs to `node`.
    pub(super) fn end_of(self: &Arc<Self>, node: NodeId) -> ConnectionEnd {
        self.end(usize::from(self.id(0) != node))
    }

    /// Returns whether neither side is closed or draining.
    pub(super) fn is_up(&self) -> bool {
        self.sides.iter().all(|side| !side.closed.is_cancelled() && !side.draining.is_cancelled())
    }

    /// Counts a lane as open until the guard is dropped.
    pub(super) fn lane_work(self: &Arc<Self>) -> WorkGuard {
        self.usage.lock().lanes += 1;
        WorkGuard { connection: self.clone(), permit: None }
    }

    /// Counts a stream as open until the guard is dropped.
    pub(super) fn stream_work(self: &Arc<Self>, permit: OwnedSemaphorePermit) -> WorkGuard {
        self.usage.lock().streams += 1;
        WorkGuard { connection: self.clone(), permit: Some(permit) }
    }

    fn id(&self, at: usize) -> NodeId {
        self.sides[at].hello.contact.id
    }

    fn touch(&self) {
        let mut usage = self.usage.lock();
        usage.last = Instant::now();
        usage.last_nth = self.network.next_use();
    }

    fn is_quiet(&self) -> bool {
        let usage = self.usage.lock();
        usage.streams == 0 && self.sides.iter().all(Side::has_sent_all)
    }

    /// Returns whether traffic is blocked in at least one direction.
    fn is_silent(&self) -> bool {
        self.network.is_silent(self.id(0), self.id(1))
    }

    fn close_side(self: &Arc<Self>, at: usize, reason: CloseReason) {
        let side = &self.sides[at];
        if side.reason.set(reason).is_err() {
            return;
        }
        side.closed.cancel();
        if let Some(endpoint) = side.endpoint.upgrade() {
            endpoint.on_closed(&self.end(at), reason);
        }
        self.network.announce_change();
    }

    async fn until_silent_too_long(&self) {
        loop {
            self.network.until(|| self.is_silent()).await;
            *self.silent_since.lock() = Some(Instant::now());
            tokio::select! {
                biased;
                () = self.network.until(|| !self.is_silent()) => *self.silent_since.lock() = None,
                () = tokio::time::sleep(self.peer_timeout) => return,
            }
        }
    }

    async fn until_idle_too_long(&self) {
        loop {
            let last = self.usage.lock().last;
            tokio::time::sleep_until(last + self.idle_timeout).await;
            if self.usage.lock().last != last {
                continue;
            }
            if self.is_quiet() {
                return;
            }
            // Open streams and undelivered frames count as activity, so restart the idle timer.
            self.touch();
        }
    }
}

/// Enforces the idle and peer timeouts, and propagates a close from one side to the other.
async fn supervise(connection: Arc<Connection>) {
    let [dialler, acceptor] = &connection.sides;
    let closed_first = tokio::select! {
        biased;
        () = dialler.closed.cancelled() => 0,
        () = acceptor.closed.cancelled() => 1,
        () = connection.until_silent_too_long() => return close_both(&connection, CloseReason::TimedOut),
        () = connection.until_idle_too_long() => return close_both(&connection, CloseReason::Idle),
    };
    let other = 1 - closed_first;
    let reason = tokio::select! {
        biased;
        () = connection.sides[other].closed.cancelled() => None,
        reason = close_notification(&connection, closed_first) => Some(reason),
    };
    if let Some(reason) = reason {
        connection.close_side(other, reason);
    }
    close_both(&connection, CloseReason::Lost);
}

fn close_both(connection: &Arc<Connection>, reason: CloseReason) {
    for at in [0, 1] {
        connection.close_side(at, reason);
        // Lanes and streams in the inbox refer to the connection, so drop them to break the reference cycle.
        let untaken = std::mem::take(&mut *connection.sides[at].inbox.lock());
        drop(untaken);
        connection.sides[at].lanes.lock().clear();
    }
}

/// Waits until the peer of side `closed` is notified of the close or times out, and returns the close reason
/// that the peer observes.
async fn close_notification(connection: &Connection, closed: usize) -> CloseReason {
    let from = connection.id(closed);
    let to = connection.id(1 - closed);
    let reason = connection.sides[closed].reason.get().copied().unwrap_or(CloseReason::Lost);
    let is_announced = !matches!(reason, CloseReason::Lost | CloseReason::TimedOut);
    let left = Instant::now();
    // The notification is sent only once, because the closed side cannot retransmit.
    if is_announced && connection.network.delivers(from, to) {
        let (transmission, trip) = connection.network.reliable_trip(from, to, CLOSE_BYTES);
        if !(transmission + trip).is_zero() {
            tokio::time::sleep(transmission + trip).await;
        }
        if connection.network.is_open(from, to) {
            return reason;
        }
    }
    tokio::time::sleep_until(left + connection.peer_timeout).await;
    CloseReason::TimedOut
}

/// Simulated size of a close notification, in bytes.
const CLOSE_BYTES: usize = 50;

impl Side {
    fn has_sent_all(&self) -> bool {
        let lanes = self.lanes.lock();
        lanes.values().all(|(sender, pipe)| sender.queued_bytes() == 0 && pipe.is_empty())
    }
}

impl ConnectionEnd {
    pub(super) fn mine(&self) -> &Side {
        &self.connection.sides[self.at]
    }

    pub(super) fn theirs(&self) -> &Side {
        &self.connection.sides[1 - self.at]
    }

    pub(super) fn connection(&self) -> &Arc<Connection> {
        &self.connection
    }

    /// Returns the opposite end of the connection.
    pub(super) fn other(&self) -> Self {
        self.connection.end(1 - self.at)
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.connection, &other.connection)
    }

    pub(super) fn me(&self) -> NodeId {
        self.connection.id(self.at)
    }

    pub(super) fn peer(&self) -> NodeId {
        self.connection.id(1 - self.at)
    }

    pub(super) fn info(&self) -> PeerInfo {
        let mine = self.mine();
        let hello = &self.theirs().hello;
        PeerInfo {
            id: hello.contact.id,
            remote: hello.listen,
            contact: hello.contact.clone(),
            realms: hello.realms.clone(),
            capabilities: hello.capabilities,
            version: self.connection.version,
            agent: hello.agent.clone(),
            instance: hello.instance,
            rtt: self.connection.network.rtt(self.me(), self.peer()),
            dialled: self.at == 0,
            frames_sent: mine.frames_sent.load(Ordering::Relaxed),
            frames_received: mine.frames_received.load(Ordering::Relaxed),
        }
    }

    /// Implements [`Transport::silent_for`](crate::Transport::silent_for), assuming that data is always in
    /// flight.
    pub(super) fn silent_for(&self) -> Option<Duration> {
        let since = (*self.connection.silent_since.lock()).filter(|_| self.connection.is_silent())?;
        let rtt = self.connection.network.rtt(self.me(), self.peer());
        Some(since.elapsed()).filter(|waited| is_overdue(*waited, rtt))
    }

    /// Closes this side. The peer is notified unless the network blocks the notification.
    pub(super) fn close(&self, reason: CloseReason) {
        self.connection.close_side(self.at, reason);
    }

    pub(super) fn mark_pooled(&self) {
        self.mine().pooled.store(true, Ordering::Relaxed);
    }

    pub(super) fn was_pooled(&self) -> bool {
        self.mine().pooled.load(Ordering::Relaxed)
    }

    pub(super) fn is_closed(&self) -> bool {
        self.mine().closed.is_cancelled()
    }

    pub(super) async fn closed(&self) {
        self.mine().closed.cancelled().await;
    }

    /// Returns the reason why this side was closed.
    pub(super) fn reason(&self) -> CloseReason {
        self.mine().reason.get().copied().unwrap_or(CloseReason::Lost)
    }

    /// Returns whether this side may open new lanes and streams.
    pub(super) fn is_usable(&self) -> bool {
        !self.is_closed() && !self.mine().draining.is_cancelled()
    }

    /// Starts draining this side, and the peer's side too if it is reachable.
    pub(super) fn drain(&self) {
        self.mine().draining.cancel();
        if self.connection.network.delivers(self.me(), self.peer()) {
            self.theirs().draining.cancel();
        }
    }

    pub(super) fn draining_token(&self) -> CancellationToken {
        self.mine().draining.clone()
    }

    pub(super) async fn draining(&self) {
        self.mine().draining.cancelled().await;
    }

    /// Waits until all lanes and streams have ended, or the connection closes.
    pub(super) async fn drained(&self) {
        loop {
            let work_ended = self.connection.work_ended.notified();
            tokio::pin!(work_ended);
            work_ended.as_mut().enable();
            let is_drained = {
                let usage = self.connection.usage.lock();
                usage.lanes == 0 && usage.streams == 0
            };
            if is_drained {
                return;
            }
            tokio::select! {
                biased;
                () = self.closed() => return,
                () = work_ended => {}
            }
        }
    }

    /// Returns whether no frame is in flight and no stream is open.
    pub(super) fn is_quiet(&self) -> bool {
        self.connection.is_quiet()
    }

    /// Returns the network-wide sequence number of this connection's last use, for LRU eviction.
    pub(super) fn last_used(&self) -> u64 {
        self.connection.usage.lock().last_nth
    }

    /// Simulates sending `bytes` bytes to the peer, and returns their arrival time.
    pub(super) fn departure(&self, bytes: usize) -> Instant {
        let (transmission, trip) = self.connection.network.reliable_trip(self.me(), self.peer(), bytes);
        self.occupy_link(transmission) + trip
    }

    /// Simulates sending a datagram, and returns the arrival times of up to two copies. The datagram is
    /// dropped if the send backlog is too long.
    pub(super) fn datagram_departure(&self, bytes: usize) -> [Option<Instant>; 2] {
        let network = &self.connection.network;
        let behind = self.mine().link_free_at.lock().saturating_duration_since(Instant::now());
        if behind > SEND_BACKLOG_MAX || !network.can_send(self.me(), self.peer()) {
            return [None; 2];
        }
        let (transmission, trips) = network.datagram_trips(self.me(), self.peer(), bytes);
        let departed = self.occupy_link(transmission);
        trips.map(|trip| trip.map(|trip| departed + trip))
    }

    /// Samples the one-way delay of a small packet to the peer.
    pub(super) fn trip(&self) -> Duration {
        self.connection.network.reliable_trip(self.me(), self.peer(), 0).1
    }

    /// Returns whether packets from the peer are currently delivered.
    pub(super) fn hears_peer(&self) -> bool {
        self.connection.network.delivers(self.peer(), self.me())
    }

    pub(super) async fn until_hears_peer(&self) {
        self.connection.network.until_delivers(self.peer(), self.me()).await;
    }

    pub(super) fn drain_timeout(&self) -> Duration {
        self.mine().drain_timeout
    }

    /// Waits until this node is not paused.
    pub(super) async fn until_running(&self) {
        self.connection.network.until_running(self.me()).await;
    }

    pub(super) fn count_sent(&self, frame: &Frame) {
        self.connection.touch();
        self.mine().frames_sent.fetch_add(1, Ordering::Relaxed);
        if let Some(endpoint) = self.mine().endpoint.upgrade() {
            endpoint.count_sent(frame);
        }
    }

    pub(super) fn count_received(&self, frame: &Frame) {
        self.connection.touch();
        self.mine().frames_received.fetch_add(1, Ordering::Relaxed);
        if let Some(endpoint) = self.mine().endpoint.upgrade() {
            endpoint.count_received(frame);
        }
    }

    /// Counts a drop in this node's metrics.
    pub(super) fn count_dropped(&self, what: Dropped) {
        if let Some(endpoint) = self.mine().endpoint.upgrade() {
            endpoint.count_dropped(what);
        }
    }

    /// Delivers a locally opened lane or stream to the peer.
    pub(super) fn hand_over(&self, arrival: Arrival) {
        self.theirs().inbox.lock().push_back(arrival);
        self.theirs().inbox_filled.notify_one();
    }

    /// Waits for the next lane or stream that the peer opens.
    pub(super) async fn next_arrival(&self) -> Arrival {
        loop {
            let next = self.mine().inbox.lock().pop_front();
            if let Some(arrival) = next {
                return arrival;
            }
            self.mine().inbox_filled.notified().await;
        }
    }

    fn occupy_link(&self, transmission: Duration) -> Instant {
        let mut free = self.mine().link_free_at.lock();
        *free = (*free).max(Instant::now()) + transmission;
        *free
    }
}

/// Send backlog beyond which datagrams are dropped, to simulate a full send buffer.
const SEND_BACKLOG_MAX: Duration = Duration::from_millis(500);

impl Drop for WorkGuard {
    fn drop(&mut self) {
        let mut usage = self.connection.usage.lock();
        match self.permit.take() {
            Some(_) => usage.streams -= 1,
            None => usage.lanes -= 1,
        }
        drop(usage);
        self.connection.touch();
        self.connection.work_ended.notify_waiters();
    }
}
