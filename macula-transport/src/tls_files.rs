//! Certificates, keys and CA bundles for ordinary TLS: HTTPS, MQTT and links between meshes.
//!
//! These files use the same parser as a node's own credentials. They may be PEM or DER, use UTF-16, have byte
//! order marks or any line endings, and be concatenated. Unlike a node's key, the keys may be RSA, ECDSA or
//! Ed25519, in PKCS#8, PKCS#1 or SEC 1 form.

mod client_authorities;

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use der::asn1::ObjectIdentifier;
use rustls::SignatureAlgorithm;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, TrustAnchor};
use rustls::sign::{CertifiedKey, SigningKey};
use webpki::{EndEntityCert, anchor_from_trusted_cert};

use crate::credential::{self, asn1};
pub use crate::identity::certificates_pem;
use crate::quic::certificate::{display_name, flaw};
use crate::quic::provider;
pub use client_authorities::ClientAuthorities;

/// An error from loading a certificate or key file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {cause}", path.display())]
#[non_exhaustive]
pub struct TlsFileError {
    /// The path of the file.
    pub path: PathBuf,
    /// The cause, and how to fix it.
    pub cause: String,
}

impl TlsFileError {
    fn new(path: &Path, cause: impl Display) -> Self {
        Self { path: path.to_owned(), cause: cause.to_string() }
    }
}

/// Reads all certificates in a file, in order.
///
/// # Errors
/// Fails if the file cannot be read, contains no certificate, or contains a damaged one.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsFileError> {
    parse_certificates(path, &read(path)?)
}

/// Reads a bundle of CA certificates.
///
/// # Errors
/// As for [`certificates`]. Also fails if a certificate cannot be used as a trust anchor, or if the file
/// contains a revocation list, which would have no effect.
pub fn authorities(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsFileError> {
    let content = read(path)?;
    let certificates = parse_certificates(path, &content)?;
    trust_anchors(path, &certificates)?;
    if credential::revocation_lists(&content).is_ok() {
        let cause = "it holds a revocation list, which has no effect in this file: remove the list";
        return Err(TlsFileError::new(path, cause));
    }
    Ok(certificates)
}

/// Reads a private key from a file.
///
/// # Errors
/// Fails if the file cannot be read, or if the key is missing, encrypted or of an unsupported type.
pub fn private_key(path: &Path) -> Result<Arc<dyn SigningKey>, TlsFileError> {
    parse_key(path, &read(path)?)
}

/// Reads a server's certificate chain and its private key, which may be in the same file. The certificates
/// may be in any order.
///
/// # Errors
/// As for [`certificates`] and [`private_key`]. Also fails if the key does not match the server's
/// certificate.
pub fn certified_key(chain_path: &Path, key_path: &Path) -> Result<CertifiedKey, TlsFileError> {
    let is_one_file = chain_path == key_path;
    let chain_content = read(chain_path)?;
    let key_content = if is_one_file { chain_content.clone() } else { read(key_path)? };
    let are_swapped = credential::certificates(&chain_content).is_err()
        && credential::any_private_key(&chain_content).is_ok()
        && credential::certificates(&key_content).is_ok();
    if are_swapped {
        let cause = format!(
            "it holds a private key, and {} holds the certificate: the two files are swapped",
            key_path.display()
        );
        return Err(TlsFileError::new(chain_path, cause));
    }
    let mut chain = parse_certificates(chain_path, &chain_content)?;
    let key = parse_key(key_path, &key_content)?;

    let public_key = key.public_key().map(|spki| spki.to_vec());
    let has_key = |certificate: &CertificateDer<'_>| {
        Fields::of(certificate).is_some_and(|fields| Some(fields.public_key) == public_key.as_deref())
    };
    let own = if public_key.is_some() { chain.iter().position(has_key) } else { Some(0) };
    let Some(own) = own else {
        if key.algorithm() == SignatureAlgorithm::ECDSA
            && let Some(encoding) = chain.iter().find_map(|certificate| unsupported_ec_encoding(certificate))
        {
            let cause = format!(
                "it holds a certificate whose EC key uses {encoding}, which is not supported: convert the \
                 private key with `openssl ec -param_enc named_curve -conv_form uncompressed -in FILE -out \
                 NEW`, and issue a new certificate for the converted key"
            );
            return Err(TlsFileError::new(chain_path, cause));
        }
        let cause = format!(
            "its private key does not match any certificate in {}: use the key that the certificate was issued for",
            chain_path.display()
        );
        return Err(TlsFileError::new(key_path, cause));
    };
    if own > 0 && chain.iter().any(|other| *other != chain[own] && is_issuer(&chain[own], other)) {
        let name = Fields::of(&chain[own]).map(|fields| display_name(fields.subject)).unwrap_or_default();
        let cause = format!(
            "its private key is that of the CA `{name}`, and does not match the server's certificate in {}",
            chain_path.display()
        );
        return Err(TlsFileError::new(key_path, cause));
    }
    chain[..=own].rotate_right(1);
    sort_issuers(&mut chain);
    EndEntityCert::try_from(&chain[0]).map_err(|error| {
        TlsFileError::new(chain_path, format!("the server's certificate cannot be used: {}", flaw(&error)))
    })?;
    Ok(CertifiedKey::new(chain, key))
}

/// Returns the intermediate CAs of `leaf` that are among `candidates`, nearest first and without any root.
///
/// Only names are compared, so the result is a chain to present, not a verified one.
pub fn intermediates<'a>(
    leaf: &CertificateDer<'_>,
    candidates: &[CertificateDer<'a>],
) -> Vec<CertificateDer<'a>> {
    let mut found: Vec<CertificateDer<'a>> = Vec::new();
    let mut pending: Vec<&[u8]> = vec![leaf.as_ref()];
    while let Some(certificate) = pending.pop() {
        for candidate in candidates {
            let is_root = is_issuer(candidate, candidate);
            if !is_root && is_issuer(candidate, certificate) && !found.contains(candidate) {
                found.push(candidate.clone());
                pending.push(candidate.as_ref());
            }
        }
    }
    found
}

/// Encodes a private key as a PEM section.
pub fn private_key_pem(key: &PrivatePkcs8KeyDer<'_>) -> String {
    credential::pem("PRIVATE KEY", key.secret_pkcs8_der())
}

fn read(path: &Path) -> Result<Vec<u8>, TlsFileError> {
    credential::read(path).map_err(|error| TlsFileError::new(path, error))
}

fn parse_certificates(path: &Path, content: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsFileError> {
    let certificates = credential::certificates(content).map_err(|error| TlsFileError::new(path, error))?;
    match certificates.iter().position(|certificate| Fields::of(certificate).is_none()) {
        Some(index) => Err(TlsFileError::new(path, format!("its certificate {} is damaged", index + 1))),
        None => Ok(certificates),
    }
}

fn trust_anchors(
    path: &Path,
    certificates: &[CertificateDer<'_>],
) -> Result<Vec<TrustAnchor<'static>>, TlsFileError> {
    let mut anchors = Vec::with_capacity(certificates.len());
    for (index, certificate) in certificates.iter().enumerate() {
        let anchor = anchor_from_trusted_cert(certificate).map_err(|error| {
            TlsFileError::new(path, format!("its certificate {} cannot be used: {}", index + 1, flaw(&error)))
        })?;
        anchors.push(anchor.to_owned());
    }
    Ok(anchors)
}

fn parse_key(path: &Path, content: &[u8]) -> Result<Arc<dyn SigningKey>, TlsFileError> {
    let (algorithm, der) =
        credential::any_private_key(content).map_err(|error| TlsFileError::new(path, error))?;
    let key = PrivateKeyDer::try_from(der).ok();
    key.and_then(|key| provider().key_provider.load_private_key(key).ok()).ok_or_else(|| {
        let cause = format!(
            "its private key for {algorithm} is damaged or not supported: use RSA with 2048 to 8192 bits, ECDSA with P-256, P-384 or \
             P-521, or Ed25519"
        );
        TlsFileError::new(path, cause)
    })
}

/// Describes the encoding of a certificate's EC key, unless it is a named curve with an uncompressed point
/// (RFC 5480 §2.1.1, §2.2). Other encodings never equal the public key that is derived from a private key.
fn unsupported_ec_encoding(certificate: &[u8]) -> Option<&'static str> {
    const EC_PUBLIC_KEY: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.2.1");
    let (public_key, _) = asn1::split(Fields::of(certificate)?.public_key)?;
    let mut parts = asn1::elements(public_key.content);
    let mut algorithm = asn1::elements(parts.next()?.content);
    algorithm.next().filter(|id| id.is_oid(EC_PUBLIC_KEY))?;
    // The first byte of a BIT STRING counts its unused bits, so the second one gives the form of the point.
    match (algorithm.next()?.tag, parts.next()?.content) {
        (der::Tag::Sequence, _) => Some("explicit curve parameters"),
        (_, [_, 2 | 3, ..]) => Some("a compressed point"),
        (_, [_, 6 | 7, ..]) => Some("a hybrid point"),
        _ => None,
    }
}

/// Sorts the chain so that each certificate is followed by its issuer. TLS 1.2 requires this order (RFC 5246
/// §7.4.2), and embedded clients rely on it.
fn sort_issuers(chain: &mut [CertificateDer<'_>]) {
    for next in 1..chain.len() {
        let Some(offset) = chain[next..].iter().position(|issuer| is_issuer(issuer, &chain[next - 1])) else {
            return;
        };
        chain[next..=next + offset].rotate_right(1);
    }
}

/// Returns whether `issuer` issued `certificate`, comparing names only.
fn is_issuer(issuer: &[u8], certificate: &[u8]) -> bool {
    let both = Fields::of(issuer).zip(Fields::of(certificate));
    both.is_some_and(|(issuer, certificate)| issuer.subject == certificate.issuer)
}

/// The fields that are common to all X.509 versions (RFC 5280 §4.1). webpki can only parse version 3.
struct Fields<'a> {
    issuer: &'a [u8],
    subject: &'a [u8],
    /// The whole SubjectPublicKeyInfo.
    public_key: &'a [u8],
}

impl<'a> Fields<'a> {
    fn of(certificate: &'a [u8]) -> Option<Self> {
        // The sequences are the signature algorithm, issuer, validity, subject and public key.
        let mut sequences = asn1::signed_fields(certificate)?.filter(|field| field.tag == der::Tag::Sequence);
        let issuer = sequences.nth(1)?.content;
        let subject = sequences.nth(1)?.content;
        Some(Self { issuer, subject, public_key: sequences.next()?.whole })
    }
}

#[cfg(test)]
#[path = "tls_files_test.rs"]
mod tests;
