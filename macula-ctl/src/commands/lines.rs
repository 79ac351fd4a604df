//! Line-by-line reading of call parts and log entries, with text encoding detection.

use macula::pubsub::PAYLOAD_BYTES_MAX;
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::error::CliError;

/// Size of the read buffer. An admin API request holds little more than this plus one maximum-length line.
const READ_BYTES_MAX: usize = 64 * 1024;

/// Reads lines from a stream as they become available.
pub(super) struct Lines<R> {
    from: R,
    /// Name of the stream in error messages.
    name: &'static str,
    buffer: Vec<u8>,
    /// The current, incomplete line.
    partial: Vec<u8>,
    /// Line number of the current line.
    number: u64,
    /// `None` if lines are passed through as raw bytes.
    text: Option<Decoder>,
}

impl<R: AsyncRead + Unpin> Lines<R> {
    /// Creates a reader that returns lines as raw bytes.
    pub(super) fn new(name: &'static str, from: R) -> Self {
        Self { from, name, buffer: vec![0; READ_BYTES_MAX], partial: Vec::new(), number: 1, text: None }
    }

    /// Creates a reader for text files, which handles byte order marks, UTF-16 and CRLF line endings. It
    /// reads at most `read_bytes_max` bytes at a time.
    pub(super) fn of_text(name: &'static str, from: R, read_bytes_max: usize) -> Self {
        let buffer = vec![0; read_bytes_max];
        Self { buffer, text: Some(Decoder::default()), ..Self::new(name, from) }
    }

    /// Returns all complete lines that are available, without line breaks. The result is only empty at end of
    /// input.
    ///
    /// # Errors
    /// Fails if reading fails or a line exceeds the maximum payload size.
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

    /// Returns the unterminated rest of the input.
    fn last(&mut self) -> Vec<Vec<u8>> {
        let mut last = std::mem::take(&mut self.partial);
        if let Some(text) = self.text.take() {
            last.extend(text.rest);
            if self.number == 1 && last.contains(&b'\r') {
                // Some spreadsheet programs end lines with a bare carriage return.
                last.pop_if(|last| *last == b'\r');
                return last.split(|byte| *byte == b'\r').map(<[u8]>::to_vec).collect();
            }
        }
        if last.is_empty() { Vec::new() } else { vec![last] }
    }

    /// Processes `read` new bytes in the buffer and returns the lines they complete.
    fn ended(&mut self, read: usize) -> Result<Vec<Vec<u8>>, CliError> {
        let mut lines = Vec::new();
        let decoded = self.text.as_mut().map(|text| text.feed(&self.buffer[..read]));
        let piece = decoded.as_deref().unwrap_or(&self.buffer[..read]);
        for (breaks, piece) in piece.split(|byte| *byte == b'\n').enumerate() {
            if breaks > 0 {
                if self.text.is_some() {
                    self.partial.pop_if(|last| *last == b'\r');
                }
                lines.push(std::mem::take(&mut self.partial));
                self.number += 1;
            }
            self.partial.extend_from_slice(piece);
            if self.partial.len() > PAYLOAD_BYTES_MAX {
                let number = self.number;
                let name = self.name;
                return Err(CliError::usage(
                    format!("line {number} of {name} has more than {PAYLOAD_BYTES_MAX} bytes"),
                    "each line is sent separately and is limited to 1 MiB",
                ));
            }
        }
        Ok(lines)
    }
}

/// Incremental decoder that converts text to UTF-8.
#[derive(Default)]
struct Decoder {
    /// `None` until enough bytes have arrived to detect the encoding.
    encoding: Option<Encoding>,
    /// Bytes that cannot be decoded until more input arrives.
    rest: Vec<u8>,
}

#[derive(Clone, Copy)]
enum Encoding {
    Utf8,
    /// UTF-16, with the function that reads a code unit in the right byte order.
    Utf16(fn([u8; 2]) -> u16),
}

/// Byte order marks and the encodings they indicate.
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
        // Hold back a high surrogate until its second half arrives.
        units.pop_if(|last| (0xD800..0xDC00).contains(last));
        self.rest.drain(..units.len() * 2);
        String::from_utf16_lossy(&units).into_bytes()
    }

    /// Detects the encoding and strips any byte order mark. Returns `None` if more input is needed.
    fn recognise(&mut self) -> Option<Encoding> {
        if let Some((mark, encoding)) = MARKS.iter().find(|(mark, _)| self.rest.starts_with(mark)) {
            self.rest.drain(..mark.len());
            return Some(*encoding);
        }
        let may_come = MARKS.iter().any(|(mark, _)| mark.starts_with(&self.rest));
        if may_come { None } else { unmarked(&self.rest) }
    }
}

/// Describes the likely encoding if `bytes` look like text that is not UTF-8.
pub(super) fn other_text(bytes: &[u8]) -> Option<&'static str> {
    if is_unmarked_utf16(bytes) {
        return Some("UTF-16 text without a byte-order mark");
    }
    let is_control = |byte: &u8| byte.is_ascii_control() && !byte.is_ascii_whitespace();
    let ascii = bytes.iter().filter(|byte| byte.is_ascii()).count();
    // Binary data has few ASCII bytes and usually contains control characters.
    let is_text = 4 * ascii >= 3 * bytes.len() && !bytes.iter().any(is_control);
    (is_text && std::str::from_utf8(bytes).is_err()).then_some("text in another encoding than UTF-8")
}

/// Returns whether `bytes` look like UTF-16 text without a byte order mark.
fn is_unmarked_utf16(bytes: &[u8]) -> bool {
    let (Some(Encoding::Utf16(unit)), (pairs, [])) = (unmarked(bytes), bytes.as_chunks::<2>()) else {
        return false;
    };
    char::decode_utf16(pairs.iter().map(|pair| unit(*pair))).all(|c| c.is_ok_and(is_text_char))
}

/// Returns whether `c` is printable or whitespace.
pub(super) fn is_text_char(c: char) -> bool {
    !c.is_control() || c.is_whitespace()
}

/// Guesses the encoding of text without a byte order mark. Two ASCII characters interleaved with zero bytes
/// indicate UTF-16, since UTF-8 text has no zero bytes.
fn unmarked(partial: &[u8]) -> Option<Encoding> {
    let is_ascii = |byte: &u8| matches!(byte, b'\t' | b'\n' | b'\r' | b' '..=b'~');
    let begins = |zeros: usize| {
        partial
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
    // Deliver an empty first line without waiting for more input.
    match partial {
        [b'\n'] => Some(Encoding::Utf8),
        _ => (partial.len() >= 4).then_some(encoding),
    }
}

#[cfg(test)]
#[path = "lines_test.rs"]
mod tests;
