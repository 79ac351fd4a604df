//! The QUIC implementation of [`Transport`], and the state shared by its components.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::erase::boxed;
use macula_proto::{Capabilities, Contact, Frame, NodeId, Timestamp};
use parking_lot::Mutex;
use quinn::{Connection, Endpoint, SendDatagramError, ServerConfig, TransportConfig};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rustls::pki_types::UnixTime;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::accept::{SourceSlot, Sources};
use super::addresses::canonical;
use super::backoff::DialFailures;
use super::board::BoardCheck;
use super::config::{BindError, QuicConfig};
use super::crossing::Crossings;
use super::dial::{DialTarget, Outcome, PendingDial};
use super::duplicate::{Duplicates, InstalledCheck};
use super::endpoint::{self, NodeRuntime, NodeSocket};
use super::hello::{LocalHello, PeerHello};
use super::link::{Link, NewLink};
use super::order::OlderLinks;
use super::path::{LinkPath, Paths, RelaySearch, is_virtual};
use super::peer_events::PeerEvents;
use super::peer_refusals::PeerRefusals;
use super::pool::{Pool, Room};
use super::receive::{Handler, Receiver};
use super::stream::{FrameReader, QuicRx, QuicTx, halves};
use super::tls::Credentials;
use crate::metrics::Dropped;
use crate::{
    AddressBook, CloseReason, HangUp, Inbound, LaneId, LaneSender, PeerEvent, PeerInfo, StreamError,
    StreamTx as _, Target, Transport, TransportError, TransportMetrics,
};

/// A [`Transport`] over QUIC: one UDP port, mutual TLS 1.3.
///
/// Its tasks run on the tokio runtime where it was bound, whichever thread calls its methods. Connections
/// close gracefully when [`serve`](Transport::serve) is stopped. If the `serve` future is dropped instead,
/// they close immediately with `CloseReason::Lost`, and `serve` can be called again.
///
/// ```no_run
/// use std::sync::Arc;
/// use macula_transport::{AddressBook, Identity, QuicConfig, QuicTransport};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let config = QuicConfig::new(Identity::generate(), "[::]:4433".parse()?);
/// let transport = QuicTransport::bind(config, Arc::new(AddressBook::new(10_000)))?;
/// println!("listening on {}", transport.local_addr());
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct QuicTransport {
    pub(crate) inner: Arc<Inner>,
}

/// The shared state of one endpoint.
pub(crate) struct Inner {
    pub(crate) endpoint: Endpoint,
    pub(crate) socket: NodeSocket,
    pub(crate) paths: Paths,
    pub(crate) server: ServerConfig,
    pub(crate) config: Arc<QuicConfig>,
    events: PeerEvents,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) metrics: TransportMetrics,
    pub(crate) pool: Arc<Mutex<Pool<Arc<Link>>>>,
    pub(crate) dials: Mutex<BTreeMap<DialTarget, Vec<PendingDial>>>,
    pub(crate) crossings: Crossings,
    pub(crate) duplicates: Mutex<Duplicates>,
    pub(crate) sources: Arc<Sources>,
    pub(crate) peer_refusals: PeerRefusals,
    pub(crate) backoff: Mutex<DialFailures>,
    pub(crate) runtime: Handle,
    /// Tracks all spawned tasks.
    pub(crate) tasks: TaskTracker,
    /// Cancelled when shutdown starts.
    pub(crate) stopping: CancellationToken,
    id: NodeId,
    transport_config: Arc<TransportConfig>,
    pub(crate) book: Arc<AddressBook>,
    rng: Mutex<StdRng>,
    /// Signalled when a link is added.
    added: Notify,
}

impl QuicTransport {
    /// Binds the socket. The transport can dial immediately, and accepts connections once `serve` is running.
    ///
    /// # Errors
    /// [`BindError`] if the port is in use, a setting is invalid, or there is no tokio runtime.
    pub fn bind(config: QuicConfig, book: Arc<AddressBook>) -> Result<Self, BindError> {
        config.validate()?;
        let runtime = Handle::try_current().map_err(|_| BindError::NoRuntime)?;
        let credentials = Credentials::new(&config)?;
        let transport_config = Arc::new(endpoint::transport_before_hello(&config)?);
        let server = endpoint::server(&config, &credentials, transport_config.clone())?;
        let socket = NodeSocket::default();
        let config = Arc::new(config);
        let id = config.identity.id();
        let pool = Arc::new(Mutex::new(Pool::new(id, config.connections_max)));
        let paths = Paths::new(&config, pool.clone(), endpoint::bind(&config, |bound| socket.wrap(bound))?)?;
        let node_runtime = Arc::new(NodeRuntime::default());
        let endpoint = endpoint::open(&config, server.clone(), paths.socket.clone(), node_runtime)?;
        #[cfg(feature = "testing")]
        if let Some(network) = &config.memory_udp {
            socket.memory.get_or_init(|| (network.clone(), paths.bound));
        }
        let inner = Inner {
            endpoint,
            socket,
            paths,
            server,
            credentials,
            metrics: config.metrics.clone(),
            pool,
            dials: Mutex::default(),
            crossings: Crossings::new(id),
            duplicates: Mutex::new(Duplicates::new(config.clock.now())),
            sources: Arc::default(),
            peer_refusals: PeerRefusals::default(),
            runtime,
            tasks: TaskTracker::new(),
            stopping: CancellationToken::new(),
            id,
            transport_config,
            book,
            backoff: Mutex::new(DialFailures::new(config.backoff_min, config.backoff_max)),
            rng: Mutex::new(StdRng::from_rng(&mut rand::rng())),
            events: PeerEvents::default(),
            added: Notify::new(),
            config,
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Returns the address that the socket is bound to, including the assigned port.
    pub fn local_addr(&self) -> SocketAddr {
        self.inner.paths.bound
    }

    /// Closes the UDP socket, so that its port can be bound again while clones of this transport still exist.
    ///
    /// Call this only after the transport has stopped. Nothing is sent or received afterwards, so peers that
    /// are still connected are not notified.
    pub fn release_socket(&self) {
        self.inner.socket.close();
    }

    /// Returns the transport's metrics.
    pub fn metrics(&self) -> &TransportMetrics {
        &self.inner.metrics
    }

    /// Returns the address of an older process that uses this node's key, for example on a cloned machine.
    ///
    /// While that process is alive, this one stays on standby and has no connections.
    pub fn stands_by_for(&self) -> Option<SocketAddr> {
        self.inner.original()
    }

    /// Returns the peer that has lately refused this node as the clone of another machine.
    pub fn refused_as_clone_by(&self) -> Option<NodeId> {
        self.inner.refused_as_clone_by()
    }

    /// Lets `check` decide which of the machines with one key is admitted.
    pub fn set_board_check(&self, check: BoardCheck) {
        self.inner.duplicates.lock().check = Some(InstalledCheck(check));
    }
}

impl Transport for QuicTransport {
    type Tx = QuicTx;
    type Rx = QuicRx;

    fn local(&self) -> Contact {
        self.inner.paths.contact()
    }

    async fn serve<H: Inbound<Self>>(&self, handler: H, stop: CancellationToken) {
        let mut serving = Serving { inner: &self.inner, ends_in_order: false };
        self.inner.begin(Arc::new(Handler(handler)));
        let mut maintenance = pin!(async { tokio::join!(self.inner.maintenance(), self.inner.keep_paths()) });
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                incoming = self.inner.endpoint.accept() => match incoming {
                    Some(incoming) => self.inner.on_incoming(incoming),
                    None => break,
                },
                _ = &mut maintenance => {}
            }
        }
        self.inner.end().await;
        serving.ends_in_order = true;
    }

    async fn connect(&self, target: Target) -> Result<PeerInfo, TransportError> {
        let link = match target {
            Target::Id(id) => self.inner.link_to(id).await?,
            // A contact with this node's id may be another process that uses the same key.
            Target::Contact(contact) if contact.id == self.inner.id => {
                return Err(self.inner.probe_duplicate(contact.addrs).await);
            }
            Target::Contact(contact) => {
                self.inner.link_for(DialTarget::Peer, contact.id, contact.addrs).await?
            }
            Target::Addr(addr) => self.inner.link_to_addr(addr).await?,
        };
        Ok(link.info())
    }

    async fn reconnect(&self, contact: Contact) -> Result<PeerInfo, TransportError> {
        let link = self.inner.link_for(DialTarget::Retry, contact.id, contact.addrs).await?;
        Ok(link.info())
    }

    fn datagram(&self, to: NodeId, frame: Frame) -> Result<(), TransportError> {
        let link = self.inner.pool.lock().current(&to).ok_or(TransportError::NotConnected(to))?;
        let bytes = frame.wire_len();
        if link.connection.datagram_send_buffer_space() < bytes {
            link.metrics.dropped(Dropped::DatagramBuffer);
        }
        link.expect_answer(self.inner.config.clock.now());
        match link.connection.send_datagram(frame.to_bytes()) {
            Ok(()) => {
                link.count_sent(&frame);
                Ok(())
            }
            Err(SendDatagramError::ConnectionLost(_)) => Err(TransportError::NotConnected(to)),
            Err(_too_large) => {
                let bytes_max = link.connection.max_datagram_size().unwrap_or(0);
                Err(TransportError::TooLarge { bytes, bytes_max })
            }
        }
    }

    async fn lane(&self, to: NodeId, lane: LaneId) -> Result<LaneSender, TransportError> {
        if usize::from(lane.0) >= LaneId::COUNT {
            return Err(TransportError::NoSuchLane(lane));
        }
        // The link may start draining between lookup and use, so retry once with a new link.
        for _ in 0..2 {
            if let Some(sender) = self.inner.link_to(to).await?.lane(lane) {
                return Ok(sender);
            }
        }
        Err(TransportError::NotConnected(to))
    }

    async fn stream(&self, to: NodeId, first: Frame) -> Result<(QuicTx, QuicRx), TransportError> {
        let link = self.inner.link_to(to).await?;
        let (tx, rx) = link.connection.open_bi().await.map_err(|_| TransportError::NotConnected(to))?;
        let (mut tx, rx) = halves(&link, tx, FrameReader::new(rx));
        match tx.send(first).await {
            Err(StreamError::Lost) => Err(TransportError::NotConnected(to)),
            // If the peer rejected the stream, the caller sees the error when it uses the stream.
            _ => Ok((tx, rx)),
        }
    }

    fn peers(&self) -> Vec<PeerInfo> {
        let links = self.inner.pool.lock().all();
        links.iter().map(|link| link.info()).collect()
    }

    fn is_connected(&self, id: &NodeId) -> bool {
        self.inner.pool.lock().current(id).is_some()
    }

    fn silent_for(&self, id: &NodeId) -> Option<Duration> {
        let link = self.inner.pool.lock().current(id)?;
        link.silent_for()
    }

    fn is_ack_late(&self, id: &NodeId) -> bool {
        let link = self.inner.pool.lock().current(id);
        link.is_some_and(|link| link.is_ack_late())
    }

    fn sent_bytes(&self, id: &NodeId) -> u64 {
        let link = self.inner.pool.lock().current(id);
        link.map_or(0, |link| link.connection.stats().udp_tx.bytes)
    }
}

impl fmt::Debug for QuicTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "QuicTransport({} at {})", self.inner.id.short(), self.inner.paths.bound)
    }
}

/// A guard that closes all connections as lost if the `serve` future is dropped before a graceful shutdown.
struct Serving<'a> {
    inner: &'a Inner,
    ends_in_order: bool,
}

impl Drop for Serving<'_> {
    fn drop(&mut self) {
        if !self.ends_in_order {
            self.inner.lose_all();
        }
        self.inner.events.receiver.send_replace(None);
    }
}

/// The side that opened a connection.
pub(crate) enum Origin {
    /// This node dialled the address.
    Dialled(SocketAddr),
    /// The peer completed the TLS handshake from `remote`.
    Accepted { remote: SocketAddr, source: Option<SourceSlot> },
}

/// Pool capacity reserved for a handshake in progress. Released on drop unless it was used.
pub(crate) struct PoolReservation {
    inner: Arc<Inner>,
    taken: bool,
}

impl Drop for PoolReservation {
    fn drop(&mut self) {
        if !self.taken {
            self.inner.pool.lock().release();
        }
    }
}

impl HangUp for QuicTransport {
    fn hang_up(&self, id: &NodeId) {
        let links = self.inner.pool.lock().with(id);
        links.iter().for_each(|link| link.close(CloseReason::GivenUp));
    }

    fn hang_up_if_dead(&self, id: &NodeId) {
        self.inner.hang_up_if_dead(*id);
    }

    fn is_back(&self, id: &NodeId) {
        self.inner.backoff.lock().succeeded(id);
    }
}

impl Inner {
    pub(crate) fn local_hello(&self) -> LocalHello {
        let switched_off = if self.config.is_relay() { Capabilities::default() } else { Capabilities::RELAY };
        LocalHello {
            contact: self.paths.contact(),
            realms: self.config.realms.clone(),
            capabilities: self.config.capabilities.without(switched_off),
            versions: self.config.versions,
            agent: self.config.agent.clone(),
            instance: self.config.instance,
            board: self.config.board.clone(),
            age: self.age(),
            is_closed: !self.credentials.trust().is_open(),
        }
    }

    pub(crate) fn transport_config_for(&self, remote: SocketAddr) -> Arc<TransportConfig> {
        if is_virtual(remote) { &self.paths.transport_config } else { &self.transport_config }.clone()
    }

    async fn link_to(self: &Arc<Self>, id: NodeId) -> Outcome {
        if let Some(link) = self.pool.lock().current(&id) {
            return Ok(link);
        }
        // Box the dial, to keep this future small in the common case of an existing connection.
        Box::pin(self.link_for(DialTarget::Peer, id, self.book.addrs(&id))).await
    }

    async fn link_for(
        self: &Arc<Self>,
        target: fn(NodeId) -> DialTarget,
        id: NodeId,
        addrs: Vec<SocketAddr>,
    ) -> Outcome {
        if id == self.id {
            return Err(TransportError::Myself);
        }
        if let Some(link) = self.pool.lock().current(&id) {
            return Ok(link);
        }
        // An IPv4 socket cannot reach IPv6 addresses, but a relay may.
        let is_known = !addrs.is_empty();
        let is_usable = |addr: &SocketAddr| {
            !is_virtual(canonical(*addr)) && (self.paths.bound.is_ipv6() || addr.is_ipv4())
        };
        let addrs: Vec<SocketAddr> = addrs.into_iter().filter(is_usable).collect();
        let target = target(id);
        let is_relayable = || is_known && self.paths.has_relays_for(id, RelaySearch::Any);
        if addrs.is_empty() && !is_relayable() && !self.dials.lock().contains_key(&target) {
            return Err(TransportError::NoAddress(id));
        }
        self.dial(target, addrs).await
    }

    async fn link_to_addr(self: &Arc<Self>, addr: SocketAddr) -> Outcome {
        let addr = canonical(addr);
        if is_virtual(addr) {
            return Err(TransportError::Connection { addr, cause: "the address is reserved".into() });
        }
        match self.existing_link_to(addr) {
            Some(link) => Ok(link),
            None => self.dial(DialTarget::Address(addr), vec![addr]).await,
        }
    }

    /// Returns the link that makes a dial to `addr` unnecessary.
    pub(crate) fn existing_link_to(&self, addr: SocketAddr) -> Option<Arc<Link>> {
        let links = self.pool.lock().all();
        links.into_iter().find(|link| link.dialled == Some(addr) || link.remote() == addr)
    }

    /// Returns the link to `id` if it makes a dial to `target` unnecessary.
    pub(crate) fn link_meeting(&self, target: &DialTarget, id: NodeId) -> Option<Arc<Link>> {
        self.pool.lock().current(&id).filter(|link| target.is_met_by(link))
    }

    /// Waits for a link to `id` that satisfies `target`, regardless of which side dialled.
    pub(crate) async fn linked(&self, target: &DialTarget, id: NodeId) -> Arc<Link> {
        self.wait_for_link(|| self.link_meeting(target, id)).await
    }

    /// Waits until `find` returns a link. It is called again whenever one is added.
    pub(crate) async fn wait_for_link(&self, find: impl Fn() -> Option<Arc<Link>>) -> Arc<Link> {
        loop {
            let added = self.added.notified();
            tokio::pin!(added);
            added.as_mut().enable();
            if let Some(link) = find() {
                return link;
            }
            added.await;
        }
    }

    /// Returns an error if all of `addrs` are in backoff for this peer.
    pub(crate) fn may_dial(&self, id: &NodeId, addrs: &[SocketAddr]) -> Result<(), TransportError> {
        match self.backoff.lock().wait(id, addrs, self.config.clock.now()) {
            Some((retry_in, cause)) => Err(TransportError::BackingOff { id: *id, retry_in, cause }),
            None => Ok(()),
        }
    }

    pub(crate) fn note_dial(&self, id: NodeId, addrs: &[SocketAddr], outcome: &Outcome) {
        let mut backoff = self.backoff.lock();
        match outcome {
            Ok(_) => backoff.succeeded(&id),
            // These errors are local, so the peer is not put in backoff.
            Err(TransportError::PoolFull(_) | TransportError::Closed) => {}
            Err(error) => {
                let cause = error.to_string();
                let now = self.config.clock.now();
                backoff.failed(id, addrs, cause, now, &mut *self.rng.lock());
                let _ = self.paths.unresponsive.send(id);
            }
        }
    }

    /// Reserves pool capacity with one of the pool's methods, evicting a connection if necessary.
    pub(crate) fn reserve(
        self: &Arc<Self>,
        reserve: impl FnOnce(&mut Pool<Arc<Link>>, Timestamp) -> Room<Arc<Link>>,
    ) -> Result<PoolReservation, TransportError> {
        if self.stopping.is_cancelled() {
            return Err(TransportError::Closed);
        }
        let room = reserve(&mut self.pool.lock(), self.config.clock.now());
        match room {
            Room::Yes => {}
            Room::Evict(link) => self.begin_drain(&link, CloseReason::Evicted),
            Room::Full => return Err(TransportError::PoolFull(self.config.connections_max)),
        }
        Ok(PoolReservation { inner: self.clone(), taken: false })
    }

    /// Adds a connection to the pool after its hello exchange has succeeded.
    pub(crate) fn add(
        self: &Arc<Self>,
        mut reservation: PoolReservation,
        id: NodeId,
        connection: Connection,
        peer: PeerHello,
        origin: Origin,
    ) -> Arc<Link> {
        let (remote, dialled, source) = match origin {
            Origin::Dialled(addr) => (canonical(connection.remote_address()), Some(addr), None),
            Origin::Accepted { remote, source } => (remote, None, source),
        };
        endpoint::raise_limits(&connection, &self.config);
        let instance = peer.instance;
        let older = self.pool.lock().with(&id);
        let link = Link::new(NewLink {
            id,
            path: LinkPath::new(&self.paths, &connection, remote, peer.capabilities),
            connection,
            peer,
            dialled,
            metrics: self.metrics.clone(),
            lane_bytes: self.config.lane_bytes,
            clock: self.config.clock.clone(),
            runtime: self.runtime.clone(),
            source,
            shown: self.credentials.identity(),
            older: OlderLinks::new(&older),
        });
        self.paths.await_reservation(&link);
        reservation.taken = true;
        let added = {
            let mut pool = self.pool.lock();
            self.duplicates.lock().admit(id, instance);
            let added = pool.add(id, instance, link.clone());
            if added.restarted {
                self.events.queue(PeerEvent::Down { id, reason: CloseReason::Lost });
            }
            if added.is_new || added.restarted {
                self.events.queue(PeerEvent::Up(link.info()));
            }
            added
        };
        self.metrics.opened();
        self.backoff.lock().succeeded(&id);
        self.sources.handshake_limit.lock().remember_peer(link.path.first_hop.ip());
        self.peer_refusals.accepted(&id, self.config.clock.now());
        added.dead.iter().for_each(|link| link.close(CloseReason::Lost));
        self.on_path_added(&link, remote, &older);
        self.tasks.spawn_on(boxed(run(self.clone(), link.clone())), &self.runtime);
        added.superseded.iter().for_each(|link| self.begin_drain(link, CloseReason::Evicted));
        self.evict_surplus();
        if self.stopping.is_cancelled() {
            self.begin_drain(&link, CloseReason::Shutdown);
        }
        if self.original().is_some() {
            link.close(CloseReason::Lost);
        }
        self.recheck_peer(&link, UnixTime::now());
        self.events.deliver();
        self.added.notify_waiters();
        link
    }

    /// Drains idle connections while the pool exceeds its limit.
    pub(crate) fn evict_surplus(self: &Arc<Self>) {
        let next = || self.pool.lock().evict_surplus(self.config.clock.now());
        std::iter::from_fn(next).for_each(|link| self.begin_drain(&link, CloseReason::Evicted));
    }

    fn begin(&self, receiver: Arc<dyn Receiver>) {
        let pool = self.pool.lock();
        self.events.receiver.send_replace(Some(receiver));
        pool.all().iter().for_each(|link| self.events.queue(PeerEvent::Up(link.info())));
        drop(pool);
        self.events.deliver();
    }

    /// Closes all connections immediately and reports their peers as down.
    fn lose_all(&self) {
        {
            let mut pool = self.pool.lock();
            for link in pool.every() {
                link.close(CloseReason::Lost);
                if pool.remove(&link.id, &link) {
                    self.events.queue(PeerEvent::Down { id: link.id, reason: CloseReason::Lost });
                }
            }
        }
        self.events.deliver();
    }

    /// Shuts down gracefully: refuses new connections, drains the existing ones and closes the endpoint.
    async fn end(self: &Arc<Self>) {
        self.stopping.cancel();
        self.paths.begin_shutdown();
        let links = self.pool.lock().every();
        links.iter().for_each(|link| self.begin_drain(link, CloseReason::Shutdown));
        self.tasks.close();
        let refuse_others = async {
            while let Some(incoming) = self.endpoint.accept().await {
                incoming.refuse();
            }
        };
        // Allow one `drain` period each for flushing lanes, finishing streams and delivering received frames.
        let deadline = self.config.drain * 3 + Duration::from_millis(100);
        tokio::select! {
            _ = timeout(deadline, self.tasks.wait()) => {}
            () = refuse_others => {}
        }
        self.endpoint.close(CloseReason::Shutdown.code().into(), b"");
        let _ = timeout(Duration::from_millis(500), self.endpoint.wait_idle()).await;
        let _ = timeout(Duration::from_millis(500), self.tasks.wait()).await;
    }

    pub(crate) const fn id(&self) -> NodeId {
        self.id
    }
}

/// Serves a link until it closes, then removes it from the pool.
async fn run(inner: Arc<Inner>, link: Arc<Link>) {
    let mut receiver = inner.events.receiver.subscribe();
    let receiver = tokio::select! {
        served = receiver.wait_for(Option::is_some) => served.ok().and_then(|receiver| receiver.clone()),
        _ = link.connection.closed() => None,
    };
    if let Some(receiver) = receiver {
        // Deliver the `Up` event before any of the peer's frames.
        inner.events.deliver();
        receiver.run(inner.clone(), link.clone()).await;
    }
    inner.paths.on_path_closed(&link);
    link.lanes_read.add_all();
    let reason = link.close_reason();
    inner.note_end(&link);
    link.stop_lanes();
    {
        let mut pool = inner.pool.lock();
        if pool.remove(&link.id, &link) {
            inner.events.queue(PeerEvent::Down { id: link.id, reason });
        }
    }
    inner.metrics.closed(reason);
    inner.events.deliver();
}

#[cfg(test)]
#[path = "transport_test.rs"]
mod tests;

#[cfg(test)]
#[path = "limits_test.rs"]
mod limits_tests;
