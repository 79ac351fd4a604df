//! Points in time in requests and responses.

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

/// Parses a date with an optional time and zone, an age such as `2h`, or a Unix time in seconds or milliseconds.
///
/// # Errors
/// Returns a description of the accepted forms.
pub fn parse_time(text: &str) -> Result<UnixMillis, String> {
    let text = text.trim();
    let unix_ms = match text.parse::<u64>() {
        Ok(ms @ (0 | 100_000_000_000..100_000_000_000_000)) => Some(ms),
        Ok(seconds @ 1_000_000_000..100_000_000_000) => Some(seconds * 1_000),
        // It may be a year, a date without dashes, or in another unit.
        Ok(_) => None,
        Err(_) => parse_date(text).or_else(|| parse_age(text)),
    };
    unix_ms.map(UnixMillis).ok_or_else(|| {
        "expected an age such as `2h`, a date such as `2026-03-01` or `2026-03-01T14:30+01:00` (UTC by default), or a \
         Unix time in seconds or milliseconds"
            .into()
    })
}

fn parse_date(text: &str) -> Option<u64> {
    let (date, time) = text.split_once(['T', 't', ' ']).unwrap_or((text, "00:00"));
    let (time, zone) = time.split_at(time.find(['Z', 'z', '+', '-', ' ']).unwrap_or(time.len()));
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
    let parsed = OffsetDateTime::parse(&format!("{date}T{time}{seconds}{zone}"), &Rfc3339).ok()?;
    Some(u64::try_from(parsed.unix_timestamp_nanos() / 1_000_000).unwrap_or(0))
}

fn parse_age(text: &str) -> Option<u64> {
    let age = text.strip_prefix('-').unwrap_or(text);
    match AGE.read(&Raw::Text(age.to_owned())) {
        Ok(Value::Duration(age)) if text.ends_with(char::is_alphabetic) => {
            Some(SystemClock::default().unix().0.saturating_sub(millis(age)))
        }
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
    fn ambiguous_times_are_refused() {
        for text in
            ["", "2026", "20260301", "1.5", "-3", "01/03/2026", "2026-02-30", "14:30", "1772323200000000"]
        {
            assert!(parse_time(text).is_err(), "{text}");
        }
    }
}
