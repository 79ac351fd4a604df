//! Borrowed views of DER documents, built on the `der` crate.
//!
//! webpki exposes only some fields of a certificate or revocation list, and rejects version 1 certificates.
//! These functions reach the other fields without validating the rest of the document.

use std::fmt;

use der::asn1::{AnyRef, ObjectIdentifier};
use der::{Decode as _, Tag, TagNumber, Tagged as _};
use time::OffsetDateTime;
use yasna::models::{GeneralizedTime, UTCTime};

/// The constructed context-specific tag `[0]`.
pub(crate) const CONTEXT_0: Tag = Tag::ContextSpecific { constructed: true, number: TagNumber(0) };
/// The constructed context-specific tag `[3]`.
pub(crate) const CONTEXT_3: Tag = Tag::ContextSpecific { constructed: true, number: TagNumber(3) };

/// A DER value together with its original encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Element<'a> {
    pub(crate) tag: Tag,
    pub(crate) content: &'a [u8],
    /// The complete encoding, including tag and length.
    pub(crate) whole: &'a [u8],
}

impl Element<'_> {
    pub(crate) fn is_oid(&self, oid: ObjectIdentifier) -> bool {
        self.tag == Tag::ObjectIdentifier && self.content == oid.as_bytes()
    }
}

/// Decodes the first element, and returns it with the remaining bytes.
pub(crate) fn split(bytes: &[u8]) -> Option<(Element<'_>, &[u8])> {
    let (value, rest) = AnyRef::from_der_partial(bytes).ok()?;
    let whole = &bytes[..bytes.len() - rest.len()];
    Some((Element { tag: value.tag(), content: value.value(), whole }, rest))
}

/// Iterates over consecutive elements, stopping at the first malformed one.
pub(crate) fn elements(mut bytes: &[u8]) -> impl Iterator<Item = Element<'_>> {
    std::iter::from_fn(move || {
        let (element, rest) = split(bytes)?;
        bytes = rest;
        Some(element)
    })
}

/// Iterates over the fields of the signed part of a certificate or revocation list (RFC 5280 §4.1, §5.1).
pub(crate) fn signed_fields(document: &[u8]) -> Option<impl Iterator<Item = Element<'_>>> {
    let (outer, _) = split(document)?;
    let (signed, _) = split(outer.content)?;
    Some(elements(signed.content))
}

/// Returns the first common name in a distinguished name (RFC 5280 §4.1.2.4). `name` must not include the
/// outer SEQUENCE.
pub(crate) fn common_name(name: &[u8]) -> Option<&[u8]> {
    const COMMON_NAME: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.3");
    let mut attributes = elements(name).filter_map(|set| elements(set.content).next());
    attributes.find_map(|attribute| {
        let mut parts = elements(attribute.content);
        parts.next().filter(|kind| kind.is_oid(COMMON_NAME))?;
        parts.next().map(|text| text.content)
    })
}

/// A timestamp in a certificate or revocation list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Date(OffsetDateTime);

impl Date {
    /// Parses a UTCTime or GeneralizedTime in the form that RFC 5280 §4.1.2.5 requires: UTC, with whole
    /// seconds.
    pub(crate) fn read(time: Element<'_>) -> Option<Self> {
        // Use yasna, because the `der` crate rejects dates before 1970, which certificates may contain.
        let digits = time.content.strip_suffix(b"Z")?;
        if !digits.iter().all(u8::is_ascii_digit) {
            return None;
        }
        match (time.tag, digits.len()) {
            (Tag::UtcTime, 12) => Some(Self(*UTCTime::parse(time.content)?.datetime())),
            (Tag::GeneralizedTime, 14) => Some(Self(*GeneralizedTime::parse(time.content)?.datetime())),
            _ => None,
        }
    }

    /// Returns the seconds since the Unix epoch, or 0 for earlier dates.
    pub(crate) fn unix_seconds(self) -> u64 {
        u64::try_from(self.0.unix_timestamp()).unwrap_or(0)
    }
}

impl fmt::Display for Date {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:02}:{:02} UTC", self.0.date(), self.0.hour(), self.0.minute())
    }
}

#[cfg(test)]
#[path = "asn1_test.rs"]
mod tests;
