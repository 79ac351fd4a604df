//! The parameters of a GraphQL request, which are the same on all transports.

use std::collections::BTreeMap;

use juniper::InputValue;
use macula_http::Failure;
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use serde_json::value::RawValue;

use super::scalars::{Json, Scalar};

/// Maximum total size of the objects and lists in variables, except for payloads. Parsed, they take many times as much.
const STRUCTURE_BYTES_MAX: usize = 64 * 1024;

/// Number of members above which an object cannot be a `ContentInput`.
const CONTENT_MEMBERS_MAX: usize = 5;

type Members = BTreeMap<String, Box<RawValue>>;

/// A document, the name of the operation to run, and its variables. Other keys are ignored, as the specification
/// requires.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "GraphQlRequest")]
pub(in crate::http) struct Params {
    /// The GraphQL document.
    pub(super) query: String,
    /// The operation to run, if the document has several.
    pub(super) operation_name: Option<String>,
    /// The values of the operation's variables.
    #[schemars(with = "Option<BTreeMap<String, Value>>")]
    variables: Option<Members>,
    /// Accepted as the specification requires, but without effect.
    #[serde(rename = "extensions")]
    #[schemars(with = "Option<BTreeMap<String, Value>>")]
    _extensions: Option<BTreeMap<String, IgnoredAny>>,
}

/// The query parameters of `GET /v1/graphql`.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(in crate::http) struct UrlParams {
    /// The GraphQL document. Required, except for a WebSocket upgrade.
    query: Option<String>,
    /// The operation to run, if the document has several.
    operation_name: Option<String>,
    /// The variables, as a JSON object.
    variables: Option<String>,
    /// A JSON object, which has no effect.
    extensions: Option<String>,
}

impl Params {
    /// Parses a request body, or the payload of a `subscribe` message.
    pub(in crate::http) fn from_json(json: &[u8]) -> Result<Self, Failure> {
        let hint = Some(r#"send one object such as {"query":"{ __typename }"}"#);
        if json.trim_ascii_start().starts_with(b"[") {
            return Err(Failure::invalid("batched requests are not supported").hint(hint));
        }
        serde_json::from_slice(json)
            .map_err(|error| Failure::invalid(format!("invalid GraphQL request: {error}")).hint(hint))
    }

    /// Returns the JSON text of a variable.
    pub(super) fn variable(&self, name: &str) -> Option<&RawValue> {
        self.variables.as_ref()?.get(name).map(Box::as_ref)
    }
}

impl UrlParams {
    pub(super) const fn is_empty(&self) -> bool {
        matches!(self, Self { query: None, operation_name: None, variables: None, extensions: None })
    }
}

impl TryFrom<UrlParams> for Params {
    type Error = Failure;

    fn try_from(url: UrlParams) -> Result<Self, Failure> {
        let not_an_object = |name: &str| Failure::invalid(format!("`{name}` must be a JSON object"));
        let variables = serde_json::from_str(url.variables.as_deref().unwrap_or("null"));
        let extensions = serde_json::from_str(url.extensions.as_deref().unwrap_or("null"));
        Ok(Self {
            query: url.query.ok_or_else(|| Failure::invalid("the parameter `query` is missing"))?,
            operation_name: url.operation_name,
            variables: variables.map_err(|_| not_an_object("variables"))?,
            _extensions: extensions.map_err(|_| not_an_object("extensions"))?,
        })
    }
}

/// Converts the variables of one request from JSON.
#[derive(Default)]
pub(super) struct VariableConverter {
    structure_bytes: usize,
}

impl VariableConverter {
    pub(super) fn convert(
        &mut self,
        type_name: &str,
        has_default: bool,
        json: &RawValue,
    ) -> Result<InputValue<Scalar>, String> {
        // The default makes such a variable valid in `@skip` and `@include`, where juniper panics on null.
        if type_name == "Boolean" && has_default && json.get() == "null" {
            return Err("it cannot be null: leave it out to use its default".into());
        }
        self.value(type_name, json)
    }

    /// juniper rejects objects and arrays as scalars, so values of the type `JSON` are wrapped before it sees them.
    /// That also preserves their digits and key order.
    fn value(&mut self, type_name: &str, json: &RawValue) -> Result<InputValue<Scalar>, String> {
        let text = json.get();
        if type_name == "JSON" && text != "null" {
            return Ok(InputValue::Scalar(Scalar::Json(Json::new(json.to_owned()))));
        }
        // As a float, an integer beyond 53 bits would lose digits.
        if type_name == "Long" && text.parse::<i128>().is_ok() {
            return Ok(InputValue::Scalar(Scalar::String(text.to_owned())));
        }
        if type_name == "ContentInput"
            && let Ok(members) = serde_json::from_str::<BTreeMap<String, &RawValue>>(text)
            && members.len() <= CONTENT_MEMBERS_MAX
        {
            let convert = |(name, json): (String, &RawValue)| {
                let type_name = if name == "json" { "JSON" } else { "" };
                Ok((name, self.value(type_name, json)?))
            };
            return Ok(InputValue::object(members.into_iter().map(convert).collect::<Result<_, String>>()?));
        }
        if text.starts_with(['{', '[']) {
            self.structure_bytes += text.len();
        }
        if self.structure_bytes > STRUCTURE_BYTES_MAX {
            return Err(format!(
                "objects and lists other than payloads are limited to {STRUCTURE_BYTES_MAX} bytes"
            ));
        }
        serde_json::from_str(text).map_err(|error| error.to_string())
    }
}
