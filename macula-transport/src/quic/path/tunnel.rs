//! Tunnels: pipes that carry a node's packets over TCP where UDP is blocked.
//!
//! The transport runs its usual QUIC connection inside a tunnel, so the tunnel itself needs no
//! authentication, and a proxy that terminates its TLS learns nothing.

use std::collections::HashMap;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use macula_proto::Timestamp;
use tokio::sync::mpsc;

use super::packet::{Batch, PACKET_BYTES_MAX};
use super::socket::{PathSocket, Signal};
use super::virtual_addr::{PathKind, VirtualAddrs};
use crate::quic::handshake_limit::source;

/// Capacity of a tunnel's outgoing queue, in packets. Further packets are dropped and counted, which makes
/// QUIC slow down instead of building a second queue behind TCP's.
const QUEUE_PACKETS_MAX: usize = 128;

/// Maximum number of tunnels.
const TUNNELS_MAX: usize = 4_096;

/// Maximum number of tunnels that carry no admitted connection, in total and per source address.
const UNUSED_MAX: usize = 256;
const UNUSED_PER_SOURCE_MAX: usize = 64;

/// Time after which a tunnel without an admitted connection is closed.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(20);

/// Opens tunnels to other nodes.
pub trait TunnelConnector: Debug + Send + Sync + 'static {
    /// Connects to the node whose UDP address is `to`, and moves packets between it and `tunnel` until either
    /// side ends.
    ///
    /// # Errors
    /// A description of why the connection could not be established or was lost.
    fn run(&self, to: SocketAddr, tunnel: Tunnel)
    -> Pin<Box<dyn Future<Output = Result<(), String>> + Send>>;
}

/// The transport's end of a tunnel. Dropping it closes the connections that use the tunnel.
#[derive(Debug)]
pub struct Tunnel {
    pub(crate) addr: SocketAddr,
    outgoing: mpsc::Receiver<Bytes>,
    socket: Weak<PathSocket>,
}

impl Tunnel {
    /// Maximum size of a packet, in bytes.
    pub const PACKET_BYTES_MAX: usize = PACKET_BYTES_MAX;

    /// Waits for the next packet to send. Returns `None` once the transport no longer needs the tunnel.
    /// Cancel-safe.
    pub async fn next_outgoing(&mut self) -> Option<Bytes> {
        self.outgoing.recv().await
    }

    /// Returns the next packet to send if one is queued.
    pub fn try_next_outgoing(&mut self) -> Option<Bytes> {
        self.outgoing.try_recv().ok()
    }

    /// Passes a received packet to the transport. Oversized packets are ignored.
    pub fn receive(&self, packet: &[u8]) {
        if let Some(socket) = self.socket.upgrade().filter(|_| packet.len() <= PACKET_BYTES_MAX) {
            socket.count_tunnelled(packet);
            socket.receive(self.addr.into(), Batch::new(packet, None));
        }
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        if let Some(socket) = self.socket.upgrade() {
            socket.tunnels.lock().open.remove(&self.addr);
            let _ = socket.signals.try_send(Signal::TunnelClosed);
        }
    }
}

#[derive(Debug)]
struct Pipe {
    outgoing: mpsc::Sender<Bytes>,
    /// The real address of the other end.
    remote: SocketAddr,
    /// When the tunnel was opened or last carried an admitted connection.
    used_at: Timestamp,
    is_used: bool,
}

/// The open tunnels, keyed by virtual address.
#[derive(Debug)]
pub(super) struct Tunnels {
    open: HashMap<SocketAddr, Pipe>,
    addrs: VirtualAddrs,
}

impl Default for Tunnels {
    fn default() -> Self {
        Self { open: HashMap::new(), addrs: VirtualAddrs::new(PathKind::Tunnelled) }
    }
}

impl Tunnels {
    /// Queues a packet, and returns `false` if the queue is full.
    pub(super) fn send(&self, to: SocketAddr, packet: &[u8]) -> bool {
        let Some(pipe) = self.open.get(&to) else { return true };
        pipe.outgoing.try_send(Bytes::copy_from_slice(packet)).is_ok()
    }

    /// Returns the real address at the other end of the tunnel with the virtual address `addr`.
    pub(super) fn remote(&self, addr: SocketAddr) -> Option<SocketAddr> {
        self.open.get(&addr).map(|pipe| pipe.remote)
    }

    /// Closes the tunnels that have not been `in_use` by a connection for [`UNUSED_TIMEOUT`].
    pub(super) fn expire(&mut self, now: Timestamp, in_use: impl Fn(SocketAddr) -> bool) {
        self.open.retain(|addr, pipe| {
            pipe.is_used = in_use(*addr);
            if pipe.is_used {
                pipe.used_at = now;
            }
            now.since(pipe.used_at) < UNUSED_TIMEOUT
        });
    }

    fn has_room_for(&self, remote: SocketAddr) -> bool {
        let unused = || self.open.values().filter(|pipe| !pipe.is_used);
        let from_source = unused().filter(|pipe| source(pipe.remote.ip()) == source(remote.ip())).count();
        self.open.len() < TUNNELS_MAX && unused().count() < UNUSED_MAX && from_source < UNUSED_PER_SOURCE_MAX
    }
}

impl PathSocket {
    /// Like [`open_tunnel`](Self::open_tunnel) for a tunnel that a peer has opened. Returns `None` if a limit
    /// has been reached.
    pub(super) fn accept_tunnel(self: &Arc<Self>, remote: SocketAddr) -> Option<Tunnel> {
        let has_room = self.tunnels.lock().has_room_for(remote);
        has_room.then(|| self.open_tunnel(remote))
    }

    /// Creates a tunnel whose other end is at `remote`.
    pub(crate) fn open_tunnel(self: &Arc<Self>, remote: SocketAddr) -> Tunnel {
        let mut tunnels = self.tunnels.lock();
        let Tunnels { open, addrs } = &mut *tunnels;
        let addr = addrs.next(|addr| open.contains_key(addr));
        let (sender, outgoing) = mpsc::channel(QUEUE_PACKETS_MAX);
        open.insert(addr, Pipe { outgoing: sender, remote, used_at: self.clock.now(), is_used: false });
        Tunnel { addr, outgoing, socket: Arc::downgrade(self) }
    }
}
