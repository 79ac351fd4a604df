//! Converts Fahrenheit readings on `raw.X` to Celsius on `celsius.X`.
//!
//! A number is replaced. A JSON object with a `fahrenheit` member gains a `celsius` member.

use macula_plugin_sdk::{Message, Output, Result, export};
use serde::Deserialize;
use serde::de::IgnoredAny;

export!(on_message);

fn on_message(message: &Message) -> Result {
    // A topic has slashes instead of dots if one of its segments contains a dot.
    let suffix = message.topic().strip_prefix("raw").filter(|suffix| suffix.starts_with(['.', '/']));
    let topic = ["celsius", suffix.ok_or("expected a topic below `raw`")?].concat();
    let payload = match message.payload().trim_ascii() {
        object @ [b'{', ..] => add_celsius(object)?,
        number => convert_number(number)?,
    };
    Output::copy_of(message).payload(payload).emit(&topic);
    Ok(())
}

fn convert_number(number: &[u8]) -> Result<Vec<u8>> {
    let fahrenheit = serde_json::from_slice(number).map_err(|_| "expected a number or a JSON object")?;
    Ok(serde_json::to_vec(&to_celsius(fahrenheit))?)
}

/// The members that the conversion needs. Skipping the others is much faster than building a `Value`.
#[derive(Deserialize)]
struct Reading {
    fahrenheit: f64,
    celsius: Option<IgnoredAny>,
}

fn add_celsius(object: &[u8]) -> Result<Vec<u8>> {
    let reading: Reading = serde_json::from_slice(object)?;
    if reading.celsius.is_some() {
        return Ok(object.to_vec());
    }
    let without_closing_brace = &object[..object.len() - 1];
    let mut converted = Vec::with_capacity(object.len() + 32);
    converted.extend_from_slice(without_closing_brace);
    converted.extend_from_slice(br#","celsius":"#);
    serde_json::to_writer(&mut converted, &to_celsius(reading.fahrenheit))?;
    converted.push(b'}');
    Ok(converted)
}

/// Converts a temperature, and rounds it to one decimal place.
fn to_celsius(fahrenheit: f64) -> f64 {
    let tenths = ((fahrenheit - 32.0) / 1.8 * 10.0).round();
    // Adding zero turns -0.0 into 0.0.
    tenths / 10.0 + 0.0
}

#[cfg(test)]
mod tests {
    use macula_plugin_sdk::testing::{TestMessage, TestNode};

    use super::*;

    fn convert(topic: &str, payload: &str) -> std::result::Result<Vec<TestMessage>, String> {
        TestNode::new().message(on_message, TestMessage::new(topic, payload))
    }

    #[test]
    fn a_number_is_converted() {
        assert_eq!(convert("raw.t", "70.2"), Ok(vec![TestMessage::new("celsius.t", "21.2")]));
        assert_eq!(convert("raw/v1.0", "31.99\n"), Ok(vec![TestMessage::new("celsius/v1.0", "0.0")]));
    }

    #[test]
    fn an_object_gains_one_celsius_member() {
        let converted = r#"{"fahrenheit":-40,"room":"attic","celsius":-40.0}"#;
        for payload in [r#"{"fahrenheit":-40,"room":"attic"}"#, converted] {
            assert_eq!(convert("raw.t", payload), Ok(vec![TestMessage::new("celsius.t", converted)]));
        }
    }

    #[test]
    fn other_input_is_an_error() {
        assert_eq!(convert("raw.t", "warm"), Err("expected a number or a JSON object".into()));
        assert!(convert("raw.t", "{}").unwrap_err().contains("missing field `fahrenheit`"));
        assert_eq!(convert("rawhide.t", "70.2"), Err("expected a topic below `raw`".into()));
    }
}
