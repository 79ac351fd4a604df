//! Text files as people and Windows save them: UTF-8 with or without a byte-order mark, and UTF-16 with one.

use std::borrow::Cow;

/// Why bytes are no text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TextError {
    /// The byte-order mark says UTF-16, and the rest is something else.
    #[error("it begins like UTF-16 text, and is none: save it as UTF-8")]
    Utf16,
    /// Neither UTF-8 nor marked as UTF-16.
    #[error("line {line} is not UTF-8: save it as UTF-8")]
    Utf8 {
        /// The first such line, counted from 1.
        line: usize,
    },
    /// Zero bytes: what UTF-16 has without its mark.
    #[error("line {line} holds a zero byte, as UTF-16 without a byte-order mark does: save it as UTF-8")]
    Zero {
        /// The first such line, counted from 1.
        line: usize,
    },
}

/// Reads text in the encoding that its byte-order mark names, else as UTF-8. The mark itself is left out.
///
/// ```
/// use macula::config::decoded;
///
/// assert_eq!(decoded(b"\xEF\xBB\xBFname")?, "name");
/// assert_eq!(decoded(b"\xFF\xFEh\0i\0")?, "hi");
/// assert_eq!(decoded(b"name\n\xE9").unwrap_err().to_string(), "line 2 is not UTF-8: save it as UTF-8");
/// # Ok::<(), macula::config::TextError>(())
/// ```
///
/// # Errors
/// [`TextError`], which says what to do.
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

/// Returns the first line of a text, such as a password or a passphrase, without its line ending. The text is read as by [`decoded`].
///
/// ```
/// assert_eq!(macula::config::first_line(b"\xEF\xBB\xBF secret\r\nnote")?, " secret");
/// # Ok::<(), macula::config::TextError>(())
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
    fn the_mark_decides_and_is_left_out() {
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
    fn what_is_no_text_is_an_error_with_its_line() {
        assert_eq!(decoded(b"a\nb\n\xE9"), Err(TextError::Utf8 { line: 3 }));
        assert_eq!(decoded(b"\xFF\xFEa"), Err(TextError::Utf16));
        assert_eq!(decoded(b"\xFF\xFE\x00\xD8"), Err(TextError::Utf16), "half a pair");
    }
}
