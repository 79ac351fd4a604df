//! Server certificates and client certificate handling for listeners.
//!
//! Browsers do not accept the node's own Ed25519 certificate, so listeners use a configured certificate or a
//! generated self-signed one.

mod client_hello;
mod self_signed;

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula::config::tls_files::certified_key;
use macula::data_dir::file::{digest, is_pipe};
use macula::mesh::version_one_key;
use macula::tasks::spawn_blocking;
use macula::{Node, WeakNode};
use parking_lot::Mutex;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{
    self, CryptoProvider, verify_tls12_signature, verify_tls13_signature, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::{CertifiedKey, SigningKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{
    DigitallySignedStruct, DistinguishedName, Error, RootCertStore, ServerConfig, SignatureAlgorithm,
    SignatureScheme,
};
use tokio::sync::OnceCell;
use tokio_rustls::StartHandshake;
use tokio_rustls::server::TlsStream;

use crate::socket::Socket;
use client_hello::Hello;
use self_signed::KeyType;

/// Maximum size of the data in a record, and the size of a record's header (RFC 8446 §5.1).
const RECORD_BYTES_MAX: usize = 16_384;
const RECORD_HEADER_BYTES: usize = 5;

/// Minimum interval between log messages about failed handshakes.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(60);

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

/// Additional TLS settings of a listener that serves small devices.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeviceSettings {
    /// Path of an RSA certificate chain for clients that cannot use the main one. If `None`, the node
    /// generates one if it also generates the main one.
    pub rsa_certificate: Option<PathBuf>,
    /// Path of its private key. If `None`, the key is read from the certificate file.
    pub rsa_key: Option<PathBuf>,
    /// Maximum size of the data in a record, at least 32 bytes. A client may request less.
    pub record_bytes_max: Option<usize>,
}

/// Returns the current settings of a listener.
type SettingsSource = Box<dyn Fn(&Node) -> (Certificates, Option<DeviceSettings>) + Send + Sync>;

/// The TLS configuration of a listener, which can be reloaded while the node runs.
pub struct Tls {
    node: WeakNode,
    wanted: SettingsSource,
    /// Built on first use.
    made: Mutex<Option<Arc<Loaded>>>,
    /// Time at which a failed handshake was last logged.
    failure_logged_at: Mutex<Option<Instant>>,
}

macula_proto::opaque_debug!(Tls);

struct Loaded {
    of: TlsInputs,
    config: Arc<ServerConfig>,
    /// The key of the main certificate.
    key: Arc<dyn SigningKey>,
    /// The RSA certificate. A self-signed one is loaded or generated when a client first needs it.
    rsa: OnceCell<Arc<SingleCertAndKey>>,
}

/// The inputs of a TLS configuration, compared to detect changes.
#[derive(PartialEq)]
struct TlsInputs {
    wanted: Certificates,
    devices: Option<DeviceSettings>,
    /// Digests of the certificate files and the key files.
    digests: Vec<Option<u64>>,
    /// Configured host names for the generated certificate.
    names: Vec<String>,
}

impl TlsInputs {
    /// Returns the configured certificate files and key files.
    fn files(&self) -> impl Iterator<Item = &PathBuf> {
        let rsa =
            self.devices.iter().flat_map(|devices| devices.rsa_certificate.iter().chain(&devices.rsa_key));
        self.wanted.certificate.iter().chain(&self.wanted.key).chain(rsa)
    }
}

impl Tls {
    /// Creates a configuration that gets its settings from `wanted`. No file is read or generated until first
    /// use.
    pub fn new(node: &Node, wanted: impl Fn(&Node) -> Certificates + Send + Sync + 'static) -> Arc<Self> {
        Self::with_source(node, Box::new(move |node: &Node| (wanted(node), None)))
    }

    /// Like [`new`](Self::new), for a listener that also offers an RSA certificate and can limit its records.
    pub fn for_devices(
        node: &Node,
        wanted: impl Fn(&Node) -> Certificates + Send + Sync + 'static,
        devices: impl Fn(&Node) -> DeviceSettings + Send + Sync + 'static,
    ) -> Arc<Self> {
        Self::with_source(node, Box::new(move |node: &Node| (wanted(node), Some(devices(node)))))
    }

    fn with_source(node: &Node, wanted: SettingsSource) -> Arc<Self> {
        Arc::new(Self {
            node: node.downgrade(),
            wanted,
            made: Mutex::default(),
            failure_logged_at: Mutex::default(),
        })
    }

    /// Returns the rustls configuration, building it on first use.
    ///
    /// # Errors
    /// The certificate or key cannot be loaded, or the node is closed.
    pub fn config(&self) -> Result<Arc<ServerConfig>, String> {
        self.loaded().map(|loaded| loaded.config.clone())
    }

    /// Loads the configured certificates now instead of at the first handshake, so that handshakes keep
    /// working while their files are being replaced. Does nothing if no certificate is configured.
    ///
    /// # Errors
    /// A certificate or key cannot be loaded.
    pub fn load_configured(&self) -> Result<(), String> {
        let Some(node) = self.node.upgrade() else { return Ok(()) };
        let inputs = self.inputs(&node);
        let is_loadable = inputs.files().next().is_some() && !inputs.files().any(|path| is_pipe(path));
        if is_loadable { self.loaded().map(drop) } else { Ok(()) }
    }

    /// Performs a handshake, with the certificate and the record size that suit the client.
    pub(crate) async fn accept(&self, mut stream: Socket) -> io::Result<TlsStream<Socket>> {
        let loaded = self.loaded().map_err(io::Error::other)?;
        let hello = Hello::read(&mut stream).await?;
        let mut config = loaded.config.clone();
        let devices = loaded.of.devices.as_ref();

        let configured = devices.and_then(|devices| devices.record_bytes_max);
        let limit = configured.into_iter().chain(hello.record_bytes_max).min();
        if let Some(limit) = limit.filter(|limit| *limit < RECORD_BYTES_MAX) {
            Arc::make_mut(&mut config).max_fragment_size = Some(limit + RECORD_HEADER_BYTES);
        }

        let mut rsa_error = None;
        if devices.is_some() && hello.needs_rsa(&*loaded.key, config.crypto_provider()) {
            match loaded.rsa.get_or_try_init(|| self.self_signed_rsa(&loaded)).await {
                Ok(rsa) => Arc::make_mut(&mut config).cert_resolver = rsa.clone(),
                // Continue, so that rustls sends its alert.
                Err(cause) => rsa_error = Some(format!("the client needs an RSA certificate: {cause}")),
            }
        }
        let accepted = StartHandshake::from_parts(hello.accepted, stream).into_stream(config).await;
        accepted.map_err(|error| rsa_error.map_or(error, io::Error::other))
    }

    async fn self_signed_rsa(&self, loaded: &Loaded) -> Result<Arc<SingleCertAndKey>, String> {
        if loaded.of.wanted.certificate.is_some() {
            return Err("set `gateway.rsa_cert_file` and `gateway.rsa_key_file`".to_owned());
        }
        let node = self.node.upgrade().ok_or("the node is closed")?;
        let provider = loaded.config.crypto_provider().clone();
        let task = spawn_blocking(move || self_signed::certificate(&node, KeyType::Rsa, &provider));
        task.await.map_err(|error| error.to_string())?.map(resolver)
    }

    fn loaded(&self) -> Result<Arc<Loaded>, String> {
        let mut made = self.made.lock();
        if let Some(made) = &*made {
            return Ok(made.clone());
        }
        let node = self.node.upgrade().ok_or("the node is closed")?;
        let loaded = Arc::new(load(&node, self.inputs(&node))?);
        *made = Some(loaded.clone());
        Ok(loaded)
    }

    fn inputs(&self, node: &Node) -> TlsInputs {
        let (wanted, devices) = (self.wanted)(node);
        let names = if wanted.certificate.is_none() {
            node.operator().config().admin.http_names.clone()
        } else {
            Vec::new()
        };
        let mut inputs = TlsInputs { wanted, devices, digests: Vec::new(), names };
        inputs.digests = inputs.files().map(|path| digest(path)).collect();
        inputs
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
        let inputs = self.inputs(&node);
        if inputs != made.of {
            let loaded = load(&node, inputs);
            *made =
                Arc::new(loaded.map_err(|error| format!("{error}; the previous certificate stays in use"))?);
        }
        Ok(())
    }
}

fn load(node: &Node, inputs: TlsInputs) -> Result<Loaded, String> {
    let wanted = &inputs.wanted;
    let provider = Arc::new(crypto::aws_lc_rs::default_provider());
    let certificate = match &wanted.certificate {
        Some(chain) => {
            certified_key(chain, wanted.key.as_ref().unwrap_or(chain)).map_err(|error| error.to_string())?
        }
        None => self_signed::certificate(node, KeyType::Ecdsa, &provider)?,
    };
    let rsa = match &inputs.devices {
        Some(DeviceSettings { rsa_certificate: Some(chain), rsa_key, .. }) => {
            let rsa =
                certified_key(chain, rsa_key.as_ref().unwrap_or(chain)).map_err(|error| error.to_string())?;
            if rsa.key.algorithm() != SignatureAlgorithm::RSA {
                return Err(format!(
                    "{}: it is set as the RSA certificate, but has no RSA key",
                    chain.display()
                ));
            }
            Some(resolver(rsa))
        }
        _ => None,
    };
    let key = certificate.key.clone();
    let config = Arc::new(build_config(wanted, certificate, provider)?);
    Ok(Loaded { of: inputs, config, key, rsa: OnceCell::new_with(rsa) })
}

fn build_config(
    wanted: &Certificates,
    certificate: CertifiedKey,
    provider: Arc<CryptoProvider>,
) -> Result<ServerConfig, String> {
    let mut authorities = RootCertStore::empty();
    for authority in &wanted.authorities {
        let added = authorities.add(CertificateDer::from(&**authority));
        added.map_err(|error| format!("a CA certificate for clients cannot be used: {error}"))?;
    }
    let clients = DeferredClientVerifier { provider: provider.clone(), authorities: authorities.subjects() };
    let config = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13, &TLS12]);
    let config = config.map_err(|error| error.to_string())?.with_client_cert_verifier(Arc::new(clients));
    let mut config = config.with_cert_resolver(resolver(certificate));
    config.alpn_protocols = wanted.protocols.iter().map(|name| name.to_vec()).collect();
    Ok(config)
}

fn resolver(certificate: CertifiedKey) -> Arc<SingleCertAndKey> {
    Arc::new(SingleCertAndKey::from(certificate))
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
