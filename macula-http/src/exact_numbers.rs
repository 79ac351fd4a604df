//! Preserves the original digits of numbers in payloads. Parsing into a `Value` rounds long numbers and turns
//! `1.10` into `1.1`.

use std::collections::BTreeMap;

use serde_json::Number;
use serde_json::value::{RawValue, to_raw_value};

/// Maximum nesting depth of payloads in requests.
const DEPTH_MAX: usize = 4;

/// Moves each JSON payload whose numbers would be altered by parsing into its `text` field. Returns `None` if
/// no number in the document would be altered, or if the document is not JSON.
pub(crate) fn with_written_numbers(document: &[u8]) -> Option<String> {
    let document = std::str::from_utf8(document).ok().filter(|json| loses_as_value(json))?;
    Some(rewrite(serde_json::from_str(document).ok()?, DEPTH_MAX)?.get().to_owned())
}

fn rewrite(document: &RawValue, depth_max: usize) -> Option<Box<RawValue>> {
    let json = document.get();
    if depth_max == 0 || !loses_as_value(json) {
        return Some(document.to_owned());
    }
    if let Ok(items) = serde_json::from_str::<Vec<&RawValue>>(json) {
        let items = items.into_iter().map(|item| rewrite(item, depth_max - 1));
        return to_raw_value(&items.collect::<Option<Vec<_>>>()?).ok();
    }
    let Ok(mut fields) = serde_json::from_str::<BTreeMap<String, Box<RawValue>>>(json) else {
        return Some(document.to_owned());
    };
    let is = |name: &str, value: &str| fields.get(name).is_some_and(|found| found.get() == value);
    let is_payload = is("encoding", "\"json\"") && (is("text", "null") || !fields.contains_key("text"));
    if let Some(payload) = fields.get("payload").filter(|_| is_payload) {
        let text = to_raw_value(payload.get()).ok()?;
        fields.extend([("payload".to_owned(), to_raw_value(&()).ok()?), ("text".to_owned(), text)]);
    } else {
        for field in fields.values_mut() {
            *field = rewrite(field, depth_max - 1)?;
        }
    }
    to_raw_value(&fields).ok()
}

/// Returns whether `json` has a number that a round trip through `Value` would change.
fn loses_as_value(json: &str) -> bool {
    let mut rest = json;
    while let Some(start) = rest.find(|c: char| c == '"' || c == '-' || c.is_ascii_digit()) {
        rest = &rest[start..];
        let length = match rest.strip_prefix('"') {
            Some(string) => 1 + end_of_string(string),
            None => rest.find(|c: char| !c.is_ascii_digit() && !"+-.eE".contains(c)).unwrap_or(rest.len()),
        };
        let (token, behind) = rest.split_at(length);
        let keep = |number: Number| number.to_string() == token;
        if !token.starts_with('"') && !serde_json::from_str(token).is_ok_and(keep) {
            return true;
        }
        rest = behind;
    }
    false
}

/// Returns the offset after the closing quote. `text` starts just after the opening quote.
fn end_of_string(text: &str) -> usize {
    let mut is_escaped = false;
    let ends = |c: char| {
        let ends = c == '"' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        ends
    };
    text.find(ends).map_or(text.len(), |end| end + 1)
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;
    use crate::Payload;

    #[derive(Deserialize)]
    struct Publish {
        #[serde(flatten)]
        payload: Payload,
    }

    /// Returns the bytes that a request with this payload would publish.
    fn published(payload: &str) -> String {
        let request = format!(r#"{{"topic": "a", "encoding": "json", "payload": {payload}, "wait_ms": 5}}"#);
        let exact = with_written_numbers(request.as_bytes()).unwrap_or(request);
        let (bytes, _) = serde_json::from_str::<Publish>(&exact).unwrap().payload.to_bytes().unwrap();
        String::from_utf8(bytes.to_vec()).unwrap()
    }

    #[test]
    fn numbers_are_published_as_they_were_written() {
        for payload in [
            "18446744073709551616",
            "0.1000000000000000055511151231257827",
            "1.10",
            "1e400",
            "[-0,1E5]",
            r#"{"a\"1":"\\","b":1.10}"#,
        ] {
            assert_eq!(published(payload), payload);
        }
        assert_eq!(
            published(r#"{ "a": [21.5, "1.10"] }"#),
            r#"{"a":[21.5,"1.10"]}"#,
            "other JSON is normalized"
        );
    }

    #[test]
    fn payloads_in_lists_are_found_and_nothing_else_is_changed() {
        let request = r#"{"entries":[{"encoding":"json","payload":1.10},{"encoding":"text","payload":"1.10"}],"log":"a"}"#;
        let exact = with_written_numbers(request.as_bytes()).unwrap();
        assert_eq!(
            exact,
            r#"{"entries":[{"encoding":"json","payload":null,"text":"1.10"},{"encoding":"text","payload":"1.10"}],"log":"a"}"#
        );
        for kept in [r#"{"for_ms":10,"payload":"1e5"}"#, "", "{", "\u{feff}", r#"""#] {
            assert_eq!(with_written_numbers(kept.as_bytes()), None, "{kept}");
        }
        let deep = "[".repeat(100_000) + "1.10";
        assert_eq!(with_written_numbers(deep.as_bytes()), None, "the document is not JSON");
        let deep = deep + &"]".repeat(100_000);
        assert_eq!(with_written_numbers(deep.as_bytes()).as_ref(), Some(&deep));
    }
}
