//! Lines of a stream: parts of a call, or entries of a log.

use macula::PAYLOAD_BYTES_MAX;
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::error::CliError;

/// Maximum number of bytes that are read at a time. A request to the admin API holds little more than this and the longest line.
const READ_BYTES_MAX: usize = 64 * 1024;

/// Reads lines as they are written.
pub(super) struct Lines<R> {
    from: R,
    /// What errors call it.
    name: &'static str,
    buffer: Vec<u8>,
    /// The line whose end has not been read yet.
    begun: Vec<u8>,
    /// The number of that line.
    number: u64,
    /// Where they are text, and not bytes that a program writes.
    text: Option<Decoder>,
}

impl<R: AsyncRead + Unpin> Lines<R> {
    /// Lines byte for byte.
    pub(super) fn new(name: &'static str, from: R) -> Self {
        Self { from, name, buffer: vec![0; READ_BYTES_MAX], begun: Vec::new(), number: 1, text: None }
    }

    /// Lines of a text as people and Windows save it: a byte-order mark says how it is encoded and is left out, and a line may end
    /// with a carriage return. At most `read_bytes_max` are read at a time.
    pub(super) fn of_text(name: &'static str, from: R, read_bytes_max: usize) -> Self {
        let buffer = vec![0; read_bytes_max];
        Self { buffer, text: Some(Decoder::default()), ..Self::new(name, from) }
    }

    /// The next line and those that are at hand behind it, without their line breaks; none at the end.
    ///
    /// # Errors
    /// A line is longer than a payload may be.
    pub(super) async fn next(&mut self) -> Result<Vec<Vec<u8>>, CliError> {
        loop {
            let read = self.from.read(&mut self.buffer).await.map_err(CliError::io(self.name))?;
            if read == 0 {
                return Ok(self.last());
            }
            let lines = self.ended(read)?;
            if !lines.is_empty() {
                return Ok(lines);
            }
        }
    }

    /// What has no line break behind it.
    fn last(&mut self) -> Vec<Vec<u8>> {
        let mut last = std::mem::take(&mut self.begun);
        if let Some(text) = self.text.take() {
            last.extend(text.rest);
            if self.number == 1 && last.contains(&b'\r') {
                // Carriage returns alone end the lines of some spreadsheets.
                last.pop_if(|last| *last == b'\r');
                return last.split(|byte| *byte == b'\r').map(<[u8]>::to_vec).collect();
            }
        }
        if last.is_empty() { Vec::new() } else { vec![last] }
    }

    /// The lines that end in what was just read.
    fn ended(&mut self, read: usize) -> Result<Vec<Vec<u8>>, CliError> {
        let mut lines = Vec::new();
        let decoded = self.text.as_mut().map(|text| text.feed(&self.buffer[..read]));
        let piece = decoded.as_deref().unwrap_or(&self.buffer[..read]);
        for (breaks, piece) in piece.split(|byte| *byte == b'\n').enumerate() {
            if breaks > 0 {
                if self.text.is_some() {
                    self.begun.pop_if(|last| *last == b'\r');
                }
                lines.push(std::mem::take(&mut self.begun));
                self.number += 1;
            }
            self.begun.extend_from_slice(piece);
            if self.begun.len() > PAYLOAD_BYTES_MAX {
                let number = self.number;
                let name = self.name;
                return Err(CliError::usage(
                    format!("line {number} of {name} has more than {PAYLOAD_BYTES_MAX} bytes"),
                    "each line is sent by itself, and may have 1 MiB",
                ));
            }
        }
        Ok(lines)
    }
}

/// Turns text that comes in pieces into UTF-8.
#[derive(Default)]
struct Decoder {
    /// `None` until the first bytes are there.
    encoding: Option<Encoding>,
    /// What cannot be read without more.
    rest: Vec<u8>,
}

#[derive(Clone, Copy)]
enum Encoding {
    Utf8,
    /// With the order of a unit's bytes.
    Utf16(fn([u8; 2]) -> u16),
}

/// The byte-order marks.
const MARKS: [(&[u8], Encoding); 3] = [
    (b"\xEF\xBB\xBF", Encoding::Utf8),
    (b"\xFF\xFE", Encoding::Utf16(u16::from_le_bytes)),
    (b"\xFE\xFF", Encoding::Utf16(u16::from_be_bytes)),
];

impl Decoder {
    fn feed(&mut self, piece: &[u8]) -> Vec<u8> {
        self.rest.extend_from_slice(piece);
        let Some(encoding) = self.encoding.or_else(|| self.recognise()) else { return Vec::new() };
        self.encoding = Some(encoding);
        let Encoding::Utf16(unit) = encoding else { return std::mem::take(&mut self.rest) };
        let (pairs, _) = self.rest.as_chunks::<2>();
        let mut units: Vec<u16> = pairs.iter().map(|pair| unit(*pair)).collect();
        // The second half of a character may come later.
        units.pop_if(|last| (0xD800..0xDC00).contains(last));
        self.rest.drain(..units.len() * 2);
        String::from_utf16_lossy(&units).into_bytes()
    }

    /// Takes the mark off, if there is one. `None` if it takes more to tell.
    fn recognise(&mut self) -> Option<Encoding> {
        if let Some((mark, encoding)) = MARKS.iter().find(|(mark, _)| self.rest.starts_with(mark)) {
            self.rest.drain(..mark.len());
            return Some(*encoding);
        }
        let may_come = MARKS.iter().any(|(mark, _)| mark.starts_with(&self.rest));
        if may_come { None } else { unmarked(&self.rest) }
    }
}

/// What bytes that are no UTF-8 text seem to be, if they are text at all.
pub(super) fn other_text(bytes: &[u8]) -> Option<&'static str> {
    if is_unmarked_utf16(bytes) {
        return Some("UTF-16 text without a byte-order mark");
    }
    let is_control = |byte: &u8| byte.is_ascii_control() && !byte.is_ascii_whitespace();
    let ascii = bytes.iter().filter(|byte| byte.is_ascii()).count();
    // Of bytes that are no text few are ASCII, and some are control characters.
    let is_text = 4 * ascii >= 3 * bytes.len() && !bytes.iter().any(is_control);
    (is_text && std::str::from_utf8(bytes).is_err()).then_some("text in another encoding than UTF-8")
}

/// Whether bytes are text in UTF-16 that does not say so.
fn is_unmarked_utf16(bytes: &[u8]) -> bool {
    let (Some(Encoding::Utf16(unit)), (pairs, [])) = (unmarked(bytes), bytes.as_chunks::<2>()) else {
        return false;
    };
    char::decode_utf16(pairs.iter().map(|pair| unit(*pair))).all(|c| c.is_ok_and(is_written))
}

/// Whether a character stands in text that people write.
pub(super) fn is_written(c: char) -> bool {
    !c.is_control() || c.is_whitespace()
}

/// The encoding of text without a mark. Two characters of ASCII with a zero byte beside each begin UTF-16, and no line of UTF-8 has any.
fn unmarked(begun: &[u8]) -> Option<Encoding> {
    let is_ascii = |byte: &u8| matches!(byte, b'\t' | b'\n' | b'\r' | b' '..=b'~');
    let begins = |zeros: usize| {
        begun
            .iter()
            .take(4)
            .enumerate()
            .all(|(at, byte)| if at % 2 == zeros { *byte == 0 } else { is_ascii(byte) })
    };
    let encoding = match (begins(1), begins(0)) {
        (true, _) => Encoding::Utf16(u16::from_le_bytes),
        (_, true) => Encoding::Utf16(u16::from_be_bytes),
        _ => return Some(Encoding::Utf8),
    };
    // An empty line is not to wait for the next one.
    match begun {
        [b'\n'] => Some(Encoding::Utf8),
        _ => (begun.len() >= 4).then_some(encoding),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn rest_of(mut lines: Lines<&[u8]>) -> Result<Vec<Vec<u8>>, CliError> {
        let mut all = Vec::new();
        loop {
            match lines.next().await? {
                none if none.is_empty() => return Ok(all),
                some => all.extend(some),
            }
        }
    }

    async fn all(text: &[u8]) -> Result<Vec<Vec<u8>>, CliError> {
        rest_of(Lines::new("the text", text)).await
    }

    #[tokio::test]
    async fn lines_come_whole_and_in_order() {
        let numbers: Vec<_> = (0..100_000).map(|number: u32| number.to_string().into_bytes()).collect();
        assert_eq!(all(&numbers.join(&b'\n')).await.unwrap(), numbers);
        assert_eq!(all(b"\n\xff\r\n\n").await.unwrap(), [&b""[..], b"\xff\r", b""]);
        assert!(all(b"").await.unwrap().is_empty());
    }

    #[tokio::test]
    async fn text_may_come_from_windows_in_pieces_of_any_size() {
        let text = "Zoë 🏠\r\n\r\ntwo\r\nend";
        let units = |order: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(order).collect::<Vec<_>>();
        for saved in [
            text.as_bytes().to_vec(),
            units(u16::to_le_bytes),
            units(u16::to_be_bytes),
            [&b"\xEF\xBB\xBF"[..], text.as_bytes()].concat(),
            [&b"\xFF\xFE"[..], &units(u16::to_le_bytes)[..]].concat(),
            [&b"\xFE\xFF"[..], &units(u16::to_be_bytes)[..]].concat(),
        ] {
            for piece in [1, 2, 3, 7, 1_000] {
                let lines = rest_of(Lines::of_text("the text", &saved[..], piece)).await.unwrap();
                assert_eq!(lines, ["Zoë 🏠", "", "two", "end"].map(str::as_bytes), "{piece}: {saved:?}");
            }
        }
        assert_eq!(rest_of(Lines::of_text("the text", &b"a\rb\r"[..], 9)).await.unwrap(), [b"a", b"b"]);
        for odd in [&b"\xEF"[..], b"a", b"a\0", b"\0a", b"a\0\x01\0", b"a\0b"] {
            assert_eq!(rest_of(Lines::of_text("the text", odd, 9)).await.unwrap(), [odd], "{odd:?}");
        }
    }

    #[test]
    fn only_text_is_taken_for_text() {
        assert_eq!(other_text(b"caf\xE9 au lait"), Some("text in another encoding than UTF-8"));
        assert_eq!(other_text(b"h\0i\0"), Some("UTF-16 text without a byte-order mark"));
        for other in
            [&b""[..], "café".as_bytes(), b"\xFF\xD8\xFF\xE0\0\x10JFIF", b"h\0i\0\x01\0", b"\xE9\xE8\xFF!"]
        {
            assert_eq!(other_text(other), None, "{other:?}");
        }
    }

    #[tokio::test]
    async fn a_line_may_be_as_long_as_a_part() {
        let longest = vec![b'x'; PAYLOAD_BYTES_MAX];
        let text = [b"one".to_vec(), longest.clone(), longest.clone()].join(&b'\n');
        assert_eq!(all(&text).await.unwrap()[1..], [longest.clone(), longest]);
        let error = all(&[&text[..], b"x\n"].concat()).await.unwrap_err();
        assert_eq!(error.to_string(), "line 3 of the text has more than 1048576 bytes");
    }
}
