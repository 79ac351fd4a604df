//! An in-process UDP network, so that tests need no real ports.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use quinn::udp::{EcnCodepoint, RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

/// Maximum number of unread packets per socket. Further packets are dropped, as with a real socket.
const UNREAD_MAX: usize = 4_096;
/// Start of the dynamic port range (RFC 6335 §6).
const FIRST_DYNAMIC_PORT: u16 = 49_152;

/// An isolated in-memory UDP network. Clones refer to the same network.
#[derive(Clone, Debug, Default)]
pub struct MemoryUdp(Arc<Mutex<BTreeMap<SocketAddr, Arc<Inbox>>>>);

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
    /// Binds a socket. Port 0 selects a free port.
    pub(crate) fn bind(&self, addr: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let addr = reachable(addr);
        let ports = if addr.port() == 0 { FIRST_DYNAMIC_PORT..=u16::MAX } else { addr.port()..=addr.port() };
        let mut sockets = self.0.lock();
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
        let Some(inbox) = self.network.0.lock().get(&reachable(transmit.destination)).cloned() else {
            return Ok(());
        };
        let mut unread = inbox.0.lock();
        if unread.packets.len() < UNREAD_MAX {
            let ecn = transmit.ecn;
            let contents = transmit.contents.to_vec();
            unread.packets.push_back(Packet { from: self.addr, ecn, contents });
            if let Some(reader) = unread.reader.take() {
                reader.wake();
            }
        }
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
        self.network.0.lock().remove(&self.addr);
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
