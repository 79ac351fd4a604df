//! Conversion of payloads to and from HTTP bodies and JSON documents.

use std::collections::BTreeMap;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderName, HeaderValue};
use axum::response::Response;
use bytes::Bytes;
use data_encoding::BASE64;
use macula::Reply;
use macula::pubsub::Payload;
use macula_http::answer::Answer;
use macula_http::input::Input;
use macula_http::messaging::text_headers;
use macula_http::{Encoding, Failure, JSON, Operation, Received, written_json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};

/// Prefix of the HTTP headers that map to message headers.
const PREFIX: &str = "macula-";

/// The default content type of `curl -d`, which says nothing about the payload and is ignored.
const FORM: &str = "application/x-www-form-urlencoded";

/// A payload carried verbatim as an HTTP body.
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
                    "the header `{name}` is repeated, but a message header can have only one value"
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
            Err(_) => HeaderValue::from_static(Encoding::Base64.content_type()),
        };
        let content_type = known.unwrap_or_else(guessed);
        let mut response = Response::new(Body::from(bytes));
        response.headers_mut().insert(CONTENT_TYPE, content_type);
        for (name, value) in headers.iter() {
            // Skip headers that are not valid in HTTP.
            let name = HeaderName::try_from(format!("{PREFIX}{name}"));
            if let (Ok(name), Ok(value)) = (name, HeaderValue::from_bytes(value)) {
                response.headers_mut().append(name, value);
            }
        }
        response
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.answers_anything("The payload, with its original media type.");
    }
}

/// A payload in a JSON document sent by the gateway.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[schemars(rename = "Shown")]
pub(super) struct JsonPayload {
    /// Encoding of `payload`: inline JSON, text, or base64.
    encoding: Encoding,
    /// A JSON value, or a string for the `text` and `base64` encodings.
    #[schemars(with = "Value")]
    payload: Box<RawValue>,
    /// The media type, omitted if it is the default for the encoding.
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<String>,
    /// Message headers.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    headers: BTreeMap<String, String>,
}

impl JsonPayload {
    /// Encodes JSON inline, other UTF-8 as text, and anything else as base64.
    ///
    /// Most devices send no media type. In that case only objects and arrays are treated as JSON, so that the
    /// readings `21` and `21.5 C` are both text.
    pub(super) fn new(bytes: &[u8], content_type: &str, headers: BTreeMap<String, String>) -> Self {
        let text = std::str::from_utf8(bytes).ok();
        let json = text.filter(|text| is_json(text, content_type)).and_then(written_json);
        let (encoding, payload) = match (json, text) {
            (Some(json), _) => (Encoding::Json, json),
            (None, Some(text)) => (Encoding::Text, string(text)),
            (None, None) => (Encoding::Base64, string(&BASE64.encode(bytes))),
        };
        let is_usual = content_type.is_empty() || content_type == encoding.content_type();
        let content_type = (!is_usual).then(|| content_type.to_owned());
        Self { encoding, payload, content_type, headers }
    }

    /// Encodes a value that has neither a media type nor headers.
    pub(super) fn untyped(bytes: &[u8]) -> Self {
        Self::new(bytes, "", BTreeMap::new())
    }

    pub(super) fn of(payload: &Payload) -> Self {
        Self::new(&payload.bytes, &payload.content_type, text_headers(&payload.headers))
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
    to_raw_value(text).expect("strings always serialize to JSON")
}

/// A payload in a JSON document sent by a client.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct PayloadFields<'a> {
    encoding: Option<Encoding>,
    /// An explicit `null` is a payload, unlike an absent field.
    #[serde(borrow, deserialize_with = "some")]
    payload: Option<&'a RawValue>,
    content_type: Option<String>,
    headers: BTreeMap<String, String>,
}

fn some<'de: 'a, 'a, D: serde::Deserializer<'de>>(value: D) -> Result<Option<&'a RawValue>, D::Error> {
    <&RawValue>::deserialize(value).map(Some)
}

impl PayloadFields<'_> {
    /// Names of the JSON fields.
    pub(super) const FIELDS: [&'static str; 4] = ["encoding", "payload", "content_type", "headers"];

    /// Decodes the payload. An absent `payload` field yields an empty one.
    pub(super) fn into_payload(self) -> Result<Payload, Failure> {
        let encoding = self.encoding.unwrap_or(Encoding::Json);
        let text = |json: &RawValue| serde_json::from_str::<String>(json.get());
        let wrong = |what: &str| Failure::invalid(format!("with this `encoding`, `payload` must be {what}"));
        let bytes = match (self.payload, encoding) {
            (None, _) => Bytes::new(),
            (Some(json), Encoding::Json) => Bytes::copy_from_slice(json.get().as_bytes()),
            (Some(json), Encoding::Text) => text(json).map_err(|_| wrong("a string"))?.into(),
            (Some(json), Encoding::Base64) => {
                let bytes = text(json).ok().and_then(|text| BASE64.decode(text.as_bytes()).ok());
                bytes.ok_or_else(|| wrong("a base64 string"))?.into()
            }
        };
        let usual = if self.payload.is_some() { encoding.content_type() } else { "" };
        let payload = Payload::new(bytes).content_type(self.content_type.as_deref().unwrap_or(usual));
        Ok(self.headers.iter().fold(payload, |payload, (name, value)| payload.header(name, value.clone())))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn shown(bytes: &[u8], content_type: &str) -> Value {
        serde_json::to_value(JsonPayload::new(bytes, content_type, BTreeMap::new())).unwrap()
    }

    #[test]
    fn payloads_are_encoded_as_json_text_or_base64() {
        assert_eq!(shown(b"21", JSON), json!({ "encoding": "json", "payload": 21 }));
        assert_eq!(
            shown(b"21", ""),
            json!({ "encoding": "text", "payload": "21" }),
            "untyped scalars are text"
        );
        assert_eq!(shown(b" {\"on\":\ntrue}", ""), json!({ "encoding": "json", "payload": { "on": true } }));
        assert_eq!(shown(b"{on}", ""), json!({ "encoding": "text", "payload": "{on}" }));
        assert_eq!(shown(b"", ""), json!({ "encoding": "text", "payload": "" }));
        assert_eq!(shown(b"\xff", ""), json!({ "encoding": "base64", "payload": "/w==" }));
        let html = json!({ "encoding": "text", "payload": "<p>", "content_type": "text/html" });
        assert_eq!(shown(b"<p>", "text/html"), html);
        let long = serde_json::to_string(&JsonPayload::new(
            b"{\"b\":1.10,\n\"a\":12345678901234567890123}",
            JSON,
            BTreeMap::new(),
        ));
        assert!(
            long.unwrap().contains(r#"{"b":1.10,"a":12345678901234567890123}"#),
            "numbers and key order are preserved"
        );
    }

    fn given(json: &str) -> Result<Payload, Failure> {
        serde_json::from_str::<PayloadFields<'_>>(json).unwrap().into_payload()
    }

    #[test]
    fn client_payloads_are_decoded_verbatim() {
        for (json, bytes, content_type) in [
            (r#"{"payload":{"b":1.10, "a":null}}"#, &br#"{"b":1.10, "a":null}"#[..], JSON),
            (r#"{"payload":null}"#, b"null", JSON),
            (r#"{"payload":"on"}"#, b"\"on\"", JSON),
            (r#"{"encoding":"text","payload":"a\"\u00e9"}"#, b"a\"\xc3\xa9", "text/plain"),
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
