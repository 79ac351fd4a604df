//! Formatting of counts, lists and node names in messages.

use std::time::Duration;

use macula_proto::NodeId;

/// Maximum number of items that a list shows by name.
const LISTED_MAX: usize = 3;

/// Lengths of an abbreviated and of a whole node id as text.
const SHORT_ID_BYTES: usize = 10;
const ID_TEXT_BYTES: usize = 52;

/// Formats a number with the singular or plural of its noun, as in `1 voter` and `3 voters`.
pub fn count(number: impl TryInto<u64>, singular: &str, plural: &str) -> String {
    let number = number.try_into().unwrap_or(u64::MAX);
    format!("{number} {}", if number == 1 { singular } else { plural })
}

/// Formats a duration in its largest unit, as in `3 hours`.
pub(crate) fn rough_duration(duration: Duration) -> String {
    match duration.as_secs() {
        secs @ ..120 => count(secs, "second", "seconds"),
        secs @ ..7_200 => count(secs / 60, "minute", "minutes"),
        secs @ ..172_800 => count(secs / 3_600, "hour", "hours"),
        secs => count(secs / 86_400, "day", "days"),
    }
}

/// Describes a queue that has been unused for `idle`, as in `expires with 5 messages in 7 days`. Returns `None` if it is
/// empty, or outside the last quarter of its `expiry`.
pub fn expiry_forecast(messages: u64, idle: Duration, expiry: Duration) -> Option<String> {
    let left = expiry.checked_sub(idle).filter(|left| *left < expiry / 4 && messages > 0)?;
    Some(format!("expires with {} in {}", count(messages, "message", "messages"), rough_duration(left)))
}

/// Describes a queue that has grown to `used` of its `limit` within `age`, as in `is at 80 % of its limit, and will
/// reach it in about 3 hours`. Returns `None` below three quarters of the limit.
pub fn fill_forecast(used: u64, limit: u64, age: Duration) -> Option<String> {
    if used == 0 || used < limit - limit / 4 {
        return None;
    }
    let percent = used.saturating_mul(100) / limit.max(1);
    if percent >= 99 {
        return Some("has reached its limit".into());
    }
    let left = age.mul_f64((limit - used) as f64 / used as f64).max(Duration::from_secs(1));
    Some(format!("is at {percent} % of its limit, and will reach it in about {}", rough_duration(left)))
}

/// Joins the first few items with commas and counts the rest, as in `a, b, c and 2 more`.
pub(crate) fn list(items: &[impl AsRef<str>]) -> String {
    list_up_to(items, LISTED_MAX)
}

/// Like [`list`], but shows up to `shown_max` items.
pub(crate) fn list_up_to(items: &[impl AsRef<str>], shown_max: usize) -> String {
    let shown = items.iter().take(shown_max).map(AsRef::as_ref);
    let mut list = shown.collect::<Vec<_>>().join(", ");
    if items.len() > shown_max {
        list.push_str(&format!(" and {} more", items.len() - shown_max));
    }
    list
}

/// Adds the name after each [abbreviated id](NodeId::short) in `text`, as in `node abcdefgh23 (kitchen)`.
///
/// `first_from` returns the first named node whose id is at least the given one. Text in backticks is left
/// alone, because it is a command or a user's input.
pub fn with_names<N: AsRef<str>>(
    text: &str,
    mut first_from: impl FnMut(NodeId) -> Option<(NodeId, N)>,
) -> String {
    let is_separator = |c: char| !c.is_alphanumeric();
    let mut named = String::with_capacity(text.len());
    let mut is_quoted = false;
    let mut rest = text;
    for piece in text.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator);
        let after = &rest[word.len()..];
        rest = &rest[piece.len()..];
        named.push_str(word);
        if !is_quoted
            && let Some((id, name)) = least_id_starting_with(word).and_then(&mut first_from)
            && id.short() == word
        {
            let suffix = format!(" ({})", name.as_ref());
            if !after.starts_with(&suffix) {
                named.push_str(&suffix);
            }
        }
        named.push_str(&piece[word.len()..]);
        is_quoted ^= piece.ends_with('`');
    }
    named
}

/// Expands a word that could be an abbreviated id. In base32, `a` stands for zero.
fn least_id_starting_with(word: &str) -> Option<NodeId> {
    (word.len() == SHORT_ID_BYTES).then(|| format!("{word:a<ID_TEXT_BYTES$}").parse().ok())?
}
