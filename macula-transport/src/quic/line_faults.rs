//! A socket wrapper that drops or delays packets to selected addresses, for tests over real sockets.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use macula_proto::erase::boxed;
use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Capacity of the queue of delayed packets. Further packets are dropped, as in a router.
const LATE_MAX: usize = 4_096;

/// Faults to apply to outgoing packets, initially none. Clones share the same state.
///
/// Faults only affect outgoing packets. To block both directions, configure both nodes.
#[derive(Clone, Debug, Default)]
pub struct LineFaults(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    lines: Mutex<BTreeMap<SocketAddr, Fault>>,
    lost: AtomicU64,
    late: AtomicU64,
}

/// A link of limited capacity behind a queue.
#[derive(Clone, Copy, Debug)]
pub struct Bottleneck {
    /// One-way delay while the queue is empty.
    pub delay: Duration,
    /// Capacity in UDP payload bytes. Must not be zero.
    pub bytes_per_sec: u64,
    /// Longest wait in the queue. A packet that would wait longer is dropped.
    pub queue: Duration,
    /// Probability that a packet is lost, from 0 to 1. The same packets are lost in every run.
    pub loss: f64,
}

#[derive(Debug)]
enum Fault {
    Cut,
    Slow(Duration),
    Narrow { link: Bottleneck, busy_until: Instant, random: Box<StdRng> },
}

impl Fault {
    /// Returns when a packet of `bytes` arrives, or `None` if it is lost.
    fn arrival(&mut self, bytes: usize) -> Option<Instant> {
        let now = Instant::now();
        match self {
            Self::Cut => None,
            Self::Slow(by) => Some(now + *by),
            Self::Narrow { link, busy_until, .. } if *busy_until > now + link.queue => None,
            Self::Narrow { link, busy_until, random } => {
                let transmission = Duration::from_secs_f64(bytes as f64 / link.bytes_per_sec as f64);
                *busy_until = now.max(*busy_until) + transmission;
                (!random.random_bool(link.loss)).then_some(*busy_until + link.delay)
            }
        }
    }
}

impl LineFaults {
    /// Drops all packets sent to `to`.
    pub fn cut(&self, to: SocketAddr) {
        self.0.lines.lock().insert(to, Fault::Cut);
    }

    /// Delays all packets sent to `to` by `by`.
    pub fn slow(&self, to: SocketAddr, by: Duration) {
        self.0.lines.lock().insert(to, Fault::Slow(by));
    }

    /// Passes all packets sent to `to` through `link`.
    pub fn narrow(&self, to: SocketAddr, link: Bottleneck) {
        let random = Box::new(StdRng::seed_from_u64(0));
        self.0.lines.lock().insert(to, Fault::Narrow { link, busy_until: Instant::now(), random });
    }

    /// Removes all faults. Packets that are already delayed keep their delay.
    pub fn heal(&self) {
        self.0.lines.lock().clear();
    }

    /// Returns the number of dropped send calls, each of which may contain several packets.
    pub fn lost(&self) -> u64 {
        self.0.lost.load(Relaxed)
    }

    /// Returns the number of delayed send calls.
    pub fn late(&self) -> u64 {
        self.0.late.load(Relaxed)
    }

    /// Wraps `socket`, and spawns a task on the current runtime that sends delayed packets until the socket
    /// is dropped.
    pub(crate) fn on(&self, socket: Arc<dyn AsyncUdpSocket>) -> Arc<dyn AsyncUdpSocket> {
        let (late, waiting) = mpsc::channel(LATE_MAX);
        tokio::spawn(boxed(send_late(socket.clone(), waiting)));
        Arc::new(FaultySocket { inner: socket, faults: self.clone(), late })
    }
}

struct Late {
    due: Instant,
    to: SocketAddr,
    contents: Vec<u8>,
    segment_size: Option<usize>,
}

async fn send_late(socket: Arc<dyn AsyncUdpSocket>, mut waiting: mpsc::Receiver<Late>) {
    let mut late = BTreeMap::new();
    let mut sequence = 0u64;
    loop {
        let due = late.first_key_value().map(|((due, _), _)| *due);
        tokio::select! {
            next = waiting.recv() => match next {
                Some(packet) => {
                    sequence += 1;
                    late.insert((packet.due, sequence), packet);
                }
                None => return,
            },
            () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                let Some((_, Late { to, contents, segment_size, .. })) = late.pop_first() else { continue };
                // The packet is dropped if the socket buffer is full.
                let _ = socket.try_send(&Transmit {
                    destination: to,
                    ecn: None,
                    contents: &contents,
                    segment_size,
                    src_ip: None,
                });
            }
        }
    }
}

struct FaultySocket {
    inner: Arc<dyn AsyncUdpSocket>,
    faults: LineFaults,
    late: mpsc::Sender<Late>,
}

impl Debug for FaultySocket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FaultySocket").field("faults", &self.faults).finish_non_exhaustive()
    }
}

impl AsyncUdpSocket for FaultySocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let Transmit { destination: to, segment_size, contents, .. } = *transmit;
        let mut lines = self.faults.0.lines.lock();
        let Some(fault) = lines.get_mut(&super::addresses::canonical(to)) else {
            drop(lines);
            return self.inner.try_send(transmit);
        };
        let late = fault.arrival(contents.len()).map(|due| Late {
            due,
            to,
            contents: contents.to_vec(),
            segment_size,
        });
        let is_queued = late.is_some_and(|late| self.late.try_send(late).is_ok());
        let counted = if is_queued { &self.faults.0.late } else { &self.faults.0.lost };
        counted.fetch_add(1, Relaxed);
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.inner.poll_recv(cx, bufs, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{config, start};
    use super::*;
    use crate::{Target, Transport as _};

    #[tokio::test]
    async fn faults_drop_and_delay_packets() {
        let faults = LineFaults::default();
        let delay = Duration::from_millis(300);
        let mut lossy = config();
        lossy.line_faults = Some(faults.clone());
        let a = start(lossy);
        let b = start(config());
        faults.cut(b.addr());
        let dialled = tokio::time::timeout(delay, a.transport.connect(Target::Addr(b.addr()))).await;
        assert!(dialled.is_err() && faults.lost() > 0, "{dialled:?}");
        faults.heal();
        faults.slow(b.addr(), delay);
        let begun = Instant::now();
        a.transport.connect(Target::Contact(b.contact())).await.unwrap();
        assert!(begun.elapsed() >= delay && faults.late() > 0, "{:?}", begun.elapsed());
    }
}
