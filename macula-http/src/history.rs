//! Handler logic for reading a captured log by topic and time, and its output as CSV.

use data_encoding::BASE64;
use macula::coordination::HistoryQuery;
use macula::pubsub::UnixMillis;
use macula::pubsub::spelling::canonical;

use crate::failure::Failure;
use crate::times::{MessageTime, format_time, parse_time};

/// The line that precedes the [rows](csv_row).
pub const CSV_HEADER: &str = "time,topic,payload,encoding,time_uncertain,offset\r\n";

/// The characters other than the comma at which a spreadsheet may end a cell.
const CELL_BREAKS: [char; 4] = [';', '\t', '\r', '\n'];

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
        return Err(Failure::invalid(format!(
            "`since` is later than `until`: {} and {}",
            format_time(since),
            format_time(until)
        )));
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

/// Returns a number without its padding, or quoted text.
///
/// A spreadsheet that expects another separator than the comma ignores the quotes, and starts a cell after each of
/// [`CELL_BREAKS`]. An apostrophe keeps it from running a cell as a formula, and is doubled so that this can be undone.
fn cell(text: &str) -> String {
    if is_number(text) {
        return text.trim().to_owned();
    }
    let mut quoted = String::from('"');
    for (index, part) in text.split_inclusive(CELL_BREAKS).enumerate() {
        let is_unsafe = match index {
            0 => is_formula(text) || text.starts_with(['\t', '\r']),
            _ => is_formula(part.trim_end_matches(CELL_BREAKS).trim_start_matches(['"', ' '])),
        };
        if is_unsafe || part.starts_with('\'') {
            quoted.push('\'');
        }
        quoted.push_str(&part.replace('"', "\"\""));
    }
    quoted + "\""
}

fn is_formula(text: &str) -> bool {
    // A comma may be a decimal one, or follow an element of a JSON array.
    let is_numeric = text.trim_end().split_terminator(',').all(is_number);
    text.trim_start().starts_with(['=', '+', '-', '@']) && !is_numeric
}

fn is_number(text: &str) -> bool {
    text.trim().parse::<f64>().is_ok_and(f64::is_finite)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_stays_text_and_numbers_stay_numbers() {
        for (text, expected) in [
            ("-3.5", "-3.5"),
            ("  -3.5\r\n", "-3.5"),
            ("-3,5", "\"-3,5\""),
            ("21;-3.5;", "\"21;-3.5;\""),
            ("[\n -1,\n -2\n]", "\"[\n -1,\n -2\n]\""),
            ("low;=1+1;-1+1;'a", "\"low;'=1+1;'-1+1;''a\""),
            ("-1\r\n=2\t @a;\"=3", "\"'-1\r\n'=2\t' @a;'\"\"=3\""),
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
