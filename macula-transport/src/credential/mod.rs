//! Keys, certificates and revocation lists as people save them. Whatever reads such a file reads it here.
//!
//! ```text
//!   file ── read ──▶ bytes ── documents ──▶ DER documents ── kind ──▶ certificates, revocation lists, a key
//!                     PEM or DER, byte-order marks,                    or an error that says what is there instead
//!                     UTF-16, joined files
//! ```

pub(crate) mod der;
mod documents;
#[cfg(feature = "aws-lc-rs")]
pub(crate) mod encrypted;
mod kind;
pub(crate) mod name;

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use macula_proto::SecretKey;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};

use documents::documents;
use kind::Kind;

/// Largest file that is read. Revocation lists of public authorities have some ten MiB.
const FILE_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// Why a file holds no usable key, certificate or revocation list.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CredentialError {
    /// There is nothing in it.
    #[error("it is empty")]
    Empty,
    /// Neither PEM nor DER.
    #[error("it is neither PEM nor DER")]
    Format,
    /// A PEM section that is cut short.
    #[error("its section `{0}` has no end: the file is cut short")]
    CutShort(String),
    /// A PEM section whose content cannot be decoded.
    #[error("its section `{0}` is damaged")]
    Damaged(String),
    /// It holds something else.
    #[error("it holds {found}, and no {wanted}")]
    OtherKind {
        /// What should be there.
        wanted: &'static str,
        /// What is there.
        found: String,
    },
    /// The private key needs a passphrase.
    #[error(
        "its private key is encrypted, and a node starts without anybody who types the passphrase: write the key \
         without one (`openssl pkey -in FILE -out NEW`) and set the new file's mode to 0600"
    )]
    Encrypted,
    /// The private key needs another passphrase.
    #[error("the passphrase is wrong, or the private key is damaged")]
    Passphrase,
    /// The private key is encrypted, but not as openssl does it by default.
    #[error(
        "its private key is encrypted in a way that is not supported: `openssl pkcs8 -topk8 -v2 aes-256-cbc -in FILE -out NEW` writes \
         it in one that is"
    )]
    Cipher,
    /// The private key is for another algorithm.
    #[error(
        "it holds a private key for {0}, and a node needs one for Ed25519: `openssl genpkey -algorithm ed25519 -out FILE` \
         makes one"
    )]
    Algorithm(&'static str),
    /// Next to usable items, the file holds a container whose items cannot be read.
    #[error("a part of it cannot be read: it is {0}")]
    Bundle(&'static str),
}

/// Reads a file of limited size.
pub(crate) fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    let read = File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut content)?;
    if read as u64 > FILE_BYTES_MAX {
        let rule = format!("it has more than {} MiB", FILE_BYTES_MAX / 1024 / 1024);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, rule));
    }
    Ok(content)
}

/// A DER document as PEM (RFC 7468).
pub(crate) fn pem(label: &str, der: &[u8]) -> String {
    let base64 = data_encoding::BASE64.encode(der);
    let lines: Vec<&str> =
        (0..base64.len()).step_by(64).map(|at| &base64[at..base64.len().min(at + 64)]).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

/// Every certificate, in order; at least one.
pub(crate) fn certificates(content: &[u8]) -> Result<Vec<CertificateDer<'static>>, CredentialError> {
    let found = all(content, "certificate", |kind| matches!(kind, Kind::Certificate))?;
    Ok(found.into_iter().map(CertificateDer::from).collect())
}

/// Every revocation list, in order; at least one.
pub(crate) fn revocation_lists(
    content: &[u8],
) -> Result<Vec<CertificateRevocationListDer<'static>>, CredentialError> {
    let found = all(content, "revocation list", |kind| matches!(kind, Kind::RevocationList))?;
    Ok(found.into_iter().map(CertificateRevocationListDer::from).collect())
}

/// The first private key, which must be for Ed25519.
pub(crate) fn private_key(content: &[u8]) -> Result<SecretKey, CredentialError> {
    private_key_with(content, |_encrypted| Err(CredentialError::Encrypted))
}

/// The same, where an encrypted one is decrypted like this.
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
    // These may contain more of the wanted kind, which would be left out silently.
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
#[path = "credential_test.rs"]
mod tests;
