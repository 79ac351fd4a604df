//! Statements signed by an authority, and their verification.

use bytes::Bytes;
use macula_proto::{Domain, Ed25519Verifier, NodeId, UnixMillis, decode, open, wire};
use macula_transport::CertificateDer;
use sha2::{Digest as _, Sha256};

use super::NoticeError;

/// The SHA-256 of a certificate.
pub type Fingerprint = [u8; 32];

/// A decision that an authority announces to its mesh.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Statement {
    /// Revokes all certificates issued to a node so far.
    Revoked {
        /// The affected node.
        node: NodeId,
        /// Whether the statement lifts an earlier revocation instead.
        is_lifted: bool,
    },
    /// Endorses an additional authority.
    Authority(CertificateDer<'static>),
    /// Retires the authority with this fingerprint.
    Retired(Fingerprint),
    /// Declares that an authority's key may have leaked. Notices that it signed stay valid only if they were
    /// received earlier.
    Compromised(Fingerprint),
    /// Sets the number from which realm keys are derived.
    RealmKeys {
        /// The key number.
        number: u64,
        /// When the number was first announced.
        since: UnixMillis,
    },
    /// Closes the mesh to nodes without a certificate.
    Closed {
        /// Whether the statement reopens the mesh instead.
        is_lifted: bool,
    },
}

/// The subject of a statement. An authority's latest statement on a subject supersedes its earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Authority(Fingerprint),
    Retired(Fingerprint),
    Compromised(Fingerprint),
    RealmKeys,
    Mesh,
    Node(NodeId),
}

/// A statement with a valid signature, from a signer that is not necessarily trusted.
#[derive(Clone, Debug)]
pub(super) struct SignedStatement {
    /// The id of the signing key.
    pub(super) by: NodeId,
    pub(super) at: UnixMillis,
    pub(super) statement: Statement,
    /// Whether a revocation also retires its node. Older releases see only the revocation.
    pub(super) is_node_retired: bool,
}

/// Returns the SHA-256 of a certificate.
pub fn fingerprint(certificate: &CertificateDer<'_>) -> Fingerprint {
    Sha256::digest(certificate).into()
}

impl Statement {
    pub(super) fn to_wire(&self, at: UnixMillis) -> wire::StatementBody {
        let mut body = wire::StatementBody { at_ms: at.0, ..Default::default() };
        match self {
            Self::Revoked { node, is_lifted } => {
                body.revoked = Bytes::copy_from_slice(node.as_bytes());
                body.is_lifted = *is_lifted;
            }
            Self::Authority(certificate) => body.authority = Bytes::copy_from_slice(certificate),
            Self::Retired(fingerprint) => body.retired = Bytes::copy_from_slice(fingerprint),
            Self::Compromised(fingerprint) => body.compromised = Bytes::copy_from_slice(fingerprint),
            Self::RealmKeys { number, since } => (body.realm_keys, body.since_ms) = (*number, since.0),
            Self::Closed { is_lifted } => {
                body.is_closed = true;
                body.is_lifted = *is_lifted;
            }
        }
        body
    }

    /// Decodes a statement. Returns `None` if this version does not support it.
    fn from_wire(body: &wire::StatementBody) -> Option<Self> {
        let is_lifted = body.is_lifted;
        if body.realm_keys > 0 {
            let others = [&body.revoked, &body.authority, &body.retired, &body.compromised];
            let is_alone = others.iter().all(|other| other.is_empty()) && !body.is_closed;
            let since = UnixMillis(body.since_ms);
            return is_alone.then_some(Self::RealmKeys { number: body.realm_keys, since });
        }
        match (&*body.revoked, &*body.authority, &*body.retired, &*body.compromised, body.is_closed) {
            (node, [], [], [], false) if !node.is_empty() => {
                Some(Self::Revoked { node: NodeId::try_from(node).ok()?, is_lifted })
            }
            ([], authority, [], [], false) if !authority.is_empty() => {
                Some(Self::Authority(CertificateDer::from(authority.to_vec())))
            }
            ([], [], retired, [], false) if !retired.is_empty() => {
                Some(Self::Retired(retired.try_into().ok()?))
            }
            ([], [], [], compromised, false) => Some(Self::Compromised(compromised.try_into().ok()?)),
            ([], [], [], [], true) => Some(Self::Closed { is_lifted }),
            _ => None,
        }
    }

    pub(super) fn subject(&self) -> Subject {
        match self {
            Self::Revoked { node, .. } => Subject::Node(*node),
            Self::Authority(certificate) => Subject::Authority(fingerprint(certificate)),
            Self::Retired(fingerprint) => Subject::Retired(*fingerprint),
            Self::Compromised(fingerprint) => Subject::Compromised(*fingerprint),
            Self::RealmKeys { .. } => Subject::RealmKeys,
            Self::Closed { .. } => Subject::Mesh,
        }
    }
}

impl SignedStatement {
    /// Verifies the signature and decodes the statement.
    pub(super) fn open(signed: &wire::Signed) -> Result<Self, NoticeError> {
        let (by, body) =
            open(&Ed25519Verifier, Domain::STATEMENT, Some(signed)).map_err(|_| NoticeError::Forged)?;
        let body: wire::StatementBody = decode(body).map_err(|_| NoticeError::Garbage)?;
        let statement = Statement::from_wire(&body).ok_or(NoticeError::Garbage)?;
        Ok(Self { by, at: UnixMillis(body.at_ms), statement, is_node_retired: body.is_node_retired })
    }
}
