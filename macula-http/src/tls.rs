//! The certificate that a port shows, and those that clients show.
//!
//! A node's own certificate is for Ed25519 keys, which browsers do not take. So ports have another one: a configured one, or one that the
//! node makes.

use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _};
use macula::file::{digest, is_pipe, replace_own};
use macula::mesh::version_one_key;
use macula::tls_files::certified_key;
use macula::{Node, WeakNode};
use parking_lot::Mutex;
use rcgen::{
    CertificateParams, DnType, PKCS_ECDSA_P256_SHA256, PublicKeyData, SerialNumber, SignatureAlgorithm,
    SigningKey, date_time_ymd,
};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::client::verify_server_name;
use rustls::crypto::{
    self, CryptoProvider, verify_tls12_signature, verify_tls13_signature, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, RootCertStore, ServerConfig, SignatureScheme};

/// How long a certificate lasts that the node makes: browsers refuse more.
const LIFETIME: Duration = Duration::from_secs(825 * 86_400);

/// It is made anew when it is opened this long after it was made.
const AGE_MAX: Duration = Duration::from_secs(600 * 86_400);

/// How often the log tells of failed handshakes.
const FAILURES_EVERY: Duration = Duration::from_secs(60);

/// Held while the node makes a certificate: its ports share it.
static MAKING: Mutex<()> = Mutex::new(());

/// What a port shows, and asks of its clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certificates {
    /// The file of its certificate and those above it; `None`: one that the node makes.
    pub certificate: Option<PathBuf>,
    /// The file of its key; `None`: that of the certificate.
    pub key: Option<PathBuf>,
    /// Clients are asked for certificates of these authorities, each in DER. Nobody has to have one.
    pub authorities: Vec<Vec<u8>>,
    /// Protocols that clients may name (ALPN); none: it is not looked at.
    pub protocols: &'static [&'static [u8]],
}

/// The TLS of a port. Its files and the mesh may change while the node runs.
pub struct Tls {
    node: WeakNode,
    wanted: Box<dyn Fn(&Node) -> Certificates + Send + Sync>,
    /// `None` until it is first asked for.
    made: Mutex<Option<Made>>,
    /// When the log last told of a failed handshake.
    told: Mutex<Option<Instant>>,
}

struct Made {
    of: Parts,
    config: Arc<ServerConfig>,
}

/// What a configuration is made of.
#[derive(PartialEq)]
struct Parts {
    wanted: Certificates,
    /// Of the certificate file and the key file.
    digests: [Option<u64>; 2],
    /// What the node is called in the certificate that it makes.
    names: Vec<String>,
}

impl Parts {
    fn of(node: &Node, mut wanted: Certificates) -> Self {
        wanted.key = wanted.key.or_else(|| wanted.certificate.clone());
        let digests = [&wanted.certificate, &wanted.key].map(|path| path.as_deref().and_then(digest));
        let names =
            if wanted.certificate.is_none() { node.config().admin.http_names.clone() } else { Vec::new() };
        Self { wanted, digests, names }
    }
}

impl Tls {
    /// `wanted` says what the node's configuration says. Nothing is read or made yet.
    pub fn new(node: &Node, wanted: impl Fn(&Node) -> Certificates + Send + Sync + 'static) -> Arc<Self> {
        let (made, told) = Default::default();
        Arc::new(Self { node: node.downgrade(), wanted: Box::new(wanted), made, told })
    }

    /// What a handshake needs.
    ///
    /// # Errors
    /// What is wrong with the files.
    pub fn config(&self) -> Result<Arc<ServerConfig>, String> {
        let mut made = self.made.lock();
        if let Some(made) = &*made {
            return Ok(made.config.clone());
        }
        let node = self.node.upgrade().ok_or("the node is closed")?;
        let of = Parts::of(&node, (self.wanted)(&node));
        let config = Arc::new(configured(&node, &of.wanted)?);
        *made = Some(Made { of, config: config.clone() });
        Ok(config)
    }

    /// Loads the configured certificate now instead of at the first handshake, so that it stays in use while its files are being replaced.
    /// Does nothing if none is configured.
    ///
    /// # Errors
    /// The file that cannot be used, and why.
    pub fn load_configured(&self) -> Result<(), String> {
        let wanted = self.node.upgrade().map(|node| (self.wanted)(&node)).unwrap_or_default();
        let has_pipe = wanted.certificate.iter().chain(&wanted.key).any(|path| is_pipe(path));
        if wanted.certificate.is_some() && !has_pipe { self.config().map(drop) } else { Ok(()) }
    }

    /// Logs why a client got no connection, once in a minute.
    pub(crate) fn note_failure(&self, from: IpAddr, error: &io::Error) {
        let mut told = self.told.lock();
        if told.is_none_or(|told| told.elapsed() >= FAILURES_EVERY) {
            *told = Some(Instant::now());
            tracing::info!(%from, %error, "the TLS handshake of a client failed; others are not logged for a minute");
        }
    }

    /// Takes over what has changed.
    ///
    /// # Errors
    /// What is wrong with the files, until that has changed. What was good before is used on.
    pub fn follow(&self) -> Result<(), String> {
        let mut made = self.made.lock();
        let (Some(made), Some(node)) = (&mut *made, self.node.upgrade()) else { return Ok(()) };
        let parts = Parts::of(&node, (self.wanted)(&node));
        if parts != made.of {
            let config = configured(&node, &parts.wanted);
            made.config =
                Arc::new(config.map_err(|error| format!("{error}; the previous certificate stays in use"))?);
            made.of = parts;
        }
        Ok(())
    }
}

fn configured(node: &Node, wanted: &Certificates) -> Result<ServerConfig, String> {
    let provider = Arc::new(crypto::aws_lc_rs::default_provider());
    let shown = shown(node, wanted, &provider)?;
    let mut authorities = RootCertStore::empty();
    for authority in &wanted.authorities {
        let added = authorities.add(CertificateDer::from(&**authority));
        added.map_err(|error| format!("a CA certificate for clients cannot be used: {error}"))?;
    }
    let clients = AnyClient { provider: provider.clone(), authorities: authorities.subjects() };
    let config = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13, &TLS12]);
    let config = config.map_err(|error| error.to_string())?.with_client_cert_verifier(Arc::new(clients));
    let mut config = config.with_cert_resolver(Arc::new(SingleCertAndKey::from(shown)));
    config.alpn_protocols = wanted.protocols.iter().map(|name| name.to_vec()).collect();
    Ok(config)
}

fn shown(node: &Node, wanted: &Certificates, provider: &CryptoProvider) -> Result<CertifiedKey, String> {
    match (&wanted.certificate, &wanted.key) {
        (Some(certificate), Some(key)) => certified_key(certificate, key).map_err(|error| error.to_string()),
        _ => own(node, provider),
    }
}

/// The certificate that the node made, or makes now.
fn own(node: &Node, provider: &CryptoProvider) -> Result<CertifiedKey, String> {
    let _one_at_a_time = MAKING.lock();
    let kept = node.data_dir().map(|directory| directory.join("https.pem"));
    let is_young = |path: &&PathBuf| {
        let made = fs::metadata(path).and_then(|file| file.modified());
        made.is_ok_and(|made| made.elapsed().unwrap_or_default() < AGE_MAX)
    };
    let names = names(node);
    // One that was damaged, or lacks a name, is made anew.
    let known = kept.as_ref().filter(is_young).and_then(|path| certified_key(path, path).ok());
    if let Some(known) = known.filter(|known| is_for(known, &names)) {
        return Ok(known);
    }
    // Links of other meshes pin the key, so a new certificate keeps it.
    let previous_key = kept.as_deref().and_then(stored_key);
    let (certificate, key) = make(node, names, previous_key).map_err(|error| error.to_string())?;
    if let Some(path) = &kept {
        let text = format!("{}{}", pem("CERTIFICATE", &certificate), pem("PRIVATE KEY", key.secret_der()));
        if let Err(error) = replace_own(path, text.as_bytes()) {
            tracing::warn!(%error, path = %path.display(), "could not save the certificate for browsers; they will see another one after the next start");
        }
    }
    CertifiedKey::from_der(vec![certificate], key, provider).map_err(|error| error.to_string())
}

/// Returns the key of the certificate that the node made earlier, unless it is missing or damaged.
fn stored_key(path: &Path) -> Option<EcdsaKeyPair> {
    let key = PrivateKeyDer::from_pem_file(path).ok()?;
    EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, key.secret_der()).ok()
}

/// By which names and addresses browsers reach this machine.
fn names(node: &Node) -> Vec<String> {
    let mut names = vec!["localhost".to_owned(), "127.0.0.1".into(), "::1".into()];
    names.extend(node.config().admin.http_names.iter().cloned());
    names.extend(node.contact().addrs.iter().map(|addr| addr.ip().to_string()));
    names.sort_unstable();
    names.dedup();
    names
}

fn is_for(certificate: &CertifiedKey, names: &[String]) -> bool {
    let certificate = certificate.end_entity_cert().and_then(ParsedCertificate::try_from);
    certificate.is_ok_and(|certificate| {
        let lacks = |name: &String| {
            ServerName::try_from(&**name).is_ok_and(|name| verify_server_name(&certificate, &name).is_err())
        };
        !names.iter().any(lacks)
    })
}

/// Returns a certificate for this machine, and its key, which is generated unless one is given.
fn make(
    node: &Node,
    names: Vec<String>,
    key: Option<EcdsaKeyPair>,
) -> Result<(CertificateDer<'static>, PrivateKeyDer<'static>), rcgen::Error> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name.push(DnType::CommonName, format!("Macula node {}", node.name()));
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let yesterday = now.saturating_sub(Duration::from_secs(86_400));
    params.not_before = date_time_ymd(1970, 1, 1) + yesterday;
    params.not_after = date_time_ymd(1970, 1, 1) + yesterday + LIFETIME;
    let mut serial: [u8; 16] = rand::random();
    serial[0] = serial[0] & 0x7f | 0x40;
    params.serial_number = Some(SerialNumber::from(serial.to_vec()));
    let key = key.map_or_else(|| EcdsaKeyPair::generate(&ECDSA_P256_SHA256_ASN1_SIGNING), Ok);
    let key = key.map_err(|_| rcgen::Error::RemoteKeyError)?;
    let secret = key.to_pkcs8v1().map_err(|_| rcgen::Error::RemoteKeyError)?.as_ref().to_vec();
    let certificate = params.self_signed(&BrowserKey(key))?.der().clone();
    Ok((certificate, PrivateKeyDer::Pkcs8(secret.into())))
}

/// A key of a kind that browsers take, lent to the certificate builder.
struct BrowserKey(EcdsaKeyPair);

impl PublicKeyData for BrowserKey {
    fn der_bytes(&self) -> &[u8] {
        self.0.public_key().as_ref()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

impl SigningKey for BrowserKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let signature = self.0.sign(&SystemRandom::new(), message);
        signature.map(|signature| signature.as_ref().to_vec()).map_err(|_| rcgen::Error::RemoteKeyError)
    }
}

/// RFC 7468: lines of 64 characters.
fn pem(label: &str, der: &[u8]) -> String {
    let text = data_encoding::BASE64.encode(der);
    let lines = text.as_bytes().chunks(64).map(|line| String::from_utf8_lossy(line).into_owned() + "\n");
    format!("-----BEGIN {label}-----\n{}-----END {label}-----\n", lines.collect::<String>())
}

/// Takes any certificate whose key is proven. Whose it is, and whether it counts, is asked anew at each request, so that revocations
/// count at once.
#[derive(Debug)]
struct AnyClient {
    provider: Arc<CryptoProvider>,
    /// Browsers offer their users certificates of these alone.
    authorities: Vec<DistinguishedName>,
}

impl ClientCertVerifier for AnyClient {
    fn offer_client_auth(&self) -> bool {
        !self.authorities.is_empty()
    }

    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.authorities
    }

    fn verify_client_cert(
        &self,
        _leaf: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        // Whoever asks what it is worth can say what is wrong with it. A failed handshake cannot.
        if let Some(key) = version_one_key(certificate) {
            let key = key.into();
            let known = &self.provider.signature_verification_algorithms;
            return verify_tls13_signature_with_raw_key(message, &key, signed, known);
        }
        verify_tls13_signature(message, certificate, signed, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
