//! Conversion of an encoded distinguished name (RFC 5280 §4.1.2.4) to the form that rcgen writes.

use der::Tag;
use rcgen::string::{Ia5String, PrintableString};
use rcgen::{DistinguishedName, DnType, DnValue};

use super::asn1::{Element, elements};

/// Parses a name without its outer SEQUENCE. Returns `None` for multi-valued RDNs and unsupported string
/// types.
#[allow(
    clippy::redundant_closure_for_method_calls,
    reason = "the method path is not generic enough over lifetimes"
)]
pub(crate) fn read(name: &[u8]) -> Option<DistinguishedName> {
    let mut read = DistinguishedName::new();
    for set in elements(name) {
        let mut attributes = elements(set.content);
        let (attribute, None) = (attributes.next()?, attributes.next()) else { return None };
        let mut parts = elements(attribute.content);
        let kind = parts.next()?;
        let text = parts.next()?;
        let oid = yasna::parse_der(kind.whole, |reader| reader.read_oid()).ok()?;
        read.push(DnType::CustomDnType(oid.into_components()), value(text)?);
    }
    Some(read)
}

fn value(text: Element<'_>) -> Option<DnValue> {
    let chars = std::str::from_utf8(text.content).ok()?;
    match text.tag {
        Tag::Utf8String => Some(DnValue::Utf8String(chars.into())),
        Tag::PrintableString => PrintableString::try_from(chars).ok().map(DnValue::PrintableString),
        Tag::Ia5String => Ia5String::try_from(chars).ok().map(DnValue::Ia5String),
        _ => None,
    }
}
