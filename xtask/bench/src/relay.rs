//! UDP relays that drop a fraction of the packets.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::LocalSet;

const PACKET_BYTES_MAX: usize = 65_536;

/// Packet counts across all relays.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) forwarded: AtomicU64,
    pub(crate) lost: AtomicU64,
}

/// The relay for one peer.
struct Relay {
    /// Socket that faces the peer.
    front: UdpSocket,
    /// Socket connected to the node.
    back: UdpSocket,
    rng: StdRng,
}

/// Starts `relays` relays to `node` on a background thread and returns their addresses. Each drops the
/// fraction `loss` of packets in both directions and runs until the process exits.
pub(crate) fn start(
    node: SocketAddr,
    relays: usize,
    loss: f64,
) -> io::Result<(Vec<SocketAddr>, Arc<Counts>)> {
    let relay = |n: usize| {
        let bind = || {
            let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
            socket.set_nonblocking(true)?;
            Ok::<_, io::Error>(socket)
        };
        let front = bind()?;
        let back = bind()?;
        back.connect(node)?;
        Ok(Relay { front, back, rng: StdRng::seed_from_u64(n as u64) })
    };
    let relays = (0..relays).map(relay).collect::<io::Result<Vec<_>>>()?;
    let addrs = relays.iter().map(|relay| relay.front.local_addr()).collect::<io::Result<Vec<_>>>()?;
    let counts = Arc::new(Counts::default());
    let counted = counts.clone();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    thread::Builder::new().name("relays".into()).spawn(move || {
        let all = LocalSet::new();
        for relay in relays {
            let counts = counted.clone();
            all.spawn_local(async move { relay.forward(loss, &counts).await });
        }
        runtime.block_on(all);
    })?;
    Ok((addrs, counts))
}

impl Relay {
    /// Forwards packets in both directions until the front socket fails.
    async fn forward(mut self, loss: f64, counts: &Counts) -> io::Result<()> {
        let front = tokio::net::UdpSocket::from_std(self.front)?;
        let back = tokio::net::UdpSocket::from_std(self.back)?;
        let mut from_peer = vec![0; PACKET_BYTES_MAX];
        let mut from_node = vec![0; PACKET_BYTES_MAX];
        let mut peer = None;
        loop {
            let (to_node, packet) = tokio::select! {
                received = front.recv_from(&mut from_peer) => {
                    let (bytes, from) = received?;
                    peer = Some(from);
                    (true, &from_peer[..bytes])
                }
                // Ignore "connection refused" while the node is not listening.
                Ok(bytes) = back.recv(&mut from_node) => (false, &from_node[..bytes]),
            };
            if self.rng.random_bool(loss) {
                counts.lost.fetch_add(1, Relaxed);
                continue;
            }
            counts.forwarded.fetch_add(1, Relaxed);
            // A send error is equivalent to packet loss.
            let _ = match (to_node, peer) {
                (true, _) => back.send(packet).await,
                (false, Some(peer)) => front.send_to(packet, peer).await,
                (false, None) => Ok(0),
            };
        }
    }
}
