//! Public methods for inspecting peer paths and reachability, and for supplying member and address updates.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use macula_proto::{NetworkInfo, NodeId, Reachability};
use tokio::sync::watch;

use super::verdicts::Distance;
use super::{IndirectReason, PathKind, Paths, Tunnel, is_virtual};
use crate::quic::addresses::canonical;
use crate::quic::advertised_addrs::first_distinct;
use crate::quic::interfaces::{default_sources, is_global};
use crate::quic::transport::QuicTransport;

/// How long [`NetworkStatus::is_relay_throttled`] stays set after a packet is dropped.
const THROTTLED_FOR: Duration = Duration::from_secs(60);

/// The path to a connected peer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerPath {
    /// Whether the path is direct, relayed or tunnelled.
    pub kind: PathKind,
    /// The member that forwards the packets, if the path is relayed.
    pub relay: Option<NodeId>,
    /// Smoothed round-trip time.
    pub rtt: Duration,
    /// The reason why the path is not direct, or `None` if it is.
    pub reason: Option<IndirectReason>,
}

impl PeerPath {
    /// Creates a direct path with the given round-trip time.
    pub const fn direct(rtt: Duration) -> Self {
        Self { kind: PathKind::Direct, relay: None, rtt, reason: None }
    }
}

/// This node's reachability and relay status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NetworkStatus {
    /// The information that the node publishes.
    pub info: NetworkInfo,
    /// The relays through which the node can be reached.
    pub relays: Vec<NodeId>,
    /// The source addresses of this node's UDP packets, as observed by peers.
    pub observed: Vec<SocketAddr>,
    /// Whether the node can reach other networks only through tunnels.
    pub is_udp_blocked: bool,
    /// Number of nodes that use this node as a relay.
    pub reservations: usize,
    /// Maximum number of reservations that this node grants.
    pub reservations_max: usize,
    /// Whether this node has dropped relayed packets in the last minute because of its rate limits.
    pub is_relay_throttled: bool,
}

impl QuicTransport {
    /// Returns the path to `id`, or `None` if it is not connected.
    pub fn path_to(&self, id: &NodeId) -> Option<PeerPath> {
        let inner = &self.inner;
        let link = inner.pool.lock().current(id)?;
        let remote = link.remote();
        let via = inner.paths.socket.table.lock().via(remote);
        Some(PeerPath {
            kind: link.path.kind,
            relay: via.and_then(|(relay, _)| inner.pool.lock().with_prefix(relay)),
            rtt: link.connection.rtt(),
            reason: (link.path.kind != PathKind::Direct).then(|| inner.paths.indirect_reason(&link)),
        })
    }

    /// Returns this node's reachability and relay status.
    pub fn network(&self) -> NetworkStatus {
        let inner = &self.inner;
        let info = inner.paths.info.borrow().clone();
        let relays = inner.paths.relays.lock().clone();
        let reservations = inner.metrics.paths.reservations.get() as usize;
        let throttled_at = inner.paths.socket.table.lock().throttled_at;
        let now = inner.config.clock.now();
        NetworkStatus {
            info,
            relays,
            observed: inner.paths.observed_addrs(),
            is_udp_blocked: inner.paths.is_udp_blocked(),
            reservations,
            reservations_max: inner.config.relay.reservations_max,
            is_relay_throttled: throttled_at.is_some_and(|at| now.since(at) < THROTTLED_FOR),
        }
    }

    /// Subscribes to the information that the membership should publish for this node.
    pub fn watch_network(&self) -> watch::Receiver<NetworkInfo> {
        self.inner.paths.info.subscribe()
    }

    /// Subscribes to the source addresses of this machine's default routes. The receiver is also notified when another
    /// of this node's addresses changes, such as the external one of its NAT.
    pub fn watch_routes(&self) -> watch::Receiver<Vec<IpAddr>> {
        let routes = &self.inner.paths.routes;
        if routes.is_closed() {
            routes.send_replace(default_sources());
        }
        routes.subscribe()
    }

    /// Subscribes to the peers that have left packets or a dial unanswered, so that a failure detector can probe
    /// them. A silent peer is reported about once a second.
    pub fn watch_unresponsive(&self) -> tokio::sync::broadcast::Receiver<NodeId> {
        self.inner.paths.unresponsive.subscribe()
    }

    /// Records a live member and its published network information, which is `None` if its version does not
    /// support relays. Call [`forget_member`](Self::forget_member) when the member dies or leaves.
    pub fn learn_member(&self, id: NodeId, info: Option<NetworkInfo>) {
        let paths = &self.inner.paths;
        if id == self.inner.id() {
            return;
        }
        let place = |info: Option<&NetworkInfo>| info.map(|info| (info.reachability, info.site));
        let has_moved =
            place(paths.members.lock().info(id)).is_some_and(|old| Some(old) != place(info.as_ref()));
        let has_relays = info.as_ref().is_some_and(|info| !info.relays.is_empty());
        if !paths.members.lock().insert(id, info) {
            return;
        }
        if has_moved && let Some(history) = paths.punches.lock().get_mut(&id) {
            history.retry_at = self.inner.config.clock.now();
        }
        if has_moved || has_relays {
            self.inner.backoff.lock().succeeded(&id);
        }
        paths.changed.notify_one();
    }

    /// Removes a member that [`learn_member`](Self::learn_member) has recorded.
    pub fn forget_member(&self, id: NodeId) {
        self.inner.paths.members.lock().remove(id);
    }

    /// Reports that this node cannot reach `hubs`, on which it depends, or with none, that this has ended.
    ///
    /// Dials are then limited as on a private node, which a node that started during the outage cannot know itself
    /// to be. `was_tunnelled` is whether the hubs were last reached through a tunnel.
    pub fn set_lost_hubs(&self, hubs: Vec<NodeId>, was_tunnelled: bool) {
        self.inner.paths.outage.lock().set_lost_hubs(hubs, was_tunnelled);
    }

    /// Replaces [`QuicConfig::advertise`](crate::QuicConfig::advertise). Addresses beyond the eighth are
    /// ignored.
    pub fn set_advertised(&self, addrs: Vec<SocketAddr>) {
        let addrs = first_distinct(addrs);
        let before =
            std::mem::replace(&mut self.inner.paths.advertised_addrs.write().configured, addrs.clone());
        if before != addrs {
            self.inner.on_network_change();
        }
    }

    /// Sets the router's mapped external port and, if known, its external IP address. A globally routable
    /// address is advertised immediately. Other addresses are advertised only after a reachability probe
    /// succeeds.
    ///
    /// Call this after every renewal. A renewal restores a mapping that the router has lost, so a private node
    /// then tests its reachability again.
    pub fn set_mapped_port(&self, port: Option<u16>, external_ip: Option<IpAddr>) {
        let inner = &self.inner;
        let has_changed = {
            let mut own = inner.paths.advertised_addrs.write();
            let before = (own.mapped_port, own.mapped_ip);
            own.mapped_port = port;
            own.mapped_ip = external_ip;
            before != (port, external_ip)
        };
        if has_changed {
            inner.on_network_change();
        } else if port.is_some() {
            inner.paths.verdicts.lock().on_mapping_renewed();
            inner.paths.changed.notify_one();
        }
    }

    /// Returns the addresses to pass to [`ask_issuer`](crate::ask_issuer) for `issuer`, which may be this
    /// node. The issuer's public addresses come first, then its relays' addresses, then its private
    /// addresses.
    pub fn issuer_addrs(&self, issuer: NodeId) -> Vec<SocketAddr> {
        let inner = &self.inner;
        let own = if issuer == inner.id() {
            inner.paths.advertised_addrs.read().addrs()
        } else {
            inner.book.addrs(&issuer)
        };
        let mut relays = inner.paths.members.lock().relays_of(issuer);
        relays.extend(inner.paths.relays.lock().iter());
        let addr_of = |relay: &NodeId| {
            let dialled = inner.pool.lock().current(relay).and_then(|link| link.dialled);
            dialled.filter(|addr| !is_virtual(*addr)).or_else(|| inner.book.addrs(relay).first().copied())
        };
        let (public, private): (Vec<_>, Vec<_>) = own.into_iter().partition(|addr| is_global(addr.ip()));
        first_distinct(public.into_iter().chain(relays.iter().filter_map(addr_of)).chain(private))
    }

    /// Creates the transport's end of a tunnel that a node at `from` has opened. Returns `None` if there are
    /// too many tunnels, or if the transport is shutting down.
    pub fn accept_tunnel(&self, from: SocketAddr) -> Option<Tunnel> {
        let paths = &self.inner.paths;
        let is_accepting = paths.is_enabled && !self.inner.stopping.is_cancelled();
        is_accepting.then(|| paths.socket.accept_tunnel(canonical(from))).flatten()
    }
}

impl Paths {
    pub(super) fn observed_addrs(&self) -> Vec<SocketAddr> {
        let links = self.pool.lock().all();
        let working = links.iter().filter(|link| link.path.kind == PathKind::Direct && !link.is_silent());
        first_distinct(working.filter_map(|link| link.path.state.lock().observed))
    }

    /// Returns whether a direct connection works to a peer that is at least as distant as `target`. A firewall
    /// may allow UDP between private subnets and still block it towards the internet.
    pub(crate) fn has_udp_as_far_as(&self, target: SocketAddr) -> bool {
        let links = self.pool.lock().all();
        let interfaces = self.advertised_addrs.read().interfaces.clone();
        let distance = |addr: SocketAddr| Distance::to(addr.ip(), &interfaces);
        let mut direct = links.iter().filter(|link| link.path.kind == PathKind::Direct);
        direct.any(|link| distance(link.path.first_hop) >= distance(target) && !link.is_silent())
    }

    pub(crate) fn is_udp_blocked(&self) -> bool {
        let links = self.pool.lock().all();
        let tunnelled = links.iter().filter(|link| link.path.kind == PathKind::Tunnelled);
        tunnelled.filter_map(|link| link.dialled).any(|addr| !self.has_udp_as_far_as(addr))
    }

    pub(crate) fn is_private_member(&self, id: NodeId) -> bool {
        self.members.lock().is_private(id)
    }

    /// Returns whether to try an address of a possibly private peer. A public node skips private ranges
    /// outside its own network, because hosting providers treat such packets as port scans.
    pub(crate) fn may_lead_to_private(&self, addr: SocketAddr) -> bool {
        let is_public = self.info.borrow().reachability == Reachability::Public;
        let own = self.advertised_addrs.read();
        !own.local().contains(&addr)
            && (!is_public || is_global(addr.ip()) || own.interfaces.is_nearby(addr.ip()))
    }
}
