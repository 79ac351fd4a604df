//! What is counted about notices.

use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// Why a notice is not believed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, EncodeLabelValue, thiserror::Error)]
pub(crate) enum Refused {
    /// It cannot be read, or says something that this version does not know.
    #[error("it cannot be read")]
    Garbage,
    /// A signature is wrong, or the certificate is no node's.
    #[error("its signature or its form is wrong")]
    Forged,
    /// No authority that this node believes has signed it.
    #[error("no authority of this mesh has signed it")]
    UnknownAuthority,
    /// The certificate is on a revocation list.
    #[error("the certificate is revoked")]
    Revoked,
    /// There is a newer one, it expired long ago, or its authority was retired or compromised before it came.
    #[error("it came too late")]
    Outdated,
    /// There is no room for more.
    #[error("there is no room for more")]
    Full,
}

/// The label for the reason of a refusal.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
pub(crate) struct RefusedLabel {
    reason: Refused,
}

/// Counters and gauges of a node's notices.
#[derive(Clone, Debug, Default)]
pub(crate) struct NoticeMetrics {
    pub(crate) taken: Counter,
    pub(crate) refused: Family<RefusedLabel, Counter>,
    pub(crate) passed_on: Counter,
    pub(crate) known: Gauge,
}

impl NoticeMetrics {
    pub(crate) fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("notices");
        let taken = self.taken.clone();
        let refused = self.refused.clone();
        registry.register("taken", "Certificates and statements of authorities that were new here", taken);
        registry.register(
            "refused",
            "Certificates and statements that were not believed, by reason",
            refused,
        );
        registry.register("passed_on", "Those sent to other nodes", self.passed_on.clone());
        registry.register("known", "Those that this node knows", self.known.clone());
    }

    pub(crate) fn refuse(&self, reason: Refused) {
        self.refused.get_or_create(&RefusedLabel { reason }).inc();
    }
}
