//! An in-process UDP network, so that tests need no real ports.

mod router;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use quinn::udp::{EcnCodepoint, RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::runtime::{self, Handle};

pub use self::router::Router;
use self::router::RouterState;

/// Maximum number of unread packets per socket. Further packets are dropped, as with a real socket.
const UNREAD_MAX: usize = 4_096;
/// Start of the dynamic port range (RFC 6335 §6).
const FIRST_DYNAMIC_PORT: u16 = 49_152;

/// Number of hops that a packet survives by default.
const HOP_LIMIT: u32 = 64;

static RUNTIME_DEFAULTS: Mutex<Vec<(runtime::Id, MemoryUdp)>> = Mutex::new(Vec::new());

/// An isolated in-memory UDP network, or a site behind one of its routers. Clones refer to the same network.
#[derive(Clone, Debug, Default)]
pub struct MemoryUdp(Arc<Network>);

#[derive(Debug, Default)]
struct Network {
    sockets: Mutex<BTreeMap<SocketAddr, Arc<Inbox>>>,
    /// The sites whose routers are attached to this network.
    sites: Mutex<Vec<Weak<Self>>>,
    /// The site that last had each external address, which saves searching them all for each packet.
    routes: Mutex<BTreeMap<IpAddr, Weak<Self>>>,
    /// The outer network and the router that leads to it, if this network is a site.
    uplink: Option<(MemoryUdp, Mutex<RouterState>)>,
}

#[derive(Debug, Default)]
struct Inbox(Mutex<Unread>);

#[derive(Debug, Default)]
struct Unread {
    packets: VecDeque<Packet>,
    reader: Option<Waker>,
}

#[derive(Debug)]
struct Packet {
    from: SocketAddr,
    ecn: Option<EcnCodepoint>,
    contents: Vec<u8>,
}

#[derive(Debug)]
struct MemorySocket {
    network: MemoryUdp,
    addr: SocketAddr,
    inbox: Arc<Inbox>,
}

impl MemoryUdp {
    /// Creates a site that is attached to this network through `router`.
    pub fn site(&self, router: Router) -> Self {
        let uplink = Some((self.clone(), Mutex::new(RouterState::new(router))));
        let site = Arc::new(Network { uplink, ..Network::default() });
        self.0.sites.lock().push(Arc::downgrade(&site));
        Self(site)
    }

    /// Makes this the default network of the transports that are configured on `runtime`, such as those for enrolment.
    pub fn set_as_default(&self, runtime: &Handle) {
        RUNTIME_DEFAULTS.lock().push((runtime.id(), self.clone()));
    }

    pub(crate) fn current_default() -> Option<Self> {
        let current = Handle::try_current().ok()?.id();
        RUNTIME_DEFAULTS.lock().iter().rfind(|(id, _)| *id == current).map(|(_, network)| network.clone())
    }

    /// Changes the settings of this site's router. Its mappings stay in place.
    pub fn change_router(&self, change: impl FnOnce(&mut Router)) {
        if let Some((_, state)) = &self.0.uplink {
            change(&mut state.lock().router);
        }
    }

    /// Returns the bytes that have crossed this site's uplink in both directions, including IP and UDP headers.
    pub fn uplink_bytes(&self) -> u64 {
        self.0.uplink.as_ref().map_or(0, |(_, router)| router.lock().bytes)
    }

    /// Makes this site's router forget its mappings.
    pub fn flush_router(&self) {
        self.0.uplink.iter().for_each(|(_, router)| router.lock().flush());
    }

    /// Frees an address whose socket still exists, as the end of its process would.
    pub fn unbind(&self, addr: SocketAddr) {
        self.0.sockets.lock().remove(&reachable(addr));
    }

    /// Sends a packet that expires after `hop_limit` hops.
    pub(crate) fn send(&self, from: SocketAddr, to: SocketAddr, contents: &[u8], hop_limit: u32) {
        self.route(
            Packet { from: reachable(from), ecn: None, contents: contents.to_vec() },
            reachable(to),
            hop_limit,
        );
    }

    /// Delivers a packet within this network, or passes it to a router. Each router is a hop, and so is the
    /// outermost network.
    fn route(&self, mut packet: Packet, to: SocketAddr, hop_limit: u32) {
        let inbox = self.0.sockets.lock().get(&to).cloned();
        if let Some(inbox) = inbox {
            return inbox.push(packet);
        }
        let transit = u32::from(self.0.uplink.is_none());
        if let Some(site) = self.site_at(to.ip())
            && let Some((_, router)) = &site.uplink
        {
            let Some(left) = hop_limit.checked_sub(transit).filter(|left| *left > 0) else { return };
            let inside = router.lock().inbound(packet.from, to, packet.contents.len());
            if let Some(to) = inside.filter(|_| left > 1) {
                Self(site).route(packet, to, left - 1);
            }
            return;
        }
        let Some((outer, router)) = self.0.uplink.as_ref().filter(|_| hop_limit > 1) else { return };
        let Some(from) = router.lock().outbound(packet.from, to, packet.contents.len()) else { return };
        packet.from = from;
        outer.route(packet, to, hop_limit - 1);
    }

    fn site_at(&self, ip: IpAddr) -> Option<Arc<Network>> {
        let owner = |site: &Weak<Network>| {
            site.upgrade()
                .filter(|site| site.uplink.as_ref().is_some_and(|(_, router)| router.lock().owns(ip)))
        };
        let mut routes = self.0.routes.lock();
        routes.get(&ip).and_then(owner).or_else(|| {
            let site = self.0.sites.lock().iter().find_map(owner)?;
            routes.insert(ip, Arc::downgrade(&site));
            Some(site)
        })
    }

    /// Binds a socket. Port 0 selects a free port.
    pub(crate) fn bind(&self, addr: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let addr = reachable(addr);
        let ports = if addr.port() == 0 { FIRST_DYNAMIC_PORT..=u16::MAX } else { addr.port()..=addr.port() };
        let mut sockets = self.0.sockets.lock();
        for port in ports {
            let addr = SocketAddr::new(addr.ip(), port);
            if let Entry::Vacant(free) = sockets.entry(addr) {
                let inbox = free.insert(Arc::default()).clone();
                return Ok(Arc::new(MemorySocket { network: self.clone(), addr, inbox }));
            }
        }
        Err(io::ErrorKind::AddrInUse.into())
    }
}

impl Inbox {
    fn push(&self, packet: Packet) {
        let mut unread = self.0.lock();
        if unread.packets.len() < UNREAD_MAX {
            unread.packets.push_back(packet);
            if let Some(reader) = unread.reader.take() {
                reader.wake();
            }
        }
    }
}

/// Maps a wildcard address to loopback.
fn reachable(addr: SocketAddr) -> SocketAddr {
    let ip = match addr.ip().to_canonical() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, addr.port())
}

impl AsyncUdpSocket for MemorySocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysRoom)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let packet = Packet { from: self.addr, ecn: transmit.ecn, contents: transmit.contents.to_vec() };
        self.network.route(packet, reachable(transmit.destination), HOP_LIMIT);
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut unread = self.inbox.0.lock();
        let mut count = 0;
        for (buffer, meta) in buffers.iter_mut().zip(metas) {
            let Some(Packet { from, ecn, contents }) = unread.packets.pop_front() else { break };
            let len = contents.len().min(buffer.len());
            buffer[..len].copy_from_slice(&contents[..len]);
            *meta = RecvMeta { addr: from, len, stride: len, ecn, dst_ip: Some(self.addr.ip()) };
            count += 1;
        }
        if count > 0 {
            return Poll::Ready(Ok(count));
        }
        unread.reader = Some(cx.waker().clone());
        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr)
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

impl Drop for MemorySocket {
    fn drop(&mut self) {
        if let Entry::Occupied(bound) = self.network.0.sockets.lock().entry(self.addr)
            && Arc::ptr_eq(bound.get(), &self.inbox)
        {
            bound.remove();
        }
    }
}

/// A poller that is always writable, because overflowing packets are dropped instead of blocking.
#[derive(Debug)]
struct AlwaysRoom;

impl UdpPoller for AlwaysRoom {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{config, start};
    use super::*;
    use crate::{BindError, QuicTransport, Target, Transport as _};

    #[tokio::test]
    async fn memory_network_is_isolated() {
        let network = MemoryUdp::default();
        let on = |network: &MemoryUdp| {
            let mut config = config();
            config.memory_udp = Some(network.clone());
            config
        };
        let a = start(on(&network));
        let b = start(on(&network));
        a.transport.connect(Target::Contact(b.contact())).await.unwrap();
        assert!(std::net::UdpSocket::bind(b.addr()).is_ok(), "no real port is bound");

        let mut taken = on(&network);
        taken.listen = b.addr();
        let refused = QuicTransport::bind(taken, a.book.clone());
        assert!(matches!(refused, Err(BindError::InUse(addr)) if addr == b.addr()));
        let elsewhere = start(on(&MemoryUdp::default()));
        assert_eq!(elsewhere.addr(), a.addr(), "each network allocates its own ports");
    }
}
