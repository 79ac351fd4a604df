//! Rejects a gateway client's message unless it is a JSON object with the required members.
//!
//! The setting `require` lists them, each with an optional type: `id:string,celsius:number,note`. Without it, an
//! array passes too.

use std::collections::BTreeMap;

use macula_plugin_sdk::{Message, Result, export, settings};
use serde_json::value::RawValue;

export!(on_start, on_validate);

const TYPES: [&str; 6] = ["null", "boolean", "number", "string", "array", "object"];

/// Rejects an invalid setting at deployment, instead of rejecting every message.
fn on_start() -> Result {
    let setting = settings::get("require").unwrap_or_default();
    let mut types = requirements(&setting).filter_map(|requirement| requirement.type_name);
    match types.find(|name| !TYPES.contains(name)) {
        Some(name) => Err(format!("unknown type `{name}` in `require`: use {}", TYPES.join(", ")).into()),
        None => Ok(()),
    }
}

fn on_validate(message: &Message) -> Result {
    // An empty retained message clears the topic's retained value.
    if message.payload().is_empty() && message.is_retained() {
        return Ok(());
    }
    // Raw values are checked but not built, which saves fuel and memory.
    let value: &RawValue =
        serde_json::from_slice(message.payload()).map_err(|cause| format!("invalid JSON: {cause}"))?;
    let setting = settings::get("require").unwrap_or_default();
    if requirements(&setting).next().is_none() && matches!(type_of(value), "array" | "object") {
        return Ok(());
    }
    let object: BTreeMap<String, &RawValue> =
        serde_json::from_str(value.get()).map_err(|_| "expected a JSON object")?;
    for Requirement { member, type_name } in requirements(&setting) {
        let actual = type_of(object.get(member).ok_or_else(|| format!("`{member}` is missing"))?);
        if let Some(expected) = type_name.filter(|expected| *expected != actual) {
            return Err(format!("`{member}` must be of type {expected}, not {actual}").into());
        }
    }
    Ok(())
}

struct Requirement<'a> {
    member: &'a str,
    type_name: Option<&'a str>,
}

fn requirements(setting: &str) -> impl Iterator<Item = Requirement<'_>> {
    let entries = setting.split(',').map(str::trim).filter(|entry| !entry.is_empty());
    entries.map(|entry| match entry.split_once(':') {
        Some((member, type_name)) => Requirement { member, type_name: Some(type_name) },
        None => Requirement { member: entry, type_name: None },
    })
}

fn type_of(value: &RawValue) -> &'static str {
    match value.get().as_bytes().first() {
        Some(b'n') => "null",
        Some(b't' | b'f') => "boolean",
        Some(b'"') => "string",
        Some(b'[') => "array",
        Some(b'{') => "object",
        _ => "number",
    }
}

#[cfg(test)]
mod tests {
    use macula_plugin_sdk::testing::{TestMessage, TestNode};

    use super::*;

    fn node() -> TestNode {
        TestNode::new().with_setting("require", "id, celsius:number")
    }

    #[test]
    fn an_object_with_the_required_members_is_accepted() {
        let message = TestMessage::new("t", r#"{"id":null,"celsius":21.5,"extra":[]}"#);
        assert_eq!(node().validate(on_validate, message), Ok(()));
    }

    #[test]
    fn a_rejection_gives_the_reason() {
        for (payload, reason) in [
            ("", "invalid JSON"),
            ("{", "invalid JSON"),
            ("[]", "expected a JSON object"),
            (r#"{"celsius":1}"#, "`id` is missing"),
            (r#"{"id":1,"celsius":"1"}"#, "`celsius` must be of type number, not string"),
        ] {
            let error = node().validate(on_validate, TestMessage::new("t", payload)).unwrap_err();
            assert!(error.starts_with(reason), "{payload}: {error}");
        }
    }

    #[test]
    fn an_array_passes_if_no_members_are_required() {
        let validate = |payload| TestNode::new().validate(on_validate, TestMessage::new("t", payload));
        assert_eq!(validate(r#" [{"ieee_address":"0x1"}]"#), Ok(()));
        assert!(validate("[{]").is_err() && validate("21.5").is_err());
    }

    #[test]
    fn a_retained_value_can_be_cleared() {
        let message = TestMessage { retain: true, ..TestMessage::new("t", "") };
        assert_eq!(node().validate(on_validate, message), Ok(()));
    }

    #[test]
    fn an_unknown_type_fails_the_start() {
        assert_eq!(node().start(on_start), Ok(()));
        let error = TestNode::new().with_setting("require", "id:uuid").start(on_start).unwrap_err();
        assert!(error.starts_with("unknown type `uuid`"), "{error}");
    }
}
