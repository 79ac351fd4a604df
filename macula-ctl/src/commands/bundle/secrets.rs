//! Takes out of texts and documents what must not leave the machine: tickets, private keys, and whatever is called a password or the like.
//!
//! Nothing of this should be there in the first place. But applications choose tags and names, and people log at level `trace`.

use std::ops::Range;

use macula::mesh::Ticket;
use serde_json::Value;

/// Stands in the place of a secret.
const REMOVED: &str = "[removed]";

/// What is called so is one, also as a part of a longer name.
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

/// Stands at both ends of the lines with which a key begins and ends (RFC 7468).
const DASHES: &str = "-----";

/// A line of a key has 64 characters, and the last one fewer. Ids of nodes have 52, but no capitals.
const KEY_LINE_CHARS_MIN: usize = 40;

/// Tokens have 50 characters. One that was cut a little shorter is removed as well.
const TOKEN_CHARS_MIN: usize = 40;

/// Whether a value of this name is a secret.
fn is_named_so(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    NAMES.iter().any(|secret| name.contains(secret))
}

/// Takes them out of a document.
pub(super) fn clear(document: &mut Value) {
    match document {
        Value::String(said) => *said = cleared(said),
        Value::Array(items) => items.iter_mut().for_each(clear),
        Value::Object(fields) => {
            // As a list of settings has them.
            let names_secret = fields.get("key").and_then(Value::as_str).is_some_and(is_named_so);
            for (name, value) in fields {
                let is_secret = is_named_so(name) || names_secret && name == "value";
                match value {
                    Value::String(said) if is_secret && !said.is_empty() => *said = REMOVED.into(),
                    other => clear(other),
                }
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Takes them out of a text.
pub(super) fn cleared(text: &str) -> String {
    let clear = |line: &str| without_tickets(&without_passwords(&without_values(line)));
    without_keys(text).split_inclusive('\n').map(clear).collect()
}

/// A text without private keys. If one has lost its beginning or its end, as in the last lines of a log, what looks like the rest of it
/// goes as well.
fn without_keys(text: &str) -> String {
    let mut kept = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(Mark { at, is_beginning }) = next_mark(rest) {
        let before = &rest[..at.start];
        let behind = &rest[at.end..];
        let key = match next_mark(behind) {
            _ if !is_beginning => start_of_key(before)..at.end,
            Some(end) if !end.is_beginning => at.start..at.end + end.at.end,
            _ => at.start..at.end + end_of_key(behind),
        };
        kept += &rest[..key.start];
        kept += REMOVED;
        rest = &rest[key.end..];
    }
    kept + rest
}

/// The first or the last line of a private key.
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

/// Where a key starts whose last line follows `text`: above that line is a shorter one, and full ones above it.
fn start_of_key(text: &str) -> usize {
    let own_line = text.rfind('\n').map_or(0, |end| end + 1);
    let mut above = text[..own_line].split_inclusive('\n').rev();
    let last = above.next().map_or(0, str::len);
    let full: usize = above.take_while(|line| is_of_key(line)).map(str::len).sum();
    if last == 0 { text.len() } else { own_line - last - full }
}

/// Where a key ends whose first line is followed by `text`.
fn end_of_key(text: &str) -> usize {
    let lines = || text.split_inclusive('\n');
    let full = lines().skip(1).take_while(|line| is_of_key(line)).count();
    let count = if full == 0 { 1 } else { full + 2 };
    let length: usize = lines().take(count).map(str::len).sum();
    text[..length].trim_end_matches('\n').len()
}

/// Whether a line may be a full one of a key: alone, or with what a log puts in front of it.
fn is_of_key(line: &str) -> bool {
    let is_between = |c: char| !(c.is_ascii_alphanumeric() || "+/=".contains(c));
    let is_long =
        |word: &str| word.len() >= KEY_LINE_CHARS_MIN && word.contains(|c: char| c.is_ascii_uppercase());
    let line = line.trim_end();
    line.split(is_between).any(is_long) || !line.is_empty() && !line.contains(is_between)
}

/// A line whose addresses say neither names nor passwords, as `postgres://anna:secret@db` does.
fn without_passwords(line: &str) -> String {
    let mut kept = String::with_capacity(line.len());
    let mut rest = line;
    while let Some((scheme, address)) = rest.split_once("://") {
        let is_end = |c: char| c.is_whitespace() || "/?#\"'`<>\\".contains(c);
        let host = &address[..address.find(is_end).unwrap_or(address.len())];
        let user = host.rfind('@').unwrap_or(0);
        kept.extend([scheme, "://", if user > 0 { REMOVED } else { "" }]);
        rest = &address[user..];
    }
    kept + rest
}

/// A line without the values that stand behind telling names.
fn without_values(line: &str) -> String {
    let mut kept = String::with_capacity(line.len());
    let mut rest = line;
    while let Some(value) = first_value(rest) {
        kept += &rest[..value.start];
        kept += REMOVED;
        rest = &rest[value.end..];
    }
    kept + rest
}

fn first_value(text: &str) -> Option<Range<usize>> {
    let lower = text.to_ascii_lowercase();
    let ends = NAMES.iter().flat_map(|name| lower.match_indices(name).map(move |(at, _)| at + name.len()));
    ends.filter_map(|end| value_behind(text, end)).min_by_key(|value| value.start)
}

/// The value that `text` sets, if a part of a name ends at `end`: as in `password=x`, `"password": "x"` and `authorization: Bearer x`.
fn value_behind(text: &str, end: usize) -> Option<Range<usize>> {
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

/// A line without tickets and tokens.
fn without_tickets(line: &str) -> String {
    let is_between = |c: char| !(c.is_ascii_alphanumeric() || "_-".contains(c));
    let piece = |piece: &str| {
        let word = piece.trim_end_matches(is_between);
        if is_ticket(word) { format!("{REMOVED}{}", &piece[word.len()..]) } else { piece.to_owned() }
    };
    line.split_inclusive(is_between).map(piece).collect()
}

/// Tickets and tokens are long and begin alike. So are the names of metrics, which have neither digits nor capitals.
fn is_ticket(word: &str) -> bool {
    let is_token = word.starts_with("macula_") && word.len() >= TOKEN_CHARS_MIN;
    (is_token || Ticket::is_meant(word)) && word.chars().any(|c| c.is_ascii_digit() || c.is_ascii_uppercase())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn ticket() -> String {
        format!("macula1{}", "abcdefg2".repeat(12))
    }

    #[test]
    fn what_is_said_of_secrets_stays_and_they_do_not() {
        let ticket = ticket();
        let key = "-----BEGIN PRIVATE KEY-----\nMC4CAQAw\n-----END PRIVATE KEY-----";
        for (text, shown) in [
            (format!("cannot use {ticket}; retrying"), "cannot use [removed]; retrying"),
            (format!("bootstrap.ticket={ticket} name=a"), "bootstrap.ticket=[removed] name=a"),
            (format!("at /invite/{ticket}"), "at /invite/[removed]"),
            (format!("let in macula_{}.", "aB-_".repeat(11)), "let in [removed]."),
            (
                "macula_membership_gossip_transmitted_total 7".into(),
                "macula_membership_gossip_transmitted_total 7",
            ),
            (format!("read {key}, and went on"), "read [removed], and went on"),
            (
                "at postgres://anna:h@nter2@db:5432/a, http://b/c@d".into(),
                "at postgres://[removed]@db:5432/a, http://b/c@d",
            ),
            ("-----BEGIN EC PRIVATE KEY-----\nMC4CAQ".into(), "[removed]"),
            ("-----BEGIN CERTIFICATE-----\nMIIB".into(), "-----BEGIN CERTIFICATE-----\nMIIB"),
            (r#"{"db_password": "a/b+c=", "port": 1}"#.into(), r#"{"db_password": "[removed]", "port": 1}"#),
            ("authorization: Bearer abc.def-1".into(), "authorization: Bearer [removed]"),
            ("password = hunter2 user = me".into(), "password = [removed] user = me"),
            ("the token is too long: 9 bytes".into(), "the token is too long: 9 bytes"),
            ("no secrets here\n\n  at all".into(), "no secrets here\n\n  at all"),
        ] {
            assert_eq!(cleared(&text), shown, "{text}");
        }
    }

    /// Each line is an event of a log, which keeps the last ones and cuts long ones.
    #[test]
    fn a_key_of_which_a_part_is_missing_takes_no_other_lines_with_it() {
        let [begins, ends] =
            ["BEGIN", "END"].map(|word| format!("12:00 app: -----{word} RSA PRIVATE KEY-----\n"));
        let full = format!("12:00 app: {}\n", "MIIEpAIBAAKCAQEA".repeat(4));
        let last = "12:00 app: Zm9v\n";
        let id = format!("12:00 met {}\n", "abcdefg2".repeat(6));
        for (log, shown) in [
            (format!("{id}{begins}{full}{full}{last}{ends}{id}"), format!("{id}12:00 app: [removed]\n{id}")),
            (format!("{full}{full}{last}{ends}{id}"), format!("[removed]\n{id}")),
            (format!("{id}{full}{last}{ends}{id}"), format!("{id}[removed]\n{id}")),
            (format!("{ends}{id}"), format!("12:00 app: [removed]\n{id}")),
            (format!("{id}{begins}{full}{last}{id}{id}"), format!("{id}12:00 app: [removed]\n{id}{id}")),
            (format!("{id}{begins}{id}{id}"), format!("{id}12:00 app: [removed]\n{id}{id}")),
            (
                format!("{begins}{full}{last}{begins}{full}{last}{ends}{id}"),
                format!("12:00 app: [removed]\n12:00 app: [removed]\n{id}"),
            ),
        ] {
            assert_eq!(cleared(&log), shown, "{log}");
        }
    }

    #[test]
    fn documents_keep_their_form() {
        let mut document = json!({
            "tags": { "zone": "eu", "api_key": "12345" },
            "entries": [{ "key": "bootstrap.ticket", "value": "x" }, { "key": "node.name", "value": "a" }],
            "said": format!("with {}", ticket()),
            "tokens": 3,
        });
        clear(&mut document);
        assert_eq!(
            document,
            json!({
                "tags": { "zone": "eu", "api_key": "[removed]" },
                "entries": [{ "key": "bootstrap.ticket", "value": "[removed]" }, { "key": "node.name", "value": "a" }],
                "said": "with [removed]",
                "tokens": 3,
            })
        );
    }
}
