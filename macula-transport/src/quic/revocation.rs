//! Certificate revocation lists: identifying their signers, and checking certificates against them.
//!
//! A file may contain lists from several authorities, outdated lists, and lists from before and after a key
//! rotation. If several lists are signed with the same key, only the newest applies. Lists signed with
//! different keys all apply, so revocations survive a rotation.
//!
//! A list takes effect once its signer is known. The signer can be a configured authority, or an intermediate
//! in the chain of this node or of a verified peer. The list then covers all certificates with that issuer
//! name, whichever key signed them.

use std::collections::HashSet;
use std::sync::OnceLock;

use der::Tag;
use rustls::pki_types::{CertificateRevocationListDer, SignatureVerificationAlgorithm, TrustAnchor};
use webpki::{Cert, CertRevocationList, OwnedCertRevocationList, VerifiedPath};

use super::certificate::display_name;
use crate::credential::asn1::{self, Date};

type Algorithms = &'static [&'static dyn SignatureVerificationAlgorithm];

/// A parsed revocation list.
#[derive(Debug)]
pub(crate) struct RevocationList {
    der: CertificateRevocationListDer<'static>,
    /// The issuer's name, without the outer SEQUENCE.
    issuer: Vec<u8>,
    /// The issuing distribution point, if the list covers only some of the issuer's certificates.
    scope: Option<Vec<u8>>,
    serials: HashSet<Vec<u8>>,
    issued: Date,
    /// The list's `nextUpdate` time.
    due: Date,
    /// The public key that signed the list, once it has been identified.
    signer: OnceLock<Vec<u8>>,
}

/// A candidate signer's name and SubjectPublicKeyInfo, each without the outer SEQUENCE.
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
    /// Parses a list. It has no effect until [`try_signer`](Self::try_signer) identifies its signer.
    pub(crate) fn new(der: &CertificateRevocationListDer<'static>) -> Result<Self, String> {
        let mut list = Self::parse(der).ok_or("it is malformed, or has no date for its next update")?;
        // webpki validates the extensions, but rejects a list that has none. `openssl ca -gencrl` writes such
        // lists unless `crlnumber` is configured.
        if asn1::signed_fields(der).into_iter().flatten().any(|field| field.tag == asn1::CONTEXT_0) {
            let validated = OwnedCertRevocationList::from_der(der).map_err(|cause| match cause {
                webpki::Error::UnsupportedDeltaCrl => {
                    "it is a delta list, but a full revocation list is required".to_owned()
                }
                other => other.to_string(),
            })?;
            list.scope = CertRevocationList::from(validated).issuing_distribution_point().map(<[u8]>::to_vec);
        }
        Ok(list)
    }

    /// Reads the fields that versions 1 and 2 have in common (RFC 5280 §5.1.2).
    fn parse(list: &CertificateRevocationListDer<'static>) -> Option<Self> {
        // Skip the optional version and the signature algorithm.
        let mut fields = asn1::signed_fields(list)?.skip_while(|field| field.tag == Tag::Integer).skip(1);
        let issuer = fields.next()?.content.to_vec();
        let issued = Date::read(fields.next()?)?;
        let due = Date::read(fields.next()?)?;
        let entries = fields.next().filter(|field| field.tag == Tag::Sequence);
        let mut entries = entries.map(|field| field.content).unwrap_or_default();
        let mut serials = HashSet::new();
        while !entries.is_empty() {
            let (entry, rest) = asn1::split(entries)?;
            let (serial, _) = asn1::split(entry.content)?;
            serials.insert(serial.content.to_vec());
            entries = rest;
        }
        Some(Self { der: list.clone(), issuer, scope: None, serials, issued, due, signer: OnceLock::new() })
    }

    /// Returns the issuer's common name, for messages.
    pub(crate) fn issuer(&self) -> String {
        display_name(&self.issuer)
    }

    /// Returns whether the signer has been identified.
    pub(crate) fn has_signer(&self) -> bool {
        self.signer.get().is_some()
    }

    /// Returns the `nextUpdate` time if it has passed.
    pub(crate) fn overdue(&self, unix_seconds: u64) -> Option<Date> {
        (self.due.unix_seconds() <= unix_seconds).then_some(self.due)
    }

    /// Activates this list if the trusted `issuer` signed it. Returns true only if the list was not active
    /// before.
    pub(crate) fn try_signer(&self, issuer: Issuer<'_>, algorithms: Algorithms) -> bool {
        !self.has_signer()
            && self.issuer == issuer.name
            && verify_signature(&self.der, issuer.key, algorithms).is_some()
            && self.signer.set(issuer.key.to_vec()).is_ok()
    }

    /// Returns whether `newer` supersedes this list.
    pub(crate) fn is_replaced_by(&self, newer: &Self) -> bool {
        let same = self.signer.get() == newer.signer.get() && self.issuer == newer.issuer;
        same && newer.issued > self.issued && self.scope == newer.scope
    }
}

/// Verifies the signature of a certificate or a list (RFC 5280 §4.1.1 and §5.1.1) with `key`.
pub(crate) fn verify_signature(der: &[u8], key: &[u8], algorithms: Algorithms) -> Option<()> {
    let (outer, _) = asn1::split(der)?;
    let mut parts = asn1::elements(outer.content);
    let signed = parts.next()?;
    let algorithm = parts.next()?;
    let signature = parts.next()?;
    let mut key = asn1::elements(key);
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

/// Activates the `lists` that were signed by an intermediate in the verified `path`, and returns whether any
/// list was newly activated.
pub(crate) fn note_signers(
    path: &VerifiedPath<'_>,
    lists: &[RevocationList],
    algorithms: Algorithms,
) -> bool {
    let mut has_new_signer = false;
    for issuer in path.intermediate_certificates() {
        let key = issuer.subject_public_key_info();
        let Some((key, _)) = asn1::split(&key) else { continue };
        let issuer = Issuer { name: issuer.subject(), key: key.content };
        for list in lists {
            has_new_signer |= list.try_signer(issuer, algorithms);
        }
    }
    has_new_signer
}

/// Returns whether any certificate in `path` is on an active list.
pub(crate) fn is_revoked(path: &VerifiedPath<'_>, lists: &[RevocationList]) -> bool {
    let end: &Cert<'_> = path.end_entity();
    std::iter::once(end)
        .chain(path.intermediate_certificates())
        .any(|certificate| is_listed(certificate, lists))
}

/// Returns whether `certificate` is on an active list.
pub(crate) fn is_listed(certificate: &Cert<'_>, lists: &[RevocationList]) -> bool {
    let counts = |list: &&RevocationList| list.has_signer() && list.issuer == certificate.issuer();
    let lists: Vec<&RevocationList> = lists.iter().filter(counts).collect();
    let newest = lists.iter().filter(|list| !lists.iter().any(|other| list.is_replaced_by(other)));
    newest.into_iter().any(|list| list.serials.contains(certificate.serial()))
}
