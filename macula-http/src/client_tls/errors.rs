//! Descriptions of TLS errors, with advice. rustls displays many of them only by the name of their variant.

use std::io::{self, ErrorKind};
use std::time::Duration;

use der::DateTime;
use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, Error, InvalidMessage, PeerIncompatible};

/// Maximum number of a certificate's names in a message.
const NAMES_MAX: usize = 5;

const CHECK_SCHEME: &str = "check the port in `url`, or use mqtt:// or http:// if the port has no TLS";
const PIN: &str = "put the server's own certificate in `certificate_file` to pin its key";
const NO_COMMON_VERSION: &str = "the server supports neither TLS 1.2 nor TLS 1.3: enable one of them there";

/// Describes a failed TLS handshake.
pub fn failure(error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => {
            format!("TLS handshake failed: the server closed the connection: {CHECK_SCHEME}")
        }
        _ => format!("TLS handshake failed: {}", describe(error)),
    }
}

/// Describes an error from reading or writing a connection, with or without TLS. In TLS 1.3, a server refuses
/// the client's certificate after the handshake, so that error comes from the first read.
pub fn describe(error: &io::Error) -> String {
    match error.get_ref().and_then(|cause| cause.downcast_ref::<Error>()) {
        Some(cause) => tls_error(cause),
        None if error.kind() == ErrorKind::UnexpectedEof => "the other side closed the connection".into(),
        None => error.to_string(),
    }
}

fn tls_error(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(cause) => format!("the server's certificate {}", flaw(cause)),
        Error::AlertReceived(description) => alert(*description),
        Error::General(text) => text.clone(),
        Error::InvalidMessage(
            InvalidMessage::InvalidContentType | InvalidMessage::UnknownProtocolVersion,
        ) => {
            format!("the server's answer is not TLS: {CHECK_SCHEME}")
        }
        Error::PeerIncompatible(
            PeerIncompatible::ServerDoesNotSupportTls12Or13
            | PeerIncompatible::ServerTlsVersionIsDisabledByOurConfig,
        ) => NO_COMMON_VERSION.into(),
        Error::PeerIncompatible(_) => {
            "the server lacks a TLS feature that this node needs: update its TLS library or settings".into()
        }
        _ => {
            tracing::debug!(%error, "a TLS connection failed");
            "the server sent invalid TLS data: check the port in `url`, and any proxy in between".into()
        }
    }
}

/// Completes the sentence "the server's certificate …".
fn flaw(error: &CertificateError) -> String {
    match error {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "has neither a key nor an issuer that this node trusts: put it or its CA in `certificate_file`; if its key was \
             replaced, copy it again"
                .into()
        }
        CertificateError::NotValidForNameContext { presented, .. } if presented.is_empty() => {
            format!("has no subjectAltName: reissue it with one for the host in `url`, or {PIN}")
        }
        CertificateError::NotValidForNameContext { expected, presented } => {
            let names: Vec<_> = presented.iter().take(NAMES_MAX).map(|name| quoted_name(name)).collect();
            let more = if presented.len() > NAMES_MAX { " and others" } else { "" };
            let (names, host) = (names.join(", "), expected.to_str());
            format!("is for {names}{more}, not for `{host}`: use one of its names in `url`, or {PIN}")
        }
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("expired at {}: renew it, or correct this machine's clock", date(*not_after))
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("is not valid until {}: check the clocks of this machine and of the CA", date(*not_before))
        }
        CertificateError::Expired => "expires before it becomes valid: reissue it".into(),
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            format!("is not meant for servers: reissue it with the extended key usage `serverAuth`, or {PIN}")
        }
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            format!("is signed with an unsupported algorithm, such as SHA-1: reissue it with SHA-256, or {PIN}")
        }
        CertificateError::UnhandledCriticalExtension => {
            webpki_flaw(Some(&webpki::Error::UnsupportedCriticalExtension))
        }
        CertificateError::BadEncoding => "is malformed: reissue it".into(),
        CertificateError::Other(other) => webpki_flaw(other.0.downcast_ref()),
        _ => webpki_flaw(None),
    }
}

/// Like [`flaw`], for the errors that rustls passes on from webpki.
fn webpki_flaw(error: Option<&webpki::Error>) -> String {
    let problem = match error {
        Some(webpki::Error::CaUsedAsEndEntity) => "is a CA certificate: reissue it with `CA:FALSE`",
        Some(webpki::Error::UnsupportedCertVersion) => {
            "or one in its chain is X.509 version 1: put the CA that directly issued it in `certificate_file`"
        }
        Some(webpki::Error::UnsupportedCriticalExtension) => {
            "has an unknown critical extension: reissue it without that extension"
        }
        Some(webpki::Error::NameConstraintViolation) => {
            "has a name that its CA may not certify: reissue it within the CA's name constraints"
        }
        Some(webpki::Error::EndEntityUsedAsCa) => "has an issuer that is not a CA: reissue it from a CA",
        _ => {
            tracing::debug!(?error, "a server's certificate was rejected");
            "cannot be verified: check its chain with `openssl verify`"
        }
    };
    format!("{problem}, or {PIN}")
}

fn alert(description: AlertDescription) -> String {
    let text = match description {
        AlertDescription::CertificateRequired => {
            "the server requires a client certificate: for a bridge, set `client_certificate_file` and `client_key_file`"
        }
        AlertDescription::UnknownCA => {
            "the server does not trust the CA of the client certificate: add that CA there, or change \
             `client_certificate_file`"
        }
        AlertDescription::CertificateExpired => {
            "the server considers the client certificate expired: renew `client_certificate_file`"
        }
        AlertDescription::BadCertificate
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::CertificateRevoked
        | AlertDescription::CertificateUnknown
        | AlertDescription::DecryptError
        | AlertDescription::AccessDenied => {
            "the server refused the client certificate, or requires one: check `client_certificate_file` and the server's log"
        }
        // Before TLS 1.3, this alert also reports a missing client certificate (RFC 5246 §7.4.6).
        AlertDescription::HandshakeFailure | AlertDescription::InsufficientSecurity => {
            "the server refused the handshake: it may require a client certificate (`client_certificate_file`), or offer only \
             outdated ciphers; see its log"
        }
        AlertDescription::ProtocolVersion => NO_COMMON_VERSION,
        AlertDescription::UnrecognisedName => {
            "the server does not serve this host name: check the host in `url`"
        }
        AlertDescription::NoApplicationProtocol => {
            "the server does not accept the application protocol: check `alpn` and the port in `url`"
        }
        _ => {
            return format!("the server sent TLS alert {}: see its log for the cause", u8::from(description));
        }
    };
    text.into()
}

/// Quotes a name from a certificate. webpki reports them as `DnsName("a.example")` or `IpAddress(192.0.2.1)`.
fn quoted_name(presented: &str) -> String {
    let inner = presented.strip_suffix(')').and_then(|name| name.split_once('('));
    let name = inner.map_or(presented, |(_, name)| name.trim_matches('"'));
    format!("`{}`", name.escape_debug())
}

fn date(time: UnixTime) -> String {
    let date = DateTime::from_unix_duration(Duration::from_secs(time.as_secs()));
    date.map_or_else(|_| "an unknown time".into(), |date| date.to_string())
}
