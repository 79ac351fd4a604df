//! Conversion of an encoded distinguished name (RFC 5280 §4.1.2.4) to the form that rcgen writes.

use der::Tag;
use der::asn1::ObjectIdentifier;
use rcgen::string::{Ia5String, PrintableString};
use rcgen::{DistinguishedName, DnType, DnValue};

use super::asn1::{Element, elements};

/// Parses a distinguished name, given without its outer SEQUENCE. Returns `None` for multi-valued RDNs and
/// unsupported string types.
pub(crate) fn read(name: &[u8]) -> Option<DistinguishedName> {
    let mut read = DistinguishedName::new();
    for set in elements(name) {
        let mut attributes = elements(set.content);
        let (attribute, None) = (attributes.next()?, attributes.next()) else { return None };
        let mut parts = elements(attribute.content);
        let kind = parts.next()?;
        let text = parts.next()?;
        read.push(DnType::CustomDnType(arcs(kind)?), value(text)?);
    }
    Some(read)
}

/// Decodes an OID into its arcs. Two parsers are needed, because yasna rejects valid arcs that contain the
/// byte 0x80, and the `der` crate rejects arcs larger than 32 bits.
#[allow(
    clippy::redundant_closure_for_method_calls,
    reason = "the method path is not generic enough over lifetimes"
)]
fn arcs(oid: Element<'_>) -> Option<Vec<u64>> {
    match yasna::parse_der(oid.whole, |reader| reader.read_oid()) {
        Ok(oid) => Some(oid.into_components()),
        Err(_) => Some(ObjectIdentifier::from_bytes(oid.content).ok()?.arcs().map(u64::from).collect()),
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_arcs_are_decoded() {
        for expected in [vec![1, 3, 6, 1, 4, 1, 16_384, 2], vec![2, 25, u64::MAX >> 1]] {
            let oid = yasna::models::ObjectIdentifier::from_slice(&expected);
            let der = yasna::construct_der(|writer| writer.write_oid(&oid));
            assert_eq!(arcs(elements(&der).next().unwrap()), Some(expected));
        }
    }
}
