//! Raw and validated values, and the kinds that convert one into the other.

pub(crate) mod filter;
pub(crate) mod ip_range;
pub(crate) mod listener;
mod missing_unit;
pub(crate) mod quantity;
pub(crate) mod service;
pub(crate) mod tag;
pub(crate) mod web_origin;

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use macula_trust::Ticket;

use self::quantity::show_duration;
use crate::schema::rule;

/// An unvalidated value, as provided by a source.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Raw {
    /// Untyped text from the environment, a command line or a builder, parsed according to the key's
    /// [`Kind`].
    ///
    /// List items are separated by commas. TOML quotes and brackets are also accepted, and surrounding
    /// whitespace is ignored.
    Plain(String),
    /// A TOML string.
    Text(String),
    /// A TOML integer.
    Integer(i64),
    /// A TOML boolean.
    Flag(bool),
    /// A list of strings.
    List(Vec<String>),
    /// A description of a value that no key accepts, for the error message.
    Unusable(String),
}

impl fmt::Display for Raw {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Plain(text) | Self::Text(text) => write!(f, "{text:?}"),
            Self::Integer(number) => write!(f, "{number}"),
            Self::Flag(flag) => write!(f, "{flag}"),
            Self::List(items) => write!(f, "{items:?}"),
            Self::Unusable(what) => f.write_str(what),
        }
    }
}

macro_rules! as_plain_text {
    ($($Type:ty)+) => {$(
        impl From<$Type> for Raw {
            fn from(value: $Type) -> Self {
                Self::Plain(value.to_string())
            }
        }
    )+};
}

as_plain_text!(&str String &String SocketAddr u16 u32 u64 usize std::path::Display<'_>);

impl From<Duration> for Raw {
    fn from(duration: Duration) -> Self {
        Self::Text(show_duration(duration))
    }
}

impl From<bool> for Raw {
    fn from(flag: bool) -> Self {
        Self::Flag(flag)
    }
}

impl From<Vec<String>> for Raw {
    fn from(items: Vec<String>) -> Self {
        Self::List(items)
    }
}

/// A validation rule for a text value.
#[derive(Clone, Copy, Debug)]
pub struct Rule {
    /// A noun phrase that describes valid values, such as "an address and port".
    pub expects: &'static str,
    /// Validates a value, returning the reason if it is invalid.
    pub check: fn(&str) -> Result<(), String>,
}

/// The type and range of a key's values.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Kind {
    /// A duration, such as `"1.5s"`, `"500ms"`, `"1m30s"` or an integer number of milliseconds.
    Duration {
        /// The inclusive minimum.
        min: Duration,
        /// The inclusive maximum.
        max: Duration,
    },
    /// A non-negative integer.
    Count {
        /// The inclusive minimum.
        min: u64,
        /// The inclusive maximum.
        max: u64,
        /// The plural name of the unit, for messages.
        unit: &'static str,
    },
    /// A size in bytes, written as an integer or with a unit, such as `"64KiB"` or `"8MB"`.
    Size {
        /// The inclusive minimum.
        min: u64,
        /// The inclusive maximum.
        max: u64,
    },
    /// A boolean.
    Flag,
    /// One of the given keywords, compared case-insensitively.
    Choice(&'static [&'static str]),
    /// A file system path. A leading `~` is expanded. A relative path is looked up in the current directory
    /// first, and then next to the configuration file.
    Path,
    /// A log level, optionally followed by levels for individual modules.
    LogFilter,
    /// Text that satisfies a rule.
    Text(Rule),
    /// A list of text items.
    List {
        /// The rule for each item.
        each: Rule,
        /// The minimum number of items.
        items_min: usize,
        /// The maximum number of items.
        items_max: usize,
    },
}

/// A validated value.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Value {
    /// No value, for an optional key.
    Unset,
    /// A duration.
    Duration(Duration),
    /// An integer, or a size in bytes.
    Count(u64),
    /// A boolean.
    Flag(bool),
    /// Text, a path or a keyword.
    Text(String),
    /// A list of text items.
    List(Vec<String>),
}

/// Formats the value as TOML. An unset value is formatted as nothing.
impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unset => Ok(()),
            Self::Duration(duration) => write!(f, "\"{}\"", show_duration(*duration)),
            Self::Count(count) => write!(f, "{count}"),
            Self::Flag(flag) => write!(f, "{flag}"),
            Self::Text(text) => f.write_str(&quoted(text)),
            Self::List(items) => {
                let items: Vec<_> = items.iter().map(|item| quoted(item)).collect();
                write!(f, "[{}]", items.join(", "))
            }
        }
    }
}

/// Formats `text` as a TOML basic string.
fn quoted(text: &str) -> String {
    let mut out = String::from('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            c if c.is_control() => out.push_str(&format!("\\u{:04X}", u32::from(c))),
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

impl Kind {
    /// Parses and validates a value.
    ///
    /// # Errors
    /// Returns a message that describes the expected value.
    pub fn read(&self, raw: &Raw) -> Result<Value, String> {
        let broken = |cause: &str| format!("expected {}: {cause}", self.rule());
        let mismatch = || format!("expected {}", self.rule());
        let malformed = |forms: &str| format!("expected {}, {forms}", self.rule());
        match self {
            Self::Duration { min, max } => {
                let duration = read_duration(raw).ok_or_else(|| malformed(quantity::DURATION_FORMS))?;
                if (min..=max).contains(&&duration) {
                    return Ok(Value::Duration(duration));
                }
                // The user may have meant seconds.
                let number = bare_number(raw).filter(|number| *number > 0 && duration < *min);
                Err(number.map_or_else(mismatch, |number| {
                    format!("{}, and {number} without a unit is {}", mismatch(), show_duration(duration))
                }))
            }
            Self::Size { min, max } => {
                let bytes = read_size(raw).ok_or_else(|| malformed(quantity::SIZE_FORMS))?;
                (min..=max).contains(&&bytes).then_some(Value::Count(bytes)).ok_or_else(mismatch)
            }
            Self::Count { min, max, .. } => {
                let count = read_count(raw).filter(|count| (min..=max).contains(&count));
                count.map(Value::Count).ok_or_else(mismatch)
            }
            Self::Flag => read_flag(raw).map(Value::Flag).ok_or_else(mismatch),
            Self::Choice(words) => {
                let text = read_text(raw).map(str::trim).ok_or_else(mismatch)?;
                let is_match = |word: &&&str| word.eq_ignore_ascii_case(&text.replace('_', "-"));
                words.iter().find(is_match).map(|word| Value::Text((*word).into())).ok_or_else(mismatch)
            }
            Self::Text(rule) => {
                // Accept an integer as text, for example a bare port.
                let number = if let Raw::Integer(number) = raw { number.to_string() } else { String::new() };
                let text = read_text(raw).or(Some(&*number).filter(|number| !number.is_empty()));
                let text = text.map(str::trim).ok_or_else(mismatch)?;
                (rule.check)(text).map_err(|cause| broken(&cause))?;
                Ok(Value::Text(text.into()))
            }
            Self::Path => {
                let text = read_text(raw).ok_or_else(mismatch)?;
                rule::path(text).map_err(|cause| broken(&cause))?;
                Ok(Value::Text(text.into()))
            }
            Self::LogFilter => {
                let text = read_text(raw).ok_or_else(mismatch)?;
                rule::log_filter(text).map(Value::Text).map_err(|cause| broken(&cause))
            }
            Self::List { each, items_min, items_max } => {
                let items = read_list(raw, each).ok_or_else(mismatch)?;
                if !(*items_min..=*items_max).contains(&items.len()) {
                    return Err(broken(&format!("there are {}", items.len())));
                }
                items.iter().try_for_each(|item| (each.check)(item)).map_err(|cause| broken(&cause))?;
                Ok(Value::List(items))
            }
        }
    }

    /// Returns a noun phrase that describes the valid values and their range.
    pub fn rule(&self) -> String {
        match self {
            Self::Duration { min, max } => {
                format!("a duration from {} to {}", show_duration(*min), show_duration(*max))
            }
            Self::Count { min, max, unit } => format!("a number of {unit} from {min} to {max}"),
            Self::Size { min: 0, max: u64::MAX } => "a number of bytes".into(),
            Self::Size { min, max } => format!("a number of bytes from {min} to {max}"),
            Self::Flag => "true or false".into(),
            Self::Choice(words) => format!("one of {}", words.join(", ")),
            Self::Text(rule) => rule.expects.into(),
            Self::Path => "a path".into(),
            Self::LogFilter => rule::LOG_FILTER.into(),
            Self::List { each, items_min, items_max } => {
                format!("a list of {items_min} to {items_max}, each {}", each.expects)
            }
        }
    }
}

/// Parses a duration. A bare number is in milliseconds.
fn read_duration(raw: &Raw) -> Option<Duration> {
    bare_number(raw).map(Duration::from_millis).or_else(|| quantity::duration(read_text(raw)?))
}

/// Returns the value if it is a bare number: a TOML integer or untyped digits. A TOML string must have a
/// unit.
fn bare_number(raw: &Raw) -> Option<u64> {
    match raw {
        Raw::Integer(number) => u64::try_from(*number).ok(),
        Raw::Plain(text) => quantity::digits(text),
        Raw::Text(_) | Raw::Flag(_) | Raw::List(_) | Raw::Unusable(_) => None,
    }
}

fn read_count(raw: &Raw) -> Option<u64> {
    match raw {
        Raw::Integer(number) => u64::try_from(*number).ok(),
        Raw::Plain(text) | Raw::Text(text) => quantity::digits(text),
        Raw::Flag(_) | Raw::List(_) | Raw::Unusable(_) => None,
    }
}

fn read_size(raw: &Raw) -> Option<u64> {
    read_text(raw).map_or_else(|| read_count(raw), quantity::size)
}

fn read_text(raw: &Raw) -> Option<&str> {
    match raw {
        Raw::Plain(text) | Raw::Text(text) => Some(text),
        Raw::Integer(_) | Raw::Flag(_) | Raw::List(_) | Raw::Unusable(_) => None,
    }
}

/// Accepts the boolean spellings that are common in systemd and YAML.
fn read_flag(raw: &Raw) -> Option<bool> {
    const YES: [&str; 4] = ["true", "yes", "on", "1"];
    const NO: [&str; 4] = ["false", "no", "off", "0"];
    let text = match raw {
        Raw::Flag(flag) => return Some(*flag),
        raw => read_text(raw)?.trim(),
    };
    let is_one_of = |words: [&str; 4]| words.iter().any(|word| word.eq_ignore_ascii_case(text));
    is_one_of(YES).then_some(true).or_else(|| is_one_of(NO).then_some(false))
}

/// Splits text into items at commas and line breaks.
fn read_list(raw: &Raw, each: &Rule) -> Option<Vec<String>> {
    if let Raw::List(items) = raw {
        return Some(items.clone());
    }
    let items = read_text(raw)?.split([',', '\n']).map(|item| without_quotes(item.trim()));
    Some(items.filter(|item| !item.is_empty()).flat_map(|item| split_item(item, each)).collect())
}

/// Splits an invalid item at spaces and semicolons if all resulting parts are valid.
fn split_item(item: &str, each: &Rule) -> Vec<String> {
    let is_item = |text: &str| (each.check)(text).is_ok();
    let words: Vec<&str> = item.split([' ', '\t', ';']).filter(|word| !word.is_empty()).collect();
    let are_items = !is_item(item) && !words.is_empty() && words.iter().all(|word| is_item(word));
    if are_items { words.into_iter().map(String::from).collect() } else { vec![item.into()] }
}

/// Strips one pair of matching quotes, unless the same quote also occurs between them.
pub(crate) fn without_quotes(text: &str) -> &str {
    let between =
        |quote: char| text.strip_prefix(quote)?.strip_suffix(quote).filter(|inner| !inner.contains(quote));
    between('"').or_else(|| between('\'')).unwrap_or(text)
}

/// Returns `text` without the secrets of tickets, and without the user names and passwords of URLs.
///
/// ```
/// let shown = macula_config::redacted("[\"a=http://ada:p@ss@proxy:3128\", \"b=c@d\"]");
/// assert_eq!(shown, "[\"a=http://…@proxy:3128\", \"b=c@d\"]");
/// ```
pub fn redacted(text: &str) -> String {
    let redact = |word: &str| {
        let login =
            word.split_once("://").and_then(|(scheme, rest)| Some((scheme, rest.rsplit_once('@')?.1)));
        login.map_or_else(|| word.to_owned(), |(scheme, host)| format!("{scheme}://…@{host}"))
    };
    Ticket::redact(text).split(' ').map(redact).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const SPAN: Kind = Kind::Duration { min: Duration::from_millis(10), max: Duration::from_secs(3_600) };
    const COUNT: Kind = Kind::Count { min: 1, max: 100, unit: "things" };
    const LIST: Kind = Kind::List {
        each: Rule {
            expects: "a word",
            check: |text| match text.chars().all(char::is_alphabetic) {
                true => Ok(()),
                false => Err(format!("`{text}` is not valid")),
            },
        },
        items_min: 0,
        items_max: 2,
    };

    fn plain(text: &str) -> Raw {
        Raw::Plain(text.into())
    }

    #[test]
    fn durations_accept_units_or_bare_milliseconds() {
        for (raw, millis) in [
            (Raw::Text("1.5s".into()), 1_500),
            (Raw::Text("500ms".into()), 500),
            (Raw::Text("2 m".into()), 120_000),
            (Raw::Integer(250), 250),
            (plain("250"), 250),
            (plain(" 1m30s\r"), 90_000),
        ] {
            assert_eq!(SPAN.read(&raw), Ok(Value::Duration(Duration::from_millis(millis))), "{raw}");
        }
    }

    #[test]
    fn invalid_durations_report_syntax_or_range() {
        for raw in ["", "s", "-1s", "+1s", "1 year", "99999999999999999999d"] {
            let error = SPAN.read(&plain(raw));
            let rule = "expected a duration from 10ms to 1h, as in 500ms, 1.5s or 1m30s";
            assert_eq!(error, Err(rule.into()), "{raw}");
        }
        for raw in ["9ms", "2h", "0"] {
            assert_eq!(SPAN.read(&plain(raw)), Err("expected a duration from 10ms to 1h".into()), "{raw}");
        }
        let seconds = SPAN.read(&Raw::Integer(5)).unwrap_err();
        assert_eq!(seconds, "expected a duration from 10ms to 1h, and 5 without a unit is 5ms");
        assert!(SPAN.read(&Raw::Text("250".into())).is_err(), "a TOML string needs a unit");
        assert!(SPAN.read(&Raw::Integer(-1)).is_err());
    }

    #[test]
    fn counts_are_integers_in_range() {
        assert_eq!(COUNT.read(&Raw::Integer(100)), Ok(Value::Count(100)));
        assert_eq!(COUNT.read(&plain(" 7 ")), Ok(Value::Count(7)));
        assert_eq!(COUNT.read(&Raw::Text("7".into())), Ok(Value::Count(7)));
        for raw in [Raw::Integer(0), Raw::Integer(101), Raw::Integer(-1), plain("7k"), plain("")] {
            assert_eq!(COUNT.read(&raw), Err("expected a number of things from 1 to 100".into()), "{raw}");
        }
    }

    #[test]
    fn sizes_are_integers_or_have_a_unit() {
        const SIZE: Kind = Kind::Size { min: 1, max: 100_000 };
        for (raw, bytes) in [
            (Raw::Integer(100), 100),
            (plain("64KiB"), 65_536),
            (Raw::Text("8kB".into()), 8_000),
            (plain("99"), 99),
        ] {
            assert_eq!(SIZE.read(&raw), Ok(Value::Count(bytes)), "{raw}");
        }
        let rule = "expected a number of bytes from 1 to 100000";
        assert_eq!(SIZE.read(&plain("8MB")), Err(rule.into()));
        assert_eq!(SIZE.read(&plain("much")), Err(format!("{rule}, as in 65536, 64KiB or 8MB")));
    }

    #[test]
    fn flags_accept_common_spellings() {
        for raw in [Raw::Flag(true), plain(" True "), plain("yes"), plain("1"), Raw::Text("ON".into())] {
            assert_eq!(Kind::Flag.read(&raw), Ok(Value::Flag(true)), "{raw}");
        }
        for raw in [Raw::Flag(false), plain("FALSE"), plain("no"), plain("0\r"), plain("off")] {
            assert_eq!(Kind::Flag.read(&raw), Ok(Value::Flag(false)), "{raw}");
        }
        for raw in [plain("maybe"), plain("2"), Raw::Integer(1), plain("")] {
            assert_eq!(Kind::Flag.read(&raw), Err("expected true or false".into()), "{raw}");
        }
    }

    #[test]
    fn keywords_are_case_insensitive() {
        let strategies = Kind::Choice(&["local-first", "random"]);
        for text in ["local-first", "Local_First", " LOCAL-FIRST "] {
            assert_eq!(strategies.read(&plain(text)), Ok(Value::Text("local-first".into())), "{text}");
        }
        assert_eq!(strategies.read(&plain("first")), Err("expected one of local-first, random".into()));
        for text in ["WARN", "warning", " warn ", "Warn"] {
            assert_eq!(Kind::LogFilter.read(&plain(text)), Ok(Value::Text("warn".into())), "{text}");
        }
    }

    #[test]
    fn list_errors_name_the_invalid_item() {
        for text in [" a , b ,", "a\r\nb\r\n", "\"a\",'b'", "a b", "a; b"] {
            assert_eq!(LIST.read(&plain(text)), Ok(Value::List(vec!["a".into(), "b".into()])), "{text}");
        }
        assert_eq!(LIST.read(&plain("")), Ok(Value::List(vec![])));
        assert_eq!(LIST.read(&Raw::Text("a,b".into())), Ok(Value::List(vec!["a".into(), "b".into()])));
        let rule = "expected a list of 0 to 2, each a word";
        assert_eq!(LIST.read(&plain("a,b!")), Err(format!("{rule}: `b!` is not valid")));
        assert_eq!(LIST.read(&plain("a,b,c")), Err(format!("{rule}: there are 3")));
        assert_eq!(LIST.read(&Raw::Integer(1)), Err(rule.into()));
    }

    proptest! {
        #[test]
        fn parsing_never_panics(text: String) {
            for kind in [SPAN, COUNT, LIST, Kind::Flag, Kind::LogFilter, Kind::Path] {
                let _ = kind.read(&Raw::Plain(text.clone()));
                let _ = kind.read(&Raw::Text(text.clone()));
            }
        }
    }
}
