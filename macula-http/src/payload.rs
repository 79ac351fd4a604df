//! JSON representation of message and call payloads.

use bytes::Bytes;
use data_encoding::BASE64;
use schemars::JsonSchema;
use serde::de::IgnoredAny;
use serde::ser::SerializeStruct as _;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;
use serde_json::value::RawValue;

/// The content of a message, call or log entry.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
pub struct Payload {
    /// Encoding of `payload`: `json`, `text` or `base64`.
    pub encoding: Encoding,
    /// The content: any JSON value for `json`, otherwise a string. In a request it may be `null` if `text` is
    /// set, which takes precedence.
    pub payload: Value,
    /// The original JSON text, if it differs from the serialized `payload`. Use it when a parser would round
    /// long numbers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
}

/// Serializes the payload, preserving the original digits of its numbers however long they are.
impl Serialize for Payload {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let written = self.text.as_deref().filter(|_| !self.payload.is_null());
        let written = written.and_then(|text| RawValue::from_string(on_one_line(text)).ok());
        let mut fields = serializer.serialize_struct("Payload", 2 + usize::from(self.text.is_some()))?;
        fields.serialize_field("encoding", &self.encoding)?;
        match written {
            Some(written) => fields.serialize_field("payload", &written)?,
            None => fields.serialize_field("payload", &self.payload)?,
        }
        if let Some(text) = &self.text {
            fields.serialize_field("text", text)?;
        }
        fields.end()
    }
}

/// The encoding of a payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Encoding {
    /// Any JSON value.
    Json,
    /// A string, sent as UTF-8.
    Text,
    /// A base64 string, sent as the decoded bytes.
    Base64,
}

impl Encoding {
    /// Returns the default media type of content in this encoding.
    pub const fn content_type(self) -> &'static str {
        match self {
            Self::Json => JSON,
            Self::Text => "text/plain",
            Self::Base64 => "application/octet-stream",
        }
    }
}

/// A payload does not match its declared encoding.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PayloadError(String);

/// Content type of JSON payloads.
pub const JSON: &str = "application/json";

/// Maximum nesting depth of a payload that is embedded as JSON. Parsers stop at 128 levels (serde_json) or
/// earlier, and the enclosing document adds levels of its own.
const DEPTH_MAX: usize = 100;

impl Payload {
    /// Converts `bytes` to a payload. The encoding is JSON if the content type is JSON and the bytes parse,
    /// text if they are valid UTF-8, and base64 otherwise.
    ///
    /// JSON is represented as text if it is nested too deeply for common parsers, or contains values that
    /// they cannot represent, such as `1e400` and `"\ud800"`.
    pub fn show(bytes: &[u8], content_type: &str) -> Self {
        let Ok(text) = std::str::from_utf8(bytes) else { return Self::exact(bytes) };
        let json = if content_type == JSON { Self::json(text) } else { None };
        json.unwrap_or_else(|| Self { encoding: Encoding::Text, payload: text.into(), text: None })
    }

    fn json(text: &str) -> Option<Self> {
        let payload =
            serde_json::from_str::<Value>(text).ok().filter(|payload| depth(payload) <= DEPTH_MAX)?;
        let again = payload.to_string();
        let text = (again != text).then(|| text.to_owned());
        Some(Self { encoding: Encoding::Json, payload, text })
    }

    /// Represents `bytes` losslessly as base64.
    pub fn exact(bytes: &[u8]) -> Self {
        Self { encoding: Encoding::Base64, payload: BASE64.encode(bytes).into(), text: None }
    }

    /// Creates a payload from user input: JSON if it parses as JSON, otherwise text.
    pub fn from_input(bytes: &[u8]) -> Self {
        let written = |text| Self { encoding: Encoding::Json, payload: Value::Null, text: Some(text) };
        match Self::show(bytes, JSON) {
            // Drop the parsed value, or the content would be sent twice.
            Self { text: Some(text), .. } => written(text),
            // Valid JSON that `Value` cannot represent.
            Self { encoding: Encoding::Text, payload: Value::String(text), .. } if is_json(&text) => {
                written(text)
            }
            input => input,
        }
    }

    /// Returns the decoded bytes and their content type.
    ///
    /// # Errors
    /// [`PayloadError`] if the content does not match the declared encoding.
    pub fn to_bytes(&self) -> Result<(Bytes, &'static str), PayloadError> {
        let encoding = self.encoding;
        let wrong =
            || PayloadError(format!("a payload with encoding `{encoding:?}` must be text of that encoding"));
        if self.text.is_some() && encoding != Encoding::Json {
            return Err(PayloadError("`text` applies only to the encoding `json`: use `payload`".into()));
        }
        let bytes = match (encoding, &self.text) {
            (Encoding::Json, Some(text)) if !is_json(text) => return Err(wrong()),
            (Encoding::Json, Some(text)) => Bytes::copy_from_slice(text.as_bytes()),
            (Encoding::Json, None) => self.payload.to_string().into(),
            (Encoding::Text, _) => {
                Bytes::copy_from_slice(self.payload.as_str().ok_or_else(wrong)?.as_bytes())
            }
            (Encoding::Base64, _) => {
                let text = self.payload.as_str().ok_or_else(wrong)?;
                BASE64.decode(text.as_bytes()).map_err(|_| wrong())?.into()
            }
        };
        Ok((bytes, encoding.content_type()))
    }
}

/// Returns `text` as single-line JSON with its original numbers, or `None` if it is invalid or common parsers
/// cannot read it.
pub fn written_json(text: &str) -> Option<Box<RawValue>> {
    serde_json::from_str::<Value>(text).ok().filter(|value| depth(value) <= DEPTH_MAX)?;
    RawValue::from_string(on_one_line(text)).ok()
}

fn is_json(text: &str) -> bool {
    serde_json::from_str::<IgnoredAny>(text).is_ok()
}

/// Removes whitespace outside of strings.
fn on_one_line(json: &str) -> String {
    let mut is_text = false;
    let mut is_escaped = false;
    let keep = |c: &char| {
        let keep = is_text || !c.is_ascii_whitespace();
        is_text ^= *c == '"' && !is_escaped;
        is_escaped = is_text && !is_escaped && *c == '\\';
        keep
    };
    json.chars().filter(keep).collect()
}

/// Returns the nesting depth. serde_json's own depth limit bounds the recursion.
fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

#[cfg(test)]
#[path = "payload_test.rs"]
mod tests;
