//! Redacts tickets, tokens, private keys and password-like values from text and JSON.
//!
//! The node should never output secrets, but applications choose their own tags and names, and `trace` logs
//! may contain anything.

use std::ops::Range;

use macula::mesh::Ticket;
use serde_json::Value;

/// Placeholder for a redacted value.
const REMOVED: &str = "[removed]";

/// A value is secret if its name contains one of these words.
const NAMES: [&str; 11] = [
    "password",
    "passwd",
    "passphrase",
    "secret",
    "token",
    "ticket",
    "credential",
    "authorization",
    "cookie",
    "api_key",
    "apikey",
];

/// Delimiter on both sides of a PEM boundary line (RFC 7468).
const DASHES: &str = "-----";

/// Minimum length of a word that is treated as PEM data. Full PEM lines have 64 characters. Node ids have 52,
/// but contain no upper-case letters.
const KEY_LINE_CHARS_MIN: usize = 40;

/// Minimum length of a word that is treated as a token. Tokens have 50 characters, but may be truncated.
const TOKEN_CHARS_MIN: usize = 40;

/// Returns whether a value with this name is secret.
fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    NAMES.iter().any(|secret| name.contains(secret))
}

/// Redacts a JSON document in place.
pub fn clear(document: &mut Value) {
    match document {
        Value::String(text) => *text = cleared(text),
        Value::Array(items) => items.iter_mut().for_each(clear),
        Value::Object(fields) => {
            // Configuration entries have the form `{"key": NAME, "value": VALUE}`.
            let names_secret = fields.get("key").and_then(Value::as_str).is_some_and(is_secret_name);
            for (name, value) in fields {
                let is_secret = is_secret_name(name) || names_secret && name == "value";
                match value {
                    Value::String(text) if is_secret && !text.is_empty() => *text = REMOVED.into(),
                    other => clear(other),
                }
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Returns `text` with all secrets redacted.
pub fn cleared(text: &str) -> String {
    let clear = |line: &str| without_tickets(&without_passwords(&without_values(line)));
    without_keys(text).split_inclusive('\n').map(clear).collect()
}

/// Redacts PEM private keys. If a boundary line is missing, as in a truncated log, the adjacent lines that
/// look like key data are redacted.
fn without_keys(text: &str) -> String {
    let mut redacted = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(Mark { at, is_beginning }) = next_mark(rest) {
        let before = &rest[..at.start];
        let after = &rest[at.end..];
        let key = match next_mark(after) {
            _ if !is_beginning => start_of_key(before)..at.end,
            Some(end) if !end.is_beginning => at.start..at.end + end.at.end,
            _ => at.start..at.end + end_of_key(after),
        };
        redacted += &rest[..key.start];
        redacted += REMOVED;
        rest = &rest[key.end..];
    }
    redacted + rest
}

/// The BEGIN or END line of a PEM private key.
struct Mark {
    at: Range<usize>,
    is_beginning: bool,
}

fn next_mark(text: &str) -> Option<Mark> {
    text.match_indices(DASHES).find_map(|(start, _)| {
        let (label, _) = text[start + DASHES.len()..].split_once(DASHES)?;
        let is_beginning = label.starts_with("BEGIN ");
        let is_key = label.contains("PRIVATE KEY") && !label.contains('\n');
        let at = start..start + label.len() + 2 * DASHES.len();
        (is_key && (is_beginning || label.starts_with("END "))).then_some(Mark { at, is_beginning })
    })
}

/// Returns the start offset of a key whose END line follows `text`. The key consists of full lines and a
/// final short one.
fn start_of_key(text: &str) -> usize {
    let own_line = text.rfind('\n').map_or(0, |end| end + 1);
    let mut above = text[..own_line].split_inclusive('\n').rev();
    let last = above.next().map_or(0, str::len);
    let full: usize = above.take_while(|line| looks_like_pem_data(line)).map(str::len).sum();
    if last == 0 { text.len() } else { own_line - last - full }
}

/// Returns the end offset of a key whose BEGIN line precedes `text`.
fn end_of_key(text: &str) -> usize {
    let lines = || text.split_inclusive('\n');
    let full = lines().skip(1).take_while(|line| looks_like_pem_data(line)).count();
    let count = if full == 0 { 1 } else { full + 2 };
    let length: usize = lines().take(count).map(str::len).sum();
    text[..length].trim_end_matches('\n').len()
}

/// Returns whether a line looks like a full line of PEM data, with or without a log prefix.
fn looks_like_pem_data(line: &str) -> bool {
    let is_between = |c: char| !(c.is_ascii_alphanumeric() || "+/=".contains(c));
    let is_long =
        |word: &str| word.len() >= KEY_LINE_CHARS_MIN && word.contains(|c: char| c.is_ascii_uppercase());
    let line = line.trim_end();
    line.split(is_between).any(is_long) || !line.is_empty() && !line.contains(is_between)
}

/// Redacts the credentials in URLs such as `postgres://anna:secret@db`.
fn without_passwords(line: &str) -> String {
    let mut redacted = String::with_capacity(line.len());
    let mut rest = line;
    while let Some((scheme, address)) = rest.split_once("://") {
        let is_end = |c: char| c.is_whitespace() || "/?#\"'`<>\\".contains(c);
        let host = &address[..address.find(is_end).unwrap_or(address.len())];
        let user = host.rfind('@').unwrap_or(0);
        redacted.extend([scheme, "://", if user > 0 { REMOVED } else { "" }]);
        rest = &address[user..];
    }
    redacted + rest
}

/// Redacts values that are assigned to secret names.
fn without_values(line: &str) -> String {
    let mut redacted = String::with_capacity(line.len());
    let mut rest = line;
    while let Some(value) = first_value(rest) {
        redacted += &rest[..value.start];
        redacted += REMOVED;
        rest = &rest[value.end..];
    }
    redacted + rest
}

fn first_value(text: &str) -> Option<Range<usize>> {
    let lower = text.to_ascii_lowercase();
    let ends = NAMES.iter().flat_map(|name| lower.match_indices(name).map(move |(at, _)| at + name.len()));
    ends.filter_map(|end| value_after(text, end)).min_by_key(|value| value.start)
}

/// Returns the range of the value assigned to the name that continues at `end`. Recognises `password=x`,
/// `"password": "x"` and `authorization: Bearer x`.
fn value_after(text: &str, end: usize) -> Option<Range<usize>> {
    let is_quote = |c: char| "\"'`\\".contains(c);
    let name = text[end..].trim_start_matches(|c: char| c.is_alphanumeric() || "_-.".contains(c));
    let set = name.trim_start_matches(is_quote).trim_start().strip_prefix(['=', ':'])?;
    let value = set.trim_start_matches(|c: char| c.is_whitespace() || is_quote(c));
    let schemes = ["Bearer ", "bearer ", "Basic ", "basic "];
    let value = schemes.iter().find_map(|scheme| value.strip_prefix(*scheme)).unwrap_or(value);
    let is_end = |c: char| c.is_whitespace() || is_quote(c) || ",;&)]}".contains(c);
    let start = text.len() - value.len();
    let length = value.find(is_end).unwrap_or(value.len());
    (length > 0).then_some(start..start + length)
}

/// Redacts tickets and tokens.
fn without_tickets(line: &str) -> String {
    let is_between = |c: char| !(c.is_ascii_alphanumeric() || "_-".contains(c));
    let piece = |piece: &str| {
        let word = piece.trim_end_matches(is_between);
        if is_ticket(word) { format!("{REMOVED}{}", &piece[word.len()..]) } else { piece.to_owned() }
    };
    line.split_inclusive(is_between).map(piece).collect()
}

/// Returns whether `word` is a ticket or token. Metric names share the prefix, but contain no digits or
/// upper-case letters.
fn is_ticket(word: &str) -> bool {
    let is_token = word.starts_with("macula_") && word.len() >= TOKEN_CHARS_MIN;
    (is_token || Ticket::is_meant(word)) && word.chars().any(|c| c.is_ascii_digit() || c.is_ascii_uppercase())
}

#[cfg(test)]
#[path = "redaction_test.rs"]
mod tests;
