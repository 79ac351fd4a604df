//! Trust settings: accept any authenticated key, or only certificates from configured authorities.

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use macula_proto::NodeId;
use rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, SignatureVerificationAlgorithm, TrustAnchor, UnixTime,
};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath, anchor_from_trusted_cert};

use super::certificate::{flaw, key_and_subject};
use super::certificate_warning::CertificateWarning;
use super::crypto::provider;
use super::revocation::{RevocationList, is_revoked, note_signers};
use crate::credential::error::CredentialError;
use crate::{Identity, Refusal, credential};

/// The policy for accepting a peer's certificate.
///
/// In both modes, the certificate's common name must be the node id of its key, and the peer must prove
/// possession of that key.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub enum Trust {
    /// Accepts any peer. Anyone can create a new node id, but cannot impersonate an existing one.
    ///
    /// The issuer is ignored, so that a running mesh can migrate to an authority. The validity period is
    /// ignored too, because many devices boot with a wrong clock.
    #[default]
    Open,
    /// Accepts only certificates that are currently valid, chain to one of `roots` and are not revoked by
    /// `crls`.
    ///
    /// If several lists are signed with the same key, only the newest applies. A certificate that no list
    /// covers is accepted. An overdue list stays in effect, so a missed update neither locks out valid nodes
    /// nor readmits revoked ones.
    Authority {
        /// The authorities' certificates (DER).
        roots: Vec<CertificateDer<'static>>,
        /// Revocation lists (DER).
        crls: Vec<CertificateRevocationListDer<'static>>,
    },
}

/// Errors from loading or applying a [`Trust`].
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum TrustError {
    /// No authority is configured, so no peer could connect.
    #[error("at least one authority certificate is needed")]
    NoRoots,
    /// A root certificate is invalid.
    #[error("authority certificate {index}: {cause}")]
    Root {
        /// The zero-based index of the certificate.
        index: usize,
        /// A description of the problem.
        cause: String,
    },
    /// A revocation list is invalid.
    #[error("revocation list {index}: {cause}")]
    Crl {
        /// The zero-based index of the list.
        index: usize,
        /// A description of the problem.
        cause: String,
    },
    /// None of the revocation lists was signed by a known authority.
    #[error(
        "no configured authority signed the revocation list of `{issuer}`. If an intermediate authority did, add its certificate to the \
         authorities"
    )]
    Foreign {
        /// The issuer of the first list.
        issuer: String,
    },
    /// The input does not contain the expected certificates or lists.
    #[error(transparent)]
    Content(#[from] CredentialError),
    /// A file cannot be read or used.
    #[error("{}: {cause}", path.display())]
    File {
        /// The path of the file.
        path: PathBuf,
        /// A description of the problem.
        cause: String,
    },
}

impl Trust {
    /// Loads authorities and revocation lists from PEM or DER files. `own` is this node's identity. The
    /// intermediates in its chain are also accepted as signers of revocation lists.
    ///
    /// # Errors
    /// [`TrustError::File`] if a file is unreadable, is invalid, or contains none of the expected items.
    pub fn load(authorities: &Path, revoked: Option<&Path>, own: &Identity) -> Result<Self, TrustError> {
        let read = |path: &Path| credential::read(path).map_err(|cause| named(path, &cause));
        let bundle = read(authorities)?;
        let roots = credential::certificates(&bundle).map_err(|cause| named(authorities, &cause))?;
        if revoked.is_none() && credential::revocation_lists(&bundle).is_ok() {
            let cause =
                "it holds a revocation list, which has no effect unless `quic.crl_file` names this file too";
            return Err(named(authorities, &cause));
        }
        let lists =
            |path: &Path| credential::revocation_lists(&read(path)?).map_err(|cause| named(path, &cause));
        let crls = revoked.map(lists).transpose()?.unwrap_or_default();
        let trust = Self::Authority { roots, crls };
        trust.store(own).map_err(|cause| match (&cause, revoked) {
            (TrustError::Crl { .. } | TrustError::Foreign { .. }, Some(revoked)) => named(revoked, &cause),
            _ => named(authorities, &cause),
        })?;
        Ok(trust)
    }

    /// Parses authority certificates and revocation lists from PEM or DER. `crls` may be empty.
    ///
    /// # Errors
    /// [`TrustError::Content`] if an input is malformed or contains none of the expected items.
    pub fn authority_from_pem(roots: &[u8], crls: &[u8]) -> Result<Self, TrustError> {
        let roots = credential::certificates(roots)?;
        let crls = if crls.is_empty() { Vec::new() } else { credential::revocation_lists(crls)? };
        Ok(Self::Authority { roots, crls })
    }

    /// Returns the warnings that apply to a node with the identity `own` and these settings. They cover a
    /// certificate that peers refuse now or will refuse soon, and revocation lists that are overdue or have
    /// an unknown signer.
    ///
    /// # Errors
    /// [`TrustError`] if these settings would prevent the node from starting.
    pub fn warnings(&self, own: &Identity) -> Result<Vec<CertificateWarning>, TrustError> {
        Ok(self.store(own)?.warnings(own.chain(), UnixTime::now()))
    }

    fn store(&self, own: &Identity) -> Result<TrustStore, TrustError> {
        TrustStore::new(self, own.chain(), provider().signature_verification_algorithms.all)
    }
}

fn named(path: &Path, cause: &dyn std::fmt::Display) -> TrustError {
    TrustError::File { path: path.to_owned(), cause: cause.to_string() }
}

/// A parsed [`Trust`], ready to verify certificates.
#[derive(Debug)]
pub(crate) struct TrustStore {
    /// The authorities and revocation lists, or `None` with `Trust::Open`.
    authority: Option<Authority>,
    algorithms: &'static [&'static dyn SignatureVerificationAlgorithm],
    /// Whether a revocation list has been activated since peers were last re-verified.
    has_new_signer: AtomicBool,
}

#[derive(Debug)]
struct Authority {
    anchors: Vec<TrustAnchor<'static>>,
    lists: Vec<RevocationList>,
}

impl TrustStore {
    /// Parses `trust`. `own` is this node's chain, whose intermediates may have signed revocation lists.
    pub(crate) fn new(
        trust: &Trust,
        own: &[CertificateDer<'_>],
        algorithms: &'static [&'static dyn SignatureVerificationAlgorithm],
    ) -> Result<Self, TrustError> {
        let store = Self::with_any_lists(trust, own, algorithms)?;
        let lists = store.lists();
        match lists.first().filter(|_| !lists.iter().any(RevocationList::has_signer)) {
            Some(first) => Err(TrustError::Foreign { issuer: first.issuer() }),
            None => Ok(store),
        }
    }

    /// Like [`new`](Self::new), but succeeds even if no revocation list has a known signer. A signer may
    /// still appear in a chain that is verified later.
    pub(crate) fn with_any_lists(
        trust: &Trust,
        own: &[CertificateDer<'_>],
        algorithms: &'static [&'static dyn SignatureVerificationAlgorithm],
    ) -> Result<Self, TrustError> {
        let has_new_signer = AtomicBool::new(false);
        let Trust::Authority { roots, crls } = trust else {
            return Ok(Self { authority: None, algorithms, has_new_signer });
        };
        if roots.is_empty() {
            return Err(TrustError::NoRoots);
        }
        let mut anchors = Vec::with_capacity(roots.len());
        for (index, root) in roots.iter().enumerate() {
            let anchor = anchor_from_trusted_cert(root)
                .map_err(|cause| TrustError::Root { index, cause: flaw(&cause) })?;
            anchors.push(anchor.to_owned());
        }
        let lists = crls
            .iter()
            .enumerate()
            .map(|(index, crl)| RevocationList::new(crl).map_err(|cause| TrustError::Crl { index, cause }));
        let lists = lists.collect::<Result<Vec<_>, _>>()?;
        let may_have_signed = |issuer: &TrustAnchor<'_>| {
            for list in &lists {
                list.try_signer(issuer.into(), algorithms);
            }
        };
        anchors.iter().for_each(may_have_signed);
        for issuer in own.iter().skip(1).filter_map(|issuer| anchor_from_trusted_cert(issuer).ok()) {
            may_have_signed(&issuer);
        }
        Ok(Self { authority: Some(Authority { anchors, lists }), algorithms, has_new_signer })
    }

    /// Returns whether any authenticated key is accepted.
    pub(crate) const fn is_open(&self) -> bool {
        self.authority.is_none()
    }

    /// Returns the configured authorities, or an empty slice with `Trust::Open`.
    pub(crate) fn authorities(&self) -> &[TrustAnchor<'static>] {
        match &self.authority {
            Some(authority) => &authority.anchors,
            None => &[],
        }
    }

    pub(crate) fn lists(&self) -> &[RevocationList] {
        match &self.authority {
            Some(authority) => &authority.lists,
            None => &[],
        }
    }

    /// Returns whether a revocation list has been activated since the last call. If so, the caller must
    /// re-verify all peers.
    pub(crate) fn take_new_signer(&self) -> bool {
        self.has_new_signer.swap(false, Relaxed)
    }

    /// Verifies a chain and returns its node id. Proof of key possession is checked separately.
    pub(crate) fn check(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        side: Side,
        now: UnixTime,
    ) -> Result<NodeId, Refusal> {
        let (key, subject_matches) = key_and_subject(leaf)?;
        if !subject_matches {
            return Err(Refusal::SubjectMismatch);
        }
        if let Some(authority) = &self.authority {
            self.verify(leaf, intermediates, authority, side, now)?;
        }
        Ok(key.node_id())
    }

    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        Authority { anchors, lists }: &Authority,
        side: Side,
        now: UnixTime,
    ) -> Result<(), Refusal> {
        let cert = EndEntityCert::try_from(leaf).map_err(|cause| bad(&cause))?;
        let usage = match side {
            Side::Listener => KeyUsage::server_auth(),
            Side::Dialler => KeyUsage::client_auth(),
        };
        let not_revoked = |path: &VerifiedPath<'_>| {
            if note_signers(path, lists, self.algorithms) {
                self.has_new_signer.store(true, Relaxed);
            }
            if is_revoked(path, lists) { Err(webpki::Error::CertRevoked) } else { Ok(()) }
        };
        cert.verify_for_usage(self.algorithms, anchors, intermediates, now, usage, None, Some(&not_revoked))
            .map(|_path| ())
            .map_err(|cause| refusal(&cause))
    }
}

fn bad(cause: &webpki::Error) -> Refusal {
    Refusal::BadCertificate(flaw(cause))
}

fn refusal(cause: &webpki::Error) -> Refusal {
    match cause {
        webpki::Error::CertExpired { .. } | webpki::Error::CertNotValidYet { .. } => Refusal::Expired,
        webpki::Error::CertRevoked => Refusal::Revoked,
        webpki::Error::UnknownIssuer => Refusal::UnknownAuthority,
        // The issuer name matches a trusted authority, but a different key signed the certificate.
        webpki::Error::InvalidSignatureForPublicKey => Refusal::UnknownAuthority,
        other => bad(other),
    }
}

/// The role of a certificate's owner in the connection.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Side {
    Listener,
    Dialler,
}

#[cfg(test)]
#[path = "trust_test.rs"]
mod tests;
