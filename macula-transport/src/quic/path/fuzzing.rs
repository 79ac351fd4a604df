//! Fuzzing entry points for the path frames and for the packets that share the port with QUIC.

use std::collections::BTreeSet;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use macula_proto::{Clock, Frame, FrameKind, IdPrefix, Timestamp, UnixMillis, decode_addrs, wire};
use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::sync::mpsc;

use super::packet::{Batch, BatchBuf, Header, PACKET_BYTES_MAX, Token};
use super::punch::Offer;
use super::request::Answer;
use super::socket::PathSocket;
use super::{RelayConfig, Tunnel, is_virtual};
use crate::TransportMetrics;

/// The id of the node under test. Each constant below serves as a peer's id, leg token and last address byte.
/// All other numbers are unknown hosts.
const ME: u64 = 100;
const ISSUER: u64 = 1;
const MEMBER: u64 = 2;
const TUNNELLED: u64 = 3;
const GUEST: u64 = 4;
/// Peers whose paths have failed. Their detours lead to [`MEMBER`] and to [`RELAYED`].
const DETOURED: [u64; 2] = [5, 6];
/// A peer behind the relays [`ISSUER`] and [`TUNNELLED`]. It has no leg.
const RELAYED: u64 = 7;

/// Size of the receive buffer, at which batches are truncated.
const BATCH_BYTES_MAX: usize = 32 * 1024;

/// Decodes a frame of one of the `PATH_` kinds, and checks that offers and answers round-trip.
pub fn path_frame(frame: &Frame) -> bool {
    match frame.kind() {
        FrameKind::PATH_OBSERVED => {
            frame.header::<wire::PathObserved>().is_ok_and(|report| decode_addrs(&report.addr).is_ok())
        }
        FrameKind::PATH_DIAL_BACK => frame.header::<wire::PathDialBack>().is_ok(),
        FrameKind::PATH_RESERVE => frame.header::<wire::PathReserve>().is_ok(),
        FrameKind::PATH_INTRODUCE => frame.header::<wire::PathIntroduce>().is_ok(),
        FrameKind::PATH_PUNCH => {
            let Some(offer) = frame.header().ok().as_ref().and_then(Offer::from_wire) else { return false };
            let encoded = offer.to_wire(0, 0);
            assert_eq!(Offer::from_wire(&encoded).map(|again| again.to_wire(0, 0)), Some(encoded));
            true
        }
        FrameKind::PATH_ANSWER => {
            let Some(answer) = Answer::from_frame(frame) else { return false };
            let again = answer.to_frame().as_ref().and_then(Answer::from_frame).expect("a valid answer");
            assert_eq!((again.observed, again.result.is_ok()), (answer.observed, answer.result.is_ok()));
            true
        }
        _ => false,
    }
}

/// Describes the header of `packet`, and checks that it encodes to the same bytes.
pub fn packet_header(packet: &[u8]) -> Option<String> {
    let header = Header::parse(packet)?;
    assert_eq!(header.to_packet(), packet[..header.len()]);
    Some(format!("{header:?}"))
}

/// Runs a sequence of steps on a socket that has legs, a guest, a tunnel, a route and detours. Checks that
/// the socket forwards only between legs, and never responds to a host with more bytes than it received.
///
/// ```text
///   peer (1) │ stride (1) │ padding (1) │ length (1) │ `length` bytes
/// ```
///
/// The bytes are split into packets of `stride` bytes, or form one packet if it is 0. Each packet gets eight
/// zeros per unit of `padding`. The low four bits of `peer` select the sender, or the receiver if the top bit
/// is set. The remaining bits advance the clock.
pub fn packets(mut input: &[u8]) -> bool {
    let mut node = TestNode::new();
    let mut has_effect = false;
    while let Some((&[peer, stride, padding, length], rest)) = input.split_first_chunk() {
        let (bytes, rest) = rest.split_at(rest.len().min(length.into()));
        input = rest;
        let batch =
            padded(Batch::new(bytes, (stride > 0).then_some(stride.into())), usize::from(padding) * 8);
        node.clock.advance(Duration::from_millis(100) * u32::from((peer >> 4) & 7));
        if peer & 0x80 == 0 {
            has_effect |= node.receive((peer & 0x0f).into(), batch);
        } else {
            node.send((peer & 0x0f).into(), &batch);
        }
    }
    has_effect
}

fn padded(batch: Batch<'_>, padding: usize) -> BatchBuf {
    let padded = |packet| <[u8]>::iter(packet).copied().chain(std::iter::repeat_n(0, padding));
    let bytes = batch.packets().flat_map(padded).take(BATCH_BYTES_MAX).collect();
    BatchBuf { bytes, stride: batch.stride + padding }
}

fn real_addr(peer: u64) -> SocketAddr {
    SocketAddr::from(([198, 51, 100, peer as u8], 4000))
}

fn has_leg(peer: u64) -> bool {
    (ISSUER..RELAYED).contains(&peer)
}

/// A packet sent by the node.
#[derive(Debug)]
struct Sent {
    to: SocketAddr,
    header: Option<Header>,
    bytes: usize,
}

impl Sent {
    fn new(to: SocketAddr, packet: &[u8]) -> Self {
        Self { to, header: Header::parse(packet), bytes: packet.len() }
    }
}

struct TestNode {
    socket: Arc<PathSocket>,
    udp: Arc<RecordingUdp>,
    clock: Arc<ManualClock>,
    tunnel: Tunnel,
    /// The virtual address of [`RELAYED`].
    route: SocketAddr,
    buffer: Vec<u8>,
}

impl TestNode {
    fn new() -> Self {
        let udp = Arc::<RecordingUdp>::default();
        let clock = Arc::<ManualClock>::default();
        let (signals, _) = mpsc::channel(1);
        let metrics = TransportMetrics::default();
        let socket = Arc::new(PathSocket::new(udp.clone(), IdPrefix(ME), clock.clone(), metrics, signals));
        let tunnel = socket.open_tunnel(real_addr(TUNNELLED));

        let mut table = socket.table.lock();
        table.rates = Some(RelayConfig::default().rates(true));
        for peer in ISSUER..RELAYED {
            let addr = if peer == TUNNELLED { tunnel.addr } else { real_addr(peer) };
            table.add_leg(
                Token(peer),
                IdPrefix(peer),
                addr.into(),
                (peer == GUEST).then_some(IdPrefix(ISSUER)),
            );
        }
        let relays = vec![IdPrefix(ISSUER), IdPrefix(TUNNELLED)];
        let route =
            table.set_candidates(IdPrefix(RELAYED), relays, false, Timestamp::ZERO).expect("the first route");
        drop(table);
        for (peer, through) in DETOURED.into_iter().zip([real_addr(MEMBER), route]) {
            socket.change_detours(|detours| detours.insert(real_addr(peer), Token(peer), through.into()));
        }
        Self { socket, udp, clock, tunnel, route, buffer: vec![0; BATCH_BYTES_MAX] }
    }

    /// Passes a batch from `peer` to the socket, and returns whether any packet was sent or reached QUIC.
    fn receive(&mut self, peer: u64, batch: BatchBuf) -> bool {
        let received_bytes = batch.bytes.len();
        match peer {
            TUNNELLED => batch.as_batch().packets().for_each(|packet| self.tunnel.receive(packet)),
            // A real packet whose source is forged to be a virtual address.
            RELAYED => *self.udp.incoming.lock() = Some((self.route, batch)),
            _ => *self.udp.incoming.lock() = Some((real_addr(peer), batch)),
        }
        let sources = self.read_all();
        let sent = self.take_sent();
        assert!(peer != RELAYED || sources.is_empty() && sent.is_empty(), "accepted a forged source");
        let is_member = has_leg(peer) && peer != GUEST;
        assert!(is_member || !sources.iter().any(|addr| is_virtual(*addr)), "{peer} acted as a relay");
        for to in BTreeSet::from_iter(sent.iter().map(|packet| packet.to)) {
            let bytes: usize = sent.iter().filter(|packet| packet.to == to).map(|packet| packet.bytes).sum();
            assert!(bytes <= received_bytes, "amplified: {sent:?}");
        }
        for packet in &sent {
            let is_allowed = match packet.header {
                Some(Header::Deliver { leg: Token(to), from: IdPrefix(from) }) => {
                    let respects_guest = ![from, to].contains(&GUEST) || [from, to].contains(&ISSUER);
                    from == peer
                        && has_leg(from)
                        && has_leg(to)
                        && packet.to == real_addr(to)
                        && respects_guest
                }
                // The response to a relayed packet.
                Some(Header::Forward { leg: Token(relay), .. }) => {
                    is_member && has_leg(relay) && relay != GUEST && packet.to == real_addr(relay)
                }
                Some(Header::Reset { .. } | Header::ProbeReply { .. }) => packet.to == real_addr(peer),
                _ => false,
            };
            assert!(is_allowed, "{peer} caused {packet:?}");
        }
        !sent.is_empty() || !sources.is_empty()
    }

    /// Sends a batch to `peer` as QUIC would, and checks that any copies go to members with a leg.
    fn send(&mut self, peer: u64, batch: &BatchBuf) {
        let destination = match peer {
            TUNNELLED => self.tunnel.addr,
            RELAYED => self.route,
            _ => real_addr(peer),
        };
        let segment_size = Some(batch.stride);
        let transmit =
            Transmit { destination, ecn: None, contents: &batch.bytes, segment_size, src_ip: None };
        self.socket.try_send(&transmit).expect("an error would end quinn's driver");
        for packet in self.take_sent().iter().filter(|packet| packet.to != real_addr(peer)) {
            let is_to_member = (ISSUER..RELAYED).any(|leg| leg != GUEST && packet.to == real_addr(leg));
            assert!(is_to_member, "sending to {peer} caused {packet:?}");
            assert!(peer == RELAYED || packet.bytes <= PACKET_BYTES_MAX, "oversized on a detour: {packet:?}");
        }
    }

    /// Polls the socket as quinn does, and returns the source of each batch that is not empty.
    fn read_all(&mut self) -> Vec<SocketAddr> {
        let mut sources = Vec::new();
        let mut cx = Context::from_waker(Waker::noop());
        let mut buffers = [IoSliceMut::new(&mut self.buffer)];
        let mut metas = [RecvMeta::default()];
        while let Poll::Ready(count) = self.socket.poll_recv(&mut cx, &mut buffers, &mut metas) {
            assert_eq!(count.ok(), Some(1));
            let meta = &metas[0];
            // quinn would loop forever on a stride of 0.
            assert!(meta.len <= BATCH_BYTES_MAX && (meta.stride > 0 || meta.len == 0), "{meta:?}");
            sources.extend((meta.len > 0).then_some(meta.addr));
        }
        sources
    }

    fn take_sent(&mut self) -> Vec<Sent> {
        let mut sent = std::mem::take(&mut *self.udp.sent.lock());
        assert!(!sent.iter().any(|packet| is_virtual(packet.to)), "a virtual address has leaked: {sent:?}");
        while let Some(packet) = self.tunnel.try_next_outgoing() {
            sent.push(Sent::new(real_addr(TUNNELLED), &packet));
        }
        sent
    }
}

/// A socket that receives one prepared batch, and records the packets that are sent.
#[derive(Debug, Default)]
struct RecordingUdp {
    incoming: Mutex<Option<(SocketAddr, BatchBuf)>>,
    sent: Mutex<Vec<Sent>>,
}

impl AsyncUdpSocket for RecordingUdp {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        unreachable!("only QUIC connections wait for the socket")
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let packets = Batch::new(transmit.contents, transmit.segment_size).packets();
        self.sent.lock().extend(packets.map(|packet| Sent::new(transmit.destination, packet)));
        Ok(())
    }

    fn poll_recv(
        &self,
        _: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let Some((addr, batch)) = self.incoming.lock().take() else { return Poll::Pending };
        let len = batch.bytes.len();
        buffers[0][..len].copy_from_slice(&batch.bytes);
        metas[0] = RecvMeta { addr, len, stride: batch.stride, ecn: None, dst_ip: None };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(real_addr(ME))
    }

    fn max_transmit_segments(&self) -> usize {
        4
    }
}

#[derive(Default)]
struct ManualClock(Mutex<Duration>);

impl ManualClock {
    fn advance(&self, by: Duration) {
        *self.0.lock() += by;
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_start(*self.0.lock())
    }

    fn unix(&self) -> UnixMillis {
        UnixMillis::default()
    }
}
