//! A distinguished name (RFC 5280 §4.1.2.4), taken apart so that it can be written again.

use rcgen::string::{Ia5String, PrintableString};
use rcgen::{DistinguishedName, DnType, DnValue};

use super::der::{Element, elements};

const UTF8_STRING: u8 = 0x0c;
const PRINTABLE_STRING: u8 = 0x13;
const IA5_STRING: u8 = 0x16;

/// Reads a name, given without its outer SEQUENCE: `SET { SEQUENCE { OID, string } }` repeated. `None` for forms that the certificate
/// builder does not write.
pub(crate) fn read(name: &[u8]) -> Option<DistinguishedName> {
    let mut read = DistinguishedName::new();
    for set in elements(name) {
        let mut attributes = elements(set.content);
        let (attribute, None) = (attributes.next()?, attributes.next()) else { return None };
        let mut parts = elements(attribute.content);
        let kind = parts.next()?;
        let text = parts.next()?;
        read.push(DnType::CustomDnType(arcs(kind.content)?), value(text)?);
    }
    Some(read)
}

fn value(text: Element<'_>) -> Option<DnValue> {
    let chars = std::str::from_utf8(text.content).ok()?;
    match text.tag {
        UTF8_STRING => Some(DnValue::Utf8String(chars.into())),
        PRINTABLE_STRING => PrintableString::try_from(chars).ok().map(DnValue::PrintableString),
        IA5_STRING => Ia5String::try_from(chars).ok().map(DnValue::Ia5String),
        _ => None,
    }
}

/// The numbers of an object identifier (X.690 §8.19); the first of the encoded ones holds two.
fn arcs(oid: &[u8]) -> Option<Vec<u64>> {
    let mut arcs = Vec::new();
    let mut arc = 0_u64;
    for byte in oid {
        arc = arc << 7 | u64::from(byte & 0x7f);
        if byte & 0x80 == 0 {
            arcs.push(std::mem::take(&mut arc));
        }
    }
    let first = *arcs.first()?;
    let root = (first / 40).min(2);
    arcs.splice(..1, [root, first - 40 * root]);
    Some(arcs)
}
