//! Problems with certificates that an operator should know of.

use macula_proto::NodeId;

use super::warning::advice;
use crate::Refusal;

/// A problem with certificates or revocation lists that an operator should fix.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CertificateWarning {
    /// Peers refuse this node's certificate. This was either reported by the peer in `by`, or inferred from
    /// this node's own trust settings.
    #[error("peers refuse this node's certificate{}: {why}", example_peer(by))]
    Refused {
        /// The reason that peers give.
        refusal: Refusal,
        /// An explanation, with advice on how to fix it.
        why: String,
        /// A peer that refused the certificate, or `None` if this node detected the problem itself.
        by: Option<NodeId>,
    },
    /// A certificate in this node's chain is about to expire.
    #[error("this node's certificate is valid until {0}, after which peers will refuse it. Renew it")]
    Expiring(String),
    /// A revocation list is past its next update. It stays in effect.
    #[error(
        "the next revocation list of `{issuer}` was due on {due}. The current list still applies, but nodes \
         revoked since it was issued can still connect. Issue a new list"
    )]
    Overdue {
        /// The issuer of the list.
        issuer: String,
        /// When the next update was due.
        due: String,
    },
    /// A revocation list was not signed by any known authority.
    #[error(
        "the revocation list of `{issuer}` has no effect: no known authority signed it. If an intermediate authority \
         did, add its certificate to the configured ones"
    )]
    Foreign {
        /// The issuer named in the list.
        issuer: String,
    },
}

impl CertificateWarning {
    /// Creates a warning for a refusal that this node detected itself.
    pub(crate) fn refused(refusal: Refusal) -> Self {
        Self::Refused { why: advice(&refusal), refusal, by: None }
    }

    /// Creates a warning for a refusal reported by `peer`.
    pub(crate) fn by_peer(peer: NodeId, refusal: Refusal) -> Self {
        Self::Refused { why: advice(&refusal), refusal, by: Some(peer) }
    }
}

fn example_peer(by: &Option<NodeId>) -> String {
    by.map(|peer| format!(", node {} for example", peer.short())).unwrap_or_default()
}
