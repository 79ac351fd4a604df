//! Accepts integers written as floats, such as `180.0`, which some languages produce.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, Unexpected, Visitor};
use serde_json::value::{RawValue, to_raw_value};

/// Maximum nesting depth of integer fields in requests.
const DEPTH_MAX: usize = 4;

/// 2^53, above which an `f64` cannot represent every integer.
const EXACT_MAX: f64 = 9_007_199_254_740_992.0;

/// Fields with user content, which is never rewritten.
const CONTENT: [&str; 2] = ["payload", "text"];

/// A non-negative integer that may be written as a float.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Whole(pub u64);

impl<'de> Deserialize<'de> for Whole {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_u64(Reader)
    }
}

/// Deserializes a [`Whole`] as a `u64`, for use with `#[serde(deserialize_with = "whole")]`.
///
/// # Errors
/// The value is not a non-negative integer.
pub fn whole<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    Whole::deserialize(from).map(|Whole(number)| number)
}

/// Deserializes an optional [`Whole`] as an `Option<u64>`.
///
/// # Errors
/// The value is not a non-negative integer.
pub fn whole_if_any<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    Option::<Whole>::deserialize(from).map(|number| number.map(|Whole(number)| number))
}

struct Reader;

impl Visitor<'_> for Reader {
    type Value = Whole;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a non-negative whole number")
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<Whole, E> {
        Ok(Whole(number))
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<Whole, E> {
        let exact = exact(number).and_then(|number| u64::try_from(number).ok());
        exact.map(Whole).ok_or_else(|| E::invalid_value(Unexpected::Float(number), &self))
    }
}

fn exact(number: f64) -> Option<i64> {
    (number.fract() == 0.0 && number.abs() <= EXACT_MAX).then_some(number as i64)
}

/// Rewrites integral floats as integers, except in payloads. Returns `None` if the document is not JSON.
pub(crate) fn with_whole_numbers(document: &[u8]) -> Option<String> {
    let document: &RawValue = serde_json::from_slice(document).ok()?;
    Some(rewrite(document, DEPTH_MAX)?.get().to_owned())
}

fn rewrite(document: &RawValue, depth_max: usize) -> Option<Box<RawValue>> {
    let json = document.get();
    if depth_max == 0 {
        return Some(document.to_owned());
    }
    match json.as_bytes().first()? {
        b'-' | b'0'..=b'9' if json.contains(['.', 'e', 'E']) => {
            let exact = json.parse().ok().and_then(exact);
            exact.map_or_else(|| Some(document.to_owned()), |number| to_raw_value(&number).ok())
        }
        b'[' => {
            let items: Vec<&RawValue> = serde_json::from_str(json).ok()?;
            let items = items.into_iter().map(|item| rewrite(item, depth_max - 1));
            to_raw_value(&items.collect::<Option<Vec<_>>>()?).ok()
        }
        b'{' => {
            let mut fields: BTreeMap<String, Box<RawValue>> = serde_json::from_str(json).ok()?;
            for (_, field) in fields.iter_mut().filter(|(name, _)| !CONTENT.contains(&name.as_str())) {
                *field = rewrite(field, depth_max - 1)?;
            }
            to_raw_value(&fields).ok()
        }
        _ => Some(document.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_numbers_are_read_however_they_are_written() {
        for (json, number) in [("180", 180), ("180.0", 180), ("1.8e2", 180), ("0.0", 0)] {
            assert_eq!(serde_json::from_str::<Whole>(json).unwrap(), Whole(number), "{json}");
        }
        for wrong in ["180.5", "-1.0", "-1", "1e300", "\"180\""] {
            assert!(serde_json::from_str::<Whole>(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn payloads_keep_their_numbers() {
        let document = br#"{"for_ms":60000.0,"entries":[{"payload":180.0,"at":-2.0}],"ratio":1.5}"#;
        let whole = r#"{"entries":[{"at":-2,"payload":180.0}],"for_ms":60000,"ratio":1.5}"#;
        assert_eq!(with_whole_numbers(document).unwrap(), whole);
        assert_eq!(with_whole_numbers(b"{"), None);
    }
}
