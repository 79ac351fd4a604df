//! The socket wrapper passed to quinn. Direct packets pass through, and all others are handled here.
//!
//! A direct packet costs one comparison and one atomic load, and is not copied.

use std::collections::VecDeque;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use macula_proto::{Clock, IdPrefix, RateLimit, RateLimiter};
use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::sync::mpsc;

use super::detour::{self, Detours};
use super::packet::{ANY_NODE, Batch, BatchBuf, Header, Token, is_quic};
use super::probe::Listeners;
use super::table::{Hop, Rejected, Table};
use super::tunnel::Tunnels;
use super::virtual_addr::{PathKind, is_virtual};
use crate::TransportMetrics;
use crate::metrics::Dropped;
use crate::quic::addresses::canonical;

/// Maximum number of decapsulated batches queued for quinn. Further batches are dropped and counted.
const INBOX_MAX: usize = 2_048;

/// Rate limit for the resets and signals triggered by dropped packets. They have separate budgets, because
/// any host can trigger a reset but only a peer can trigger a signal.
const REACTIONS: RateLimit = RateLimit::new(200, Duration::from_secs(5));

/// An event that the socket passes to the upkeep task. Signals are dropped if the queue is full, in which
/// case a later packet or tick detects the same condition.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Signal {
    /// One end of this leg has restarted or changed its address.
    CheckLeg(Token),
    /// A peer asked this relay to forward packets to the given node, but no leg to that node exists.
    Dial(IdPrefix),
    /// A tunnel has ended.
    TunnelClosed,
}

#[derive(Debug, Default)]
struct Inbox {
    batches: VecDeque<(SocketAddr, BatchBuf)>,
    reader: Option<Waker>,
}

/// A UDP socket that also relays, tunnels and probes.
pub(crate) struct PathSocket {
    inner: Arc<dyn AsyncUdpSocket>,
    is_ipv6: bool,
    me: IdPrefix,
    pub(super) clock: Arc<dyn Clock>,
    metrics: TransportMetrics,
    pub(crate) table: Mutex<Table>,
    pub(super) tunnels: Mutex<Tunnels>,
    pub(super) listeners: Listeners,
    detours: Mutex<Detours>,
    has_detours: AtomicBool,
    is_stopping: AtomicBool,
    inbox: Mutex<Inbox>,
    resets_sent: Mutex<RateLimiter>,
    signals_sent: Mutex<RateLimiter>,
    pub(super) signals: mpsc::Sender<Signal>,
}

impl PathSocket {
    pub(super) fn new(
        inner: Arc<dyn AsyncUdpSocket>,
        me: IdPrefix,
        clock: Arc<dyn Clock>,
        metrics: TransportMetrics,
        signals: mpsc::Sender<Signal>,
    ) -> Self {
        Self {
            is_ipv6: inner.local_addr().is_ok_and(|addr| addr.is_ipv6()),
            inner,
            me,
            clock,
            metrics,
            table: Mutex::new(Table::new(me, None)),
            tunnels: Mutex::default(),
            listeners: Listeners::default(),
            detours: Mutex::default(),
            has_detours: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            inbox: Mutex::default(),
            resets_sent: Mutex::default(),
            signals_sent: Mutex::default(),
            signals,
        }
    }

    /// Stops answering probes. A reply would make the peer repeat its handshakes after this node has gone.
    pub(super) fn begin_shutdown(&self) {
        self.is_stopping.store(true, Relaxed);
    }

    /// Applies `change` to the detours. `change` must not call into quinn, which holds the connection lock
    /// while sending.
    pub(super) fn change_detours<T>(&self, change: impl FnOnce(&mut Detours) -> T) -> T {
        let mut detours = self.detours.lock();
        let result = change(&mut detours);
        self.has_detours.store(!detours.is_empty(), Relaxed);
        result
    }

    /// Sends a packet that consists of `header` alone.
    pub(super) fn send_header(&self, hop: Hop, header: Header) {
        self.send(hop, Batch::new(&header.to_packet(), None));
    }

    /// Sends packets to a real or virtual address. They are dropped if they cannot be sent now, because any
    /// error would stall or end quinn's driver.
    fn send(&self, hop: Hop, batch: Batch<'_>) {
        match PathKind::of(hop.addr) {
            PathKind::Direct => {
                for bytes in batch.bytes.chunks(batch.stride * self.inner.max_transmit_segments()) {
                    let _ = self.inner.try_send(&Transmit {
                        destination: self.mapped(hop.addr),
                        ecn: None,
                        contents: bytes,
                        segment_size: (bytes.len() > batch.stride).then_some(batch.stride),
                        src_ip: hop.local_ip,
                    });
                }
            }
            PathKind::Relayed => {
                let hops = self.table.lock().hops(hop.addr, self.clock.now());
                for (relay, header) in hops {
                    self.send(relay, batch.replace_header(None, Some(header)).as_batch());
                }
            }
            PathKind::Tunnelled => {
                batch.packets().for_each(|packet| self.count_tunnelled(packet));
                let tunnels = self.tunnels.lock();
                for _ in batch.packets().filter(|packet| !tunnels.send(hop.addr, packet)) {
                    self.metrics.dropped(Dropped::TunnelQueue);
                }
            }
        }
    }

    pub(super) fn count_tunnelled(&self, packet: &[u8]) {
        self.metrics.on_wire(packet.len() + super::counted::TUNNEL_OVERHEAD_BYTES, true);
    }

    /// Copies packets onto a detour. They are still sent directly too, in case that path recovers.
    fn send_on_detour(&self, to: SocketAddr, batch: Batch<'_>) {
        let Some((link, through)) = self.detours.lock().route(to, batch.bytes) else { return };
        for part in batch.packets().flat_map(|packet| detour::split(link, packet)) {
            self.send(through, Batch::new(&part, None));
        }
    }

    /// Handles a batch that contains non-QUIC packets. Packets for quinn are queued in the inbox.
    pub(super) fn receive(&self, from: Hop, batch: Batch<'_>) {
        for (header, run) in batch.runs() {
            match header {
                Some(header) => self.on_header(from, header, run),
                None if is_quic(run.bytes[0]) => self.enqueue(from.addr, run.replace_header(None, None)),
                None => self.metrics.dropped(Dropped::BadFrame),
            }
        }
    }

    fn on_header(&self, from: Hop, header: Header, run: Batch<'_>) {
        let now = self.clock.now();
        match header {
            Header::Forward { leg, to } => {
                let next = self.table.lock().forward(leg, from.addr, to, run.bytes.len(), now);
                match next {
                    Ok((hop, new)) => {
                        self.metrics.paths.relayed_bytes.inc_by(run.bytes.len() as u64);
                        self.send(hop, run.replace_header(Some(header), Some(new)).as_batch());
                    }
                    Err(Rejected::NotConnected) => {
                        self.metrics.dropped(Dropped::RelayRoute);
                        self.signal(Signal::Dial(to));
                    }
                    Err(rejected) => self.reject(from, leg, rejected),
                }
            }
            // A leg never has a relayed address, so this recurses at most once.
            Header::Deliver { leg, from: source } => {
                let delivered = self.table.lock().deliver(leg, from.addr, source, now);
                match delivered {
                    Ok(addr) => self.receive(addr.into(), run.replace_header(Some(header), None).as_batch()),
                    Err(rejected) => self.reject(from, leg, rejected),
                }
            }
            Header::Reset { leg } => {
                if self.table.lock().leg_hop(leg).is_some() {
                    self.signal(Signal::CheckLeg(leg));
                }
            }
            Header::Probe { nonce, to } => {
                if (to == self.me || to == ANY_NODE) && !self.is_stopping.load(Relaxed) {
                    self.send_header(from, Header::ProbeReply { nonce });
                }
                if to == self.me {
                    self.listeners.notify(nonce, from.addr);
                }
            }
            Header::ProbeReply { nonce } => self.listeners.notify(nonce, from.addr),
            Header::DialBack { nonce, port } => self.listeners.notify(nonce, (from.addr.ip(), port).into()),
            Header::Detour { link, part, is_last } => {
                for packet in run.packets() {
                    let whole = self.detours.lock().reassemble(link, part, is_last, &packet[header.len()..]);
                    if let Some((addr, bytes)) = whole {
                        self.enqueue(addr, BatchBuf { stride: bytes.len(), bytes });
                    }
                }
            }
        }
    }

    fn reject(&self, from: Hop, leg: Token, rejected: Rejected) {
        self.metrics.dropped(if rejected == Rejected::Limit {
            Dropped::RelayLimit
        } else {
            Dropped::RelayRoute
        });
        if rejected == Rejected::WrongAddress {
            self.signal(Signal::CheckLeg(leg));
        }
        // The reset is smaller than the packet that it answers, so it cannot amplify an attack.
        if matches!(rejected, Rejected::UnknownLeg | Rejected::WrongAddress)
            && self.may_react(&self.resets_sent)
        {
            self.send_header(from, Header::Reset { leg });
        }
    }

    fn signal(&self, signal: Signal) {
        if self.may_react(&self.signals_sent) {
            let _ = self.signals.try_send(signal);
        }
    }

    fn may_react(&self, limiter: &Mutex<RateLimiter>) -> bool {
        limiter.lock().try_acquire(REACTIONS, self.clock.now())
    }

    fn enqueue(&self, from: SocketAddr, batch: BatchBuf) {
        let mut inbox = self.inbox.lock();
        if inbox.batches.len() >= INBOX_MAX {
            return self.metrics.dropped(Dropped::TunnelQueue);
        }
        inbox.batches.push_back((from, batch));
        if let Some(reader) = inbox.reader.take() {
            reader.wake();
        }
    }

    /// Moves queued batches into `buffers`, and returns their number.
    fn dequeue(&self, cx: &Context<'_>, buffers: &mut [IoSliceMut<'_>], metas: &mut [RecvMeta]) -> usize {
        let mut inbox = self.inbox.lock();
        let count = inbox.batches.len().min(buffers.len());
        for (((from, batch), buffer), meta) in inbox.batches.drain(..count).zip(buffers).zip(metas) {
            let len = batch.bytes.len().min(buffer.len());
            buffer[..len].copy_from_slice(&batch.bytes[..len]);
            *meta = RecvMeta { addr: self.mapped(from), len, stride: batch.stride, ecn: None, dst_ip: None };
        }
        if !inbox.reader.as_ref().is_some_and(|reader| reader.will_wake(cx.waker())) {
            inbox.reader = Some(cx.waker().clone());
        }
        count
    }

    /// Converts `addr` to the socket's address family.
    pub(super) fn mapped(&self, addr: SocketAddr) -> SocketAddr {
        match addr.ip() {
            IpAddr::V4(ip) if self.is_ipv6 => (ip.to_ipv6_mapped(), addr.port()).into(),
            _ => addr,
        }
    }
}

impl AsyncUdpSocket for PathSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let to = canonical(transmit.destination);
        let batch = Batch::new(transmit.contents, transmit.segment_size);
        if self.has_detours.load(Relaxed) {
            self.send_on_detour(to, batch);
        }
        if is_virtual(to) {
            self.send(to.into(), batch);
            return Ok(());
        }
        self.inner.try_send(transmit)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        // Reserve half of the buffers for the UDP socket, so that tunnels cannot starve it.
        let share = buffers.len().div_ceil(2);
        let queued = self.dequeue(cx, &mut buffers[..share], metas);
        let buffers = &mut buffers[queued..];
        let metas = &mut metas[queued..];
        let polled =
            if buffers.is_empty() { Poll::Pending } else { self.inner.poll_recv(cx, buffers, metas) };
        let count = match polled {
            Poll::Ready(Ok(count)) => count,
            _ if queued > 0 => 0,
            other => return other,
        };
        for (meta, buffer) in metas.iter_mut().zip(buffers).take(count) {
            let from = Hop { addr: canonical(meta.addr), local_ip: meta.dst_ip };
            let batch = Batch::new(&buffer[..meta.len], Some(meta.stride));
            if is_virtual(from.addr) {
                // The source address is forged.
                meta.len = 0;
            } else if !batch.packets().all(|packet| is_quic(packet[0])) {
                self.receive(from, batch);
                meta.len = 0;
            }
        }
        Poll::Ready(Ok(queued + count))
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

impl std::fmt::Debug for PathSocket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("PathSocket").field(&self.inner).finish()
    }
}
