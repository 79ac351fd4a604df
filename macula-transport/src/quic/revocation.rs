//! Revocation lists: whose they are, and which of several counts.
//!
//! A file may hold lists of several authorities, old ones beside new ones, and those of an authority from before and after
//! it renewed its key. Of those signed with one key the newest counts; lists signed with different keys count together, so
//! that whoever was revoked before a renewal stays so.
//!
//! A list counts once its signer is known: a configured authority, or one below them in this node's chain or in that of any
//! peer that was believed. It then counts for everybody whom an authority of that name certified, with whatever key.

use std::sync::OnceLock;

use rustls::pki_types::{CertificateRevocationListDer, SignatureVerificationAlgorithm, TrustAnchor};
use webpki::{Cert, CertRevocationList, OwnedCertRevocationList, VerifiedPath};

use super::certificate::shown;
use crate::credential::der::{self, Date};

type Algorithms = &'static [&'static dyn SignatureVerificationAlgorithm];

/// A revocation list, checked.
#[derive(Debug)]
pub(crate) struct RevocationList {
    der: CertificateRevocationListDer<'static>,
    list: CertRevocationList<'static>,
    issued: Date,
    /// When the next one should be there.
    due: Date,
    /// The key that signed it, once it is known whose that is.
    signer: OnceLock<Vec<u8>>,
}

/// An authority as lists are checked against it: its name and its SubjectPublicKeyInfo, each without the outer SEQUENCE.
#[derive(Clone, Copy)]
pub(crate) struct Issuer<'a> {
    pub(crate) name: &'a [u8],
    pub(crate) key: &'a [u8],
}

impl<'a> From<&'a TrustAnchor<'_>> for Issuer<'a> {
    fn from(anchor: &'a TrustAnchor<'_>) -> Self {
        Self { name: &anchor.subject, key: &anchor.subject_public_key_info }
    }
}

impl RevocationList {
    /// Reads a list. It counts from when its signer is [met](Self::meet).
    pub(crate) fn new(der: &CertificateRevocationListDer<'static>) -> Result<Self, String> {
        let list = OwnedCertRevocationList::from_der(der).map_err(|cause| match cause {
            webpki::Error::UnsupportedDeltaCrl => "it lists only changes (a delta list): a full one is needed".into(),
            webpki::Error::UnsupportedCrlVersion => {
                "it has version 1, and version 2 is needed (openssl writes it if `crl_extensions` or `crlnumber` is set)".into()
            }
            other => other.to_string(),
        })?;
        let (issued, due) = dates(der).ok_or("its dates cannot be read")?;
        Ok(Self { der: der.clone(), list: list.into(), issued, due, signer: OnceLock::new() })
    }

    /// The common name of its issuer, for messages.
    pub(crate) fn issuer(&self) -> String {
        shown(self.list.issuer())
    }

    /// Whether its signer is known.
    pub(crate) fn is_known(&self) -> bool {
        self.signer.get().is_some()
    }

    /// When the next one should be there, if that is over.
    pub(crate) fn overdue(&self, unix_seconds: u64) -> Option<Date> {
        (self.due.unix_seconds() <= unix_seconds).then_some(self.due)
    }

    /// An authority that is believed. Returns whether the list counts from now on, because that one signed it.
    pub(crate) fn meet(&self, issuer: Issuer<'_>, algorithms: Algorithms) -> bool {
        !self.is_known()
            && self.list.issuer() == issuer.name
            && self.verify(issuer.key, algorithms).is_some()
            && self.signer.set(issuer.key.to_vec()).is_ok()
    }

    /// Whether `newer` is there in its place.
    pub(crate) fn is_replaced_by(&self, newer: &Self) -> bool {
        let scope = |list: &Self| list.list.issuing_distribution_point().map(<[u8]>::to_vec);
        let same = self.signer.get() == newer.signer.get() && self.list.issuer() == newer.list.issuer();
        same && newer.issued > self.issued && scope(self) == scope(newer)
    }

    /// RFC 5280 §5.1.1: `SEQUENCE { signed, algorithm, signature }`.
    fn verify(&self, key: &[u8], algorithms: Algorithms) -> Option<()> {
        let (outer, _) = der::split(&self.der)?;
        let mut parts = der::elements(outer.content);
        let signed = parts.next()?;
        let algorithm = parts.next()?;
        let signature = parts.next()?;
        let mut key = der::elements(key);
        let key_algorithm = key.next()?;
        let key = key.next()?;
        // Both bit strings begin with the number of unused bits.
        let signature = signature.content.strip_prefix(&[0])?;
        let key = key.content.strip_prefix(&[0])?;
        let fits = |known: &&&dyn SignatureVerificationAlgorithm| {
            known.signature_alg_id().as_ref() == algorithm.content
                && known.public_key_alg_id().as_ref() == key_algorithm.content
        };
        let mut fitting = algorithms.iter().filter(fits);
        fitting.find_map(|known| known.verify_signature(key, signed.whole, signature).ok())
    }
}

/// Looks which lists the authorities signed that a verified path leads through. Returns whether one more list counts.
pub(crate) fn note_signers(
    path: &VerifiedPath<'_>,
    lists: &[RevocationList],
    algorithms: Algorithms,
) -> bool {
    let mut is_news = false;
    for issuer in path.intermediate_certificates() {
        let key = issuer.subject_public_key_info();
        let Some((key, _)) = der::split(&key) else { continue };
        let issuer = Issuer { name: issuer.subject(), key: key.content };
        for list in lists {
            is_news |= list.meet(issuer, algorithms);
        }
    }
    is_news
}

/// Whether one of a path's certificates is on a list that counts.
pub(crate) fn is_revoked(path: &VerifiedPath<'_>, lists: &[RevocationList]) -> bool {
    let end: &Cert<'_> = path.end_entity();
    let mut certificates = std::iter::once(end).chain(path.intermediate_certificates());
    certificates.any(|certificate| {
        let counts = |list: &&RevocationList| list.is_known() && list.list.issuer() == certificate.issuer();
        let lists: Vec<&RevocationList> = lists.iter().filter(counts).collect();
        let newest = lists.iter().filter(|list| !lists.iter().any(|other| list.is_replaced_by(other)));
        newest.into_iter().any(|list| !matches!(list.list.find_serial(certificate.serial()), Ok(None)))
    })
}

/// When it was issued, and when the next one is due (RFC 5280 §5.1.2).
fn dates(list: &[u8]) -> Option<(Date, Date)> {
    let (outer, _) = der::split(list)?;
    let (signed, _) = der::split(outer.content)?;
    let mut dates = der::elements(signed.content).filter_map(Date::read);
    Some((dates.next()?, dates.next()?))
}
