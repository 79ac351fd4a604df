//! Server verification for links, bridges and the export of a history, by a pinned public key or a trusted CA.

mod certificate;
mod errors;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use self::certificate::{Certificate, is_signature_valid};
pub use self::errors::{describe, failure};

/// Builds a client configuration for `certificate_file`, which trusts each certificate both as a pinned key
/// and as a CA.
///
/// # Errors
/// A certificate is malformed.
pub fn config(certificates: &[CertificateDer<'static>]) -> Result<Arc<ClientConfig>, Error> {
    let verifier = Arc::new(Verifier::new(certificates)?);
    let config = ClientConfig::builder_with_provider(default_provider().into());
    let config = config.with_safe_default_protocol_versions()?;
    Ok(Arc::new(config.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth()))
}

/// Builds a client configuration for the system's CAs. It pins no keys and ignores common names.
///
/// # Errors
/// The system has no usable CA certificate.
pub fn system_config() -> Result<Arc<ClientConfig>, Error> {
    config_with_roots(rustls_native_certs::load_native_certs().certs)
}

fn config_with_roots(certificates: Vec<CertificateDer<'static>>) -> Result<Arc<ClientConfig>, Error> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates);
    if roots.is_empty() {
        return Err(Error::General(
            "this system has no CA certificates: install them, or set `certificate_file`".into(),
        ));
    }
    let config = ClientConfig::builder_with_provider(default_provider().into());
    let config = config.with_safe_default_protocol_versions()?;
    Ok(Arc::new(config.with_root_certificates(roots).with_no_client_auth()))
}

fn root_store(certificates: &[CertificateDer<'static>]) -> Result<RootCertStore, Error> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        roots.add(certificate.clone())?;
    }
    Ok(roots)
}

/// Accepts a server with a pinned key, regardless of its certificate's version, names and dates. Any other
/// server needs a valid certificate from a trusted CA.
#[derive(Debug)]
struct Verifier {
    trusted: Vec<CertificateDer<'static>>,
    authorities: Arc<WebPkiServerVerifier>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    fn new(certificates: &[CertificateDer<'static>]) -> Result<Self, Error> {
        let provider = Arc::new(default_provider());
        let algorithms = provider.signature_verification_algorithms;
        let roots = root_store(certificates)?;
        let authorities = WebPkiServerVerifier::builder_with_provider(roots.into(), provider).build();
        let authorities = authorities.map_err(|error| Error::General(error.to_string()))?;
        Ok(Self { trusted: certificates.to_vec(), authorities, algorithms })
    }

    fn trusted(&self) -> impl Iterator<Item = Certificate<'_>> {
        self.trusted.iter().filter_map(|certificate| Certificate::parse(certificate))
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let server = parse(shown)?;
        // A key match is enough, since the handshake signature proves that the server holds the private key.
        if self.trusted().any(|pinned| pinned.public_key == server.public_key) {
            return Ok(ServerCertVerified::assertion());
        }
        // The commands in mosquitto-tls(7) put the host only in the common name, which webpki ignores.
        let issuers: Vec<_> = self.trusted().filter(|issuer| issuer.may_have_issued(&server)).collect();
        if server.has_alt_names() || issuers.is_empty() {
            return self.authorities.verify_server_cert(shown, others, name, ocsp, now);
        }
        server.check_signature(&issuers, self.algorithms.all)?;
        server.check_dates(now)?;
        server.check_extensions()?;
        server.check_common_name(name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        // rustls verifies TLS 1.2 signatures only with version 3 certificates. In TLS 1.2, a scheme does not
        // determine the curve, so it maps to several algorithms.
        let key = parse(shown)?.public_key;
        let schemes = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let mut algorithms = schemes.flat_map(|(_, algorithms)| *algorithms);
        if algorithms.any(|algorithm| is_signature_valid(key, *algorithm, message, signed.signature())) {
            return Ok(HandshakeSignatureValid::assertion());
        }
        Err(bad_handshake_signature())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = SubjectPublicKeyInfoDer::from(parse(shown)?.public_key);
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
            .map_err(|_| bad_handshake_signature())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn parse<'a>(shown: &'a CertificateDer<'_>) -> Result<Certificate<'a>, CertificateError> {
    Certificate::parse(shown).ok_or(CertificateError::BadEncoding)
}

fn bad_handshake_signature() -> Error {
    Error::General(
        "the server's signature does not match its certificate, or its key is not supported: it needs RSA with 2048 to 8192 \
         bits, ECDSA with P-256, P-384 or P-521, or Ed25519"
            .into(),
    )
}
