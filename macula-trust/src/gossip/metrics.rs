//! Gossip metrics, and the rejection reasons that label them.

use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// The reason that a notice was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, EncodeLabelValue, thiserror::Error)]
pub enum NoticeError {
    /// The notice is malformed, or of a kind that this version does not support.
    #[error("the notice is malformed")]
    Garbage,
    /// A signature is invalid, or the certificate is not a node certificate.
    #[error("the signature or certificate is invalid")]
    Forged,
    /// The signer is not a trusted authority.
    #[error("not signed by an authority of this mesh")]
    UnknownAuthority,
    /// The certificate is on a revocation list.
    #[error("the certificate is revoked")]
    Revoked,
    /// A newer notice exists, or the signer was retired or compromised before this one arrived.
    #[error("the notice is outdated")]
    Outdated,
    /// The table is full.
    #[error("the table of notices is full")]
    Full,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
pub(crate) struct RejectionLabel {
    reason: NoticeError,
}

/// Gossip metrics.
#[derive(Clone, Debug, Default)]
pub struct NoticeMetrics {
    pub(crate) taken: Counter,
    pub(crate) refused: Family<RejectionLabel, Counter>,
    pub(crate) passed_on: Counter,
    pub(crate) known: Gauge,
}

impl NoticeMetrics {
    /// Registers the `notices_*` metrics.
    pub fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("notices");
        let taken = self.taken.clone();
        let refused = self.refused.clone();
        registry.register("taken", "New certificates and authority statements accepted", taken);
        registry.register("refused", "Certificates and authority statements rejected, by reason", refused);
        registry.register(
            "passed_on",
            "Certificates and authority statements sent to peers",
            self.passed_on.clone(),
        );
        registry.register("known", "Certificates and authority statements stored", self.known.clone());
    }

    pub(crate) fn refuse(&self, reason: NoticeError) {
        self.refused.get_or_create(&RejectionLabel { reason }).inc();
    }
}
