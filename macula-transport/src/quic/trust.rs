//! Whom to believe: anyone who proves a key, or only those whom an authority vouches for.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use macula_proto::NodeId;
use rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, SignatureVerificationAlgorithm, TrustAnchor, UnixTime,
};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath, anchor_from_trusted_cert};

use super::certificate::{flaw, key_and_subject};
use super::revocation::{RevocationList, is_revoked, note_signers};
use super::tls::provider;
use super::warning::CertificateWarning;
use crate::credential::{self, CredentialError};
use crate::{Identity, Refusal};

/// Whom this node connects with.
///
/// In both modes a peer's certificate must carry the node id of its key as common name, and the peer must prove that key.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub enum Trust {
    /// Anyone. An id can then be had for free; it only cannot be stolen. It does not matter who signed the certificate, so that a mesh
    /// can be closed while it works, nor what its dates are: many devices start with a wrong clock.
    #[default]
    Open,
    /// Only those whose certificate is within its dates, leads to one of `roots` and is on none of `crls`. Of the lists that
    /// were signed with one key the newest counts. A certificate that no list covers counts as good; a list that is past
    /// its next update is still used, so that a forgotten update locks nobody out and frees nobody either.
    Authority {
        /// The authorities' certificates (DER).
        roots: Vec<CertificateDer<'static>>,
        /// Revocation lists (DER).
        crls: Vec<CertificateRevocationListDer<'static>>,
    },
}

/// Why a [`Trust`] cannot be used.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum TrustError {
    /// No authority at all would let nobody in.
    #[error("at least one authority certificate is needed")]
    NoRoots,
    /// A root certificate is none.
    #[error("authority certificate {index}: {cause}")]
    Root {
        /// Which one, from 0.
        index: usize,
        /// What is wrong with it.
        cause: String,
    },
    /// A revocation list is none.
    #[error("revocation list {index}: {cause}")]
    Crl {
        /// Which one, from 0.
        index: usize,
        /// What is wrong with it.
        cause: String,
    },
    /// Lists that say nothing about anybody who could connect.
    #[error(
        "no configured authority signed the revocation list of `{issuer}`. If an intermediate authority did, add its certificate to the \
         authorities"
    )]
    Foreign {
        /// Who issued the first of them.
        issuer: String,
    },
    /// What should be authorities or lists is something else.
    #[error("{0}")]
    Content(#[from] CredentialError),
    /// A file cannot be read or used.
    #[error("{}: {cause}", path.display())]
    File {
        /// Which.
        path: PathBuf,
        /// Why not.
        cause: String,
    },
}

impl Trust {
    /// Reads authorities and revocation lists from files: PEM or DER, as tools and editors save them. `own` is what this
    /// node shows: the authorities in its chain may have signed lists, too.
    ///
    /// # Errors
    /// [`TrustError::File`]. A file that holds none of what it should hold is an error.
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

    /// Reads authority certificates and revocation lists from PEM or DER. `crls` may have no bytes at all: then nobody is
    /// revoked.
    ///
    /// # Errors
    /// Which item is wrong, or what is there instead.
    pub fn authority_from_pem(roots: &[u8], crls: &[u8]) -> Result<Self, TrustError> {
        let roots = credential::certificates(roots)?;
        let crls = if crls.is_empty() { Vec::new() } else { credential::revocation_lists(crls)? };
        Ok(Self::Authority { roots, crls })
    }

    /// What the operator of a node should know that shows `own`: whether peers refuse it that have the same authorities and
    /// revocation lists, or soon will, and which lists are out of date or of nobody known.
    ///
    /// # Errors
    /// [`TrustError`]: a node does not start with this.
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

/// A [`Trust`] made ready for checking certificates.
#[derive(Debug)]
pub(crate) struct TrustStore {
    /// `None`: open.
    authority: Option<Authority>,
    algorithms: &'static [&'static dyn SignatureVerificationAlgorithm],
    /// A revocation list counts that did not when others were checked.
    has_news: AtomicBool,
}

#[derive(Debug)]
struct Authority {
    anchors: Vec<TrustAnchor<'static>>,
    lists: Vec<RevocationList>,
}

/// On which side of the connection the certificate's owner is.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Side {
    Listener,
    Dialler,
}

impl TrustStore {
    /// `own` is the chain that this node shows.
    pub(crate) fn new(
        trust: &Trust,
        own: &[CertificateDer<'_>],
        algorithms: &'static [&'static dyn SignatureVerificationAlgorithm],
    ) -> Result<Self, TrustError> {
        let store = Self::with_any_lists(trust, own, algorithms)?;
        let lists = store.lists();
        match lists.first().filter(|_| !lists.iter().any(RevocationList::is_known)) {
            Some(first) => Err(TrustError::Foreign { issuer: first.issuer() }),
            None => Ok(store),
        }
    }

    /// The same, although nobody may be known yet who signed the lists: the chains to be checked will tell.
    pub(crate) fn with_any_lists(
        trust: &Trust,
        own: &[CertificateDer<'_>],
        algorithms: &'static [&'static dyn SignatureVerificationAlgorithm],
    ) -> Result<Self, TrustError> {
        let has_news = AtomicBool::new(false);
        let Trust::Authority { roots, crls } = trust else {
            return Ok(Self { authority: None, algorithms, has_news });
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
                list.meet(issuer.into(), algorithms);
            }
        };
        anchors.iter().for_each(may_have_signed);
        for issuer in own.iter().skip(1).filter_map(|issuer| anchor_from_trusted_cert(issuer).ok()) {
            may_have_signed(&issuer);
        }
        Ok(Self { authority: Some(Authority { anchors, lists }), algorithms, has_news })
    }

    /// Whether anyone is believed who proves a key.
    pub(crate) const fn is_open(&self) -> bool {
        self.authority.is_none()
    }

    /// The configured authorities; none if anyone is believed who proves a key.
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

    /// Whether peers that were believed may be revoked after all, because the check of another one made the signer of a revocation
    /// list known. Says so once.
    pub(crate) fn take_news(&self) -> bool {
        self.has_news.swap(false, Relaxed)
    }

    /// Whose certificate this is, if it is to be believed. That its key was proven is checked elsewhere.
    pub(crate) fn check(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        side: Side,
        now: UnixTime,
    ) -> Result<NodeId, Refusal> {
        let (key, names_it) = key_and_subject(leaf)?;
        if !names_it {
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
                self.has_news.store(true, Relaxed);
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
        // Signed by someone else under the authority's name: not that authority's word either.
        webpki::Error::InvalidSignatureForPublicKey => Refusal::UnknownAuthority,
        other => bad(other),
    }
}

#[cfg(test)]
#[path = "trust_test.rs"]
mod tests;
