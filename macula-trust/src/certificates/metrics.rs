//! Metrics for the node's own certificate and those that it issues.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// Certificate metrics. Clones share the same counters.
#[derive(Clone, Debug, Default)]
pub(super) struct MeshMetrics {
    pub(super) expires: Gauge,
    pub(super) issued: Counter,
    pub(super) refused: Counter,
}

impl MeshMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("mesh");
        registry.register(
            "certificate_expires_seconds",
            "Expiry of this node's certificate as a Unix timestamp; 0 if it has none from the mesh's authority",
            self.expires.clone(),
        );
        registry.register("certificates_issued", "Certificates that this node issued", self.issued.clone());
        registry.register(
            "certificates_refused",
            "Requests for a certificate that this node refused",
            self.refused.clone(),
        );
    }
}
