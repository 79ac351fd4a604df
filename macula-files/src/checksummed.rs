//! JSON documents with a checksum, in the form `{"sha256":"HEX","content":DOCUMENT}`.
//!
//! The caller serializes the document. A dependency on a JSON crate would reach every layer, and its trait implementations
//! would break type inference in their users.

use data_encoding::HEXLOWER;
use sha2::{Digest as _, Sha256};

const START: &[u8] = br#"{"sha256":""#;
const MIDDLE: &[u8] = br#"","content":"#;
const CHECKSUM_CHARS: usize = 64;

/// Returns the content of a file with `document` and its checksum.
pub fn wrap(document: &[u8]) -> Vec<u8> {
    [START, checksum(document).as_bytes(), MIDDLE, document, b"}"].concat()
}

/// Returns the document in a file, or `None` if the file does not begin with a checksum.
///
/// # Errors
/// Describes the problem if the rest of the file does not match the checksum.
pub fn verify(file: &[u8]) -> Result<Option<&[u8]>, String> {
    let Some(rest) = file.trim_ascii().strip_prefix(START) else { return Ok(None) };
    let parts = rest.split_at_checked(CHECKSUM_CHARS);
    let parts = parts.and_then(|(sum, rest)| Some((sum, rest.strip_prefix(MIDDLE)?.strip_suffix(b"}")?)));
    match parts {
        Some((sum, document)) if sum == checksum(document).as_bytes() => Ok(Some(document)),
        _ => Err("its checksum does not match".into()),
    }
}

fn checksum(document: &[u8]) -> String {
    HEXLOWER.encode(&Sha256::digest(document))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_that_of_the_releases() {
        let sum = "44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a";
        let file = format!(r#"{{"sha256":"{sum}","content":{{}}}}"#);
        assert_eq!(wrap(b"{}"), file.as_bytes());
        assert_eq!(verify(format!("{file}\n").as_bytes()), Ok(Some(&b"{}"[..])));
        assert_eq!(verify(b"{}"), Ok(None));
    }
}
