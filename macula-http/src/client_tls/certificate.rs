//! Checks of the certificates that webpki rejects: X.509 version 1, and those without a subjectAltName.

use der::asn1::{AnyRef, GeneralizedTime, ObjectIdentifier, UtcTime};
use der::{Decode as _, Tag, TagNumber, Tagged as _};
use rustls::CertificateError;
use rustls::pki_types::{ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime};
use webpki::RawPublicKeyEntity;

const COMMON_NAME: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.3");
const KEY_USAGE: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.15");
const SUBJECT_ALT_NAME: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.17");
const BASIC_CONSTRAINTS: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.19");
const NAME_CONSTRAINTS: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.30");
const EXTENDED_KEY_USAGE: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.37");
const SERVER_AUTH: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.1");

const VERSION_TAG: Tag = Tag::ContextSpecific { constructed: true, number: TagNumber(0) };
const EXTENSIONS_TAG: Tag = Tag::ContextSpecific { constructed: true, number: TagNumber(3) };

/// The fields of a certificate of any version (RFC 5280 §4.1).
pub(super) struct Certificate<'a> {
    /// The whole SubjectPublicKeyInfo.
    pub(super) public_key: &'a [u8],
    issuer: Element<'a>,
    subject: Element<'a>,
    validity: Element<'a>,
    extensions: Vec<Extension<'a>>,
    /// The part that the issuer has signed.
    signed: &'a [u8],
    signature_algorithm: &'a [u8],
    signature: &'a [u8],
}

impl<'a> Certificate<'a> {
    /// Returns `None` if the certificate is malformed.
    pub(super) fn parse(der: &'a [u8]) -> Option<Self> {
        let [certificate] = elements(der)?[..] else { return None };
        let [signed, _, signature] = certificate.children()?[..] else { return None };
        let fields = signed.children()?;
        let version_len = usize::from(fields.first()?.any.tag() == VERSION_TAG);
        let [_serial, algorithm, issuer, validity, subject, key, ref rest @ ..] = fields[version_len..]
        else {
            return None;
        };
        let mut extensions = Vec::new();
        for field in rest.iter().filter(|field| field.any.tag() == EXTENSIONS_TAG) {
            let [list] = field.children()?[..] else { return None };
            for extension in list.children()? {
                extensions.push(Extension::parse(extension)?);
            }
        }
        Some(Self {
            public_key: key.whole,
            issuer,
            subject,
            validity,
            extensions,
            signed: signed.whole,
            signature_algorithm: algorithm.any.value(),
            // The first byte of a BIT STRING counts its unused bits.
            signature: signature.any.value().strip_prefix(&[0])?,
        })
    }

    pub(super) fn has_alt_names(&self) -> bool {
        self.extension(SUBJECT_ALT_NAME).is_some()
    }

    /// Returns whether this is a CA that `server` names as its issuer. A CA with name constraints does not
    /// count, because they would not be applied to the common name.
    pub(super) fn may_have_issued(&self, server: &Self) -> bool {
        self.subject.whole == server.issuer.whole
            && self.is_ca()
            && self.extension(NAME_CONSTRAINTS).is_none()
    }

    /// Checks that one of `issuers` has signed this certificate.
    pub(super) fn check_signature(
        &self,
        issuers: &[Self],
        supported: &[&dyn SignatureVerificationAlgorithm],
    ) -> Result<(), CertificateError> {
        let mut error = CertificateError::UnsupportedSignatureAlgorithmContext {
            signature_algorithm_id: self.signature_algorithm.to_vec(),
            supported_algorithms: Vec::new(),
        };
        for algorithm in supported.iter().filter(|it| *it.signature_alg_id() == *self.signature_algorithm) {
            let has_signed = |issuer: &Self| {
                is_signature_valid(issuer.public_key, *algorithm, self.signed, self.signature)
            };
            if issuers.iter().any(has_signed) {
                return Ok(());
            }
            error = CertificateError::BadSignature;
        }
        Err(error)
    }

    pub(super) fn check_dates(&self, time: UnixTime) -> Result<(), CertificateError> {
        let dates = self.validity.children().unwrap_or_default();
        let dates: Vec<_> = dates.into_iter().map(Element::time).collect();
        match dates[..] {
            [Some(not_before), Some(_)] if time < not_before => {
                Err(CertificateError::NotValidYetContext { time, not_before })
            }
            [Some(_), Some(not_after)] if time > not_after => {
                Err(CertificateError::ExpiredContext { time, not_after })
            }
            [Some(_), Some(_)] => Ok(()),
            _ => Err(CertificateError::BadEncoding),
        }
    }

    /// Checks that the extensions allow use by a server. Like webpki, it ignores the plain key usage.
    pub(super) fn check_extensions(&self) -> Result<(), CertificateError> {
        for extension in &self.extensions {
            if extension.id.is(EXTENDED_KEY_USAGE) {
                if !extension.items().iter().any(|purpose| purpose.is(SERVER_AUTH)) {
                    return Err(CertificateError::InvalidPurpose);
                }
            } else if extension.is_critical
                && !extension.id.is(KEY_USAGE)
                && !extension.id.is(BASIC_CONSTRAINTS)
            {
                return Err(CertificateError::UnhandledCriticalExtension);
            }
        }
        Ok(())
    }

    pub(super) fn check_common_name(&self, host: &ServerName<'_>) -> Result<(), CertificateError> {
        let name = self.common_name();
        if name.is_some_and(|name| name.eq_ignore_ascii_case(host.to_str().trim_end_matches('.'))) {
            return Ok(());
        }
        let presented = name.into_iter().map(String::from).collect();
        Err(CertificateError::NotValidForNameContext { expected: host.to_owned(), presented })
    }

    /// Returns the subject's first common name.
    fn common_name(&self) -> Option<&'a str> {
        let attributes = self.subject.children()?.into_iter().filter_map(Element::children).flatten();
        let name = attributes.filter_map(Element::children).find_map(|attribute| match attribute[..] {
            [kind, text] if kind.is(COMMON_NAME) => Some(text.any.value()),
            _ => None,
        });
        std::str::from_utf8(name?).ok()
    }

    /// Returns whether this is a CA. A version 1 root has no extension to say so.
    fn is_ca(&self) -> bool {
        match self.extension(BASIC_CONSTRAINTS) {
            Some(constraints) => constraints.items().first().is_some_and(|flag| flag.is_true()),
            None => self.extensions.is_empty() && self.subject.whole == self.issuer.whole,
        }
    }

    fn extension(&self, id: ObjectIdentifier) -> Option<&Extension<'a>> {
        self.extensions.iter().find(|extension| extension.id.is(id))
    }
}

/// Verifies a signature with `key`, which is a whole SubjectPublicKeyInfo.
pub(super) fn is_signature_valid(
    key: &[u8],
    algorithm: &dyn SignatureVerificationAlgorithm,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = SubjectPublicKeyInfoDer::from(key);
    RawPublicKeyEntity::try_from(&key)
        .and_then(|key| key.verify_signature(algorithm, message, signature))
        .is_ok()
}

struct Extension<'a> {
    id: Element<'a>,
    is_critical: bool,
    value: Element<'a>,
}

impl<'a> Extension<'a> {
    fn parse(extension: Element<'a>) -> Option<Self> {
        match extension.children()?[..] {
            [id, value] => Some(Self { id, is_critical: false, value }),
            [id, flag, value] => Some(Self { id, is_critical: flag.any.value() != [0], value }),
            _ => None,
        }
    }

    /// Returns the items of a value that is a SEQUENCE, or none if it is malformed.
    fn items(&self) -> Vec<Element<'a>> {
        self.value.children().and_then(|value| value.first()?.children()).unwrap_or_default()
    }
}

/// A DER value together with its original encoding.
#[derive(Clone, Copy)]
struct Element<'a> {
    any: AnyRef<'a>,
    whole: &'a [u8],
}

impl Element<'_> {
    fn children(self) -> Option<Vec<Self>> {
        elements(self.any.value())
    }

    fn is(self, oid: ObjectIdentifier) -> bool {
        self.any.tag() == Tag::ObjectIdentifier && self.any.value() == oid.as_bytes()
    }

    fn is_true(self) -> bool {
        matches!(bool::from_der(self.whole), Ok(true))
    }

    fn time(self) -> Option<UnixTime> {
        let since_epoch = match self.any.tag() {
            Tag::UtcTime => UtcTime::from_der(self.whole).ok()?.to_unix_duration(),
            _ => GeneralizedTime::from_der(self.whole).ok()?.to_unix_duration(),
        };
        Some(UnixTime::since_unix_epoch(since_epoch))
    }
}

/// Splits `bytes` into consecutive values. Returns `None` if any of them is malformed.
fn elements(mut bytes: &[u8]) -> Option<Vec<Element<'_>>> {
    let mut found = Vec::new();
    while !bytes.is_empty() {
        let (any, rest) = AnyRef::from_der_partial(bytes).ok()?;
        found.push(Element { any, whole: &bytes[..bytes.len() - rest.len()] });
        bytes = rest;
    }
    Some(found)
}
