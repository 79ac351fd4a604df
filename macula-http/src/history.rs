//! Handler logic for reading a captured log by topic and time, and its output as CSV.

use data_encoding::BASE64;
use macula::coordination::HistoryQuery;
use macula::pubsub::UnixMillis;
use macula::pubsub::spelling::canonical;

use crate::failure::Failure;
use crate::times::{MessageTime, format_time, parse_time};

/// The line that precedes the [rows](csv_row).
pub const CSV_HEADER: &str = "time,topic,payload,encoding,time_uncertain,offset\r\n";

/// Builds a query from a request's parameters.
///
/// # Errors
/// The pattern or a time is invalid, or the times are in the wrong order.
pub fn query(
    pattern: Option<&str>,
    since: Option<&str>,
    until: Option<&str>,
) -> Result<HistoryQuery, Failure> {
    let time = |name: &str, text: Option<&str>| {
        text.map(parse_time).transpose().map_err(|why| Failure::invalid(format!("`{name}`: {why}")))
    };
    let since = time("since", since)?.unwrap_or_default();
    let until = time("until", until)?.unwrap_or(UnixMillis(u64::MAX));
    if since > until {
        return Err(Failure::invalid("`since` is later than `until`"));
    }
    Ok(HistoryQuery::new(&canonical(pattern.unwrap_or("#")))?.since(since).until(until))
}

/// Formats a message as a line of CSV (RFC 4180).
pub fn csv_row(offset: u64, time: MessageTime, topic: &str, payload: &[u8]) -> String {
    let (payload, encoding) = match str::from_utf8(payload) {
        Ok(text) if !text.contains(|c: char| c.is_control() && !c.is_ascii_whitespace()) => {
            (cell(text), "text")
        }
        _ => (cell(&BASE64.encode(payload)), "base64"),
    };
    let published = time.published_ms.map(UnixMillis).map(format_time).unwrap_or_default();
    format!("{published},{},{payload},{encoding},{},{offset}\r\n", cell(topic), time.time_uncertain)
}

/// Quotes text. An apostrophe keeps a spreadsheet from running it as a formula, and is doubled so that this can be undone.
fn cell(text: &str) -> String {
    if text.parse::<f64>().is_ok_and(f64::is_finite) {
        return text.to_owned();
    }
    let is_formula =
        text.trim_start().starts_with(['=', '+', '-', '@']) || text.starts_with(['\t', '\r', '\'']);
    format!("\"{}{}\"", if is_formula { "'" } else { "" }, text.replace('"', "\"\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_stays_text_and_numbers_stay_numbers() {
        for (text, expected) in [
            ("-3.5", "-3.5"),
            ("-3+cmd|' /C calc'!A0", "\"'-3+cmd|' /C calc'!A0\""),
            (" =1+1", "\"' =1+1\""),
            ("-inf", "\"'-inf\""),
            ("'a", "\"''a\""),
            ("a,\"b\"\n", "\"a,\"\"b\"\"\n\""),
        ] {
            assert_eq!(cell(text), expected);
        }
        let time = MessageTime { published_ms: Some(1_500), time_uncertain: true };
        assert_eq!(
            csv_row(7, time, "@a", b"\x1b"),
            "1970-01-01T00:00:01.500Z,\"'@a\",\"Gw==\",base64,true,7\r\n"
        );
    }
}
