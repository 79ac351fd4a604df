//! Detection of invitation tickets in arbitrary text, so that a pasted ticket is recognised and never echoed
//! in a message.
//!
//! The search does not rely on the checksum, because a damaged or truncated ticket still contains its secret.
//! This module lives here because both `macula-trust` and `macula-discovery` need it.

use std::ops::Range;

/// The prefix of every ticket. A version digit and the base32 body follow it.
const NAME: &[u8] = b"macula";

/// Minimum length of a ticket's body, in characters. The first 26 characters of a complete body encode the
/// secret.
const BODY_CHARS_MIN: usize = 24;

/// Maximum length of a ticket's body, in characters, up to its host names. Those are not secret.
const BODY_CHARS_MAX: usize = 152;

/// Maximum length of a whole ticket with the longest host name, in characters.
const CHARS_MAX: usize = 720;

/// Minimum number of body characters before the first line break or other separator. This excludes host names
/// such as `macula1`.
const FIRST_PART_CHARS_MIN: usize = 8;

/// Minimum length of a ticket fragment that follows a space instead of a line break. This excludes most
/// ordinary words.
const SPACED_PART_CHARS_MIN: usize = 16;

/// Minimum length of a ticket whose prefix is damaged. Node ids and DNS labels are shorter.
const UNPREFIXED_CHARS_MIN: usize = 64;

/// Returns the byte range of the first ticket in `text`. If the ticket is wrapped, the range includes the
/// line breaks and email quote markers within it.
pub fn find_ticket(text: &str) -> Option<Range<usize>> {
    let mut start = 0;
    while let Some(offset) = text[start..].find(|c: char| c.is_ascii_alphanumeric()) {
        start += offset;
        let word = word_at(text, start);
        let end = start + word.len();
        let prefix = word.windows(NAME.len() + 1).position(is_prefix);
        if let Some(at) = prefix {
            let first = word.len() - at - NAME.len() - 1;
            let (end, chars) = continuation(text, end, first);
            if first >= FIRST_PART_CHARS_MIN && chars >= BODY_CHARS_MIN {
                return Some(start + at..end);
            }
        } else if is_unprefixed(word) {
            return Some(start..continuation(text, end, word.len()).0);
        }
        start = end;
    }
    None
}

fn word_at(text: &str, start: usize) -> &[u8] {
    let rest = &text.as_bytes()[start..];
    &rest[..rest.iter().take_while(|byte| byte.is_ascii_alphanumeric()).count()]
}

fn is_prefix(window: &[u8]) -> bool {
    window[..NAME.len()].eq_ignore_ascii_case(NAME) && window[NAME.len()].is_ascii_digit()
}

const fn is_base32(byte: &u8) -> bool {
    byte.is_ascii_alphabetic() || matches!(byte, b'2'..=b'7')
}

/// Returns whether a word looks like a ticket with a damaged prefix: long, random base32 in a single letter
/// case. Hexadecimal and base64 strings do not match.
fn is_unprefixed(word: &[u8]) -> bool {
    let count = |is: fn(&u8) -> bool| word.iter().filter(|byte| is(byte)).count();
    (UNPREFIXED_CHARS_MIN..=CHARS_MAX).contains(&word.len())
        && word.len() - count(is_base32) <= 2
        && count(u8::is_ascii_lowercase).min(count(u8::is_ascii_uppercase)) <= 1
        && count(u8::is_ascii_digit) >= 3
        && count(|byte| byte.to_ascii_lowercase() > b'f') >= word.len() / 4
}

/// Finds the rest of a ticket that was wrapped at offset `end`, after `chars` characters. Returns the
/// ticket's end offset and its total number of characters.
fn continuation(text: &str, mut end: usize, mut chars: usize) -> (usize, usize) {
    loop {
        let mut rest = &text[end..];
        let mut has_line_break = false;
        loop {
            // Line breaks are escaped in JSON and in quoted values.
            let line_break = ["\n", "\r", "\\n", "\\r"].iter().find_map(|mark| rest.strip_prefix(mark));
            has_line_break |= line_break.is_some();
            let is_filler = |c: char| c.is_whitespace() || ">|=\u{ad}\u{200b}".contains(c);
            let Some(after) = line_break.or_else(|| rest.strip_prefix(is_filler)) else { break };
            rest = after;
        }
        let start = text.len() - rest.len();
        let part = word_at(text, start);
        let chars_min = if has_line_break { 1 } else { SPACED_PART_CHARS_MIN };
        if part.len() < chars_min || chars + part.len() > BODY_CHARS_MAX || !part.iter().all(is_base32) {
            return (end, chars);
        }
        end = start + part.len();
        chars += part.len();
    }
}
