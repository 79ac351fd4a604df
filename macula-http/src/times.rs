//! Points in time in requests and responses.

use std::str::FromStr;
use std::time::Duration;

use macula::config::{Kind, Raw, Value};
use macula::pubsub::{PublicationTime, UnixMillis};
use macula_proto::{Clock as _, SystemClock};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use time::format_description::well_known::Rfc3339;
use time::{OffsetDateTime, UtcDateTime};

use crate::answer::millis;

const AGE: Kind = Kind::Duration { min: Duration::ZERO, max: Duration::from_secs(36_500 * 86_400) };

/// The names of days, by their distance from today.
const DAY_NAMES: [&str; 2] = ["TODAY", "YESTERDAY"];

/// A message's time of publication.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct MessageTime {
    /// Time of publication in Unix milliseconds. A message that was not stored may have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub published_ms: Option<u64>,
    /// Whether that time comes from a clock that could not be verified.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub time_uncertain: bool,
}

impl From<Option<PublicationTime>> for MessageTime {
    fn from(time: Option<PublicationTime>) -> Self {
        time.map_or_else(Self::default, |time| Self {
            published_ms: Some(time.at.0),
            time_uncertain: time.is_uncertain,
        })
    }
}

/// A point in time as a user has written it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WrittenTime {
    /// The time.
    pub at: UnixMillis,
    /// Whether it is a date without a zone, which was read as UTC.
    pub lacks_zone: bool,
}

impl WrittenTime {
    /// Returns a note on how the parameter `name` was read, if it [lacks a zone](Self::lacks_zone).
    pub fn note(self, name: &str) -> Option<String> {
        self.lacks_zone.then(|| {
            let time = format_time(self.at);
            format!("`{name}` has no time zone and was read as UTC, {time}; for local time, append an offset such as ` +01:00`")
        })
    }

    fn parse(text: &str, now: UnixMillis) -> Option<Self> {
        let unix_ms = match text.parse::<u64>() {
            // As milliseconds, a date and time such as 202701041200 would be in the 1970s.
            Ok(190_000_000_000..220_000_000_000) => return None,
            Ok(ms @ (0 | 100_000_000_000..100_000_000_000_000)) => ms,
            Ok(seconds @ 1_000_000_000..100_000_000_000) => seconds * 1_000,
            // It may be a year, a date without dashes, or in another unit.
            Ok(_) => return None,
            Err(_) => match parse_age(text) {
                Some(age) => now.0.saturating_sub(millis(age)),
                None => return parse_date(&text.to_ascii_uppercase(), now),
            },
        };
        Some(Self { at: UnixMillis(unix_ms), lacks_zone: false })
    }
}

/// Accepts the forms of [`parse_time`].
impl FromStr for WrittenTime {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::parse(text.trim(), SystemClock::default().unix()).ok_or_else(|| {
            "expected an age such as `2h` or `2 hours ago`, `now`, a date such as `today 8:00`, `yesterday`, `2026-03-01` or \
             `2026-03-01T14:30+01:00` (UTC by default), or a Unix time in seconds or milliseconds"
                .into()
        })
    }
}

/// Parses `now`, an age such as `2h` or `2 hours ago`, a Unix time in seconds or milliseconds, or a date with an optional time
/// and zone. The date may be `today` or `yesterday`.
///
/// # Errors
/// Returns a description of the accepted forms.
pub fn parse_time(text: &str) -> Result<UnixMillis, String> {
    text.parse().map(|time: WrittenTime| time.at)
}

/// Parses a date in upper case.
fn parse_date(text: &str, now: UnixMillis) -> Option<WrittenTime> {
    let days_ago = DAY_NAMES.iter().position(|name| text.starts_with(name));
    let (date, rest) = match days_ago {
        Some(days) => ("1970-01-01", &text[DAY_NAMES[days].len()..]),
        None => text.split_at_checked("1970-01-01".len())?,
    };
    let time = rest.strip_prefix(['T', ' ']).unwrap_or(rest);
    // After a bare date, `-14:30` may be meant as a time.
    if rest.starts_with(|first: char| first == '-' || first.is_ascii_digit()) {
        return None;
    }
    let (time, zone) = time.split_at(time.find(['Z', 'U', '+', '-', ' ']).unwrap_or(time.len()));
    let time = if time.is_empty() { "00:00" } else { time };
    let lacks_zone = zone.is_empty();
    let time = if time.find(':') == Some(1) { format!("0{time}") } else { time.to_owned() };
    let seconds = if time.len() == "00:00".len() { ":00" } else { "" };
    let mut zone = match zone.trim() {
        "" | "UTC" => "Z".to_owned(),
        // In a query, an unescaped `+` arrives as a space.
        offset if offset.starts_with(|first: char| first.is_ascii_digit()) => format!("+{offset}"),
        zone => zone.to_owned(),
    };
    // `date +%z` omits the colon, and PostgreSQL the minutes.
    match zone.len() {
        3 => zone.push_str(":00"),
        5 if zone.is_ascii() => zone.insert(3, ':'),
        _ => {}
    }
    let mut parsed = OffsetDateTime::parse(&format!("{date}T{time}{seconds}{zone}"), &Rfc3339).ok()?;
    if let Some(days) = days_ago {
        let then =
            OffsetDateTime::from_unix_timestamp((now.0 / 1_000).cast_signed() - 86_400 * days as i64).ok()?;
        parsed = parsed.replace_date(then.checked_to_offset(parsed.offset())?.date());
    }
    let at = UnixMillis(u64::try_from(parsed.unix_timestamp_nanos() / 1_000_000).unwrap_or(0));
    Some(WrittenTime { at, lacks_zone })
}

fn parse_age(text: &str) -> Option<Duration> {
    if text.eq_ignore_ascii_case("now") {
        return Some(Duration::ZERO);
    }
    let age = match text.rsplit_once(' ') {
        Some((age, word)) if word.eq_ignore_ascii_case("ago") => age.trim_end(),
        _ => text.strip_prefix('-').unwrap_or(text),
    };
    match AGE.read(&Raw::Text(age.to_owned())) {
        Ok(Value::Duration(duration)) if age.ends_with(char::is_alphabetic) => Some(duration),
        _ => None,
    }
}

/// Formats a time as in `2026-03-01T13:30:00.000Z`.
pub fn format_time(time: UnixMillis) -> String {
    let utc = UtcDateTime::from_unix_timestamp((time.0 / 1_000).cast_signed()).unwrap_or(UtcDateTime::MAX);
    let (hour, minute, second) = utc.as_hms();
    format!("{}T{hour:02}:{minute:02}:{second:02}.{:03}Z", utc.date(), time.0 % 1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offset_needs_no_colon() {
        for zone in ["+01", "+0100", " +0100"] {
            assert_eq!(parse_time(&format!("1970-01-01 01:01{zone}")), Ok(UnixMillis(60_000)));
        }
    }

    #[test]
    fn a_time_has_many_spellings() {
        for text in [
            "2026-03-01",
            "2026-03-01 00:00",
            " 2026-03-01T00:00:00.000Z\r\n",
            "2026-03-01T01:00+01:00",
            "2026-03-01T01:00:00 01:00",
            "2026-02-28 19:00:00 -05:00",
            "1772323200",
            "1772323200000",
        ] {
            assert_eq!(
                parse_time(text).map(format_time).as_deref(),
                Ok("2026-03-01T00:00:00.000Z"),
                "{text}"
            );
        }
        assert!(parse_time("2h").unwrap() < parse_time("90m").unwrap());
    }

    #[test]
    fn words_are_relative_to_now_and_a_missing_zone_is_noted() {
        let now = parse_time("2026-03-01T23:30Z").unwrap();
        for (text, expected, lacks_zone) in [
            ("now", "03-01T23:30", false),
            ("2 hours ago", "03-01T21:30", false),
            ("1 Day Ago", "02-28T23:30", false),
            ("today", "03-01T00:00", true),
            ("Yesterday 14:30", "02-28T14:30", true),
            ("today 8:00", "03-01T08:00", true),
            ("today +01:00", "03-01T23:00", false),
            ("yesterday UTC", "02-28T00:00", false),
            ("2026-03-01 14:30", "03-01T14:30", true),
            ("2026-03-01 -05:00", "03-01T05:00", false),
        ] {
            let time = WrittenTime::parse(text, now).expect(text);
            assert_eq!(format_time(time.at), format!("2026-{expected}:00.000Z"), "{text}");
            assert_eq!(time.note("since").is_some(), lacks_zone, "{text}");
        }
        for text in ["2 ago", "1M ago", "todays", "2026-03-01-14:30", "today 14:30 CET"] {
            assert_eq!(WrittenTime::parse(text, now), None, "{text}");
        }
    }

    #[test]
    fn ambiguous_times_are_refused() {
        for text in [
            "",
            "2026",
            "20260301",
            "202603011200",
            "1.5",
            "-3",
            "01/03/2026",
            "2026-02-30",
            "14:30",
            "1772323200000000",
        ] {
            assert!(parse_time(text).is_err(), "{text}");
        }
    }
}
