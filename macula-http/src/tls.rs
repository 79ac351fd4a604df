//! Server certificates and client certificate handling for listeners.
//!
//! Browsers do not accept the node's own Ed25519 certificate, so listeners use a configured certificate or a
//! generated self-signed one.

use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _};
use macula::config::tls_files::certified_key;
use macula::data_dir::file::{digest, is_pipe, replace_own};
use macula::mesh::version_one_key;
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

/// Validity period of a generated certificate. Browsers reject longer ones.
const LIFETIME: Duration = Duration::from_secs(825 * 86_400);

/// Age at which a generated certificate is replaced the next time it is loaded.
const AGE_MAX: Duration = Duration::from_secs(600 * 86_400);

/// Minimum interval between log messages about failed handshakes.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Serializes certificate generation, because all listeners of a node share one file.
static GENERATION_LOCK: Mutex<()> = Mutex::new(());

/// TLS settings of a listener.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certificates {
    /// Path of the certificate chain. If `None`, the node generates a self-signed certificate.
    pub certificate: Option<PathBuf>,
    /// Path of the private key. If `None`, the key is read from the certificate file.
    pub key: Option<PathBuf>,
    /// DER certificates of the CAs that the server lists when it requests a client certificate. Clients are
    /// not required to present one.
    pub authorities: Vec<Vec<u8>>,
    /// Supported ALPN protocols. If empty, ALPN is ignored.
    pub protocols: &'static [&'static [u8]],
}

/// The TLS configuration of a listener, which can be reloaded while the node runs.
pub struct Tls {
    node: WeakNode,
    wanted: Box<dyn Fn(&Node) -> Certificates + Send + Sync>,
    /// Built on first use.
    made: Mutex<Option<Loaded>>,
    /// Time at which a failed handshake was last logged.
    failure_logged_at: Mutex<Option<Instant>>,
}

struct Loaded {
    of: TlsInputs,
    config: Arc<ServerConfig>,
}

/// The inputs of a TLS configuration, compared to detect changes.
#[derive(PartialEq)]
struct TlsInputs {
    wanted: Certificates,
    /// Digests of the certificate file and the key file.
    digests: [Option<u64>; 2],
    /// Configured host names for the generated certificate.
    names: Vec<String>,
}

impl TlsInputs {
    fn of(node: &Node, mut wanted: Certificates) -> Self {
        wanted.key = wanted.key.or_else(|| wanted.certificate.clone());
        let digests = [&wanted.certificate, &wanted.key].map(|path| path.as_deref().and_then(digest));
        let names = if wanted.certificate.is_none() {
            node.operator().config().admin.http_names.clone()
        } else {
            Vec::new()
        };
        Self { wanted, digests, names }
    }
}

impl Tls {
    /// Creates a configuration that gets its settings from `wanted`. No file is read or generated until first
    /// use.
    pub fn new(node: &Node, wanted: impl Fn(&Node) -> Certificates + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            node: node.downgrade(),
            wanted: Box::new(wanted),
            made: Mutex::default(),
            failure_logged_at: Mutex::default(),
        })
    }

    /// Returns the rustls configuration, building it on first use.
    ///
    /// # Errors
    /// The certificate or key cannot be loaded, or the node is closed.
    pub fn config(&self) -> Result<Arc<ServerConfig>, String> {
        let mut made = self.made.lock();
        if let Some(made) = &*made {
            return Ok(made.config.clone());
        }
        let node = self.node.upgrade().ok_or("the node is closed")?;
        let of = TlsInputs::of(&node, (self.wanted)(&node));
        let config = Arc::new(build_config(&node, &of.wanted)?);
        *made = Some(Loaded { of, config: config.clone() });
        Ok(config)
    }

    /// Loads the configured certificate now instead of at the first handshake, so that handshakes keep
    /// working while its files are being replaced. Does nothing if no certificate is configured.
    ///
    /// # Errors
    /// The certificate or key cannot be loaded.
    pub fn load_configured(&self) -> Result<(), String> {
        let wanted = self.node.upgrade().map(|node| (self.wanted)(&node)).unwrap_or_default();
        let has_pipe = wanted.certificate.iter().chain(&wanted.key).any(|path| is_pipe(path));
        if wanted.certificate.is_some() && !has_pipe { self.config().map(drop) } else { Ok(()) }
    }

    /// Logs a failed handshake, at most once per minute.
    pub(crate) fn log_failure(&self, from: IpAddr, error: &io::Error) {
        let mut failure_logged_at = self.failure_logged_at.lock();
        if failure_logged_at
            .is_none_or(|failure_logged_at| failure_logged_at.elapsed() >= FAILURE_LOG_INTERVAL)
        {
            *failure_logged_at = Some(Instant::now());
            tracing::info!(%from, %error, "TLS handshake with a client failed; suppressing this message for a minute");
        }
    }

    #[deprecated(since = "0.2.0", note = "renamed to `reload`")]
    #[doc(hidden)]
    pub fn follow(&self) -> Result<(), String> {
        self.reload()
    }

    /// Rebuilds the configuration if its settings or files have changed.
    ///
    /// # Errors
    /// The new files cannot be loaded. The previous configuration stays in use, and each call fails until the
    /// files are fixed.
    pub fn reload(&self) -> Result<(), String> {
        let mut made = self.made.lock();
        let (Some(made), Some(node)) = (&mut *made, self.node.upgrade()) else { return Ok(()) };
        let parts = TlsInputs::of(&node, (self.wanted)(&node));
        if parts != made.of {
            let config = build_config(&node, &parts.wanted);
            made.config =
                Arc::new(config.map_err(|error| format!("{error}; the previous certificate stays in use"))?);
            made.of = parts;
        }
        Ok(())
    }
}

fn build_config(node: &Node, wanted: &Certificates) -> Result<ServerConfig, String> {
    let provider = Arc::new(crypto::aws_lc_rs::default_provider());
    let server_certificate = server_certificate(node, wanted, &provider)?;
    let mut authorities = RootCertStore::empty();
    for authority in &wanted.authorities {
        let added = authorities.add(CertificateDer::from(&**authority));
        added.map_err(|error| format!("a CA certificate for clients cannot be used: {error}"))?;
    }
    let clients = DeferredClientVerifier { provider: provider.clone(), authorities: authorities.subjects() };
    let config = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13, &TLS12]);
    let config = config.map_err(|error| error.to_string())?.with_client_cert_verifier(Arc::new(clients));
    let mut config = config.with_cert_resolver(Arc::new(SingleCertAndKey::from(server_certificate)));
    config.alpn_protocols = wanted.protocols.iter().map(|name| name.to_vec()).collect();
    Ok(config)
}

fn server_certificate(
    node: &Node,
    wanted: &Certificates,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, String> {
    match (&wanted.certificate, &wanted.key) {
        (Some(certificate), Some(key)) => certified_key(certificate, key).map_err(|error| error.to_string()),
        _ => self_signed_certificate(node, provider),
    }
}

/// Loads the node's self-signed certificate, or generates one.
fn self_signed_certificate(node: &Node, provider: &CryptoProvider) -> Result<CertifiedKey, String> {
    let _one_at_a_time = GENERATION_LOCK.lock();
    let stored_path = node.operator().data_dir().map(|directory| directory.join("https.pem"));
    let is_fresh = |path: &&PathBuf| {
        let made = fs::metadata(path).and_then(|file| file.modified());
        made.is_ok_and(|made| made.elapsed().unwrap_or_default() < AGE_MAX)
    };
    let names = names(node);
    // Regenerate the certificate if it is too old, is corrupt or does not cover every name.
    let known = stored_path.as_ref().filter(is_fresh).and_then(|path| certified_key(path, path).ok());
    if let Some(known) = known.filter(|known| covers(known, &names)) {
        return Ok(known);
    }
    // Reuse the previous key, because gateways in other meshes may have pinned it.
    let previous_key = stored_path.as_deref().and_then(stored_key);
    let (certificate, key) =
        generate_certificate(node, names, previous_key).map_err(|error| error.to_string())?;
    if let Some(path) = &stored_path {
        let text = format!("{}{}", pem("CERTIFICATE", &certificate), pem("PRIVATE KEY", key.secret_der()));
        if let Err(error) = replace_own(path, text.as_bytes()) {
            tracing::warn!(%error, path = %path.display(), "could not save the self-signed HTTPS certificate; it will change at the next start");
        }
    }
    CertifiedKey::from_der(vec![certificate], key, provider).map_err(|error| error.to_string())
}

/// Returns the key of the previously generated certificate, unless it is missing or corrupt.
fn stored_key(path: &Path) -> Option<EcdsaKeyPair> {
    let key = PrivateKeyDer::from_pem_file(path).ok()?;
    EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, key.secret_der()).ok()
}

/// Returns the host names and addresses that the generated certificate must cover.
fn names(node: &Node) -> Vec<String> {
    let mut names = vec!["localhost".to_owned(), "127.0.0.1".into(), "::1".into()];
    names.extend(node.operator().config().admin.http_names.iter().cloned());
    names.extend(node.operator().contact().addrs.iter().map(|addr| addr.ip().to_string()));
    names.sort_unstable();
    names.dedup();
    names
}

fn covers(certificate: &CertifiedKey, names: &[String]) -> bool {
    let certificate = certificate.end_entity_cert().and_then(ParsedCertificate::try_from);
    certificate.is_ok_and(|certificate| {
        let lacks = |name: &String| {
            ServerName::try_from(&**name).is_ok_and(|name| verify_server_name(&certificate, &name).is_err())
        };
        !names.iter().any(lacks)
    })
}

/// Generates a self-signed certificate. Uses `key` if given, and a new key otherwise.
fn generate_certificate(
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

/// Adapts an ECDSA P-256 key to rcgen's signing traits.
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

/// Encodes `der` as PEM with 64-character lines (RFC 7468).
fn pem(label: &str, der: &[u8]) -> String {
    let text = data_encoding::BASE64.encode(der);
    let lines = text.as_bytes().chunks(64).map(|line| String::from_utf8_lossy(line).into_owned() + "\n");
    format!("-----BEGIN {label}-----\n{}-----END {label}-----\n", lines.collect::<String>())
}

/// Accepts any client certificate whose key the client possesses. The chain is validated on each request
/// instead, so that revocations apply immediately.
#[derive(Debug)]
struct DeferredClientVerifier {
    provider: Arc<CryptoProvider>,
    /// The CA names sent to clients. Browsers offer only certificates issued by one of these CAs.
    authorities: Vec<DistinguishedName>,
}

impl ClientCertVerifier for DeferredClientVerifier {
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
        // Accept X.509 v1 certificates here and reject them during request validation. Unlike a failed
        // handshake, that gives the client a useful error message.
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
