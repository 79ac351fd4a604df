//! Metrics of relays, hole punching and tunnels.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

use super::PathKind;

type Label = [(&'static str, &'static str); 1];

#[derive(Clone, Debug, Default)]
pub(crate) struct PathMetrics {
    peers: Family<Label, Gauge>,
    punches: Family<Label, Counter>,
    pub(super) fallbacks: Counter,
    pub(super) is_private: Gauge,
    pub(super) relays: Gauge,
    pub(super) reservations: Gauge,
    pub(super) relayed_bytes: Counter,
}

impl PathMetrics {
    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register("peers", "Connected peers, by path", self.peers.clone());
        registry.register("hole_punches", "Attempts to find a direct path, by result", self.punches.clone());
        registry.register(
            "fallbacks",
            "Connections replaced because their path failed",
            self.fallbacks.clone(),
        );
        registry.register("private", "1 if this node is behind a NAT or a firewall", self.is_private.clone());
        registry.register("relays", "Relays through which this node can be reached", self.relays.clone());
        registry.register("reservations", "Nodes that use this node as a relay", self.reservations.clone());
        let help = "Bytes forwarded for other nodes";
        registry.register_with_unit("relayed", help, Unit::Bytes, self.relayed_bytes.clone());
    }

    pub(super) fn set_peers(&self, kind: PathKind, count: usize) {
        self.peers.get_or_create(&[("path", kind.as_str())]).set(count as i64);
    }

    pub(super) fn punched(&self, is_direct: bool) {
        self.punches.get_or_create(&[("result", if is_direct { "ok" } else { "failed" })]).inc();
    }
}
