//! Who this node is: a key and the certificate that shows it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use macula_proto::{NodeId, PublicKey, SecretKey, Signer as _};
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyIdMethod, SanType, SerialNumber};
use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;

use crate::Refusal;
use crate::credential::{self, CredentialError};
use crate::quic::certificate;

/// A key and its certificate chain, leaf first. Cheap to clone; the key never leaves it.
///
/// The certificate's subject carries the node id (the hash of the key), so that whoever sees the certificate can
/// check one against the other.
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

/// Why there is no identity.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum IdentityError {
    /// The key file cannot be read or written.
    #[error("identity file {}: {cause}", path.display())]
    File {
        /// Which file.
        path: PathBuf,
        /// What the system said.
        cause: io::Error,
    },
    /// The key file holds something else.
    #[error("identity file {}: {cause}", path.display())]
    Content {
        /// Which file.
        path: PathBuf,
        /// What is wrong with it.
        cause: Box<Self>,
    },
    /// Not an Ed25519 private key in PKCS#8 form.
    #[error("it holds no Ed25519 private key in PKCS#8 form (PEM or DER)")]
    Key,
    /// Something else than a private key, or one that a node cannot use.
    #[error("{0}")]
    Unusable(#[from] CredentialError),
    /// No certificate, or not a readable one.
    #[error("the certificate chain cannot be read: {0}")]
    Chain(String),
    /// No certificate is for the key.
    #[error("none of its certificates is for this node's key: they belong to different nodes")]
    OtherKey,
    /// The first certificate's subject names something else than the key's node id.
    #[error("the certificate's subject must have the common name {0} (the node id of its key)")]
    Subject(NodeId),
}

impl Identity {
    /// A new key with a self-signed certificate, kept nowhere.
    pub fn generate() -> Self {
        Self::from_secret(SecretKey::generate(&mut rand::rng()))
    }

    /// An existing key with a self-signed certificate, which is valid from 1970 to 4096: its age says nothing about
    /// the key, and many devices start with a wrong clock.
    pub fn from_secret(secret: SecretKey) -> Self {
        let chain = vec![self_signed(&secret)];
        Self { inner: Arc::new(Inner { id: secret.node_id(), secret, chain }) }
    }

    /// Reads the key from a PKCS#8 file (PEM or DER), or creates the file (mode 0600) with a new key if there is none. A file
    /// that others may read is used, with a warning in the log.
    ///
    /// # Errors
    /// [`IdentityError::File`] or [`IdentityError::Content`], with the path.
    pub fn load_or_create(path: impl AsRef<Path>) -> Result<Self, IdentityError> {
        let path = path.as_ref();
        let file_error = |cause| IdentityError::File { path: path.to_owned(), cause };
        match credential::read(path) {
            Ok(content) => {
                warn_if_readable(path);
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
                        tracing::info!(%id, %key_file, "created a new identity, as there was no key file");
                        Ok(created)
                    }
                    // Another process was faster: its key counts.
                    Err(raced) if raced.kind() == io::ErrorKind::AlreadyExists => Self::load_or_create(path),
                    Err(cause) => Err(file_error(cause)),
                }
            }
            Err(cause) => Err(file_error(cause)),
        }
    }

    /// A key with a certificate chain that an authority issued, from two files; both may be the same one.
    ///
    /// # Errors
    /// [`IdentityError::File`] or [`IdentityError::Content`], with the path of the file that is at fault.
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
        warn_if_readable(key);
        Self::certified(secret, &read(chain)?).map_err(|cause| content_error(chain, cause))
    }

    /// A key with a certificate chain that an authority issued (PEM or DER; the key in PKCS#8).
    ///
    /// # Errors
    /// What is wrong with the chain or the key, or that they do not belong together.
    pub fn from_pem(chain: &[u8], key: &[u8]) -> Result<Self, IdentityError> {
        Self::certified(read_key(key)?, chain)
    }

    fn certified(secret: SecretKey, chain: &[u8]) -> Result<Self, IdentityError> {
        let chain =
            credential::certificates(chain).map_err(|cause| IdentityError::Chain(cause.to_string()))?;
        Self::with_chain(secret, chain)
    }

    /// A key with the certificate chain that an authority issued for it, in any order.
    ///
    /// # Errors
    /// What is wrong with the chain, or that it is not for this key.
    pub fn with_chain(
        secret: SecretKey,
        mut chain: Vec<CertificateDer<'static>>,
    ) -> Result<Self, IdentityError> {
        let unreadable = |cause: &dyn std::fmt::Display| IdentityError::Chain(cause.to_string());
        if chain.is_empty() {
            return Err(unreadable(&"there is no certificate"));
        }
        // TLS wants the own certificate first, and people join files in any order.
        let is_own = |certificate: &CertificateDer<'_>| {
            certificate::key_and_subject(certificate).is_ok_and(|(key, _)| key == secret.public_key())
        };
        let own = chain.iter().position(is_own).unwrap_or(0);
        chain[..=own].rotate_right(1);
        let (key, names_it) = certificate::key_and_subject(&chain[0]).map_err(|refusal| match refusal {
            Refusal::BadCertificate(cause) => unreadable(&cause),
            other => unreadable(&other),
        })?;
        if key != secret.public_key() {
            return Err(IdentityError::OtherKey);
        }
        if !names_it {
            return Err(IdentityError::Subject(secret.node_id()));
        }
        Ok(Self { inner: Arc::new(Inner { id: secret.node_id(), secret, chain }) })
    }

    /// Takes both as they are, right or wrong.
    #[cfg(test)]
    pub(crate) fn from_parts(secret: SecretKey, chain: Vec<CertificateDer<'static>>) -> Self {
        Self { inner: Arc::new(Inner { id: secret.node_id(), secret, chain }) }
    }

    /// The node's id.
    pub fn id(&self) -> NodeId {
        self.inner.id
    }

    /// The key, for signing.
    pub fn secret(&self) -> &SecretKey {
        &self.inner.secret
    }

    /// The certificate chain, leaf first.
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.inner.chain
    }

    /// The certificate chain as PEM, leaf first.
    pub fn chain_pem(&self) -> String {
        certificates_pem(&self.inner.chain)
    }

    /// The key as PKCS#8 PEM, as [`load_or_create`](Self::load_or_create) stores it. Keep it secret.
    pub fn key_pem(&self) -> String {
        key_pem(&self.inner.secret)
    }
}

/// Certificates as PEM, one after the other.
pub fn certificates_pem(certificates: &[CertificateDer<'_>]) -> String {
    certificates.iter().map(|certificate| credential::pem("CERTIFICATE", certificate)).collect()
}

/// The common name of a certificate's subject, for people: that of an authority, for instance.
pub fn certificate_name(certificate: &CertificateDer<'_>) -> String {
    let subject = EndEntityCert::try_from(certificate).map(|found| certificate::shown(found.subject()));
    subject.unwrap_or_default()
}

/// The common name of a certificate's subject as it is, for programs; `None` if there is none, or it is no text.
pub fn subject_name(certificate: &[u8]) -> Option<String> {
    let certificate = CertificateDer::from(certificate);
    let found = EndEntityCert::try_from(&certificate).ok()?;
    String::from_utf8(credential::der::common_name(found.subject())?.to_vec()).ok()
}

/// The public key (SubjectPublicKeyInfo, in DER) of a certificate of X.509 version 1; `None` if it is of another one, or damaged. Such
/// certificates have no extensions, and rustls does not read them.
pub fn version_one_key(certificate: &[u8]) -> Option<&[u8]> {
    let (certificate, _) = credential::der::split(certificate)?;
    let (body, _) = credential::der::split(certificate.content)?;
    let mut fields = credential::der::elements(body.content);
    // Later versions begin with their number, this one with its serial number (RFC 5280 §4.1).
    fields.next().filter(|first| first.tag == credential::der::INTEGER)?;
    // Algorithm, issuer, validity and subject are in front of the key.
    fields.nth(4).map(|key| key.whole)
}

/// The common name of who signed a certificate, for people: that of a node's authority, for instance.
pub fn issuer_name(certificate: &CertificateDer<'_>) -> String {
    let issuer = EndEntityCert::try_from(certificate).map(|found| certificate::shown(found.issuer()));
    issuer.unwrap_or_default()
}

/// Lends a node's key to the certificate builder.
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

/// The certificate's fields for a node id: common name and DNS name.
pub(crate) fn certificate_params(id: &NodeId) -> CertificateParams {
    let name = id.to_string();
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, name.clone());
    let mut params = CertificateParams::default();
    params.distinguished_name = subject;
    params.subject_alt_names =
        vec![SanType::DnsName(name.try_into().expect("base32 text is a DNS name of ASCII letters"))];
    params.key_identifier_method = KeyIdMethod::PreSpecified(id.as_bytes()[..20].to_vec());
    // A positive number; that is all that is asked of a self-signed certificate's serial.
    let mut serial = id.as_bytes()[..16].to_vec();
    serial[0] = serial[0] & 0x7f | 0x01;
    params.serial_number = Some(SerialNumber::from(serial));
    params
}

fn self_signed(secret: &SecretKey) -> CertificateDer<'static> {
    let key = CertificateKey::new(secret);
    let mut params = certificate_params(&secret.node_id());
    // Where a board's clock starts without a battery.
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

/// Writes a key file that does not exist yet, and creates its directory.
fn write_new(path: &Path, content: &[u8]) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    crate::file::create(path, content)
}

#[cfg(unix)]
fn warn_if_readable(path: &Path) {
    use std::os::unix::fs::PermissionsExt as _;
    if let Ok(meta) = fs::metadata(path)
        && meta.permissions().mode() & 0o077 != 0
    {
        tracing::warn!(path = %path.display(), "other users can read this key file; set its mode to 0600");
    }
}

#[cfg(not(unix))]
fn warn_if_readable(_path: &Path) {}

#[cfg(test)]
#[path = "identity_test.rs"]
mod tests;
