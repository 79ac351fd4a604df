//! Decoding of text files: UTF-8 with an optional byte-order mark, or UTF-16 with one.

use std::borrow::Cow;

/// An error from decoding a text file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TextError {
    /// The file has a UTF-16 byte-order mark but is not valid UTF-16.
    #[error("it has a UTF-16 byte-order mark but is not valid UTF-16: save it as UTF-8")]
    Utf16,
    /// The file has no UTF-16 byte-order mark and is not valid UTF-8.
    #[error("line {line} is not UTF-8: save it as UTF-8")]
    Utf8 {
        /// The first invalid line, starting at 1.
        line: usize,
    },
    /// The file contains a NUL byte, which suggests UTF-16 without a byte-order mark.
    #[error(
        "line {line} contains a zero byte, which suggests UTF-16 without a byte-order mark: save it as UTF-8"
    )]
    Zero {
        /// The first line with a NUL byte, starting at 1.
        line: usize,
    },
}

/// Decodes text according to its byte-order mark, defaulting to UTF-8, and strips the mark.
///
/// ```
/// use macula_config::decoded;
///
/// assert_eq!(decoded(b"\xEF\xBB\xBFname")?, "name");
/// assert_eq!(decoded(b"\xFF\xFEh\0i\0")?, "hi");
/// assert_eq!(decoded(b"name\n\xE9").unwrap_err().to_string(), "line 2 is not UTF-8: save it as UTF-8");
/// # Ok::<(), macula_config::TextError>(())
/// ```
///
/// # Errors
/// Returns a [`TextError`] if the bytes are not valid in that encoding.
pub fn decoded(bytes: &[u8]) -> Result<Cow<'_, str>, TextError> {
    let line = |at: usize| 1 + bytes[..at].iter().filter(|byte| **byte == b'\n').count();
    match bytes {
        [0xFF, 0xFE, rest @ ..] => utf16(rest, u16::from_le_bytes).map(Cow::Owned),
        [0xFE, 0xFF, rest @ ..] => utf16(rest, u16::from_be_bytes).map(Cow::Owned),
        _ => {
            if let Some(at) = bytes.iter().position(|byte| *byte == 0) {
                return Err(TextError::Zero { line: line(at) });
            }
            let text = std::str::from_utf8(bytes)
                .map_err(|error| TextError::Utf8 { line: line(error.valid_up_to()) })?;
            Ok(text.strip_prefix('\u{feff}').unwrap_or(text).into())
        }
    }
}

/// Returns the first line of a file, such as a passphrase, without its line ending. Decodes like [`decoded`].
///
/// ```
/// assert_eq!(macula_config::first_line(b"\xEF\xBB\xBF secret\r\nnote")?, " secret");
/// # Ok::<(), macula_config::TextError>(())
/// ```
///
/// # Errors
/// As for [`decoded`].
pub fn first_line(bytes: &[u8]) -> Result<String, TextError> {
    Ok(decoded(bytes)?.split(['\r', '\n']).next().unwrap_or_default().to_owned())
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, TextError> {
    let (pairs, []) = bytes.as_chunks::<2>() else { return Err(TextError::Utf16) };
    let text: Result<String, _> = char::decode_utf16(pairs.iter().map(|pair| unit(*pair))).collect();
    text.ok().filter(|text| !text.contains('\0')).ok_or(TextError::Utf16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_order_mark_selects_encoding_and_is_stripped() {
        let text = "name = \"Zoë 🏠\"\r\n";
        let units = |order: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(order).collect::<Vec<_>>();
        let [little, big] = [units(u16::to_le_bytes), units(u16::to_be_bytes)];
        for bytes in [
            text.as_bytes().to_vec(),
            [&b"\xEF\xBB\xBF"[..], text.as_bytes()].concat(),
            [&b"\xFF\xFE"[..], &little[..]].concat(),
            [&b"\xFE\xFF"[..], &big[..]].concat(),
        ] {
            assert_eq!(decoded(&bytes), Ok(text.into()));
            assert_eq!(first_line(&bytes).as_deref(), Ok(text.trim_end()));
        }
        assert_eq!(decoded(&little), Err(TextError::Zero { line: 1 }));
    }

    #[test]
    fn invalid_encoding_is_an_error() {
        assert_eq!(decoded(b"a\nb\n\xE9"), Err(TextError::Utf8 { line: 3 }));
        assert_eq!(decoded(b"\xFF\xFEa"), Err(TextError::Utf16));
        assert_eq!(decoded(b"\xFF\xFE\x00\xD8"), Err(TextError::Utf16), "unpaired surrogate");
    }
}
