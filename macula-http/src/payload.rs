//! The content of messages and calls, as JSON can show it.

use bytes::Bytes;
use data_encoding::BASE64;
use schemars::JsonSchema;
use serde::de::IgnoredAny;
use serde::ser::SerializeStruct as _;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;
use serde_json::value::RawValue;

/// The content of a message, call or entry, as JSON can show it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
pub struct Payload {
    /// `json`, `text` or `base64`: how `payload` is to be read.
    pub encoding: Encoding,
    /// The value: any JSON, or a string. In what a client sends, it may be `null` beside `text`, which counts.
    pub payload: Value,
    /// JSON as it was written, where `payload` does not say the same letter by letter: programs round long numbers there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
}

/// Numbers stand in `payload` as they were written, however long.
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

/// See [`Payload`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Encoding {
    /// Any JSON value.
    Json,
    /// A string, sent as UTF-8.
    Text,
    /// A string of base64, sent as the bytes it stands for.
    Base64,
}

/// Why a payload could not be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PayloadError(String);

/// Content type of JSON payloads.
pub const JSON: &str = "application/json";

/// The deepest JSON that is shown as such. Readers give up at 128 (serde_json) or sooner, and a payload stands in documents that
/// nest themselves.
const DEPTH_MAX: usize = 100;

impl Payload {
    /// Shows bytes: as JSON if they say so and are, else as text if they are, else as base64. JSON is text as well if it nests deeper
    /// than most programs read, or has numbers or strings that they cannot hold, such as `1e400` and `"\ud800"`.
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

    /// Shows bytes as base64, whatever they are: nothing about them is lost.
    pub fn exact(bytes: &[u8]) -> Self {
        Self { encoding: Encoding::Base64, payload: BASE64.encode(bytes).into(), text: None }
    }

    /// What a user typed: JSON if it is JSON, else text.
    pub fn from_input(bytes: &[u8]) -> Self {
        let written = |text| Self { encoding: Encoding::Json, payload: Value::Null, text: Some(text) };
        match Self::show(bytes, JSON) {
            // With its value it would be sent twice.
            Self { text: Some(text), .. } => written(text),
            // JSON that no value can carry.
            Self { encoding: Encoding::Text, payload: Value::String(text), .. } if is_json(&text) => {
                written(text)
            }
            input => input,
        }
    }

    /// The bytes and their content type.
    ///
    /// # Errors
    /// [`PayloadError`] if one encoding is announced and something else is there.
    pub fn to_bytes(&self) -> Result<(Bytes, &'static str), PayloadError> {
        let encoding = self.encoding;
        let wrong =
            || PayloadError(format!("a payload with encoding `{encoding:?}` must be text of that encoding"));
        if self.text.is_some() && encoding != Encoding::Json {
            return Err(PayloadError("`text` applies only to the encoding `json`: use `payload`".into()));
        }
        match self.encoding {
            Encoding::Json => match &self.text {
                Some(text) if !is_json(text) => Err(wrong()),
                Some(text) => Ok((Bytes::copy_from_slice(text.as_bytes()), JSON)),
                None => Ok((Bytes::from(self.payload.to_string()), JSON)),
            },
            Encoding::Text => {
                let text = self.payload.as_str().ok_or_else(wrong)?;
                Ok((Bytes::copy_from_slice(text.as_bytes()), "text/plain"))
            }
            Encoding::Base64 => {
                let text = self.payload.as_str().ok_or_else(wrong)?;
                let bytes = BASE64.decode(text.as_bytes()).map_err(|_| wrong())?;
                Ok((Bytes::from(bytes), "application/octet-stream"))
            }
        }
    }
}

/// JSON as it was written, on one line; `None` if it is none, or none that most programs can read.
pub fn written_json(text: &str) -> Option<Box<RawValue>> {
    serde_json::from_str::<Value>(text).ok().filter(|value| depth(value) <= DEPTH_MAX)?;
    RawValue::from_string(on_one_line(text)).ok()
}

fn is_json(text: &str) -> bool {
    serde_json::from_str::<IgnoredAny>(text).is_ok()
}

/// JSON without the white space between its parts.
fn on_one_line(json: &str) -> String {
    let mut is_text = false;
    let mut is_escaped = false;
    let is_kept = |c: &char| {
        let is_kept = is_text || !c.is_ascii_whitespace();
        is_text ^= *c == '"' && !is_escaped;
        is_escaped = is_text && !is_escaped && *c == '\\';
        is_kept
    };
    json.chars().filter(is_kept).collect()
}

/// How deep a value nests; one that serde_json has read is shallow enough for this.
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
