//! Detection of a DER document's kind from its structure. PEM labels are not used, because they vary between
//! tools and plain DER files have none.

use der::Tag;
use der::asn1::ObjectIdentifier;

use super::asn1::{CONTEXT_0, Element, elements, split};

/// The algorithm of node keys.
pub(crate) const ED25519: &str = "Ed25519";

/// Algorithms of private keys by object identifier (RFC 8410 §3, RFC 8017 §A.1, RFC 5480 §2.1.1, RFC 3279
/// §2.3.2).
const ALGORITHMS: [(ObjectIdentifier, &str); 6] = [
    (ObjectIdentifier::new_unwrap("1.3.101.112"), ED25519),
    (ObjectIdentifier::new_unwrap("1.3.101.113"), "Ed448"),
    (ObjectIdentifier::new_unwrap("1.3.101.110"), "X25519"),
    (ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.1"), "RSA"),
    (ObjectIdentifier::new_unwrap("1.2.840.10045.2.1"), "elliptic curves (EC)"),
    (ObjectIdentifier::new_unwrap("1.2.840.10040.4.1"), "DSA"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Certificate,
    RevocationList,
    /// A private key and the name of its algorithm. Ed25519 keys are always PKCS#8.
    Key(&'static str),
    EncryptedKey,
    PublicKey,
    Request,
    Pkcs7,
    Pkcs12,
    Other,
}

impl Kind {
    /// Classifies a DER document.
    pub(crate) fn of(der: &[u8]) -> Self {
        let Some((outer, _)) = split(der).filter(|(outer, _)| outer.tag == Tag::Sequence) else {
            return Self::Other;
        };
        let parts: Vec<Element<'_>> = elements(outer.content).take(4).collect();
        let tags: Vec<Tag> = parts.iter().map(|part| part.tag).collect();
        match tags[..] {
            [Tag::Sequence, Tag::Sequence, Tag::BitString] => Self::of_signed(parts[0].content),
            [Tag::Integer, Tag::Sequence, Tag::OctetString, ..] => Self::Key(algorithm(parts[1].content)),
            [Tag::Sequence, Tag::OctetString] => Self::EncryptedKey,
            [Tag::Sequence, Tag::BitString] => Self::PublicKey,
            // Traditional key formats that predate PKCS#8 (RFC 5915 §3, RFC 8017 §A.1.2).
            [Tag::Integer, Tag::OctetString, ..] => Self::Key("elliptic curves (EC)"),
            [Tag::Integer, Tag::Integer, Tag::Integer, ..] => Self::Key("RSA or DSA"),
            [Tag::ObjectIdentifier, CONTEXT_0] => Self::Pkcs7,
            [Tag::Integer, Tag::Sequence] | [Tag::Integer, Tag::Sequence, Tag::Sequence] => Self::Pkcs12,
            _ => Self::Other,
        }
    }

    /// Classifies a signed document by its signed part (RFC 5280 §4.1 and §5.1, RFC 2986 §4).
    fn of_signed(content: &[u8]) -> Self {
        let tags: Vec<Tag> = elements(content).take(4).map(|part| part.tag).collect();
        match tags[..] {
            [CONTEXT_0, ..] | [Tag::Integer, Tag::Sequence, Tag::Sequence, Tag::Sequence] => {
                Self::Certificate
            }
            [Tag::Integer, Tag::Sequence, Tag::Sequence, Tag::UtcTime | Tag::GeneralizedTime]
            | [Tag::Sequence, Tag::Sequence, Tag::UtcTime | Tag::GeneralizedTime, ..] => Self::RevocationList,
            [Tag::Integer, Tag::Sequence, Tag::Sequence]
            | [Tag::Integer, Tag::Sequence, Tag::Sequence, CONTEXT_0] => Self::Request,
            _ => Self::Other,
        }
    }

    /// Returns a noun phrase that describes this kind in error messages.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Certificate => "a certificate",
            Self::RevocationList => "a revocation list",
            Self::Key(_) => "a private key",
            Self::EncryptedKey => "an encrypted private key",
            Self::PublicKey => "a public key",
            Self::Request => "a certificate request that no authority has signed yet",
            Self::Pkcs7 => "a PKCS#7 bundle (extract it with `openssl pkcs7 -print_certs -in FILE`)",
            Self::Pkcs12 => "a PKCS#12 bundle (extract it with `openssl pkcs12 -nodes -in FILE`)",
            Self::Other => "unrecognised data",
        }
    }
}

/// Returns the name of a PKCS#8 key's algorithm (RFC 5958 §2).
fn algorithm(identifier: &[u8]) -> &'static str {
    let oid = elements(identifier).next();
    let known = ALGORITHMS.iter().find(|(known, _)| oid.is_some_and(|oid| oid.is_oid(*known)));
    known.map_or("another algorithm", |(_, name)| name)
}
