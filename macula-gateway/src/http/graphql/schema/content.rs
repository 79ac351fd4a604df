//! Payloads as arguments and results.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use bytes::Bytes;
use data_encoding::BASE64;
use juniper::{GraphQLInputObject, graphql_object};
use macula::pubsub::{Headers, Payload};
use macula_gateway_core::message::is_shown;
use macula_http::messaging::text_headers;
use macula_http::{Encoding, Failure, written_json};

use crate::http::graphql::context::Context;
use crate::http::graphql::scalars::{Json, Scalar, int};

/// A payload to send. Set at most one of `text`, `json` and `base64`. With none, the payload is empty.
#[derive(GraphQLInputObject)]
#[graphql(scalar = Scalar)]
pub(super) struct ContentInput {
    /// A string, sent as UTF-8.
    text: Option<String>,
    /// A JSON value.
    json: Option<Json>,
    /// Bytes in base64.
    base64: Option<String>,
    /// The media type. Defaults to `text/plain`, `application/json` or `application/octet-stream`.
    content_type: Option<String>,
    /// Headers of a message or call.
    headers: Option<Vec<HeaderInput>>,
}

/// A header to send.
#[derive(GraphQLInputObject)]
#[graphql(scalar = Scalar)]
struct HeaderInput {
    name: String,
    value: String,
}

pub(super) struct Content {
    bytes: Bytes,
    content_type: String,
    headers: Vec<Header>,
    // Cached, because aliases can repeat a field, and a null result costs nothing of the response's budget.
    text: OnceLock<Option<String>>,
    json: OnceLock<Option<Json>>,
}

struct Header {
    name: String,
    value: String,
}

impl ContentInput {
    pub(super) fn into_payload(self) -> Result<Payload, Failure> {
        let (bytes, default_type) = match (self.text, self.json, self.base64) {
            (None, None, None) => (Bytes::new(), ""),
            (Some(text), None, None) => (text.into(), Encoding::Text.content_type()),
            (None, Some(json), None) => (json.as_str().to_owned().into(), Encoding::Json.content_type()),
            (None, None, Some(base64)) => {
                let bytes = BASE64.decode(base64.as_bytes());
                let bytes =
                    bytes.map_err(|error| Failure::invalid(format!("`base64` is invalid: {error}")))?;
                (bytes.into(), Encoding::Base64.content_type())
            }
            _ => return Err(Failure::invalid("set only one of `text`, `json` and `base64`")),
        };
        let mut payload =
            Payload::new(bytes).content_type(self.content_type.as_deref().unwrap_or(default_type));
        for HeaderInput { name, value } in self.headers.unwrap_or_default() {
            if payload.headers.iter().any(|(earlier, _)| earlier == name) {
                return Err(Failure::invalid(format!("the header `{name}` is repeated")));
            }
            payload = payload.header(&name, value);
        }
        Ok(payload)
    }

    /// Returns the bytes for shared state or a log, which store nothing else.
    pub(super) fn into_bytes(self) -> Result<Bytes, Failure> {
        if self.content_type.is_some() || self.headers.as_ref().is_some_and(|headers| !headers.is_empty()) {
            return Err(Failure::invalid("`contentType` and `headers` apply only to messages and calls"));
        }
        Ok(self.into_payload()?.bytes)
    }
}

impl Content {
    pub(super) fn new(bytes: Bytes, content_type: &str, headers: BTreeMap<String, String>) -> Self {
        Self {
            bytes,
            content_type: content_type.to_owned(),
            headers: headers.into_iter().map(|(name, value)| Header { name, value }).collect(),
            text: OnceLock::new(),
            json: OnceLock::new(),
        }
    }

    pub(super) fn of_bytes(bytes: Bytes) -> Self {
        Self::new(bytes, "", BTreeMap::new())
    }

    /// Converts the content of a message, without the gateway's internal headers.
    pub(super) fn of_message(bytes: &Bytes, content_type: &str, headers: &Headers) -> Self {
        let mut headers = text_headers(headers);
        headers.retain(|name, _| is_shown(name));
        Self::new(bytes.clone(), content_type, headers)
    }
}

/// A payload.
#[graphql_object(context = Context, scalar = Scalar)]
impl Content {
    /// The payload as text, or null if it is not UTF-8.
    fn text(&self, context: &Context) -> Option<&str> {
        let text = self.text.get_or_init(|| std::str::from_utf8(&self.bytes).ok().map(str::to_owned));
        text.as_deref().map(|text| context.budget.text(text))
    }

    /// The payload as JSON, or null if it is not valid JSON.
    fn json(&self, context: &Context) -> Option<Json> {
        let parse = || std::str::from_utf8(&self.bytes).ok().and_then(written_json).map(Json::new);
        self.json.get_or_init(parse).clone().filter(|json| context.budget.spend(json.as_str().len()))
    }

    /// The payload in base64.
    fn base64(&self, context: &Context) -> String {
        let fits = context.budget.spend(BASE64.encode_len(self.bytes.len()));
        if fits { BASE64.encode(&self.bytes) } else { String::new() }
    }

    /// Size of the payload in bytes.
    fn size(&self) -> i32 {
        int(self.bytes.len())
    }

    /// The media type, or null if the sender gave none.
    fn content_type(&self, context: &Context) -> Option<&str> {
        (!self.content_type.is_empty()).then(|| context.budget.text(&self.content_type))
    }

    /// Headers of a message or reply, sorted by name.
    fn headers(&self, context: &Context) -> &[Header] {
        context.budget.list("headers", &self.headers)
    }
}

/// A header of a message or reply.
#[graphql_object(context = Context, scalar = Scalar)]
impl Header {
    fn name(&self, context: &Context) -> &str {
        context.budget.text(&self.name)
    }

    fn value(&self, context: &Context) -> &str {
        context.budget.text(&self.value)
    }
}
