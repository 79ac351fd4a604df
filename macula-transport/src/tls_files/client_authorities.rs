//! Verification of client certificates against CAs and their revocation lists.

use std::path::Path;

use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, TrustAnchor, UnixTime};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};

use super::{TlsFileError, parse_certificates, read, trust_anchors};
use crate::credential;
use crate::credential::error::CredentialError;
use crate::quic::provider;
use crate::quic::revocation::{
    Issuer, RevocationList, is_listed, is_revoked, note_signers, verify_signature,
};

/// Maximum number of issuers above a CA that are checked for revocation. CAs that sign each other form a cycle.
const ISSUERS_MAX: usize = 6;

/// The CAs that a server trusts to sign client certificates, and their revocation lists.
///
/// A CA needs no list. The newest list of each signing key applies, even after its next update is due.
#[derive(Debug)]
pub struct ClientAuthorities {
    certificates: Vec<CertificateDer<'static>>,
    anchors: Vec<TrustAnchor<'static>>,
    lists: Vec<RevocationList>,
    algorithms: &'static [&'static dyn SignatureVerificationAlgorithm],
}

impl ClientAuthorities {
    /// Reads the CAs in `ca_path`, and the revocation lists in both files.
    ///
    /// # Errors
    /// Fails if a file cannot be read, if `ca_path` has no certificate or `crl_path` no list, if one of them
    /// is unusable, or if the CAs signed none of a file's lists.
    pub fn load(ca_path: &Path, crl_path: Option<&Path>) -> Result<Self, TlsFileError> {
        let content = read(ca_path)?;
        let certificates = parse_certificates(ca_path, &content)?;
        let anchors = trust_anchors(ca_path, &certificates)?;
        let algorithms = provider().signature_verification_algorithms.all;
        let mut authorities = Self { certificates, anchors, lists: Vec::new(), algorithms };
        let has_no_lists =
            matches!(credential::revocation_lists(&content), Err(CredentialError::OtherKind { .. }));
        if !has_no_lists || crl_path == Some(ca_path) {
            authorities.add_lists(ca_path, &content)?;
        }
        if let Some(path) = crl_path.filter(|path| *path != ca_path) {
            authorities.add_lists(path, &read(path)?)?;
        }
        Ok(authorities)
    }

    /// Returns the certificates of the CAs.
    pub fn certificates(&self) -> &[CertificateDer<'static>] {
        &self.certificates
    }

    /// Verifies a client's certificate. Proof of key possession must be checked separately.
    ///
    /// # Errors
    /// The chain is invalid at `now`, does not lead to one of the CAs, or contains a revoked certificate.
    pub fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        let leaf = EndEntityCert::try_from(leaf).map_err(|cause| certificate_error(&cause))?;
        let not_revoked = |path: &VerifiedPath<'_>| {
            note_signers(path, &self.lists, self.algorithms);
            let is_refused =
                is_revoked(path, &self.lists) || self.is_revoked_anchor(path.anchor(), ISSUERS_MAX);
            if is_refused { Err(webpki::Error::CertRevoked) } else { Ok(()) }
        };
        let usage = KeyUsage::client_auth();
        leaf.verify_for_usage(
            self.algorithms,
            &self.anchors,
            intermediates,
            now,
            usage,
            None,
            Some(&not_revoked),
        )
        .map(|_path| ())
        .map_err(|cause| certificate_error(&cause))
    }

    /// Describes the lists that are overdue at `now`, or whose signer is unknown.
    pub fn warnings(&self, now: UnixTime) -> Vec<String> {
        let mut warnings = Vec::new();
        for list in &self.lists {
            let issuer = list.issuer();
            if !list.has_signer() {
                warnings.push(unknown_signer(list));
            } else if let Some(due) = list.overdue(now.as_secs())
                && !self.lists.iter().any(|other| list.is_replaced_by(other))
            {
                warnings.push(format!(
                    "the revocation list of `{issuer}` for client certificates expired on {due}, and applies until \
                     it is replaced: issue a new list"
                ));
            }
        }
        warnings
    }

    /// Returns whether `anchor`, or one of up to `issuers_max` CAs above it, is a revoked intermediate. A path
    /// ends at the first CA from the file, so it contains none of their certificates.
    fn is_revoked_anchor(&self, anchor: &TrustAnchor<'_>, issuers_max: usize) -> bool {
        let has_revoked_issuer = |der: &CertificateDer<'_>, issuer_name: &[u8]| {
            self.anchors.iter().any(|candidate| {
                let issuer = Issuer::from(candidate);
                issuer.name == issuer_name
                    && issuers_max > 0
                    && self.is_revoked_anchor(candidate, issuers_max - 1)
                    && verify_signature(der, issuer.key, self.algorithms).is_some()
            })
        };
        let is_revoked_intermediate = |der: &CertificateDer<'_>| {
            EndEntityCert::try_from(der).is_ok_and(|certificate| {
                certificate.issuer() != certificate.subject()
                    && (is_listed(&certificate, &self.lists) || has_revoked_issuer(der, certificate.issuer()))
            })
        };
        // The file may also hold a reissued certificate for the same key.
        let known = self.anchors.iter().zip(&self.certificates);
        known.filter(|(known, _)| *known == anchor).all(|(_, der)| is_revoked_intermediate(der))
    }

    fn add_lists(&mut self, path: &Path, content: &[u8]) -> Result<(), TlsFileError> {
        let found = credential::revocation_lists(content).map_err(|error| TlsFileError::new(path, error))?;
        let mut lists = Vec::with_capacity(found.len());
        for (index, der) in found.iter().enumerate() {
            let list = RevocationList::new(der).map_err(|cause| {
                TlsFileError::new(path, format!("its revocation list {} cannot be used: {cause}", index + 1))
            })?;
            for anchor in &self.anchors {
                list.try_signer(anchor.into(), self.algorithms);
            }
            lists.push(list);
        }
        if let Some(first) = lists.first()
            && !lists.iter().any(RevocationList::has_signer)
        {
            return Err(TlsFileError::new(path, unknown_signer(first)));
        }
        self.lists.extend(lists);
        Ok(())
    }
}

fn unknown_signer(list: &RevocationList) -> String {
    format!(
        "the revocation list of `{}` has no effect, because no client CA signed it with a supported algorithm: use a \
         list from one of the CAs, signed with SHA-256 or better, or add its issuer's certificate to them",
        list.issuer()
    )
}

fn certificate_error(cause: &webpki::Error) -> CertificateError {
    match cause {
        webpki::Error::CertExpired { .. } | webpki::Error::InvalidCertValidity => CertificateError::Expired,
        webpki::Error::CertNotValidYet { .. } => CertificateError::NotValidYet,
        webpki::Error::CertRevoked => CertificateError::Revoked,
        // A wrong signature means that another CA has the same name as a trusted one.
        webpki::Error::UnknownIssuer | webpki::Error::InvalidSignatureForPublicKey => {
            CertificateError::UnknownIssuer
        }
        webpki::Error::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        _ => CertificateError::BadEncoding,
    }
}

#[cfg(test)]
#[path = "client_authorities_test.rs"]
mod tests;
