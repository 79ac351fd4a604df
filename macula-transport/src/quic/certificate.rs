//! Accessors for the fields of X.509 certificates.

use der::Tag;
use der::asn1::ObjectIdentifier;
use macula_proto::PublicKey;
use quinn::Connection;
use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;

use crate::Refusal;
use crate::credential::asn1::{self, Date, common_name};

/// Returns the certificate chain that the peer presented, leaf first.
pub(crate) fn peer_chain(connection: &Connection) -> Vec<CertificateDer<'static>> {
    let chain = connection.peer_identity().and_then(|chain| chain.downcast::<Vec<_>>().ok());
    chain.map(|chain| *chain).unwrap_or_default()
}

/// Returns the certificate's key, and whether the subject's common name is that key's node id.
pub(crate) fn key_and_subject(leaf: &CertificateDer<'_>) -> Result<(PublicKey, bool), Refusal> {
    let cert = EndEntityCert::try_from(leaf).map_err(|cause| Refusal::BadCertificate(flaw(&cause)))?;
    let key = PublicKey::from_spki(&cert.subject_public_key_info())
        .map_err(|cause| Refusal::BadCertificate(cause.to_string()))?;
    let subject_matches = common_name(cert.subject()) == Some(key.node_id().to_string().as_bytes());
    Ok((key, subject_matches))
}

/// Returns the public key of a node or CA certificate, or `None` if it is not an Ed25519 key.
pub fn certificate_key(certificate: &CertificateDer<'_>) -> Option<PublicKey> {
    key_and_subject(certificate).ok().map(|(key, _)| key)
}

/// Returns the start and end of a certificate's validity period (RFC 5280 §4.1.2.5).
pub(crate) fn validity(certificate: &CertificateDer<'_>) -> Option<(Date, Date)> {
    // The validity is the third SEQUENCE, after the signature algorithm and the issuer.
    let validity = asn1::signed_fields(certificate)?.filter(|part| part.tag == Tag::Sequence).nth(2)?;
    let mut dates = asn1::elements(validity.content).filter_map(Date::read);
    Some((dates.next()?, dates.next()?))
}

/// Returns the value of an extension (RFC 5280 §4.2), if present.
fn extension<'a>(certificate: &'a CertificateDer<'_>, wanted: ObjectIdentifier) -> Option<&'a [u8]> {
    let field = asn1::signed_fields(certificate)?.find(|part| part.tag == asn1::CONTEXT_3)?;
    let (extensions, _) = asn1::split(field.content)?;
    let mut found = asn1::elements(extensions.content)
        .filter(|extension| asn1::elements(extension.content).next().is_some_and(|id| id.is_oid(wanted)));
    // The value follows the OID and the optional critical flag.
    asn1::elements(found.next()?.content).last().map(|value| value.content)
}

/// Returns whether the basic constraints contain `CA:TRUE` (RFC 5280 §4.2.1.9).
pub(crate) fn may_certify(certificate: &CertificateDer<'_>) -> bool {
    const BASIC_CONSTRAINTS: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.19");
    let constraints = extension(certificate, BASIC_CONSTRAINTS).and_then(asn1::split);
    let first = constraints.and_then(|(constraints, _)| asn1::elements(constraints.content).next());
    first.is_some_and(|first| first.tag == Tag::Boolean && first.content != [0])
}

/// Returns the subject key identifier (RFC 5280 §4.2.1.2).
pub(crate) fn key_identifier<'a>(certificate: &'a CertificateDer<'_>) -> Option<&'a [u8]> {
    const SUBJECT_KEY_IDENTIFIER: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.14");
    let (identifier, _) = asn1::split(extension(certificate, SUBJECT_KEY_IDENTIFIER)?)?;
    Some(identifier.content)
}

/// Returns whether the issuer and subject names are equal.
pub(crate) fn is_self_signed(certificate: &CertificateDer<'_>) -> bool {
    EndEntityCert::try_from(certificate).is_ok_and(|found| found.issuer() == found.subject())
}

/// Formats a distinguished name (RFC 5280 §4.1.2.4) for messages. `name` must not include the outer SEQUENCE.
pub(crate) fn display_name(name: &[u8]) -> String {
    common_name(name)
        .map_or("an authority without a name".into(), |name| String::from_utf8_lossy(name).into_owned())
}

/// Describes a webpki error, with advice for common mistakes.
pub(crate) fn flaw(cause: &webpki::Error) -> String {
    match cause {
        webpki::Error::RequiredEkuNotFoundContext(_) => {
            "its extended key usage must have `serverAuth` and `clientAuth`, because a node acts as both server and client".into()
        }
        webpki::Error::CaUsedAsEndEntity => {
            "it is a CA certificate (`CA:TRUE`), but a node certificate needs `basicConstraints=CA:FALSE`".into()
        }
        webpki::Error::EndEntityUsedAsCa => {
            "an issuer in its chain is not a CA certificate (`CA:FALSE`)".into()
        }
        webpki::Error::UnsupportedCertVersion => {
            "it has version 1, but version 3 is required (pass extensions to `openssl x509 -req` with `-extfile`)"
                .into()
        }
        webpki::Error::BadDerTime => {
            "a validity date in its chain is malformed or before 1970, which is not supported".into()
        }
        other => other.to_string(),
    }
}

#[cfg(test)]
#[path = "certificate_test.rs"]
mod tests;
