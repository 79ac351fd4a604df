//! The description of an API (OpenAPI 3.1), made of the routes and of the types that their handlers take and answer.

use axum::http::StatusCode;
use schemars::generate::{SchemaGenerator, SchemaSettings};
use schemars::{JsonSchema, Schema};
use serde_json::{Map, Value, json};

use crate::failure::ErrorBody;
use crate::route::{Route, Section};
use crate::strict::{Accepted, AcceptedBody};

/// Where schemas are found.
const SCHEMAS: &str = "#/components/schemas/";

/// Where those of what clients send are looked for until [`Schemas::merge`] has put all in one place.
const SENT: &str = "/sent";

/// What a description says beside its routes.
pub struct About<'a, U> {
    /// Of the API.
    pub title: &'a str,
    /// What it is for.
    pub description: &'a str,
    /// How clients show who they are, by name. One of them suffices.
    pub security: &'a [(&'a str, Value)],
    /// Who may use a route, in a word; `None`: anybody.
    pub users: fn(&U) -> Option<&'static str>,
}

/// The description of all routes.
pub fn description<R, U>(about: &About<'_, U>, sections: &[Section<R, U>]) -> Value {
    let mut schemas = Schemas::new();
    let mut paths = Map::new();
    for Section { name, routes } in sections {
        for route in routes {
            let operation = Operation::describe(route, name, (about.users)(&route.users), &mut schemas);
            let path = paths.entry(route.path).or_insert_with(|| json!({}));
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
            // Links to other types, as Rust's documentation has them.
            *text = text.replace("[`", "`").replace("`]", "`");
        }
    });
    description
}

/// Schemas of what clients send, and of what they get: a field that may be missing in the one can be certain in the other.
struct Schemas {
    sent: SchemaGenerator,
    answered: SchemaGenerator,
}

impl Schemas {
    fn new() -> Self {
        let settings = |place: &'static str| {
            SchemaSettings::draft2020_12().with(|settings| {
                settings.meta_schema = None;
                settings.definitions_path = place.into();
            })
        };
        Self {
            sent: settings(SENT).for_deserialize().into_generator(),
            answered: settings(SCHEMAS).for_serialize().into_generator(),
        }
    }

    /// All schemas. If clients both send and get a type, and the schemas differ, that of what they send has `Input` behind its name.
    fn merge(mut self, description: &mut Value) -> Value {
        let mut all = self.answered.take_definitions(true);
        let sent = self.sent.take_definitions(true);
        // Those that link to others always differ, by the place of these links.
        let differ =
            |(name, schema): &(&String, &Value)| all.get(*name).is_some_and(|other| other != *schema);
        let differing: Vec<String> = sent.iter().filter(differ).map(|(name, _)| name.clone()).collect();
        let renamed = |name: &str| {
            let is_other = differing.iter().any(|differing| differing == name);
            if is_other { format!("{name}Input") } else { name.to_owned() }
        };
        let mut moved: Map<String, Value> =
            sent.into_iter().map(|(name, schema)| (renamed(&name), schema)).collect();
        let mut relink = |object: &mut Map<String, Value>| {
            if let Some(Value::String(link)) = object.get_mut("$ref")
                && let Some(name) = link.strip_prefix('#').and_then(|link| link.strip_prefix(SENT))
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

/// What one route takes and answers.
pub struct Operation<'d> {
    schemas: &'d mut Schemas,
    path: &'static str,
    parameters: Vec<Value>,
    body: Option<Value>,
    answers: Map<String, Value>,
    accepted: Accepted,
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
        Accepted { definitions: schemas.sent.take_definitions(true), ..accepted }
    }

    fn describe<R, U>(
        route: &Route<R, U>,
        section: &str,
        users: Option<&str>,
        schemas: &'d mut Schemas,
    ) -> Value {
        let mut operation = Self::new(schemas, route.path);
        (route.describe)(&mut operation);
        let failure = operation.schemas.answered.subschema_for::<ErrorBody>();
        let mut answers = operation.answers;
        if answers.is_empty() {
            answers.insert("200".into(), json!({ "description": "See the summary." }));
        }
        answers.insert("default".into(), content("It failed.", "application/json", failure));
        let mut described = json!({
            "operationId": operation_id(route),
            "tags": [section],
            "summary": route.summary,
            "description": format!("For: {}.", users.unwrap_or("anybody")),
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

    /// The variable parts of the path.
    pub fn takes_path<P: JsonSchema>(&mut self) {
        let schema = P::json_schema(&mut self.schemas.sent);
        // A tuple has one for each.
        let schemas = match schema.get("prefixItems") {
            Some(Value::Array(schemas)) => schemas.clone(),
            _ => vec![schema.to_value()],
        };
        let names = self.path.split(['{', '}']).skip(1).step_by(2);
        let parameter =
            |(name, schema)| json!({ "in": "path", "name": name, "required": true, "schema": schema });
        self.parameters.extend(names.zip(schemas).map(parameter));
    }

    /// A query with a parameter for each field.
    pub fn takes_query<Q: JsonSchema>(&mut self) {
        let mut schema = Q::json_schema(&mut self.schemas.sent);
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

    /// A JSON document.
    pub fn takes_body<B: JsonSchema>(&mut self) {
        let schema = self.schemas.sent.subschema_for::<B>();
        self.accepted.body = AcceptedBody::Json(schema.clone().to_value());
        self.body =
            Some(json!({ "required": true, "content": { "application/json": { "schema": schema } } }));
    }

    /// One of both.
    pub fn takes_query_or_body<W: JsonSchema>(&mut self) {
        let others = self.parameters.len();
        self.takes_query::<W>();
        self.takes_body::<W>();
        self.accepted.takes_either = true;
        for either in self.parameters[others..].iter_mut().chain(&mut self.body) {
            either["required"] = false.into();
        }
    }

    /// Such documents: one, or in a stream one a line.
    pub fn answers<T: JsonSchema>(&mut self, status: StatusCode, media_type: &str) {
        let schema = self.schemas.answered.subschema_for::<T>();
        let about = match media_type {
            "application/json" => "One JSON document.",
            _ => "JSON documents as they come, one a line. The schema is that of each.",
        };
        let answer = self.answers.entry(status.as_str()).or_insert_with(|| json!({ "description": about }));
        answer["content"][media_type] = json!({ "schema": schema });
    }

    /// Anything, of any media type.
    pub fn takes_anything(&mut self) {
        self.accepted.body = AcceptedBody::Anything;
        self.body = Some(json!({ "content": { "*/*": { "schema": {} } } }));
    }

    /// Another protocol, in place of an answer.
    pub fn switches(&mut self, about: &str) {
        self.answers.insert("101".into(), json!({ "description": about }));
    }

    /// Anything, of any media type.
    pub fn answers_anything(&mut self, about: &str) {
        let answer = self.answers.entry("200").or_insert_with(|| json!({ "description": about }));
        answer["content"]["*/*"] = json!({ "schema": {} });
    }
}

fn content(about: &str, media_type: &str, schema: Schema) -> Value {
    json!({ "description": about, "content": { media_type: { "schema": schema } } })
}

/// A query leaves out what is absent.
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

/// Names the operation for generated clients: `get_v1_config_key`.
pub fn operation_id<R, U>(route: &Route<R, U>) -> String {
    let words = route.path.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let method = route.method.as_str().to_ascii_lowercase();
    std::iter::once(&*method).chain(words).collect::<Vec<_>>().join("_")
}
