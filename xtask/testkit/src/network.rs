//! An unprivileged UDP relay that drops, delays and partitions the packets of a mesh.
//!
//! ```text
//!   node a ──► front of b ── conditions ──► front of a ──► node b
//! ```
//!
//! Each node is reached through its *front*, a socket of the relay. A packet leaves through the front of its
//! sender, so nodes that advertise their fronts never learn each other's real addresses.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::{Duration, Instant};

const PACKET_BYTES_MAX: usize = 65_536;

/// Maximum number of delayed packets. Further packets queue up in the front's socket or are dropped there.
const QUEUE_PACKETS_MAX: usize = 4_096;

/// Read timeout, which bounds how long the threads outlive the relay.
const LINGER: Duration = Duration::from_millis(200);

/// Faults applied to packets in both directions.
#[derive(Clone, Copy, Debug, Default)]
pub struct Conditions {
    /// Probability of dropping a packet, from 0 to 1.
    pub loss: f64,
    /// Time for which each packet is held back.
    pub delay: Duration,
    /// Indices of the nodes that are partitioned from the rest.
    pub cut_off: &'static [usize],
}

/// Packet counts since the conditions were last set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Number of packets passed on.
    pub forwarded: u64,
    /// Number of packets dropped by loss or by a partition.
    pub dropped: u64,
}

/// A running relay, which stops on drop.
#[derive(Debug)]
pub struct Network {
    /// The address of each node's front.
    pub fronts: Vec<SocketAddr>,
    state: Arc<Shared>,
}

type Shared = Mutex<(Conditions, Counts)>;

struct Packet {
    due: Instant,
    from: usize,
    to: SocketAddr,
    bytes: Vec<u8>,
}

impl Network {
    /// Starts a fault-free relay between the nodes at these addresses.
    pub fn between(nodes: &[SocketAddr]) -> io::Result<Self> {
        let state = Arc::default();
        let (queue, packets) = sync_channel::<Packet>(QUEUE_PACKETS_MAX);
        let bind = |_| UdpSocket::bind((Ipv4Addr::LOCALHOST, 0));
        let sockets = nodes.iter().map(bind).collect::<io::Result<Arc<[_]>>>()?;
        let fronts = sockets.iter().map(UdpSocket::local_addr).collect::<io::Result<_>>()?;
        for (to, front) in sockets.iter().enumerate() {
            front.set_read_timeout(Some(LINGER))?;
            let sockets = sockets.clone();
            let nodes = nodes.to_vec();
            let state = Arc::downgrade(&state);
            let queue = queue.clone();
            thread::spawn(move || receive(&sockets, to, &nodes, &state, &queue));
        }
        thread::spawn(move || {
            for Packet { due, from, to, bytes } in packets {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                // A send error is equivalent to packet loss.
                let _ = sockets[from].send_to(&bytes, to);
            }
        });
        Ok(Self { fronts, state })
    }

    /// Replaces the conditions and returns the counts for the previous ones.
    pub fn set(&self, conditions: Conditions) -> Counts {
        std::mem::replace(&mut *lock(&self.state), (conditions, Counts::default())).1
    }
}

/// Forwards, queues or drops the packets for the node `to`, until the network is dropped.
fn receive(
    sockets: &[UdpSocket],
    to: usize,
    nodes: &[SocketAddr],
    state: &Weak<Shared>,
    queue: &SyncSender<Packet>,
) {
    let mut buffer = vec![0; PACKET_BYTES_MAX];
    while let Some(state) = state.upgrade() {
        let Ok((length, sender)) = sockets[to].recv_from(&mut buffer) else { continue };
        let Some(from) = nodes.iter().position(|node| *node == sender) else { continue };
        let mut state = lock(&state);
        let (Conditions { loss, delay, cut_off }, counts) = &mut *state;
        if cut_off.contains(&from) != cut_off.contains(&to) || fastrand::f64() < *loss {
            counts.dropped += 1;
            continue;
        }
        counts.forwarded += 1;
        let delay = *delay;
        drop(state);
        let bytes = &buffer[..length];
        if delay.is_zero() {
            // Bypassing the queue saves a context switch, which would distort benchmarks.
            let _ = sockets[from].send_to(bytes, nodes[to]);
            continue;
        }
        let packet = Packet { due: Instant::now() + delay, from, to: nodes[to], bytes: bytes.to_vec() };
        if queue.send(packet).is_err() {
            return;
        }
    }
}

fn lock(state: &Shared) -> MutexGuard<'_, (Conditions, Counts)> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relay_delays_and_partitions_packets() {
        let nodes = [(); 3].map(|()| UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap());
        let network = Network::between(&nodes.each_ref().map(|node| node.local_addr().unwrap())).unwrap();
        let delay = Duration::from_millis(20);
        network.set(Conditions { delay, cut_off: &[0], ..Conditions::default() });
        let started = Instant::now();
        nodes[0].send_to(b"cut", network.fronts[2]).unwrap();
        nodes[1].send_to(b"late", network.fronts[2]).unwrap();
        let mut buffer = [0; 8];
        nodes[2].set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        let (length, sender) = nodes[2].recv_from(&mut buffer).unwrap();
        assert_eq!((&buffer[..length], sender), (&b"late"[..], network.fronts[1]));
        assert!(started.elapsed() >= delay);
        assert_eq!(network.set(Conditions::default()), Counts { forwarded: 1, dropped: 1 });
    }
}
