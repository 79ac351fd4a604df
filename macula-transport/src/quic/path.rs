//! Paths to peers that cannot be dialled: relays, hole punching and tunnels.
//!
//! ```text
//!   private node ══ leg ══ relay ══ leg ══ private node        a leg is a direct or tunnelled connection
//!        └┄┄┄┄┄┄┄┄┄┄ relayed connection ┄┄┄┄┄┄┄┄┄┄┘            TLS ends at the two nodes
//!        └─────────── direct connection ───────────┘           replaces it after hole punching
//! ```
//!
//! QUIC never sees a path change. Each path gets a separate connection with fresh congestion state, while the
//! previous connection drains. The `order` module preserves lane ordering, and open streams may finish.
//!
//! | Modules | Purpose |
//! |---|---|
//! | `packet`, `socket`, `table`, `virtual_addr`, `tunnel`, `detour`, `probe` | packets, below QUIC |
//! | `verdicts`, `dial_back` | finding out whether this node is reachable |
//! | `members`, `reservation`, `introduction` | choosing relays, and serving as one |
//! | `punch`, `fallback` | replacing a connection with a better one, or with one that works |
//! | `outage` | redialling cheaply while the uplink is down |
//! | `link_state`, `request`, `upkeep`, `status` | state per connection, requests, the task, the public API |

mod counted;
mod detour;
mod dial_back;
mod fallback;
#[cfg(feature = "testing")]
pub(super) mod fuzzing;
mod introduction;
mod link_state;
mod members;
mod metrics;
mod outage;
pub(super) mod packet;
mod probe;
mod punch;
mod request;
mod reservation;
mod socket;
mod status;
pub(super) mod table;
mod tunnel;
mod upkeep;
mod verdicts;
mod virtual_addr;

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use macula_proto::{Capabilities, Contact, NetworkInfo, NodeId};
use parking_lot::{Mutex, RwLock};
use quinn::{AsyncUdpSocket, TransportConfig};
use tokio::sync::{Notify, broadcast, mpsc, watch};

use self::members::Members;
use self::outage::Outage;
use self::punch::PunchHistory;
use self::socket::{PathSocket, Signal};
use self::upkeep::Job;
use self::verdicts::Verdicts;
use super::addresses::canonical;
use super::advertised_addrs::AdvertisedAddrs;
use super::config::{BindError, QuicConfig};
use super::endpoint;
use super::link::Link;
use super::pool::Pool;

pub(super) use self::introduction::ALPN as INTRODUCTION_ALPN;
pub(super) use self::link_state::LinkPath;
pub(crate) use self::metrics::PathMetrics;
pub use self::punch::IndirectReason;
pub(super) use self::reservation::RelaySearch;
pub use self::status::{NetworkStatus, PeerPath};
pub use self::tunnel::{Tunnel, TunnelConnector};
pub use self::virtual_addr::PathKind;
pub(super) use self::virtual_addr::is_virtual;
pub use super::config::RelayConfig;

/// Capacity of the queue of [`Signal`]s.
const SIGNALS_MAX: usize = 256;

/// Capacity of the queue of unresponsive peers. The oldest are dropped, and reported again if they stay silent.
const UNRESPONSIVE_MAX: usize = 256;

/// An endpoint's addresses, and its knowledge of the ways to its peers. It opens no connections itself.
pub(crate) struct Paths {
    id: NodeId,
    config: Arc<QuicConfig>,
    pool: Arc<Mutex<Pool<Arc<Link>>>>,
    pub(crate) bound: SocketAddr,
    pub(crate) advertised_addrs: RwLock<AdvertisedAddrs>,

    pub(super) socket: Arc<PathSocket>,
    /// Whether this node announces [`Capabilities::PATHS`]. Otherwise, it only dials directly.
    pub(super) is_enabled: bool,
    /// The settings of relayed and tunnelled connections.
    pub(super) transport_config: Arc<TransportConfig>,
    signals: tokio::sync::Mutex<mpsc::Receiver<Signal>>,
    /// Wakes the upkeep task before its next tick.
    changed: Notify,
    /// The background jobs that are running.
    jobs: Mutex<HashSet<Job>>,
    verdicts: Mutex<Verdicts>,
    members: Mutex<Members>,
    /// The relays that this node advertises.
    relays: Mutex<Vec<NodeId>>,
    punches: Mutex<HashMap<NodeId, PunchHistory>>,
    outage: Mutex<Outage>,
    info: watch::Sender<NetworkInfo>,
    /// The source addresses of the default routes. They are only kept current while there is a receiver.
    routes: watch::Sender<Vec<IpAddr>>,
    /// Reports the peers that left a packet or a dial unanswered.
    pub(super) unresponsive: broadcast::Sender<NodeId>,
}

impl Paths {
    pub(super) fn new(
        config: &Arc<QuicConfig>,
        pool: Arc<Mutex<Pool<Arc<Link>>>>,
        udp: Arc<dyn AsyncUdpSocket>,
    ) -> Result<Self, BindError> {
        let (sender, signals) = mpsc::channel(SIGNALS_MAX);
        let me = config.identity.id().into();
        let udp = Arc::new(counted::Counted { socket: udp, metrics: config.metrics.clone() });
        let mut info = NetworkInfo::default();
        info.is_relay = config.is_relay();
        info.is_metered = config.is_metered;
        let socket = Arc::new(PathSocket::new(udp, me, config.clock.clone(), config.metrics.clone(), sender));
        let bound = socket.local_addr().map_err(|cause| BindError::Socket { addr: config.listen, cause })?;
        Ok(Self {
            id: config.identity.id(),
            config: config.clone(),
            pool,
            bound,
            advertised_addrs: RwLock::new(AdvertisedAddrs::new(config, bound)),
            socket,
            is_enabled: config.capabilities.contains(Capabilities::PATHS),
            transport_config: Arc::new(endpoint::indirect_transport(config)?),
            signals: signals.into(),
            changed: Notify::new(),
            jobs: Mutex::default(),
            verdicts: Mutex::new(Verdicts::new(config.is_metered)),
            members: Mutex::default(),
            relays: Mutex::default(),
            punches: Mutex::default(),
            outage: Mutex::new(Outage::new(config.is_metered)),
            info: watch::Sender::new(info),
            routes: watch::Sender::default(),
            unresponsive: broadcast::Sender::new(UNRESPONSIVE_MAX),
        })
    }

    /// Returns the real next-hop address for `addr`, for use in logs and errors.
    pub(super) fn next_hop(&self, addr: SocketAddr) -> SocketAddr {
        let next = match PathKind::of(addr) {
            PathKind::Direct => None,
            PathKind::Relayed => self.socket.table.lock().via(addr).map(|(_, relay)| relay),
            PathKind::Tunnelled => self.socket.tunnels.lock().remote(addr),
        };
        next.map_or(addr, |next| self.next_hop(next))
    }

    /// Returns whether a connection from `addr` may belong to `id`. A relayed peer must match the id that the
    /// relay reported.
    pub(super) fn may_be_at(&self, id: NodeId, addr: SocketAddr) -> bool {
        PathKind::of(addr) != PathKind::Relayed || self.socket.table.lock().peer_at(addr) == Some(id.into())
    }

    /// Returns whether `addr` is this node's bound address or one of its advertised addresses.
    pub(crate) fn is_own(&self, addr: &SocketAddr) -> bool {
        *addr == self.bound || self.advertised_addrs.read().addrs().contains(addr)
    }

    /// Returns whether `ip` is an automatically detected address of this machine.
    pub(crate) fn is_own_address(&self, ip: IpAddr) -> bool {
        let own = self.advertised_addrs.read();
        own.configured.is_empty() && own.interfaces.ips().any(|own| own == ip)
    }

    /// Returns whether the socket can send to the real address `addr`. An IPv6 wildcard socket is dual-stack.
    pub(crate) fn can_send_to(&self, addr: SocketAddr) -> bool {
        let is_dual_stack = self.bound.is_ipv6() && self.bound.ip().is_unspecified();
        !is_virtual(canonical(addr)) && (self.bound.is_ipv4() == addr.is_ipv4() || is_dual_stack)
    }

    pub(super) fn contact(&self) -> Contact {
        Contact { id: self.id, addrs: self.advertised_addrs.read().addrs() }
    }
}

#[cfg(test)]
#[path = "path/path_test.rs"]
mod tests;
