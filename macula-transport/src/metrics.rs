//! Transport metrics.

use std::sync::OnceLock;

use macula_proto::{FrameKind, Service};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

use crate::codes::close_label;
use crate::quic::PathMetrics;
use crate::{CloseReason, Refusal};

/// Number of frame kinds that have their own counter, which is looked up by index instead of by hash.
const KINDS: usize = 64;

/// The purposes by which frames are counted.
const PURPOSES: [&str; 8] =
    ["connections", "membership", "directory", "messages", "calls", "coordination", "state", "other"];

/// Counters and gauges of one node's transport. Cloning shares them.
#[derive(Clone, Debug, Default)]
pub struct TransportMetrics {
    sent: Traffic,
    received: Traffic,
    handshakes: Family<HandshakeLabels, Counter>,
    refusals: Family<ReasonLabels, Counter>,
    closes: Family<ReasonLabels, Counter>,
    dropped: Family<ReasonLabels, Counter>,
    connections: Gauge,
    connections_opened: Counter,
    streams_opened: Counter,
    streams_closed: Counter,
    /// IP bytes in both directions, with all hosts and with those on the internet.
    wire_bytes: Counter,
    internet_bytes: Counter,
    pub(crate) paths: PathMetrics,
}

#[derive(Clone, Debug, Default)]
struct Traffic {
    frames: Family<KindLabels, Counter>,
    bytes: Counter,
    /// The bytes by the index of their purpose.
    by_purpose: [Counter; PURPOSES.len()],
    by_kind: std::sync::Arc<Kinds>,
}

#[derive(Debug)]
struct Kinds([OnceLock<Counter>; KINDS]);

impl Default for Kinds {
    fn default() -> Self {
        Self(std::array::from_fn(|_| OnceLock::new()))
    }
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct KindLabels {
    kind: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ReasonLabels {
    reason: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct HandshakeLabels {
    side: &'static str,
    result: &'static str,
}

/// The reason why a frame, stream or connection attempt was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Dropped {
    /// A frame of a kind that this version does not know.
    UnknownKind,
    /// A malformed frame.
    BadFrame,
    /// An outgoing datagram that was displaced from the full send buffer.
    DatagramBuffer,
    /// An incoming stream whose first frame did not arrive in time.
    SilentStream,
    /// A connection attempt that exceeded the handshake limits.
    HalfOpen,
    /// Relayed packets whose sender or destination is not connected to the relay.
    RelayRoute,
    /// Relayed packets that exceeded a rate limit.
    RelayLimit,
    /// A tunnelled or relayed packet that did not fit into its queue.
    TunnelQueue,
}

impl Dropped {
    const fn label(self) -> &'static str {
        match self {
            Self::UnknownKind => "unknown_kind",
            Self::BadFrame => "bad_frame",
            Self::DatagramBuffer => "datagram_buffer",
            Self::SilentStream => "silent_stream",
            Self::HalfOpen => "half_open",
            Self::RelayRoute => "relay_route",
            Self::RelayLimit => "relay_limit",
            Self::TunnelQueue => "tunnel_queue",
        }
    }
}

impl TransportMetrics {
    /// Registers all metrics with the prefix `transport`.
    pub fn register(&self, registry: &mut Registry) {
        let r = registry.sub_registry_with_prefix("transport");
        r.register("frames_sent", "Frames sent, by kind", self.sent.frames.clone());
        r.register("frames_received", "Frames received, by kind", self.received.frames.clone());
        r.register_with_unit("sent", "Frame bytes sent", Unit::Bytes, self.sent.bytes.clone());
        r.register_with_unit("received", "Frame bytes received", Unit::Bytes, self.received.bytes.clone());
        r.register_with_unit("wire", "IP bytes sent and received", Unit::Bytes, self.wire_bytes.clone());
        let help = "IP bytes exchanged with public addresses and through tunnels";
        r.register_with_unit("internet", help, Unit::Bytes, self.internet_bytes.clone());
        r.register("handshakes", "Finished handshakes, by side and result", self.handshakes.clone());
        r.register("refusals", "Peers refused by this node, by reason", self.refusals.clone());
        r.register("closes", "Connections closed, by reason", self.closes.clone());
        r.register(
            "dropped",
            "Frames, streams and connection attempts dropped, by reason",
            self.dropped.clone(),
        );
        r.register("connections", "Live connections", self.connections.clone());
        r.register("connections_opened", "Connections established", self.connections_opened.clone());
        r.register(
            "streams_opened",
            "Streams opened, by this node and its peers",
            self.streams_opened.clone(),
        );
        r.register("streams_closed", "Streams that ended in both directions", self.streams_closed.clone());
        self.paths.register(r);
    }

    /// Counts a sent frame of `bytes` bytes.
    pub fn sent(&self, kind: FrameKind, bytes: usize) {
        self.sent.count(kind, 1, bytes);
    }

    /// Counts `frames` sent frames of one kind, totalling `bytes` bytes.
    pub fn sent_many(&self, kind: FrameKind, frames: u64, bytes: usize) {
        self.sent.count(kind, frames, bytes);
    }

    /// Counts a received frame of `bytes` bytes.
    pub fn received(&self, kind: FrameKind, bytes: usize) {
        self.received.count(kind, 1, bytes);
    }

    /// Counts packets in either direction, including their IP headers.
    pub(crate) fn on_wire(&self, bytes: usize, is_internet: bool) {
        self.wire_bytes.inc_by(bytes as u64);
        if is_internet {
            self.internet_bytes.inc_by(bytes as u64);
        }
    }

    /// Returns the IP bytes sent and received so far, by purpose. `connections` includes all that is not a frame:
    /// handshakes, keep-alives, acknowledgements, headers and packets relayed for others.
    pub fn bytes_by_purpose(&self) -> [(&'static str, u64); 8] {
        let frames = |index: usize| self.sent.by_purpose[index].get() + self.received.by_purpose[index].get();
        let others: u64 = (1..PURPOSES.len()).map(frames).sum();
        let connections = self.wire_bytes.get().saturating_sub(others).max(frames(0));
        std::array::from_fn(|index| (PURPOSES[index], if index == 0 { connections } else { frames(index) }))
    }

    /// Returns the IP bytes exchanged so far with public addresses and through tunnels.
    pub fn internet_bytes(&self) -> u64 {
        self.internet_bytes.get()
    }

    /// Counts a completed or failed handshake, including its hello. `dialled` is true if this node initiated
    /// it.
    pub fn handshake(&self, dialled: bool, ok: bool) {
        let side = if dialled { "dialler" } else { "listener" };
        let result = if ok { "ok" } else { "failed" };
        self.handshakes.get_or_create(&HandshakeLabels { side, result }).inc();
    }

    /// Counts a peer that this node refused.
    pub fn refused(&self, refusal: &Refusal) {
        self.refusals.get_or_create(&ReasonLabels { reason: refusal.label() }).inc();
    }

    /// Counts a new connection.
    pub fn opened(&self) {
        self.connections.inc();
        self.connections_opened.inc();
    }

    /// Counts a stream opened by either side.
    pub fn stream_opened(&self) {
        self.streams_opened.inc();
    }

    /// Counts a stream that has ended in both directions.
    pub fn stream_closed(&self) {
        self.streams_closed.inc();
    }

    /// Counts a closed connection.
    pub fn closed(&self, reason: CloseReason) {
        self.connections.dec();
        self.closes.get_or_create(&ReasonLabels { reason: close_label(reason) }).inc();
    }

    /// Counts a dropped frame, stream or connection attempt.
    pub fn dropped(&self, what: Dropped) {
        self.dropped.get_or_create(&ReasonLabels { reason: what.label() }).inc();
    }

    /// Returns the number of peers refused for this reason.
    pub fn refusals(&self, refusal: &Refusal) -> u64 {
        self.refusals.get_or_create(&ReasonLabels { reason: refusal.label() }).get()
    }

    /// Returns the number of drops for this reason.
    pub fn drops(&self, what: Dropped) -> u64 {
        self.dropped.get_or_create(&ReasonLabels { reason: what.label() }).get()
    }

    /// Returns the number of live connections.
    pub fn connections(&self) -> i64 {
        self.connections.get()
    }
}

impl Traffic {
    fn count(&self, kind: FrameKind, frames: u64, bytes: usize) {
        self.bytes.inc_by(bytes as u64);
        self.by_purpose[purpose(kind)].inc_by(bytes as u64);
        match self.by_kind.0.get(kind.0 as usize) {
            Some(slot) => slot.get_or_init(|| self.counter(kind.to_string())).inc_by(frames),
            None => self.counter("other".into()).inc_by(frames),
        };
    }

    fn counter(&self, kind: String) -> Counter {
        self.frames.get_or_create(&KindLabels { kind }).clone()
    }
}

/// Returns the index of a frame's purpose in [`PURPOSES`].
const fn purpose(kind: FrameKind) -> usize {
    match kind.service() {
        Service::Transport => 0,
        Service::Membership => 1,
        Service::Directory => 2,
        Service::PubSub | Service::Durable => 3,
        Service::Rpc => 4,
        Service::Platform if kind.0 < FrameKind::STATE.0 => 5,
        Service::Platform => 6,
        _ => 7,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_appear_in_exposition() {
        let metrics = TransportMetrics::default();
        let mut registry = Registry::default();
        metrics.register(&mut registry);
        metrics.sent(FrameKind::PUBLISH, 10);
        metrics.sent(FrameKind(7_000), 5);
        metrics.refused(&Refusal::Realm);
        metrics.opened();
        metrics.closed(CloseReason::Idle);
        metrics.dropped(Dropped::BadFrame);
        metrics.handshake(true, true);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        for line in [
            "transport_frames_sent_total{kind=\"PUBLISH\"} 1",
            "transport_frames_sent_total{kind=\"other\"} 1",
            "transport_sent_bytes_total 15",
            "transport_refusals_total{reason=\"realm\"} 1",
            "transport_closes_total{reason=\"idle\"} 1",
            "transport_connections 0",
            "transport_dropped_total{reason=\"bad_frame\"} 1",
            "transport_handshakes_total{side=\"dialler\",result=\"ok\"} 1",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
    }
}
