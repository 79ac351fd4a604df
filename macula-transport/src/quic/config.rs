//! Configuration of the QUIC transport.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use macula_proto::limits::{CONTACT_ADDRS_MAX, REALMS_MAX};
use macula_proto::{ALPN, Capabilities, Clock, Events, RateLimit, Realm, SystemClock, VersionRange};

use super::board::Board;
use super::path::TunnelConnector;
use super::path::table::RelayRates;
use super::trust::{Trust, TrustError};
use crate::{Identity, TransportMetrics};

/// Maximum number of ALPN protocols.
const ALPN_MAX: usize = 8;

/// Settings of a [`QuicTransport`](super::QuicTransport). Start from [`QuicConfig::new`] and override fields
/// as needed.
#[derive(Clone)]
#[non_exhaustive]
pub struct QuicConfig {
    /// The node's key and certificate chain.
    pub identity: Identity,
    /// The listen address. `[::]` also accepts IPv4, and port 0 selects a free port.
    pub listen: SocketAddr,
    /// Up to 8 addresses to advertise instead of `listen`, for example behind NAT or in a container.
    ///
    /// If empty, the listen address is advertised, or the machine's addresses for a wildcard listener,
    /// together with any external address at which a peer's test packet has arrived.
    pub advertise: Vec<SocketAddr>,
    /// Whether to advertise any addresses. A short-lived client can disable this. Defaults to `true`.
    pub is_reachable: bool,
    /// Whether the node pays for its traffic. It tells other members so, and tests its reachability and redials
    /// less often. Defaults to `false`.
    pub is_metered: bool,
    /// Whether the transport neither dials nor accepts connections. Defaults to `false`.
    pub is_isolated: bool,
    /// The peers to trust. Defaults to [`Trust::Open`].
    pub trust: Trust,
    /// The realms to join, at least one. Peers must share a realm. Defaults to the default realm.
    pub realms: Vec<Realm>,
    /// The optional features announced to peers. Relays, hole punching and tunnels need
    /// [`Capabilities::PATHS`]. Defaults to none.
    pub capabilities: Capabilities,
    /// The supported protocol versions.
    pub versions: VersionRange,
    /// ALPN protocols (RFC 7301) in order of preference: 1 to 8 names of 1 to 255 bytes.
    ///
    /// Peers must share a protocol, so a custom name separates meshes on the same network. Defaults to
    /// [`macula_proto::ALPN`].
    pub alpn: Vec<String>,
    /// Human-readable software name and version, at most 64 bytes.
    pub agent: String,
    /// Identifies this run of the process, so that peers can detect a restart. Defaults to a random value.
    pub instance: u64,
    /// The machine, by which peers tell this node from its clones. By default, none is described.
    pub board: Board,

    /// Maximum number of pooled connections. Each uses a few hundred KiB under load. Defaults to 100.
    pub connections_max: usize,
    /// Time without application frames after which a connection is closed. Keep-alive pings do not count as
    /// activity. Defaults to 60 s.
    pub idle: Duration,
    /// Interval between pings that keep NAT bindings and the connection alive. Defaults to 30 s.
    pub keep_alive: Duration,
    /// Time without any packet from a peer after which its connection is closed with
    /// [`CloseReason::TimedOut`](crate::CloseReason).
    ///
    /// Must be more than twice `keep_alive`, so that a lost ping does not close the connection. The
    /// membership protocol detects failures much sooner. Defaults to 75 s.
    pub dead_after: Duration,
    /// Timeout for the TLS handshake and the hello together, on either side. For a tunnel, it counts from the
    /// start of the tunnel. Defaults to 5 s.
    pub handshake_timeout: Duration,
    /// Timeout for the first frame of an incoming stream. Defaults to 5 s.
    pub first_frame_timeout: Duration,
    /// Maximum time that a graceful close waits for open streams to end and for the peer's GO_AWAY frame.
    /// Defaults to 5 s.
    pub drain: Duration,

    /// Maximum number of concurrent streams that one peer may open. Defaults to 1,024.
    pub streams_max: u32,
    /// Queue capacity per lane and peer, in bytes. Defaults to 512 KiB, which a fast link sends in a few
    /// milliseconds.
    pub lane_bytes: usize,
    /// Flow control window per stream: the maximum bytes in flight or received but unread. Defaults to 2 MiB.
    pub stream_window_bytes: u32,
    /// Flow control window for all streams of a connection, in bytes. Defaults to 8 MiB.
    pub connection_window_bytes: u32,
    /// Upper bound for path MTU discovery, in bytes of UDP payload. Defaults to 6,500.
    ///
    /// Keep it below 6,553, because segmentation offload sends ten packets at once and is limited to 64 KiB.
    pub mtu_max: u16,
    /// Size of the UDP socket buffers, in bytes. A warning is logged if the kernel clamps it.
    /// Defaults to 4 MiB.
    pub socket_buffer_bytes: usize,

    /// Maximum number of incoming connections per IPv4 address or IPv6 /64. Certified peers and peers with a
    /// reservation stop counting once they are admitted, since many may share a NAT. Defaults to 32.
    pub per_source_max: usize,
    /// Whether loopback and automatically detected local addresses are exempt from `per_source_max` and from
    /// the handshake rate limit. Defaults to `true`.
    pub loopback_exempt: bool,
    /// Maximum number of concurrent incoming handshakes. Further attempts are ignored. Defaults to 256.
    ///
    /// Attempts are also ignored while twice this number of connections exist outside the pool, which
    /// includes recently failed handshakes. Each of them uses about 120 KiB.
    pub half_open_max: usize,
    /// Number of concurrent handshakes at which address validation (RFC 9000 §8.1.2) becomes mandatory.
    /// Defaults to 32.
    pub retry_above: usize,

    /// Backoff after the first failed dial. It doubles with each failure, and jitter shortens it by up to
    /// half. Defaults to 500 ms.
    pub backoff_min: Duration,
    /// Maximum backoff. Defaults to 60 s.
    pub backoff_max: Duration,
    /// Delay before a peer's next address is tried in parallel (RFC 8305 §5). Defaults to 250 ms.
    pub dial_stagger: Duration,

    /// The settings for relaying. They apply if `capabilities` includes [`Capabilities::RELAY`].
    pub relay: RelayConfig,
    /// Opens tunnels to peers that do not answer over UDP. With the `tunnel` feature, it defaults to a
    /// `WebSocketConnector`, which an in-memory network does not use. Otherwise, it defaults to none.
    pub tunnel_connector: Option<Arc<dyn TunnelConnector>>,
    /// The time source. Defaults to the system clock.
    pub clock: Arc<dyn Clock>,
    /// The metrics to update. Defaults to a new set.
    pub metrics: TransportMetrics,
    /// The sink for operational events. By default, they are only logged.
    pub events: Events,
    /// Packet loss and delay to inject in tests. Defaults to none.
    #[cfg(feature = "testing")]
    pub line_faults: Option<super::LineFaults>,
    /// An in-memory UDP network to use instead of a real socket in tests. Defaults to none.
    #[cfg(feature = "testing")]
    pub memory_udp: Option<super::MemoryUdp>,
}

/// Errors from binding a transport.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BindError {
    /// The address is already in use.
    #[error("cannot listen on {0}: the UDP port is taken by another process")]
    InUse(SocketAddr),
    /// The socket could not be created or bound.
    #[error("cannot listen on {addr}: {cause}")]
    Socket {
        /// The listen address.
        addr: SocketAddr,
        /// The I/O error.
        cause: io::Error,
    },
    /// A setting is invalid.
    #[error("transport setting `{setting}`: {rule}")]
    Config {
        /// The setting's name.
        setting: &'static str,
        /// The constraint that it violates.
        rule: &'static str,
    },
    /// The trust settings cannot be used.
    #[error("trust: {0}")]
    Trust(TrustError),
    /// The TLS library refused the settings.
    #[error("TLS: {0}")]
    Tls(rustls::Error),
    /// The function was called outside of a tokio runtime.
    #[error("a transport can only be bound within a tokio runtime")]
    NoRuntime,
}

macula_proto::from_causes!(BindError: Trust(TrustError), Tls(rustls::Error));

impl BindError {
    pub(crate) fn of(addr: SocketAddr, cause: io::Error) -> Self {
        match cause.kind() {
            io::ErrorKind::AddrInUse => Self::InUse(addr),
            // Windows has no privileged ports, but denies those that are bound exclusively or reserved by Hyper-V.
            io::ErrorKind::PermissionDenied if cfg!(windows) => Self::InUse(addr),
            _ => Self::Socket { addr, cause },
        }
    }
}

impl QuicConfig {
    /// Creates the default settings for an identity and a listen address.
    pub fn new(identity: Identity, listen: SocketAddr) -> Self {
        Self {
            identity,
            listen,
            advertise: Vec::new(),
            is_reachable: true,
            is_metered: false,
            is_isolated: false,
            trust: Trust::Open,
            realms: vec![Realm::default()],
            capabilities: Capabilities::default(),
            versions: VersionRange::CURRENT,
            alpn: vec![ALPN.into()],
            agent: concat!("macula/", env!("CARGO_PKG_VERSION")).into(),
            instance: rand::random(),
            board: Board::default(),
            connections_max: 100,
            idle: Duration::from_secs(60),
            keep_alive: Duration::from_secs(30),
            dead_after: Duration::from_secs(75),
            handshake_timeout: Duration::from_secs(5),
            first_frame_timeout: Duration::from_secs(5),
            drain: Duration::from_secs(5),
            streams_max: 1_024,
            lane_bytes: 512 * 1024,
            stream_window_bytes: 2 * 1024 * 1024,
            connection_window_bytes: 8 * 1024 * 1024,
            mtu_max: 6_500,
            socket_buffer_bytes: 4 * 1024 * 1024,
            per_source_max: 32,
            loopback_exempt: true,
            half_open_max: 256,
            retry_above: 32,
            backoff_min: Duration::from_millis(500),
            backoff_max: Duration::from_secs(60),
            dial_stagger: Duration::from_millis(250),
            relay: RelayConfig::default(),
            #[cfg(feature = "tunnel")]
            tunnel_connector: Some(crate::websocket::default_connector()),
            #[cfg(not(feature = "tunnel"))]
            tunnel_connector: None,
            clock: Arc::new(SystemClock::default()),
            metrics: TransportMetrics::default(),
            events: Events::default(),
            #[cfg(feature = "testing")]
            line_faults: None,
            #[cfg(feature = "testing")]
            memory_udp: super::MemoryUdp::current_default(),
        }
    }

    /// Returns the tunnel connector. The default connector is skipped on an in-memory network, because it
    /// opens real sockets.
    pub(crate) fn connector(&self) -> Option<&Arc<dyn TunnelConnector>> {
        let connector = self.tunnel_connector.as_ref();
        #[cfg(feature = "tunnel")]
        if self.is_in_memory() {
            return connector.filter(|it| !Arc::ptr_eq(it, &crate::websocket::default_connector()));
        }
        connector
    }

    #[cfg(feature = "tunnel")]
    pub(crate) fn is_in_memory(&self) -> bool {
        #[cfg(feature = "testing")]
        return self.memory_udp.is_some();
        #[cfg(not(feature = "testing"))]
        false
    }

    pub(crate) fn is_relay(&self) -> bool {
        self.relay.is_enabled && self.capabilities.contains(Capabilities::PATHS.with(Capabilities::RELAY))
    }

    pub(crate) fn validate(&self) -> Result<(), BindError> {
        let rules = [
            (self.connections_max > 0, "connections_max", "must be at least 1"),
            (self.dead_after > self.keep_alive * 2, "dead_after", "must be more than twice `keep_alive`"),
            (!self.handshake_timeout.is_zero(), "handshake_timeout", "must not be zero"),
            (!self.idle.is_zero(), "idle", "must not be zero"),
            (self.half_open_max > 0, "half_open_max", "must be at least 1"),
            (self.per_source_max > 0, "per_source_max", "must be at least 1"),
            ((1_200..=65_527).contains(&self.mtu_max), "mtu_max", "must be from 1,200 to 65,527"),
            ((1..=REALMS_MAX).contains(&self.realms.len()), "realms", "must be 1 to 64"),
            (
                (1..=ALPN_MAX).contains(&self.alpn.len())
                    && self.alpn.iter().all(|name| (1..=255).contains(&name.len())),
                "alpn",
                "must be 1 to 8 names of 1 to 255 bytes",
            ),
            (self.agent.len() <= 64, "agent", "must have at most 64 bytes"),
            (self.advertise.len() <= CONTACT_ADDRS_MAX, "advertise", "must be at most 8 addresses"),
            (self.backoff_min <= self.backoff_max, "backoff_min", "must not exceed `backoff_max`"),
        ];
        match rules.into_iter().find(|(holds, ..)| !holds) {
            Some((_, setting, rule)) => Err(BindError::Config { setting, rule }),
            None => Ok(()),
        }
    }
}

impl fmt::Debug for QuicConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QuicConfig")
            .field("identity", &self.identity.id())
            .field("listen", &self.listen)
            .field("trust", &self.trust)
            .finish_non_exhaustive()
    }
}

/// Settings for forwarding packets between other members.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RelayConfig {
    /// Whether this node relays. It can use other relays regardless. Defaults to `true`.
    pub is_enabled: bool,
    /// Maximum number of nodes that keep a connection open for relaying. These connections do not count
    /// towards `connections_max`. Defaults to 2,000.
    pub reservations_max: usize,
    /// Maximum rate at which one node's packets are forwarded. Excess packets are dropped, which slows the
    /// sender down. Defaults to 128 MiB/s, or to 1 MiB/s in an open mesh.
    pub node_bytes_per_second: Option<u64>,
    /// Maximum rate for all nodes together. Defaults to 256 MiB/s, or to 8 MiB/s in an open mesh.
    pub total_bytes_per_second: Option<u64>,
}

impl Default for RelayConfig {
    fn default() -> Self {
        Self {
            is_enabled: true,
            reservations_max: 2_000,
            node_bytes_per_second: None,
            total_bytes_per_second: None,
        }
    }
}

impl RelayConfig {
    pub(super) fn rates(&self, is_open: bool) -> RelayRates {
        let (per_node, total) = if is_open { (1 << 20, 8 << 20) } else { (128 << 20, 256 << 20) };
        let limit = |rate| RateLimit::new(rate, Duration::from_secs(1));
        RelayRates {
            per_node: limit(self.node_bytes_per_second.unwrap_or(per_node)),
            total: limit(self.total_bytes_per_second.unwrap_or(total)),
        }
    }
}
