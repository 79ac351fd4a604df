//! The shared parser for files that contain keys, certificates and revocation lists.
//!
//! ```text
//!   file ── read ──▶ bytes ── documents ──▶ DER documents ── kind ──▶ certificates, revocation lists, a key
//!                     PEM or DER, byte order marks,                    or an error that describes the content
//!                     UTF-16, concatenated files
//! ```

pub(crate) mod asn1;
mod documents;
#[cfg(feature = "aws-lc-rs")]
pub(crate) mod encrypted;
pub(crate) mod error;
mod kind;
pub(crate) mod name;

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use macula_proto::SecretKey;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};

use documents::documents;
use error::CredentialError;
use kind::Kind;

/// Maximum file size. Revocation lists of public CAs reach tens of MiB.
const FILE_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// Reads a file of at most [`FILE_BYTES_MAX`] bytes.
pub(crate) fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    let read = File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut content)?;
    if read as u64 > FILE_BYTES_MAX {
        let rule = format!("it is larger than {} MiB", FILE_BYTES_MAX / 1024 / 1024);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, rule));
    }
    Ok(content)
}

/// Encodes a DER document as PEM (RFC 7468).
pub(crate) fn pem(label: &str, der: &[u8]) -> String {
    let base64 = data_encoding::BASE64.encode(der);
    let lines: Vec<&str> =
        (0..base64.len()).step_by(64).map(|at| &base64[at..base64.len().min(at + 64)]).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

/// Returns all certificates, in order. Fails if there are none.
pub(crate) fn certificates(content: &[u8]) -> Result<Vec<CertificateDer<'static>>, CredentialError> {
    let found = all(content, "certificate", |kind| matches!(kind, Kind::Certificate))?;
    Ok(found.into_iter().map(CertificateDer::from).collect())
}

/// Returns all revocation lists, in order. Fails if there are none.
pub(crate) fn revocation_lists(
    content: &[u8],
) -> Result<Vec<CertificateRevocationListDer<'static>>, CredentialError> {
    let found = all(content, "revocation list", |kind| matches!(kind, Kind::RevocationList))?;
    Ok(found.into_iter().map(CertificateRevocationListDer::from).collect())
}

/// Returns the first private key, which must be an unencrypted Ed25519 key.
pub(crate) fn private_key(content: &[u8]) -> Result<SecretKey, CredentialError> {
    private_key_with(content, |_encrypted| Err(CredentialError::Encrypted))
}

/// Like [`private_key`], but passes an encrypted key to `decrypt`.
pub(crate) fn private_key_with(
    content: &[u8],
    decrypt: impl FnOnce(&[u8]) -> Result<SecretKey, CredentialError>,
) -> Result<SecretKey, CredentialError> {
    let documents = documents(content)?;
    let is_key = |kind: &Kind| matches!(kind, Kind::Key(_) | Kind::EncryptedKey);
    let Some(key) = documents.iter().find(|document| is_key(&document.kind)) else {
        return Err(other_kind("private key", &documents));
    };
    match key.kind {
        Kind::Key(kind::ED25519) => {
            SecretKey::from_pkcs8(&key.der).map_err(|_| CredentialError::Damaged("PRIVATE KEY".into()))
        }
        Kind::Key(algorithm) => Err(CredentialError::Algorithm(algorithm)),
        _ => decrypt(&key.der),
    }
}

/// Returns the algorithm and the DER of the first private key that is not encrypted.
pub(crate) fn any_private_key(content: &[u8]) -> Result<(&'static str, Vec<u8>), CredentialError> {
    let documents = documents(content)?;
    for document in &documents {
        if let Kind::Key(algorithm) = document.kind {
            return Ok((algorithm, document.der.clone()));
        }
    }
    if documents.iter().any(|document| document.kind == Kind::EncryptedKey) {
        return Err(CredentialError::Encrypted);
    }
    Err(other_kind("private key", &documents))
}

fn all(
    content: &[u8],
    wanted: &'static str,
    is_wanted: impl Fn(&Kind) -> bool,
) -> Result<Vec<Vec<u8>>, CredentialError> {
    let (found, others): (Vec<_>, Vec<_>) =
        documents(content)?.into_iter().partition(|document| is_wanted(&document.kind));
    if found.is_empty() {
        return Err(other_kind(wanted, &others));
    }
    // A bundle may contain further documents of the wanted kind, which must not be ignored silently.
    if let Some(bundle) = others.iter().find(|document| matches!(document.kind, Kind::Pkcs7 | Kind::Pkcs12)) {
        return Err(CredentialError::Bundle(bundle.kind.name()));
    }
    Ok(found.into_iter().map(|document| document.der).collect())
}

fn other_kind(wanted: &'static str, found: &[documents::Document]) -> CredentialError {
    let mut names: Vec<&str> = found.iter().map(|document| document.kind.name()).collect();
    names.dedup();
    names.truncate(3);
    CredentialError::OtherKind { wanted, found: names.join(", ") }
}

#[cfg(test)]
#[path = "credential/credential_test.rs"]
mod tests;
