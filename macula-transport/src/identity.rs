//! A node's private key and certificate chain.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use macula_proto::{NodeId, PublicKey, SecretKey, Signer};
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyIdMethod, SanType, SerialNumber};
use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;

use crate::credential::error::CredentialError;
use crate::quic::certificate;
use crate::signer::ProviderSigner;
use crate::{Refusal, credential};

/// A private key and its certificate chain, leaf first. Cheap to clone.
///
/// The certificate's common name is the node id. Since the id is the hash of the public key, peers can verify
/// that the name belongs to the key.
///
/// ```
/// let identity = macula_transport::Identity::generate();
/// assert_eq!(identity.id().to_string().len(), 52);
/// ```
#[derive(Clone, Debug)]
pub struct Identity {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    id: NodeId,
    secret: SecretKey,
    chain: Vec<CertificateDer<'static>>,
}

/// Errors from loading or creating an [`Identity`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum IdentityError {
    /// The key file cannot be read or written.
    #[error("identity file {}: {cause}", path.display())]
    File {
        /// The path of the file.
        path: PathBuf,
        /// The I/O error.
        cause: io::Error,
    },
    /// The file has unusable content.
    #[error("identity file {}: {cause}", path.display())]
    Content {
        /// The path of the file.
        path: PathBuf,
        /// The problem with the content.
        cause: Box<Self>,
    },
    /// The input is not an Ed25519 private key in PKCS#8 form.
    #[error("it holds no Ed25519 private key in PKCS#8 form (PEM or DER)")]
    Key,
    /// The input contains no private key that a node can use.
    #[error(transparent)]
    Unusable(#[from] CredentialError),
    /// The certificate chain is missing or malformed.
    #[error("the certificate chain cannot be read: {0}")]
    Chain(String),
    /// No certificate matches the key.
    #[error("none of its certificates matches this node's key")]
    OtherKey,
    /// The leaf certificate's common name is not the key's node id.
    #[error("the certificate's subject must have the common name {0} (the node id of its key)")]
    Subject(NodeId),
}

impl Identity {
    /// Generates a key and a self-signed certificate without storing them.
    pub fn generate() -> Self {
        Self::from_secret(SecretKey::generate(&mut rand::rng()))
    }

    /// Creates an identity with a self-signed certificate for an existing key.
    ///
    /// The certificate is valid from 1970 to 4096, because many devices boot with a wrong clock and expiry
    /// would not protect the key.
    pub fn from_secret(secret: SecretKey) -> Self {
        let chain = vec![self_signed(&secret)];
        Self { inner: Arc::new(Inner { id: secret.node_id(), secret, chain }) }
    }

    /// Loads the key from a PKCS#8 file (PEM or DER), or generates one and saves it with mode 0600 if the
    /// file is missing. Logs a warning if other users can read an existing file.
    ///
    /// # Errors
    /// [`IdentityError::File`] or [`IdentityError::Content`], with the path.
    pub fn load_or_create(path: impl AsRef<Path>) -> Result<Self, IdentityError> {
        let path = path.as_ref();
        let file_error = |cause| IdentityError::File { path: path.to_owned(), cause };
        match credential::read(path) {
            Ok(content) => {
                macula_files::warn_if_readable(path);
                let secret = read_key(&content).map_err(|cause| IdentityError::Content {
                    path: path.to_owned(),
                    cause: Box::new(cause),
                })?;
                Ok(Self::from_secret(secret))
            }
            Err(missing) if missing.kind() == io::ErrorKind::NotFound => {
                let secret = SecretKey::generate(&mut rand::rng());
                match write_new(path, key_pem(&secret).as_bytes()) {
                    Ok(()) => {
                        let created = Self::from_secret(secret);
                        let id = created.id();
                        let key_file = path.display();
                        tracing::info!(%id, %key_file, "created a new identity because there was no key file");
                        Ok(created)
                    }
                    // Another process created the file first, so use its key.
                    Err(raced) if raced.kind() == io::ErrorKind::AlreadyExists => Self::load_or_create(path),
                    Err(cause) => Err(file_error(cause)),
                }
            }
            Err(cause) => Err(file_error(cause)),
        }
    }

    /// Loads a CA-issued certificate chain and its key from files. Both paths may name the same file.
    ///
    /// # Errors
    /// [`IdentityError::File`] or [`IdentityError::Content`], with the path of the offending file.
    pub fn load(chain: impl AsRef<Path>, key: impl AsRef<Path>) -> Result<Self, IdentityError> {
        let chain = chain.as_ref();
        let key = key.as_ref();
        let read = |path: &Path| {
            credential::read(path).map_err(|cause| IdentityError::File { path: path.to_owned(), cause })
        };
        let content_error = |path: &Path, cause| {
            let cause = Box::new(cause);
            IdentityError::Content { path: path.to_owned(), cause }
        };
        let secret = read_key(&read(key)?).map_err(|cause| content_error(key, cause))?;
        macula_files::warn_if_readable(key);
        Self::certified(secret, &read(chain)?).map_err(|cause| content_error(chain, cause))
    }

    /// Parses a CA-issued certificate chain and its PKCS#8 key, each in PEM or DER.
    ///
    /// # Errors
    /// Fails if either input is unusable, or if no certificate matches the key.
    pub fn from_pem(chain: &[u8], key: &[u8]) -> Result<Self, IdentityError> {
        Self::certified(read_key(key)?, chain)
    }

    fn certified(secret: SecretKey, chain: &[u8]) -> Result<Self, IdentityError> {
        let chain =
            credential::certificates(chain).map_err(|cause| IdentityError::Chain(cause.to_string()))?;
        Self::with_chain(secret, chain)
    }

    /// Creates an identity from a key and its certificate chain. The leaf may be at any position.
    ///
    /// # Errors
    /// Fails if the chain is empty or malformed, or has no certificate for this key and its node id.
    pub fn with_chain(
        secret: SecretKey,
        mut chain: Vec<CertificateDer<'static>>,
    ) -> Result<Self, IdentityError> {
        let unreadable = |cause: &dyn std::fmt::Display| IdentityError::Chain(cause.to_string());
        if chain.is_empty() {
            return Err(unreadable(&"there is no certificate"));
        }
        // TLS requires the leaf first, but users concatenate files in any order.
        let is_own = |certificate: &CertificateDer<'_>| {
            certificate::key_and_subject(certificate).is_ok_and(|(key, _)| key == secret.public_key())
        };
        let own = chain.iter().position(is_own).unwrap_or(0);
        chain[..=own].rotate_right(1);
        let (key, subject_matches) =
            certificate::key_and_subject(&chain[0]).map_err(|refusal| match refusal {
                Refusal::BadCertificate(cause) => unreadable(&cause),
                other => unreadable(&other),
            })?;
        if key != secret.public_key() {
            return Err(IdentityError::OtherKey);
        }
        if !subject_matches {
            return Err(IdentityError::Subject(secret.node_id()));
        }
        Ok(Self { inner: Arc::new(Inner { id: secret.node_id(), secret, chain }) })
    }

    /// Creates an identity without validating it.
    #[cfg(test)]
    pub(crate) fn from_parts(secret: SecretKey, chain: Vec<CertificateDer<'static>>) -> Self {
        Self { inner: Arc::new(Inner { id: secret.node_id(), secret, chain }) }
    }

    /// Returns the node id.
    pub fn id(&self) -> NodeId {
        self.inner.id
    }

    /// Returns the private key.
    pub fn secret(&self) -> &SecretKey {
        &self.inner.secret
    }

    /// Returns a signer for the private key, which is faster than the [key itself](Self::secret).
    pub fn signer(&self) -> Arc<dyn Signer> {
        match ProviderSigner::new(self.secret()) {
            Some(signer) => Arc::new(signer),
            None => Arc::new(self.secret().clone()),
        }
    }

    /// Returns the certificate chain, leaf first.
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.inner.chain
    }

    /// Returns the certificate chain as PEM, leaf first.
    pub fn chain_pem(&self) -> String {
        certificates_pem(&self.inner.chain)
    }

    /// Returns the key as PKCS#8 PEM, the format that [`load_or_create`](Self::load_or_create) stores. Keep
    /// it secret.
    pub fn key_pem(&self) -> String {
        key_pem(&self.inner.secret)
    }
}

/// Encodes certificates as concatenated PEM sections.
pub fn certificates_pem(certificates: &[CertificateDer<'_>]) -> String {
    certificates.iter().map(|certificate| credential::pem("CERTIFICATE", certificate)).collect()
}

/// Returns the common name of a certificate's subject for display, or a placeholder if it has none.
pub fn certificate_name(certificate: &CertificateDer<'_>) -> String {
    let subject =
        EndEntityCert::try_from(certificate).map(|found| certificate::display_name(found.subject()));
    subject.unwrap_or_default()
}

/// Returns the exact common name of a certificate's subject, or `None` if it is missing or not UTF-8.
pub fn subject_name(certificate: &[u8]) -> Option<String> {
    let certificate = CertificateDer::from(certificate);
    let found = EndEntityCert::try_from(&certificate).ok()?;
    String::from_utf8(credential::asn1::common_name(found.subject())?.to_vec()).ok()
}

/// Returns the DER-encoded SubjectPublicKeyInfo of an X.509 version 1 certificate, which rustls cannot parse.
///
/// Returns `None` for other versions and for malformed input.
pub fn version_one_key(certificate: &[u8]) -> Option<&[u8]> {
    let mut fields = credential::asn1::signed_fields(certificate)?;
    // Version 1 starts with the serial number, and later versions with a version field (RFC 5280 §4.1).
    fields.next().filter(|first| first.tag == der::Tag::Integer)?;
    // Skip the signature algorithm, issuer, validity and subject.
    fields.nth(4).map(|key| key.whole)
}

/// Returns the common name of a certificate's issuer, for display.
pub fn issuer_name(certificate: &CertificateDer<'_>) -> String {
    let issuer = EndEntityCert::try_from(certificate).map(|found| certificate::display_name(found.issuer()));
    issuer.unwrap_or_default()
}

/// Adapts a private key to rcgen's signing traits.
pub(crate) struct CertificateKey<'a> {
    secret: &'a SecretKey,
    public: PublicKey,
}

impl<'a> CertificateKey<'a> {
    pub(crate) fn new(secret: &'a SecretKey) -> Self {
        Self { secret, public: secret.public_key() }
    }
}

impl rcgen::PublicKeyData for CertificateKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.public.as_bytes()
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ED25519
    }
}

impl rcgen::SigningKey for CertificateKey<'_> {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        Ok(self.secret.sign_raw(message).as_bytes().to_vec())
    }
}

/// Returns certificate parameters with the node id as common name and DNS name.
pub(crate) fn certificate_params(id: &NodeId) -> CertificateParams {
    let name = id.to_string();
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, name.clone());
    let mut params = CertificateParams::default();
    params.distinguished_name = subject;
    params.subject_alt_names =
        vec![SanType::DnsName(name.try_into().expect("base32 text is a DNS name of ASCII letters"))];
    params.key_identifier_method = KeyIdMethod::PreSpecified(id.as_bytes()[..20].to_vec());
    // The serial number of a self-signed certificate only has to be positive.
    let mut serial = id.as_bytes()[..16].to_vec();
    serial[0] = serial[0] & 0x7f | 0x01;
    params.serial_number = Some(SerialNumber::from(serial));
    params
}

fn self_signed(secret: &SecretKey) -> CertificateDer<'static> {
    let key = CertificateKey::new(secret);
    let mut params = certificate_params(&secret.node_id());
    // Devices without a battery-backed clock boot in 1970.
    params.not_before = rcgen::date_time_ymd(1970, 1, 1);
    params.self_signed(&key).expect("fixed fields and an Ed25519 key always encode").der().clone()
}

fn read_key(content: &[u8]) -> Result<SecretKey, IdentityError> {
    credential::private_key(content).map_err(|cause| match cause {
        CredentialError::Format => IdentityError::Key,
        other => IdentityError::Unusable(other),
    })
}

fn key_pem(secret: &SecretKey) -> String {
    credential::pem("PRIVATE KEY", &secret.to_pkcs8())
}

/// Creates a key file and its parent directories. Fails if the file exists.
fn write_new(path: &Path, content: &[u8]) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    macula_files::create(path, content)
}

#[cfg(test)]
#[path = "identity_test.rs"]
mod tests;
