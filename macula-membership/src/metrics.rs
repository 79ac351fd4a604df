//! Membership metrics.

use std::cell::OnceCell;

use macula_transport::DurationHistogram;
use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

use crate::PacketKind;

/// Counters and gauges of one node's membership.
#[derive(Clone, Debug, Default)]
pub struct SwimMetrics {
    /// Members that joined or returned.
    pub joined: Counter,
    /// Members that left.
    pub left: Counter,
    /// Suspicions started.
    pub suspected: Counter,
    /// Suspicions that their subject refuted.
    pub refuted: Counter,
    /// Members declared dead after an unrefuted suspicion.
    pub confirmed: Counter,
    /// Suspicions against this node that it refuted.
    pub refutations: Counter,
    /// Statements that this node superseded because another process signed them with its key.
    pub contested: Counter,
    /// Gossip updates sent, in datagrams of any kind.
    pub gossip_transmitted: Counter,
    /// Gossip updates dropped because the queue was full.
    pub gossip_dropped: Counter,
    /// Datagrams sent, by kind.
    pub sent: Family<KindLabel, Counter>,
    /// Datagrams received, by kind.
    pub received: Family<KindLabel, Counter>,
    /// Round-trip time of direct probes.
    pub round_trips: DurationHistogram,
    /// Direct probes that timed out.
    pub probes_failed: Counter,
    /// Anti-entropy syncs started by this node that completed.
    pub syncs: Counter,
    /// Anti-entropy syncs started by this node that failed.
    pub syncs_failed: Counter,
    /// Messages rejected or dropped, by reason.
    pub refused: Family<RefusedLabel, Counter>,
    /// Live and suspected members, including this node.
    pub members: Gauge,
    /// Suspected members.
    pub suspects: Gauge,
    /// Lifeguard's local health score, from 0 (healthy) to `health_max`.
    pub local_health: Gauge,
}

/// Cached counters for each packet kind, to avoid a family lookup per packet.
#[derive(Debug, Default)]
pub(crate) struct KindCounters([OnceCell<Counter>; PacketKind::COUNT]);

impl KindCounters {
    pub(crate) fn inc(&self, family: &Family<KindLabel, Counter>, kind: PacketKind) {
        self.0[kind as usize].get_or_init(|| family.get_or_create(&KindLabel { kind }).clone()).inc();
    }
}

/// Metric label for the packet kind.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
pub struct KindLabel {
    /// The type of the packet.
    pub kind: PacketKind,
}

/// Metric label for rejected messages.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
pub struct RefusedLabel {
    /// The reason for the rejection.
    pub reason: Refused,
}

/// The reason that a message was rejected or dropped.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, EncodeLabelValue)]
pub enum Refused {
    /// An invalid message.
    Garbage,
    /// A statement or accusation with a bad signature.
    Forged,
    /// An accusation by a member that is not a plausible monitor of the subject.
    NoWatcher,
    /// The member list is full.
    MembersFull,
    /// The queue of received datagrams was full.
    QueueFull,
    /// Too many indirect probes or anti-entropy syncs are in progress.
    Overloaded,
}

impl EncodeLabelValue for PacketKind {
    fn encode(
        &self,
        encoder: &mut prometheus_client::encoding::LabelValueEncoder<'_>,
    ) -> Result<(), std::fmt::Error> {
        let name = match self {
            Self::Ping => "ping",
            Self::Ack => "ack",
            Self::PingReq => "ping_req",
            Self::Nack => "nack",
            Self::Gossip => "gossip",
        };
        EncodeLabelValue::encode(&name, encoder)
    }
}

impl SwimMetrics {
    /// Registers all metrics with the prefix `membership`.
    pub fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("membership");
        registry.register("joined", "Members that joined or returned", self.joined.clone());
        registry.register("left", "Members that left", self.left.clone());
        registry.register("suspected", "Suspicions started", self.suspected.clone());
        registry.register("refuted", "Suspicions refuted by their subject", self.refuted.clone());
        registry.register("confirmed", "Suspicions that were not refuted in time", self.confirmed.clone());
        registry.register("refutations", "Suspicions of this node that it refuted", self.refutations.clone());
        registry.register(
            "contested",
            "Messages of another process that uses this node's key",
            self.contested.clone(),
        );
        registry.register("gossip_transmitted", "Gossip updates sent", self.gossip_transmitted.clone());
        registry.register(
            "gossip_dropped",
            "Gossip updates dropped because the queue was full",
            self.gossip_dropped.clone(),
        );
        registry.register("sent", "Datagrams sent", self.sent.clone());
        registry.register("received", "Datagrams received", self.received.clone());
        registry.register_with_unit(
            "round_trip",
            "Round-trip time of direct probes",
            Unit::Seconds,
            self.round_trips.clone(),
        );
        registry.register("probes_failed", "Direct probes that timed out", self.probes_failed.clone());
        registry.register("syncs", "Exchanges of member lists completed", self.syncs.clone());
        registry.register("syncs_failed", "Exchanges of member lists failed", self.syncs_failed.clone());
        registry.register("refused", "Messages refused or dropped, by reason", self.refused.clone());
        registry.register("members", "Live and suspected members", self.members.clone());
        registry.register("suspects", "Members under suspicion", self.suspects.clone());
        registry.register(
            "local_health",
            "Local health multiplier of Lifeguard, 0 is healthy",
            self.local_health.clone(),
        );
    }

    pub(crate) fn refuse(&self, reason: Refused) {
        self.refused.get_or_create(&RefusedLabel { reason }).inc();
    }
}
