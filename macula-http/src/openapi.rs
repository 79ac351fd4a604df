//! Generates an OpenAPI 3.1 document from routes and the types of their handlers.

use axum::http::StatusCode;
use schemars::generate::{SchemaGenerator, SchemaSettings};
use schemars::{JsonSchema, Schema};
use serde_json::{Map, Value, json};

use crate::failure::ErrorBody;
use crate::route::{Route, Section};
use crate::strict::{Accepted, AcceptedBody};

/// Reference prefix of schemas in the finished document.
const SCHEMAS: &str = "#/components/schemas/";

/// Temporary reference prefix of request schemas, until [`Schemas::merge`] rewrites it.
const REQUEST_SCHEMAS: &str = "/sent";

/// The parts of an OpenAPI document that do not come from its routes.
pub struct About<'a, U> {
    /// Title of the API.
    pub title: &'a str,
    /// Summary of the API's purpose.
    pub description: &'a str,
    /// Security schemes by name. A client needs to satisfy only one of them.
    pub security: &'a [(&'a str, Value)],
    /// Returns the name of the role that a route requires, or `None` for a public route.
    pub users: fn(&U) -> Option<&'static str>,
}

impl<U> std::fmt::Debug for About<'_, U> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("About").field("title", &self.title).finish_non_exhaustive()
    }
}

/// Builds the OpenAPI document for `sections`.
pub fn description<R, U>(about: &About<'_, U>, sections: &[Section<R, U>]) -> Value {
    let mut schemas = Schemas::new();
    let mut paths = Map::new();
    for Section { name, routes } in sections {
        for route in routes {
            let operation = Operation::describe(route, name, (about.users)(&route.users), &mut schemas);
            let path = paths.entry(route.path.replace("{*", "{")).or_insert_with(|| json!({}));
            path[route.method.as_str().to_ascii_lowercase()] = operation;
        }
    }
    let security: Vec<Value> = about.security.iter().map(|(name, _)| json!({ *name: [] })).collect();
    let schemes: Map<String, Value> =
        about.security.iter().map(|(name, scheme)| ((*name).to_owned(), scheme.clone())).collect();
    let mut description = json!({
        "openapi": "3.1.0",
        "info": {
            "title": about.title,
            "version": env!("CARGO_PKG_VERSION"),
            "description": about.description,
            "license": { "name": "Apache-2.0", "identifier": "Apache-2.0" },
        },
        "servers": [{ "url": "/" }],
        "security": security,
        "paths": paths,
    });
    let both = schemas.merge(&mut description);
    description["components"] = json!({ "schemas": both, "securitySchemes": schemes });
    each_object(&mut description, &mut |object| {
        if let Some(Value::String(text)) = object.get_mut("description") {
            // Turn rustdoc links into plain code spans.
            *text = text.replace("[`", "`").replace("`]", "`");
        }
    });
    description
}

/// Separate schema generators for requests and responses, because a field can be optional in one and required
/// in the other.
struct Schemas {
    requests: SchemaGenerator,
    responses: SchemaGenerator,
}

impl Schemas {
    fn new() -> Self {
        let settings = |prefix: &'static str| {
            SchemaSettings::draft2020_12().with(|settings| {
                settings.meta_schema = None;
                settings.definitions_path = prefix.into();
            })
        };
        Self {
            requests: settings(REQUEST_SCHEMAS).for_deserialize().into_generator(),
            responses: settings(SCHEMAS).for_serialize().into_generator(),
        }
    }

    /// Combines the request and response schemas. If a type's request schema differs from its response
    /// schema, the request schema's name gets the suffix `Input`.
    fn merge(mut self, description: &mut Value) -> Value {
        let mut all = self.responses.take_definitions(true);
        let requests = self.requests.take_definitions(true);
        // A schema that contains references always differs, since requests use another reference prefix.
        let differ =
            |(name, schema): &(&String, &Value)| all.get(*name).is_some_and(|other| other != *schema);
        let differing: Vec<String> = requests.iter().filter(differ).map(|(name, _)| name.clone()).collect();
        let renamed = |name: &str| {
            let is_other = differing.iter().any(|differing| differing == name);
            if is_other { format!("{name}Input") } else { name.to_owned() }
        };
        let mut moved: Map<String, Value> =
            requests.into_iter().map(|(name, schema)| (renamed(&name), schema)).collect();
        let mut relink = |object: &mut Map<String, Value>| {
            if let Some(Value::String(link)) = object.get_mut("$ref")
                && let Some(name) = link.strip_prefix('#').and_then(|link| link.strip_prefix(REQUEST_SCHEMAS))
            {
                *link = format!("{SCHEMAS}{}", renamed(name.trim_start_matches('/')));
            }
        };
        each_object(description, &mut relink);
        moved.values_mut().for_each(|schema| each_object(schema, &mut relink));
        all.append(&mut moved);
        all.into()
    }
}

fn each_object(value: &mut Value, change: &mut impl FnMut(&mut Map<String, Value>)) {
    match value {
        Value::Object(object) => {
            change(object);
            object.values_mut().for_each(|value| each_object(value, change));
        }
        Value::Array(items) => items.iter_mut().for_each(|value| each_object(value, change)),
        _ => {}
    }
}

/// Builder for the OpenAPI operation of one route.
pub struct Operation<'d> {
    schemas: &'d mut Schemas,
    path: &'static str,
    parameters: Vec<Value>,
    body: Option<Value>,
    answers: Map<String, Value>,
    accepted: Accepted,
}

impl std::fmt::Debug for Operation<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Operation").field("path", &self.path).finish_non_exhaustive()
    }
}

impl<'d> Operation<'d> {
    fn new(schemas: &'d mut Schemas, path: &'static str) -> Self {
        let accepted = Accepted::default();
        Self { schemas, path, parameters: Vec::new(), body: None, answers: Map::new(), accepted }
    }

    /// Returns the inputs that `describe` declares.
    pub(crate) fn accepted(describe: fn(&mut Operation<'_>)) -> Accepted {
        let mut schemas = Schemas::new();
        let mut operation = Operation::new(&mut schemas, "");
        describe(&mut operation);
        let accepted = operation.accepted;
        Accepted { definitions: schemas.requests.take_definitions(true), ..accepted }
    }

    fn describe<R, U>(
        route: &Route<R, U>,
        section: &str,
        users: Option<&str>,
        schemas: &'d mut Schemas,
    ) -> Value {
        let mut operation = Self::new(schemas, route.path);
        (route.describe)(&mut operation);
        let failure = operation.schemas.responses.subschema_for::<ErrorBody>();
        let mut answers = operation.answers;
        if answers.is_empty() {
            answers.insert("200".into(), json!({ "description": "Success." }));
        }
        answers.insert("default".into(), content("The request failed.", "application/json", failure));
        let mut described = json!({
            "operationId": operation_id(route),
            "tags": [section],
            "summary": route.summary,
            "description": format!("Required role: {}.", users.unwrap_or("none")),
            "parameters": operation.parameters,
            "responses": answers,
        });
        if users.is_none() {
            described["security"] = json!([]);
        }
        if let Some(body) = operation.body {
            described["requestBody"] = body;
        }
        described
    }

    /// Declares the path parameters.
    pub fn takes_path<P: JsonSchema>(&mut self) {
        let schema = P::json_schema(&mut self.schemas.requests);
        self.add_path(schema);
    }

    fn add_path(&mut self, schema: Schema) {
        // A tuple has one schema per parameter.
        let schemas = match schema.get("prefixItems") {
            Some(Value::Array(schemas)) => schemas.clone(),
            _ => vec![schema.to_value()],
        };
        let names = self.path.split(['{', '}']).skip(1).step_by(2).map(|name| name.trim_start_matches('*'));
        let parameter =
            |(name, schema)| json!({ "in": "path", "name": name, "required": true, "schema": schema });
        self.parameters.extend(names.zip(schemas).map(parameter));
    }

    /// Declares one query parameter for each field of `Q`.
    pub fn takes_query<Q: JsonSchema>(&mut self) {
        let schema = Q::json_schema(&mut self.schemas.requests);
        self.add_query(schema);
    }

    fn add_query(&mut self, mut schema: Schema) {
        let required = schema.remove("required").unwrap_or_default();
        let Some(Value::Object(fields)) = schema.remove("properties") else { return };
        for (name, mut schema) in fields {
            let is_required = required.as_array().is_some_and(|names| names.contains(&name.as_str().into()));
            self.accepted.parameters.insert(name.clone(), schema["type"] == "array");
            let about = schema.as_object_mut().and_then(|schema| schema.remove("description"));
            let mut parameter =
                json!({ "in": "query", "name": name, "required": is_required, "schema": never_null(schema) });
            if let Some(about) = about {
                parameter["description"] = about;
            }
            self.parameters.push(parameter);
        }
    }

    pub(crate) fn ignores_query(&mut self) {
        self.accepted.ignores_query = true;
    }

    /// Declares a JSON request body.
    pub fn takes_body<B: JsonSchema>(&mut self) {
        let schema = self.schemas.requests.subschema_for::<B>();
        self.set_body(&schema);
    }

    fn set_body(&mut self, schema: &Schema) {
        self.accepted.body = AcceptedBody::Json(schema.clone().to_value());
        self.body =
            Some(json!({ "required": true, "content": { "application/json": { "schema": schema } } }));
    }

    /// Declares a JSON request body that the handler validates itself, for protocols that prescribe their own errors.
    pub fn takes_unchecked_body<B: JsonSchema>(&mut self) {
        self.takes_body::<B>();
        self.accepted.body = AcceptedBody::Anything;
    }

    /// Declares fields that may be sent either as a query or as a JSON body.
    pub fn takes_query_or_body<W: JsonSchema>(&mut self) {
        let others = self.parameters.len();
        self.takes_query::<W>();
        self.takes_body::<W>();
        self.accepted.takes_either = true;
        for either in self.parameters[others..].iter_mut().chain(&mut self.body) {
            either["required"] = false.into();
        }
    }

    /// Declares a response of type `T`. For a streaming media type, `T` is the type of each item.
    pub fn answers<T: JsonSchema>(&mut self, status: StatusCode, media_type: &str) {
        let schema = self.schemas.responses.subschema_for::<T>();
        self.add_answer(status, media_type, &schema);
    }

    fn add_answer(&mut self, status: StatusCode, media_type: &str, schema: &Schema) {
        let about = match media_type {
            "application/json" => "One JSON document.",
            _ => "A stream of JSON documents, one per line. The schema describes a single document.",
        };
        let answer = self.answers.entry(status.as_str()).or_insert_with(|| json!({ "description": about }));
        answer["content"][media_type] = json!({ "schema": schema });
    }

    /// Adds an optional header to the responses that have been declared so far.
    pub(crate) fn may_set_header(&mut self, name: &str, about: &str) {
        for answer in self.answers.values_mut() {
            answer["headers"][name] = json!({ "description": about, "schema": { "type": "string" } });
        }
    }

    /// Declares a request body of any media type.
    pub fn takes_anything(&mut self) {
        self.accepted.body = AcceptedBody::Anything;
        self.body = Some(json!({ "content": { "*/*": { "schema": {} } } }));
    }

    /// Declares a `101 Switching Protocols` response.
    pub fn switches(&mut self, about: &str) {
        self.answers.insert("101".into(), json!({ "description": about }));
    }

    /// Declares a response of any media type.
    pub fn answers_anything(&mut self, about: &str) {
        let answer = self.answers.entry("200").or_insert_with(|| json!({ "description": about }));
        answer["content"]["*/*"] = json!({ "schema": {} });
    }
}

fn content(about: &str, media_type: &str, schema: Schema) -> Value {
    json!({ "description": about, "content": { media_type: { "schema": schema } } })
}

/// Removes `null` from a query parameter's schema. An absent parameter is omitted, never sent as `null`.
fn never_null(mut schema: Value) -> Value {
    if let Some(Value::Array(choices)) = schema.get("anyOf") {
        let mut choices = choices.iter().filter(|choice| choice["type"] != "null");
        if let (Some(only), None) = (choices.next(), choices.next()) {
            return only.clone();
        }
    }
    if let Some(Value::Array(types)) = schema.get("type") {
        schema["type"] = types.iter().find(|name| **name != "null").cloned().unwrap_or_default();
    }
    if let Some(schema) = schema.as_object_mut() {
        schema.retain(|key, value| key != "default" || !value.is_null());
    }
    schema
}

/// Returns the operation id for generated clients, such as `get_v1_config_key`.
pub fn operation_id<R, U>(route: &Route<R, U>) -> String {
    let words = route.path.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let method = route.method.as_str().to_ascii_lowercase();
    std::iter::once(&*method).chain(words).collect::<Vec<_>>().join("_")
}

#[cfg(test)]
mod tests {
    use axum::Json;

    use super::*;
    use crate::answer::{Answer, INCOMPLETE_HEADER, Replicated};

    #[test]
    fn replicated_reads_declare_their_header() {
        let mut schemas = Schemas::new();
        let mut operation = Operation::new(&mut schemas, "/");
        <Replicated<Json<bool>> as Answer>::describe(&mut operation);
        assert!(operation.answers["200"]["headers"][INCOMPLETE_HEADER].is_object());
    }
}
