//! Accessors for inspecting a running transport and its certificates.

use macula_proto::{NodeId, UnixMillis};
use rustls::pki_types::CertificateDer;
use sha2::{Digest as _, Sha256};
use webpki::EndEntityCert;

use super::certificate::{display_name, peer_chain, validity};
use super::transport::QuicTransport;
use crate::Identity;

/// A human-readable summary of an identity's leaf certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CertificateSummary {
    /// The issuer's common name, which is the node id for a self-signed certificate.
    pub issuer: String,
    /// Start of the validity period, formatted like `2026-01-31 12:00 UTC`.
    pub from: String,
    /// End of the validity period, in the same format.
    pub until: String,
    /// End of the validity period as a timestamp.
    pub expires: UnixMillis,
}

impl Identity {
    /// Summarises the leaf certificate, or returns `None` if it cannot be parsed.
    ///
    /// ```
    /// let identity = macula_transport::Identity::generate();
    /// assert_eq!(identity.certificate().unwrap().issuer, identity.id().to_string());
    /// ```
    pub fn certificate(&self) -> Option<CertificateSummary> {
        let leaf: &CertificateDer<'_> = self.chain().first()?;
        let (from, until) = validity(leaf)?;
        let issuer = display_name(EndEntityCert::try_from(leaf).ok()?.issuer());
        let expires = UnixMillis(until.unix_seconds().saturating_mul(1_000));
        Some(CertificateSummary { issuer, from: from.to_string(), until: until.to_string(), expires })
    }
}

impl QuicTransport {
    /// Returns the identity that is currently presented to peers.
    pub fn identity(&self) -> Identity {
        self.inner.credentials.identity()
    }

    /// Returns the SHA-256 hash of each trusted authority's SubjectPublicKeyInfo. The list is empty with
    /// `Trust::Open`.
    pub fn authorities(&self) -> Vec<[u8; 32]> {
        let trust = self.inner.credentials.trust();
        trust
            .authorities()
            .iter()
            .map(|anchor| Sha256::digest(&anchor.subject_public_key_info).into())
            .collect()
    }

    /// Returns the largest UDP payload known to reach a connected peer, in bytes. Path MTU discovery may
    /// raise it for several round trips after the handshake.
    pub fn path_mtu(&self, id: &NodeId) -> Option<u16> {
        let link = self.inner.pool.lock().current(id)?;
        Some(link.connection.stats().path.current_mtu)
    }

    /// Returns the certificate chain of a connected peer, leaf first, or an empty list if it is not
    /// connected.
    pub fn chain_of(&self, id: &NodeId) -> Vec<CertificateDer<'static>> {
        let link = self.inner.pool.lock().current(id);
        link.map(|link| peer_chain(&link.connection)).unwrap_or_default()
    }
}
