//! Parsers for argument values: free text, keywords, durations, sizes and paths.

use std::convert::Infallible;
use std::ffi::OsString;
use std::num::ParseIntError;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use macula::config::{Kind, Raw, Value, expanded};
use macula::pubsub::spelling::canonical;
use serde::de::DeserializeOwned;

/// Valid range of a timeout.
const TIME: Kind = Kind::Duration { min: Duration::from_millis(1), max: Duration::from_secs(24 * 60 * 60) };

/// Valid range of a timeout that may be zero.
const WAIT: Kind = Kind::Duration { min: Duration::ZERO, max: Duration::from_secs(24 * 60 * 60) };

/// Valid range of a log's age limit.
const AGE: Kind = Kind::Duration { min: Duration::ZERO, max: Duration::from_secs(3_650 * 24 * 60 * 60) };

/// Valid range of the lifetime of a value, token or ticket.
const LIFETIME: Kind =
    Kind::Duration { min: Duration::from_millis(1), max: Duration::from_secs(3_650 * 24 * 60 * 60) };

/// Prefixes a space to arguments such as `-3.5` or `- milk`, which clap would otherwise parse as short
/// options. [`text`] removes the space again. Arguments after `--` are left unchanged.
pub(super) fn escape_dashes(arguments: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut are_values = false;
    let guard = |argument: OsString| {
        are_values |= argument == "--";
        match argument.to_str() {
            Some(text) if !are_values && begins_with_dash(text) => format!(" {text}").into(),
            _ => argument,
        }
    };
    arguments.map(guard).collect()
}

/// Returns whether `text`, ignoring leading spaces, starts with a dash that cannot introduce an option.
fn begins_with_dash(text: &str) -> bool {
    let behind = text.trim_start_matches(' ').strip_prefix('-').and_then(|behind| behind.chars().next());
    behind.is_some_and(|c| c != '-' && !c.is_ascii_alphabetic())
}

/// Parses free text, undoing [`escape_dashes`].
pub(super) fn text(typed: &str) -> Result<String, Infallible> {
    Ok(typed.strip_prefix(' ').filter(|text| begins_with_dash(text)).unwrap_or(typed).into())
}

/// Converts a topic or pattern to its canonical spelling, which nodes of every release accept.
pub(super) fn canonical_topic(typed: &str) -> Result<String, Infallible> {
    text(typed).map(|topic| canonical(&topic).into_owned())
}

/// Converts a procedure name with slashes to its canonical spelling.
pub(super) fn procedure(typed: &str) -> Result<String, Infallible> {
    if typed.contains('/') { canonical_topic(typed) } else { Ok(typed.into()) }
}

/// Parses a `NAME=VALUE` header or tag. The node validates the contents.
pub(super) fn pair(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.into(), value.into()))
}

/// Returns a parser for a fixed set of `(keyword, help)` pairs that deserializes into an admin API type.
pub(super) fn one_of<T: DeserializeOwned + Clone + Send + Sync + 'static>(
    words: &'static [(&'static str, &'static str)],
) -> impl TypedValueParser<Value = T> {
    let words = words.iter().map(|(word, help)| PossibleValue::new(*word).help(*help));
    let read = |word: String| {
        serde_json::from_value(word.to_lowercase().into()).expect("keywords match the admin API type")
    };
    PossibleValuesParser::new(words).map(read)
}

/// Parses a path and expands `~/`, which shells only do at the start of a word.
pub(super) fn path(text: &str) -> Result<PathBuf, String> {
    expanded(text)
}

/// Parses a duration such as `500ms`, `1.5s` or `2m`. Unlike in the configuration, a bare number is seconds.
pub(super) fn duration(text: &str) -> Result<Duration, String> {
    time(TIME, text)
}

pub(super) fn wait(text: &str) -> Result<Duration, String> {
    time(WAIT, text)
}

pub(super) fn age(text: &str) -> Result<Duration, String> {
    time(AGE, text)
}

pub(super) fn lifetime(text: &str) -> Result<Duration, String> {
    time(LIFETIME, text)
}

/// Parses an integer, skipping the space that [`escape_dashes`] puts before a negative one.
pub(super) fn whole(text: &str) -> Result<i64, ParseIntError> {
    text.trim().parse()
}

fn time(kind: Kind, text: &str) -> Result<Duration, String> {
    let is_number = text.trim().ends_with(|c: char| c.is_ascii_digit()) && text.trim().parse::<f64>().is_ok();
    let with_unit = if is_number { format!("{text}s") } else { text.to_owned() };
    match kind.read(&Raw::Text(with_unit))? {
        Value::Duration(duration) => Ok(duration),
        other => Err(format!("{other} is not a duration")),
    }
}

/// Parses a size such as `65536`, `64KiB` or `8MB`.
pub(super) fn size(text: &str) -> Result<u64, String> {
    match (Kind::Size { min: 0, max: u64::MAX }).read(&Raw::Text(text.into()))? {
        Value::Count(bytes) => Ok(bytes),
        other => Err(format!("{other} is not a size")),
    }
}

pub(super) fn size_within(min: u32, max: u32, text: &str) -> Result<u32, String> {
    let bytes = u32::try_from(size(text)?).ok().filter(|bytes| (min..=max).contains(bytes));
    bytes.ok_or_else(|| format!("expected a number of bytes from {min} to {max}"))
}

#[cfg(test)]
#[path = "values_test.rs"]
mod tests;
