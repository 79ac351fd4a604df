//! Mutual TLS 1.3 with the node's key on both sides.

use std::collections::HashMap;
use std::sync::Arc;

use macula_proto::{NodeId, SecretKey, Signer as _, UnixMillis};
use parking_lot::{Mutex, RwLock};
use quinn::crypto::rustls::QuicClientConfig;
use rustls::client::ResolvesClientCert;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::sign::{CertifiedKey, Signer, SigningKey};
use rustls::version::TLS13;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, PeerIncompatible, SignatureAlgorithm,
    SignatureScheme,
};
use tokio::sync::watch;

use super::certificate::{key_and_subject, validity};
use super::certificate_warning::CertificateWarning;
use super::certify::IssuerState;
use super::codes::certificate_error;
use super::config::QuicConfig;
use super::crypto::provider;
use super::refusal_log::RefusalLog;
use super::trust::{Side, Trust, TrustError, TrustStore};
use crate::{Identity, Refusal, TransportMetrics};

/// A placeholder server name, which quinn requires for every dial. It is never sent, because SNI is disabled.
pub(crate) const SERVER_NAME: &str = "macula";

/// The distinguished name `CN=macula` (RFC 5280 §4.1.2.4), without its outer SEQUENCE.
///
/// Nodes send it as a CA hint to signal that they accept CA-issued certificates even with `Trust::Open`. In
/// that mode, nodes of the first release accept only self-signed certificates and send no hints.
const ANY_AUTHORITY: &[u8] = b"\x31\x0f\x30\x0d\x06\x03\x55\x04\x03\x0c\x06macula";

/// This node's identity and trust settings, both of which can be replaced at runtime.
#[derive(Debug)]
pub(crate) struct Credentials {
    identity: RwLock<Identity>,
    shown: RwLock<Arc<CertifiedKey>>,
    /// A self-signed certificate for this node's key, for peers that accept no other kind.
    self_signed: Arc<CertifiedKey>,
    trust: RwLock<Arc<TrustStore>>,
    /// The revoked keys. A key's certificates are refused if they were issued at or before the given time.
    revoked: RwLock<HashMap<NodeId, UnixMillis>>,
    pub(super) issuing: RwLock<Option<Arc<IssuerState>>>,
    pub(super) provider: Arc<CryptoProvider>,
    pub(super) alpn: Vec<Vec<u8>>,
    /// Whether this node introduces applicants to issuers.
    pub(super) is_relay: bool,
    /// The CA hints sent to peers.
    pub(super) hints: Vec<DistinguishedName>,
    pub(super) refusals: RefusalLog,
    /// See [`QuicTransport::trust_mismatches`](super::QuicTransport::trust_mismatches).
    pub(super) mismatches: watch::Sender<()>,
    metrics: TransportMetrics,
}

/// The reason why a dial's certificate check failed, in more detail than the TLS alert provides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Refused(Refusal),
    WrongPeer { found: NodeId },
}

impl Credentials {
    pub(crate) fn new(config: &QuicConfig) -> Result<Arc<Self>, TrustError> {
        let provider = provider();
        let algorithms = provider.signature_verification_algorithms.all;
        let trust = TrustStore::new(&config.trust, config.identity.chain(), algorithms)?;
        Ok(Arc::new(Self {
            shown: RwLock::new(Arc::new(certified(&config.identity))),
            self_signed: Arc::new(certified(&Identity::from_secret(config.identity.secret().clone()))),
            identity: RwLock::new(config.identity.clone()),
            trust: RwLock::new(Arc::new(trust)),
            revoked: RwLock::default(),
            issuing: RwLock::default(),
            provider,
            alpn: config.alpn.iter().map(|name| name.clone().into_bytes()).collect(),
            is_relay: config.is_relay(),
            hints: vec![DistinguishedName::in_sequence(ANY_AUTHORITY)],
            refusals: RefusalLog::new(config.events.clone()),
            mismatches: watch::Sender::default(),
            metrics: config.metrics.clone(),
        }))
    }

    pub(crate) fn identity(&self) -> Identity {
        self.identity.read().clone()
    }

    pub(crate) fn trust(&self) -> Arc<TrustStore> {
        self.trust.read().clone()
    }

    /// See [`QuicTransport::certificate_warnings`](super::QuicTransport::certificate_warnings).
    pub(crate) fn warnings(&self) -> Vec<CertificateWarning> {
        let own = self.identity();
        let mut warnings = self.trust().warnings(own.chain(), UnixTime::now());
        if own.chain().first().is_some_and(|leaf| self.is_revoked(&own.id(), leaf)) {
            warnings.insert(0, CertificateWarning::refused(Refusal::Revoked));
        }
        warnings
    }

    /// Verifies a chain against the trust settings and revocations, and returns its node id. Proof of key
    /// possession is checked separately.
    pub(crate) fn check(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        side: Side,
        now: UnixTime,
    ) -> Result<NodeId, Refusal> {
        // Check revocation first, so that a revoked node whose certificate has also expired is not told to
        // renew it.
        let (key, _) = key_and_subject(leaf)?;
        if self.is_revoked(&key.node_id(), leaf) {
            return Err(Refusal::Revoked);
        }
        self.trust().check(leaf, intermediates, side, now)
    }

    pub(super) fn is_revoked(&self, id: &NodeId, leaf: &CertificateDer<'_>) -> bool {
        let issued = || validity(leaf).map_or(0, |(from, _)| from.unix_seconds() * 1_000);
        self.revoked.read().get(id).is_some_and(|until| issued() <= until.0)
    }

    pub(crate) fn set_revoked(&self, revoked: HashMap<NodeId, UnixMillis>) {
        *self.revoked.write() = revoked;
    }

    pub(super) fn has_issuer(&self) -> bool {
        self.issuing.read().is_some()
    }

    /// Selects the certificate to present to a peer, based on the peer's CA `hints`. With `Trust::Open`,
    /// peers running the first release get the self-signed certificate, because they accept no other kind.
    pub(super) fn certificate_for<'a>(&self, mut hints: impl Iterator<Item = &'a [u8]>) -> Arc<CertifiedKey> {
        let takes_any = hints.any(|hint| self.hints.iter().any(|own| own.as_ref() == hint));
        if takes_any || !self.trust().is_open() {
            self.shown.read().clone()
        } else {
            self.self_signed.clone()
        }
    }

    pub(crate) fn set_identity(&self, identity: Identity) {
        *self.shown.write() = Arc::new(certified(&identity));
        *self.identity.write() = identity;
    }

    pub(crate) fn set_trust(&self, trust: &Trust) -> Result<(), TrustError> {
        let algorithms = self.provider.signature_verification_algorithms.all;
        let store = TrustStore::new(trust, self.identity.read().chain(), algorithms)?;
        *self.trust.write() = Arc::new(store);
        Ok(())
    }

    /// Builds the client configuration for one dial. If the certificate check fails, the reason is stored in
    /// `verdict`.
    pub(crate) fn client(
        self: &Arc<Self>,
        expected: Option<NodeId>,
        alpn: Option<&str>,
        verdict: Arc<Mutex<Option<Verdict>>>,
    ) -> Result<quinn::ClientConfig, Error> {
        let check = ServerVerifier { credentials: self.clone(), expected, verdict };
        let mut tls = rustls::ClientConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(check))
            .with_client_cert_resolver(Arc::new(ClientCertResolver(self.clone())));
        tls.alpn_protocols = alpn.map_or_else(|| self.alpn.clone(), |alpn| vec![alpn.into()]);
        tls.resumption = rustls::client::Resumption::disabled();
        tls.enable_sni = false;
        let quic = QuicClientConfig::try_from(tls).map_err(|_| no_initial_suite())?;
        Ok(quinn::ClientConfig::new(Arc::new(quic)))
    }

    pub(super) fn check_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Refusal> {
        if signed.scheme != SignatureScheme::ED25519 {
            return Err(Refusal::KeyNotProven);
        }
        verify_tls13_signature(message, cert, signed, &self.provider.signature_verification_algorithms)
            .map_err(|_| Refusal::KeyNotProven)
    }

    pub(super) fn refuse(&self, refusal: &Refusal) -> Error {
        self.metrics.refused(refusal);
        if *refusal == Refusal::UnknownAuthority {
            self.mismatches.send_replace(());
        }
        Error::InvalidCertificate(certificate_error(refusal))
    }
}

pub(super) fn no_initial_suite() -> Error {
    Error::General("the TLS provider has no AES-128-GCM, which QUIC requires for Initial packets".into())
}

pub(crate) fn certified(identity: &Identity) -> CertifiedKey {
    CertifiedKey::new(identity.chain().to_vec(), Arc::new(TlsKey::new(identity.secret().clone())))
}

/// Presents the node's current certificate when dialling.
#[derive(Debug)]
struct ClientCertResolver(Arc<Credentials>);

impl ResolvesClientCert for ClientCertResolver {
    fn resolve(&self, hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.0.certificate_for(hints.iter().copied()))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Adapts the node's key to the signing traits of rustls.
#[derive(Clone, Debug)]
pub(crate) struct TlsKey {
    secret: SecretKey,
    spki: Vec<u8>,
}

impl TlsKey {
    pub(crate) fn new(secret: SecretKey) -> Self {
        let spki = secret.public_key().to_spki();
        Self { secret, spki }
    }
}

impl SigningKey for TlsKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&SignatureScheme::ED25519).then(|| Box::new(self.clone()) as Box<dyn Signer>)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(self.spki.as_slice().into())
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ED25519
    }
}

impl Signer for TlsKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        Ok(self.secret.sign_raw(message).as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::ED25519
    }
}

/// Verifies the listener's certificate, and checks its id if a specific node is expected.
#[derive(Debug)]
struct ServerVerifier {
    credentials: Arc<Credentials>,
    expected: Option<NodeId>,
    verdict: Arc<Mutex<Option<Verdict>>>,
}

impl ServerVerifier {
    fn refuse(&self, refusal: Refusal) -> Error {
        let error = self.credentials.refuse(&refusal);
        *self.verdict.lock() = Some(Verdict::Refused(refusal));
        error
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let found = self
            .credentials
            .check(leaf, intermediates, Side::Listener, now)
            .map_err(|refusal| self.refuse(refusal))?;
        if self.expected.is_some_and(|expected| expected != found) {
            *self.verdict.lock() = Some(Verdict::WrongPeer { found });
            return Err(Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure));
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::PeerIncompatible(PeerIncompatible::Tls13RequiredForQuic))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.credentials.check_signature(message, cert, signed).map_err(|refusal| self.refuse(refusal))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn root_hint_subjects(&self) -> Option<&[DistinguishedName]> {
        Some(&self.credentials.hints)
    }
}
