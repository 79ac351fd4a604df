//! The unit of gossip, with its wire frame and its hash.

use std::fmt;

use bytes::Bytes;
use macula_proto::{Domain, Frame, FrameKind, NodeId, Signer, UnixMillis, seal, wire};
use macula_transport::{CertificateDer, certificate_key};
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use super::NoticeError;
use super::statement::Statement;

/// Maximum size of a notice. A certificate takes about 500 bytes.
const NOTICE_BYTES_MAX: usize = 8 * 1024;

/// Maximum number of certificates in a chain.
const CHAIN_MAX: usize = 4;

/// The first 8 bytes of a notice's SHA-256.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub(crate) struct NoticeHash(pub(crate) u64);

/// A gossiped certificate or authority statement. Cheap to clone.
///
/// The encoding is canonical, with fields in order and no unknown fields, so equal notices have equal hashes.
#[derive(Clone, PartialEq, Eq)]
pub struct Notice {
    hash: NoticeHash,
    frame: Frame,
}

/// The unverified contents of a notice.
#[derive(Debug)]
pub(super) enum Content {
    Chain(Vec<CertificateDer<'static>>),
    Statement(wire::Signed),
}

impl Notice {
    /// Creates a notice from a node's certificate and any intermediates.
    pub fn certificate(chain: &[CertificateDer<'_>]) -> Result<Self, NoticeError> {
        let chain = chain.iter().map(|certificate| Bytes::copy_from_slice(certificate)).collect();
        Self::new(&wire::Notice { chain, statement: None })
    }

    /// Creates a notice by signing `statement`, dated `at`, with the authority's key.
    pub fn statement(
        authority: &dyn Signer,
        at: UnixMillis,
        statement: &Statement,
    ) -> Result<Self, NoticeError> {
        Self::sign(authority, &statement.to_wire(at))
    }

    /// Creates a revocation that also retires the node.
    pub(crate) fn retirement(
        authority: &dyn Signer,
        at: UnixMillis,
        node: NodeId,
    ) -> Result<Self, NoticeError> {
        let revocation = Statement::Revoked { node, is_lifted: false }.to_wire(at);
        Self::sign(authority, &wire::StatementBody { is_node_retired: true, ..revocation })
    }

    fn sign(authority: &dyn Signer, body: &wire::StatementBody) -> Result<Self, NoticeError> {
        let signed = seal(authority, Domain::STATEMENT, body.encode_to_vec().into());
        Self::new(&wire::Notice { chain: Vec::new(), statement: Some(signed) })
    }

    /// Decodes a notice received from a peer or read from a file.
    pub(crate) fn from_frame(frame: &Frame) -> Result<Self, NoticeError> {
        if frame.kind() != FrameKind::NOTICE {
            return Err(NoticeError::Garbage);
        }
        Self::new(&frame.header().map_err(|_| NoticeError::Garbage)?)
    }

    fn new(notice: &wire::Notice) -> Result<Self, NoticeError> {
        let has_one_part = notice.chain.is_empty() == notice.statement.is_some();
        if !has_one_part || notice.chain.len() > CHAIN_MAX || notice.encoded_len() > NOTICE_BYTES_MAX {
            return Err(NoticeError::Garbage);
        }
        let frame = Frame::new(FrameKind::NOTICE, notice, Bytes::new()).map_err(|_| NoticeError::Garbage)?;
        let hash = Sha256::digest(frame.header_slice());
        Ok(Self { hash: NoticeHash(u64::from_le_bytes(std::array::from_fn(|i| hash[i]))), frame })
    }

    pub(crate) const fn hash(&self) -> NoticeHash {
        self.hash
    }

    pub(crate) const fn frame(&self) -> &Frame {
        &self.frame
    }

    /// Returns the node that a certificate is for, without verifying it.
    pub(super) fn certified_node(&self) -> Option<NodeId> {
        let Ok(Content::Chain(chain)) = self.content() else { return None };
        chain.first().and_then(certificate_key).map(|key| key.node_id())
    }

    pub(super) fn content(&self) -> Result<Content, NoticeError> {
        let notice: wire::Notice = self.frame.header().map_err(|_| NoticeError::Garbage)?;
        Ok(match notice.statement {
            Some(signed) => Content::Statement(signed),
            None => {
                let chain = notice.chain.iter().map(|certificate| CertificateDer::from(certificate.to_vec()));
                Content::Chain(chain.collect())
            }
        })
    }
}

impl fmt::Debug for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Notice({:016x})", self.hash.0)
    }
}
