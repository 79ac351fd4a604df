//! The server side of the TLS handshake, where ALPN determines how the client's certificate is verified.
//!
//! ```text
//!   ALPN in the ClientHello          required client certificate
//!     a mesh protocol ─────────────▶ accepted by the configured Trust
//!     only macula-certify/1 ───────▶ CA-issued, even if expired, or for a key that the Issuer admits
//!     only macula-introduce/1 ─────▶ any, because the issuer that the client names decides
//! ```
//!
//! rustls passes the ClientHello only to the certificate resolver, but the client verifier needs the ALPN
//! choice too. Each handshake therefore has one object that implements both traits.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use quinn::crypto::rustls::QuicServerConfig;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{DigitallySignedStruct, DistinguishedName, Error, PeerIncompatible, SignatureScheme};

use super::certificate::key_and_subject;
use super::certify;
use super::path::INTRODUCTION_ALPN;
use super::tls::{Credentials, no_initial_suite};
use super::trust::Side;
use crate::Refusal;

/// The reason why a client connects. A connection must not be used for anything else.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Mesh,
    Certificate,
    Introduction,
}

/// One incoming handshake.
#[derive(Debug)]
pub(crate) struct Handshake {
    credentials: Arc<Credentials>,
    from: SocketAddr,
    purpose: Mutex<Purpose>,
}

impl Handshake {
    /// Creates the state and the TLS configuration for one incoming connection.
    pub(crate) fn begin(
        credentials: &Arc<Credentials>,
        from: SocketAddr,
    ) -> Result<(Arc<Self>, QuicServerConfig), Error> {
        let handshake =
            Arc::new(Self { credentials: credentials.clone(), from, purpose: Mutex::new(Purpose::Mesh) });
        let mut tls = rustls::ServerConfig::builder_with_provider(credentials.provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(handshake.clone())
            .with_cert_resolver(handshake.clone());
        tls.alpn_protocols = credentials.alpn.clone();
        if credentials.has_issuer() {
            tls.alpn_protocols.push(certify::ALPN.into());
        }
        if credentials.is_relay {
            tls.alpn_protocols.push(INTRODUCTION_ALPN.into());
        }
        // Disable resumption, so that every connection proves possession of its key.
        tls.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
        tls.send_tls13_tickets = 0;
        let quic = QuicServerConfig::try_from(tls).map_err(|_| no_initial_suite())?;
        Ok((handshake, quic))
    }

    pub(crate) fn purpose(&self) -> Purpose {
        *self.purpose.lock()
    }

    fn refuse(&self, leaf: &CertificateDer<'_>, refusal: &Refusal) -> Error {
        let named = key_and_subject(leaf).map(|(key, _)| key.node_id()).ok();
        self.credentials.refusals.note(named, self.from, refusal);
        self.credentials.refuse(refusal)
    }
}

impl ResolvesServerCert for Handshake {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let offered: Vec<&[u8]> = hello.alpn().into_iter().flatten().collect();
        let is_usual = self.credentials.alpn.iter().any(|own| offered.contains(&own.as_slice()));
        // This must agree with rustls, which selects the first of the server's protocols that the client offers.
        *self.purpose.lock() = match is_usual {
            false if offered.contains(&certify::ALPN.as_bytes()) => Purpose::Certificate,
            false if self.credentials.is_relay && offered.contains(&INTRODUCTION_ALPN.as_bytes()) => {
                Purpose::Introduction
            }
            _ => Purpose::Mesh,
        };
        let hints = hello.certificate_authorities().unwrap_or_default();
        Some(self.credentials.certificate_for(hints.iter().map(AsRef::as_ref)))
    }
}

impl ClientCertVerifier for Handshake {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.credentials.hints
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let checked = match self.purpose() {
            Purpose::Mesh => self.credentials.check(leaf, intermediates, Side::Dialler, now).map(drop),
            Purpose::Certificate => {
                let chain = [std::slice::from_ref(leaf), intermediates].concat();
                self.credentials.applicant(&chain, now).map(drop)
            }
            Purpose::Introduction => key_and_subject(leaf).map(drop),
        };
        checked.map(|()| ClientCertVerified::assertion()).map_err(|refusal| self.refuse(leaf, &refusal))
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
        self.credentials.check_signature(message, cert, signed).map_err(|refusal| self.refuse(cert, &refusal))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}
