//! Rejects requests that contain input which their route would ignore.
//!
//! The accepted query parameters and JSON keys come from the schemas of the handler's
//! [`Input`](crate::input::Input)s, which also produce the OpenAPI description. A route therefore accepts
//! exactly what it documents.

use std::any::TypeId;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use axum::http::{Method, StatusCode};
use parking_lot::RwLock;
use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use crate::failure::Failure;
use crate::openapi::Operation;
use crate::received::Received;

/// Headers that make a write conditional or partial, or override its method. No route supports them.
const UNSUPPORTED_ON_WRITES: [&str; 5] =
    ["if-match", "if-none-match", "if-unmodified-since", "content-range", "x-http-method-override"];

/// Maximum number of characters of client input that are quoted in an error message.
const SHOWN_CHARS_MAX: usize = 32;

/// The inputs that one route accepts.
#[derive(Debug, Default)]
pub(crate) struct Accepted {
    /// The names of the accepted query parameters. The value is true if the parameter may be repeated.
    pub(crate) parameters: BTreeMap<String, bool>,
    /// Whether any query is accepted without checks.
    pub(crate) ignores_query: bool,
    /// Whether the query and the body are mutually exclusive.
    pub(crate) takes_either: bool,
    pub(crate) body: AcceptedBody,
    /// The schemas that the body's schema refers to, by name.
    pub(crate) definitions: Map<String, Value>,
}

#[derive(Debug, Default)]
pub(crate) enum AcceptedBody {
    #[default]
    Nothing,
    Anything,
    Json(Value),
}

impl Accepted {
    /// Returns the inputs that handler `H` accepts. The result is cached, because the gateway builds a router
    /// for each connection.
    pub(crate) fn of<H: 'static>(describe: fn(&mut Operation<'_>)) -> Arc<Self> {
        Self::cached(TypeId::of::<H>(), describe)
    }

    fn cached(handler: TypeId, describe: fn(&mut Operation<'_>)) -> Arc<Self> {
        static CACHE: RwLock<BTreeMap<TypeId, Arc<Accepted>>> = RwLock::new(BTreeMap::new());
        if let Some(accepted) = CACHE.read().get(&handler) {
            return accepted.clone();
        }
        let accepted = Arc::new(Operation::accepted(describe));
        CACHE.write().insert(handler, accepted.clone());
        accepted
    }

    /// Fails if the route would ignore a part of the request.
    pub(crate) fn check(&self, request: &Received) -> Result<(), Failure> {
        check_encodings(request)?;
        check_conditions(request)?;
        let has_query = !self.ignores_query && self.check_query(request)?;
        match &self.body {
            AcceptedBody::Anything => Ok(()),
            AcceptedBody::Nothing if request.has_body() => {
                Err(Failure::invalid("this route takes no body").hint(Some("send the request without one")))
            }
            AcceptedBody::Nothing => Ok(()),
            AcceptedBody::Json(_) if self.takes_either && has_query && request.has_body() => {
                Err(Failure::invalid("this route takes a query or a body, not both"))
            }
            // The handler's own parser reports a body that is not JSON.
            AcceptedBody::Json(schema) => match serde_json::from_slice(request.document()) {
                Ok(document) => self.check_json(schema, document),
                Err(_) => Ok(()),
            },
        }
    }

    /// Validates the query parameters. Returns whether the request has any.
    fn check_query(&self, request: &Received) -> Result<bool, Failure> {
        let Some(query) = request.head.uri.query() else { return Ok(false) };
        check_wildcards(query)?;
        let mut seen = BTreeSet::new();
        let mut replacements = 0;
        for (name, value) in request.query::<Vec<(String, String)>>()? {
            let Some(may_repeat) = self.parameters.get(&name) else {
                let message = format!("this route takes no parameter `{}`", shown(&name));
                let hint = expected(self.parameters.keys().map(String::as_str));
                return Err(Failure::invalid(message).hint(Some(&hint)));
            };
            if !may_repeat && seen.contains(&name) {
                return Err(Failure::invalid(format!("the parameter `{name}` is given more than once")));
            }
            replacements += value.matches(char::REPLACEMENT_CHARACTER).count();
            seen.insert(name);
        }
        // The decoder replaces invalid UTF-8, which would silently change the requested name.
        if replacements > 0 && replacements > query.to_ascii_uppercase().matches("%EF%BF%BD").count() {
            return Err(Failure::invalid("the query is not valid UTF-8")
                .hint(Some("encode `é` as `%C3%A9`, for example")));
        }
        Ok(!seen.is_empty())
    }

    /// Rejects unknown and duplicate keys in a JSON document. Recursion follows the schema, so the content of
    /// payloads is not checked.
    fn check_json(&self, schema: &Value, document: &RawValue) -> Result<(), Failure> {
        let refused = |message: String| Failure::invalid(message).status(StatusCode::UNPROCESSABLE_ENTITY);
        let json = document.get();
        let mut shape = Shape::default();
        if json.starts_with('[') {
            self.collect(schema, &[], &mut shape);
            if !shape.is_object && shape.items.is_none() {
                return Ok(());
            }
            let items: Vec<&RawValue> = serde_json::from_str(json).unwrap_or_default();
            // serde would deserialize an array into a struct's fields by position. An empty array is allowed,
            // because PHP encodes an empty object as `[]`.
            if shape.is_object && !items.is_empty() {
                return Err(refused("expected a JSON object, found a list".into()));
            }
            let Some(item_schema) = shape.items else { return Ok(()) };
            return items.into_iter().try_for_each(|item| self.check_json(item_schema, item));
        }
        if !json.starts_with('{') {
            return Ok(());
        }
        let Ok(JsonObject(members)) = serde_json::from_str(json) else { return Ok(()) };
        self.collect(schema, &members, &mut shape);
        if !shape.is_object || shape.has_unknown_variant {
            return Ok(());
        }
        let mut seen = BTreeSet::new();
        for (key, value) in &members {
            if !seen.insert(key) {
                return Err(refused(format!("the key `{}` is given more than once", shown(key))));
            }
            let Some(schema) = shape.properties.get(key.as_str()).copied().or(shape.other_properties) else {
                let hint = expected(shape.properties.keys().copied());
                let message = format!("unknown field `{}`", shown(key));
                return Err(refused(message).hint(Some(&hint)));
            };
            self.check_json(schema, value)?;
        }
        Ok(())
    }

    /// Adds the keys and items that `schema` allows to `shape`. For a tagged enum, uses only the variant
    /// whose tag appears in `members`.
    fn collect<'s>(&'s self, schema: &'s Value, members: &[(String, &RawValue)], shape: &mut Shape<'s>) {
        let name = schema["$ref"].as_str().and_then(|link| link.rsplit('/').next());
        if let Some(definition) = name.and_then(|name| self.definitions.get(name)) {
            self.collect(definition, members, shape);
        }
        let list = |keyword: &str| schema[keyword].as_array().into_iter().flatten();
        shape.is_object |= schema["type"] == "object" || list("type").any(|name| name == "object");
        shape.items = shape.items.or(schema.get("items"));
        let other_properties = schema.get("additionalProperties").filter(|other| **other != false);
        shape.other_properties = shape.other_properties.or(other_properties);
        shape.properties.extend(properties(schema));
        for part in list("allOf").chain(list("anyOf")) {
            self.collect(part, members, shape);
        }
        if schema.get("oneOf").is_some() {
            match list("oneOf").find(|variant| is_selected(variant, members)) {
                Some(variant) => self.collect(variant, members, shape),
                None => shape.has_unknown_variant = true,
            }
        }
    }
}

/// The keys and items that a schema allows.
#[derive(Default)]
struct Shape<'s> {
    is_object: bool,
    /// Whether an enum's tag is missing or unknown. The handler's parser reports that error.
    has_unknown_variant: bool,
    properties: BTreeMap<&'s str, &'s Value>,
    /// The schema of a map's values.
    other_properties: Option<&'s Value>,
    items: Option<&'s Value>,
}

fn properties(schema: &Value) -> impl Iterator<Item = (&str, &Value)> {
    schema["properties"].as_object().into_iter().flatten().map(|(name, schema)| (name.as_str(), schema))
}

/// Returns whether `members` contains the tag of the enum variant `variant`.
fn is_selected(variant: &Value, members: &[(String, &RawValue)]) -> bool {
    let mut tags = properties(variant).filter_map(|(name, schema)| Some((name, schema.get("const")?)));
    tags.all(|(name, tag)| {
        let is_tag =
            |value: &RawValue| serde_json::from_str::<Value>(value.get()).is_ok_and(|value| value == *tag);
        members.iter().any(|(key, value)| key == name && is_tag(value))
    })
}

/// Fails if the body uses an unsupported content or transfer encoding.
pub(crate) fn check_encodings(request: &Received) -> Result<(), Failure> {
    let headers = &request.head.headers;
    for (name, decoded) in [("content-encoding", "identity"), ("transfer-encoding", "chunked")] {
        let values = headers.get_all(name).iter();
        let mut codings =
            values.flat_map(|value| value.as_bytes().split(|byte| *byte == b',')).map(<[u8]>::trim_ascii);
        if let Some(coding) =
            codings.find(|coding| !coding.is_empty() && !coding.eq_ignore_ascii_case(decoded.as_bytes()))
        {
            let message =
                format!("the {name} `{}` is not supported", shown(&String::from_utf8_lossy(coding)));
            return Err(Failure::invalid(message)
                .hint(Some("send the content uncompressed, without this header"))
                .status(StatusCode::UNSUPPORTED_MEDIA_TYPE));
        }
    }
    Ok(())
}

/// Rejects an unencoded MQTT wildcard in a pattern, which the query decoder would turn into a space.
fn check_wildcards(query: &str) -> Result<(), Failure> {
    for (name, value) in query.split('&').filter_map(|pair| pair.split_once('=')) {
        if matches!(name, "pattern" | "topic" | "also") && value.split('/').any(|level| level == "+") {
            return Err(Failure::invalid(format!(
                "`{name}` contains `+`, which stands for a space in a query"
            ))
            .hint(Some("write the wildcard `+` as `%2B`, or a space as `%20`")));
        }
    }
    Ok(())
}

fn check_conditions(request: &Received) -> Result<(), Failure> {
    let headers = &request.head.headers;
    if matches!(request.head.method, Method::GET | Method::HEAD) {
        return Ok(());
    }
    match UNSUPPORTED_ON_WRITES.iter().find(|name| headers.contains_key(**name)) {
        Some(name) => Err(Failure::invalid(format!("the header `{name}` is not supported"))
            .hint(Some("remove the header to run the request unconditionally"))),
        None => Ok(()),
    }
}

/// Truncates client input for an error message, so that a misplaced ticket or token is not echoed in full.
fn shown(text: &str) -> String {
    match text.char_indices().nth(SHOWN_CHARS_MAX) {
        Some((end, _)) => format!("{}…", text[..end].escape_debug()),
        None => text.escape_debug().to_string(),
    }
}

fn expected<'n>(names: impl Iterator<Item = &'n str>) -> String {
    let names: Vec<String> = names.map(|name| format!("`{name}`")).collect();
    if names.is_empty() { "it takes none".into() } else { format!("it takes {}", names.join(", ")) }
}

/// The members of a JSON object in their original order, including repeated keys.
#[derive(Debug)]
pub struct JsonObject<'a>(pub Vec<(String, &'a RawValue)>);

impl<'de> Deserialize<'de> for JsonObject<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(ObjectVisitor)
    }
}

struct ObjectVisitor;

impl<'de> Visitor<'de> for ObjectVisitor {
    type Value = JsonObject<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut members = Vec::new();
        while let Some(member) = map.next_entry()? {
            members.push(member);
        }
        Ok(JsonObject(members))
    }
}
