//! The content of messages and calls: as the body of a request or an answer, and in JSON documents.

use std::collections::BTreeMap;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderName, HeaderValue};
use axum::response::Response;
use bytes::Bytes;
use data_encoding::BASE64;
use macula::{Payload, Reply};
use macula_http::answer::Answer;
use macula_http::input::Input;
use macula_http::{Encoding, Failure, JSON, Operation, Received, written_json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};

/// Headers that begin like this belong to the message.
const PREFIX: &str = "macula-";

/// What `curl -d` says of whatever it sends.
const FORM: &str = "application/x-www-form-urlencoded";

const TEXT: &str = "text/plain";
const BYTES: &str = "application/octet-stream";

/// Content as it is.
#[derive(Clone, Debug, Default)]
pub(super) struct Content(pub(super) Payload);

impl Input for Content {
    async fn read(request: &mut Received) -> Result<Self, Failure> {
        let mut payload = Payload::new(request.body.clone());
        let content_type = request.head.headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
        let content_type = String::from_utf8_lossy(content_type.unwrap_or_default());
        if !content_type.starts_with(FORM) {
            payload = payload.content_type(&content_type);
        }
        for (name, value) in &request.head.headers {
            let Some(key) = name.as_str().strip_prefix(PREFIX) else { continue };
            if request.head.headers.get_all(name).iter().nth(1).is_some() {
                return Err(Failure::invalid(format!(
                    "the header `{name}` is repeated, and a message has one value for each"
                )));
            }
            payload = payload.header(key, Bytes::copy_from_slice(value.as_bytes()));
        }
        Ok(Self(payload))
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.takes_anything();
    }
}

impl Answer for Content {
    fn respond(self) -> Response {
        let Payload { bytes, content_type, headers, .. } = self.0;
        let known = HeaderValue::from_str(&content_type).ok().filter(|kind| !kind.is_empty());
        let guessed = || match std::str::from_utf8(&bytes) {
            Ok(_) => HeaderValue::from_static("text/plain; charset=utf-8"),
            Err(_) => HeaderValue::from_static(BYTES),
        };
        let content_type = known.unwrap_or_else(guessed);
        let mut response = Response::new(Body::from(bytes));
        response.headers_mut().insert(CONTENT_TYPE, content_type);
        for (name, value) in headers.iter() {
            // What HTTP cannot carry is left out.
            let name = HeaderName::try_from(format!("{PREFIX}{name}"));
            if let (Ok(name), Ok(value)) = (name, HeaderValue::from_bytes(value)) {
                response.headers_mut().append(name, value);
            }
        }
        response
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.answers_anything("The content, with its own media type.");
    }
}

/// Content in a JSON document that the gateway sends.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub(super) struct Shown {
    /// How `payload` is to be read: as it stands, as text, or as base64 of the bytes.
    encoding: Encoding,
    /// Any JSON, or a string.
    #[schemars(with = "Value")]
    payload: Box<RawValue>,
    /// The media type, if it is not the usual one of the encoding.
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<String>,
    /// Headers, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    headers: BTreeMap<String, String>,
}

impl Shown {
    /// Shows JSON as JSON, other text as text, and the rest as base64. Without a media type, as most devices send it, only objects and lists
    /// are taken for JSON: a sensor's `21` is text as its `21.5 C` is.
    pub(super) fn new(bytes: &[u8], content_type: &str, headers: BTreeMap<String, String>) -> Self {
        let text = std::str::from_utf8(bytes).ok();
        let json = text.filter(|text| is_json(text, content_type)).and_then(written_json);
        let (encoding, payload) = match (json, text) {
            (Some(json), _) => (Encoding::Json, json),
            (None, Some(text)) => (Encoding::Text, string(text)),
            (None, None) => (Encoding::Base64, string(&BASE64.encode(bytes))),
        };
        let is_usual = content_type.is_empty() || content_type == usual(encoding);
        let content_type = (!is_usual).then(|| content_type.to_owned());
        Self { encoding, payload, content_type, headers }
    }

    pub(super) fn of(payload: &Payload) -> Self {
        Self::new(&payload.bytes, &payload.content_type, text_headers(payload))
    }

    pub(super) fn of_reply(reply: Reply) -> Self {
        Self::new(&reply.payload, &reply.content_type, reply.headers)
    }
}

fn is_json(text: &str, content_type: &str) -> bool {
    let media_type = content_type.split(';').next().unwrap_or_default().trim();
    match media_type {
        "" => text.trim_start().starts_with(['{', '[']),
        _ => media_type == JSON || media_type.ends_with("+json"),
    }
}

fn string(text: &str) -> Box<RawValue> {
    to_raw_value(text).expect("any text can be written as JSON")
}

/// The media type that goes without saying.
const fn usual(encoding: Encoding) -> &'static str {
    match encoding {
        Encoding::Json => JSON,
        Encoding::Text => TEXT,
        Encoding::Base64 => BYTES,
    }
}

/// Content in a JSON document that a client sends.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Given<'a> {
    encoding: Option<Encoding>,
    /// `null` is content as well.
    #[serde(borrow, deserialize_with = "some")]
    payload: Option<&'a RawValue>,
    content_type: Option<String>,
    headers: BTreeMap<String, String>,
}

fn some<'de: 'a, 'a, D: serde::Deserializer<'de>>(value: D) -> Result<Option<&'a RawValue>, D::Error> {
    <&RawValue>::deserialize(value).map(Some)
}

impl Given<'_> {
    /// The names of its fields.
    pub(super) const FIELDS: [&'static str; 4] = ["encoding", "payload", "content_type", "headers"];

    /// The bytes that are meant. Nothing is meant by no payload at all.
    pub(super) fn into_payload(self) -> Result<Payload, Failure> {
        let encoding = self.encoding.unwrap_or(Encoding::Json);
        let text = |json: &RawValue| serde_json::from_str::<String>(json.get());
        let wrong =
            |what: &str| Failure::invalid(format!("with this `encoding`, `payload` has to be {what}"));
        let (bytes, usual) = match (self.payload, encoding) {
            (None, _) => (Bytes::new(), ""),
            (Some(json), Encoding::Json) => (Bytes::copy_from_slice(json.get().as_bytes()), JSON),
            (Some(json), Encoding::Text) => (Bytes::from(text(json).map_err(|_| wrong("a string"))?), TEXT),
            (Some(json), Encoding::Base64) => {
                let bytes = text(json).ok().and_then(|text| BASE64.decode(text.as_bytes()).ok());
                (Bytes::from(bytes.ok_or_else(|| wrong("a string of base64"))?), BYTES)
            }
        };
        let payload = Payload::new(bytes).content_type(self.content_type.as_deref().unwrap_or(usual));
        Ok(self.headers.iter().fold(payload, |payload, (name, value)| payload.header(name, value.clone())))
    }
}

/// The headers of a call, which are text.
pub(super) fn text_headers(payload: &Payload) -> BTreeMap<String, String> {
    let text = |value: &Bytes| String::from_utf8_lossy(value).into_owned();
    payload.headers.iter().map(|(name, value)| (name.to_owned(), text(value))).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn shown(bytes: &[u8], content_type: &str) -> Value {
        serde_json::to_value(Shown::new(bytes, content_type, BTreeMap::new())).unwrap()
    }

    #[test]
    fn clients_see_json_as_json_and_the_rest_as_text_or_base64() {
        assert_eq!(shown(b"21", JSON), json!({ "encoding": "json", "payload": 21 }));
        assert_eq!(shown(b"21", ""), json!({ "encoding": "text", "payload": "21" }), "a sensor's text");
        assert_eq!(shown(b" {\"on\":\ntrue}", ""), json!({ "encoding": "json", "payload": { "on": true } }));
        assert_eq!(shown(b"{on}", ""), json!({ "encoding": "text", "payload": "{on}" }));
        assert_eq!(shown(b"", ""), json!({ "encoding": "text", "payload": "" }));
        assert_eq!(shown(b"\xff", ""), json!({ "encoding": "base64", "payload": "/w==" }));
        let html = json!({ "encoding": "text", "payload": "<p>", "content_type": "text/html" });
        assert_eq!(shown(b"<p>", "text/html"), html);
        let long = serde_json::to_string(&Shown::new(
            b"{\"b\":1.10,\n\"a\":12345678901234567890123}",
            JSON,
            BTreeMap::new(),
        ));
        assert!(long.unwrap().contains(r#"{"b":1.10,"a":12345678901234567890123}"#), "as it was written");
    }

    fn given(json: &str) -> Result<Payload, Failure> {
        serde_json::from_str::<Given<'_>>(json).unwrap().into_payload()
    }

    #[test]
    fn what_clients_send_is_taken_letter_by_letter() {
        for (json, bytes, content_type) in [
            (r#"{"payload":{"b":1.10, "a":null}}"#, &br#"{"b":1.10, "a":null}"#[..], JSON),
            (r#"{"payload":null}"#, b"null", JSON),
            (r#"{"payload":"on"}"#, b"\"on\"", JSON),
            (r#"{"encoding":"text","payload":"a\"\u00e9"}"#, b"a\"\xc3\xa9", TEXT),
            (r#"{"encoding":"base64","payload":"/w==","content_type":"image/png"}"#, b"\xff", "image/png"),
            ("{}", b"", ""),
        ] {
            let payload = given(json).unwrap();
            assert_eq!((&payload.bytes[..], &*payload.content_type), (bytes, content_type), "{json}");
        }
        for wrong in [r#"{"encoding":"text","payload":1}"#, r#"{"encoding":"base64","payload":"!"}"#] {
            assert!(given(wrong).is_err(), "{wrong}");
        }
    }
}
