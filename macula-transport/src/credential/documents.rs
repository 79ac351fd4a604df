//! Extraction of DER documents from the content of a file.

use data_encoding::BASE64;

use super::asn1;
use super::error::CredentialError;
use super::kind::Kind;

const BEGIN: &[u8] = b"-----BEGIN ";
const END: &[u8] = b"-----END ";
const DASHES: &[u8] = b"-----";
/// More consecutive zero bytes than any encoding of text produces.
const ZEROED: &[u8] = &[0; 4];
/// Maximum length of a PEM label quoted in an error message.
const LABEL_CHARS_MAX: usize = 40;

/// A DER document and its detected kind.
pub(super) struct Document {
    pub(super) kind: Kind,
    pub(super) der: Vec<u8>,
}

/// Returns all documents in a file, in order. Fails if there are none.
pub(super) fn documents(content: &[u8]) -> Result<Vec<Document>, CredentialError> {
    if content.iter().all(u8::is_ascii_whitespace) {
        return Err(CredentialError::Empty);
    }
    if let Some(bare_der) = bare_der(content) {
        return Ok(bare_der);
    }
    let text = strip_encoding(content);
    if text.iter().all(u8::is_ascii_whitespace) {
        return Err(CredentialError::Empty);
    }
    if split_once(&text, BEGIN).is_none() {
        return Err(CredentialError::Format);
    }
    let mut found = Vec::new();
    let mut rest = content;
    while let Some(at) = start_of_der(rest) {
        found.extend(sections(&rest[..at])?);
        let (element, after) =
            asn1::split(&rest[at..]).ok_or_else(|| CredentialError::CutShort("DER".into()))?;
        let kind = Kind::of(element.whole);
        if kind == Kind::Other {
            return Err(CredentialError::Damaged("DER".into()));
        }
        found.push(Document { kind, der: element.whole.to_vec() });
        rest = after;
    }
    found.extend(sections(rest)?);
    if found.is_empty() { Err(CredentialError::Format) } else { Ok(found) }
}

/// Returns the offset of a DER document that was concatenated with PEM text. A SEQUENCE (tag 0x30) of 128
/// bytes or more starts with two bytes that cannot occur together in UTF-8.
fn start_of_der(content: &[u8]) -> Option<usize> {
    let is_utf16 = content.starts_with(&[0xff, 0xfe]) || content.starts_with(&[0xfe, 0xff]);
    content.windows(2).position(|pair| !is_utf16 && matches!(pair, [0x30, 0x81..=0x83]))
}

/// Decodes all PEM sections, except those that are commented out with `#`.
fn sections(content: &[u8]) -> Result<Vec<Document>, CredentialError> {
    // The zeros may have replaced a whole section.
    if split_once(content, ZEROED).is_some() {
        return Err(CredentialError::Zeroed);
    }
    let text = strip_encoding(content);
    let lines = text.split_inclusive(|byte| matches!(byte, b'\n' | b'\r'));
    let text: Vec<u8> =
        lines.filter(|line| !line.trim_ascii_start().starts_with(b"#")).flatten().copied().collect();
    let mut found = Vec::new();
    let mut rest = &text[..];
    while let Some((document, after)) = section(rest)? {
        found.push(document);
        rest = after;
    }
    let last_line = rest.split(|byte| matches!(byte, b'\n' | b'\r')).skip(1).last();
    if last_line.is_some_and(|line| !line.is_empty() && BEGIN.starts_with(line)) {
        return Err(CredentialError::CutShort("BEGIN".into()));
    }
    Ok(found)
}

/// Parses one or more concatenated DER documents without PEM armour.
fn bare_der(content: &[u8]) -> Option<Vec<Document>> {
    let mut rest = content;
    let mut found = Vec::new();
    while !rest.iter().all(u8::is_ascii_whitespace) {
        let (element, after) = asn1::split(rest)?;
        let kind = Kind::of(element.whole);
        if kind == Kind::Other {
            return None;
        }
        found.push(Document { kind, der: element.whole.to_vec() });
        rest = after;
    }
    Some(found)
}

/// Reduces PEM text to ASCII by removing the zero bytes of UTF-16 and all byte order marks, including those
/// in the middle of concatenated files.
fn strip_encoding(content: &[u8]) -> Vec<u8> {
    const MARKS: [&[u8]; 3] = [&[0xef, 0xbb, 0xbf], &[0xff, 0xfe], &[0xfe, 0xff]];
    let mut text = Vec::with_capacity(content.len());
    let mut rest = content;
    while let Some((&byte, after)) = rest.split_first() {
        if let Some(after) = MARKS.iter().find_map(|mark| rest.strip_prefix(*mark)) {
            rest = after;
            continue;
        }
        if byte != 0 {
            text.push(byte);
        }
        rest = after;
    }
    text
}

/// Returns the next PEM section (RFC 7468) and the remaining text. Text between sections is ignored, and a
/// section may start on the line where the previous one ends.
fn section(text: &[u8]) -> Result<Option<(Document, &[u8])>, CredentialError> {
    let begun = split_once(text, BEGIN);
    // An END line without a BEGIN line means that the start of the section is missing or damaged.
    if let Some((_, label)) = split_once(begun.map_or(text, |(before, _)| before), END) {
        return Err(CredentialError::Damaged(printable_label(
            split_once(label, DASHES).map_or(label, |(label, _)| label),
        )));
    }
    let Some((_, rest)) = begun else { return Ok(None) };
    let (label, rest) =
        split_once(rest, DASHES).ok_or_else(|| CredentialError::CutShort(printable_label(rest)))?;
    let label = printable_label(label);
    let complete = split_once(rest, END).filter(|(body, _)| split_once(body, BEGIN).is_none());
    let Some((body, rest)) = complete else { return Err(CredentialError::CutShort(label)) };
    let (_, rest) = split_once(rest, DASHES).ok_or_else(|| CredentialError::CutShort(label.clone()))?;
    if label.starts_with("OPENSSH") {
        return Ok(Some((Document { kind: Kind::Key("OpenSSH"), der: Vec::new() }, rest)));
    }
    let Some(body) = without_headers(body) else {
        return Ok(Some((Document { kind: Kind::EncryptedKey, der: Vec::new() }, rest)));
    };
    let base64: Vec<u8> = body.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).collect();
    let mut der = BASE64.decode(&base64).map_err(|_| CredentialError::Damaged(label.clone()))?;
    // OpenSSL's "TRUSTED CERTIFICATE" format appends trust settings to the certificate.
    if let Some((element, _)) = asn1::split(&der) {
        der.truncate(element.whole.len());
    }
    let kind = Kind::of(&der);
    // A section that has lost a line is still valid base64. Skipping it would silently drop a CA certificate
    // or a revocation list.
    if kind == Kind::Other && ["CERTIFICATE", "CRL", "PRIVATE KEY"].iter().any(|known| label.ends_with(known))
    {
        return Err(CredentialError::Damaged(label));
    }
    Ok(Some((Document { kind, der }, rest)))
}

/// Returns `body`, or `None` if it has the headers of an encrypted traditional key (RFC 1421 §4.6).
fn without_headers(body: &[u8]) -> Option<&[u8]> {
    let is_encrypted = body.contains(&b':') && split_once(body, b"ENCRYPTED").is_some();
    (!is_encrypted).then_some(body)
}

fn printable_label(label: &[u8]) -> String {
    String::from_utf8_lossy(label).chars().filter(|c| !c.is_control()).take(LABEL_CHARS_MAX).collect()
}

/// Splits `text` around the first occurrence of `mark`.
fn split_once<'a>(text: &'a [u8], mark: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let at = text.windows(mark.len()).position(|window| window == mark)?;
    Some((&text[..at], &text[at + mark.len()..]))
}
