use std::collections::BTreeSet;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{Method, Request as HttpRequest};
use axum::{Extension, Router};
use macula::Node;
use macula_http::openapi::operation_id;
use macula_testkit::TIMEOUT;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use super::*;
use crate::Control;
use crate::caller::Caller;
use crate::routes::router;
use crate::shared::Shared;

/// Validates responses against the OpenAPI document.
struct Described(Value);

impl Described {
    /// Checks that `value` matches `schema` and has no undocumented fields.
    fn accepts(&self, schema: &Value, value: &Value) -> Result<(), String> {
        let named = self.named(schema, value)?;
        let mut fields = value.as_object().into_iter().flatten().map(|(name, _)| name);
        match fields.find(|name| !named.contains("*") && !named.contains(&***name)) {
            Some(unnamed) => Err(format!("`{unnamed}` is not described")),
            None => Ok(()),
        }
    }

    /// Validates `value`, and returns the field names that `schema` declares. `*` stands for any name.
    fn named<'s>(&'s self, schema: &'s Value, value: &Value) -> Result<BTreeSet<&'s str>, String> {
        let Value::Object(rules) = schema else { return Ok(["*"].into()) };
        let mut named = BTreeSet::new();
        let says_what = |rule: &String| {
            matches!(&**rule, "$ref" | "properties" | "additionalProperties" | "oneOf" | "anyOf" | "type")
        };
        if !rules.keys().any(says_what) {
            named.insert("*");
        }
        for (keyword, rule) in rules {
            let items = || rule.as_array().into_iter().flatten();
            let is_kept = match &**keyword {
                "$ref" => {
                    let place = rule.as_str().unwrap().trim_start_matches('#');
                    named.append(&mut self.named(self.0.pointer(place).expect(place), value)?);
                    true
                }
                "type" if rule.is_array() => items().any(|name| has_type(name, value)),
                "type" => has_type(rule, value),
                "const" => rule == value,
                "enum" => items().any(|one| one == value),
                "required" => items().all(|name| value.get(name.as_str().unwrap()).is_some()),
                "properties" => {
                    for (name, schema) in rule.as_object().unwrap() {
                        named.insert(name);
                        let checked = value.get(name).map_or(Ok(()), |value| self.accepts(schema, value));
                        checked.map_err(|why| format!("{name}: {why}"))?;
                    }
                    true
                }
                "additionalProperties" => {
                    if *rule != Value::Bool(false) {
                        named.insert("*");
                    }
                    true
                }
                "items" => {
                    value.as_array().into_iter().flatten().try_for_each(|value| self.accepts(rule, value))?;
                    true
                }
                "oneOf" | "anyOf" => {
                    let fitting: Vec<_> = items().filter_map(|one| self.named(one, value).ok()).collect();
                    let count = fitting.len();
                    named.extend(fitting.into_iter().flatten());
                    count == 1 || (count > 1 && keyword == "anyOf")
                }
                "description" | "default" | "format" | "minimum" | "maximum" => true,
                _ => panic!("unsupported schema keyword `{keyword}`"),
            };
            if !is_kept {
                return Err(format!("{value} violates `{keyword}`: {rule}"));
            }
        }
        Ok(named)
    }

    /// Sends a request and validates the response. For a stream, only the first line is validated.
    async fn ask(&self, router: &Router, method: &Method, path: &str, body: Option<Value>) -> (u16, Value) {
        let request = HttpRequest::builder().method(method).uri(path);
        let request = request.header(CONTENT_TYPE, "application/json");
        let body = body.map_or_else(Body::empty, |body| Body::from(body.to_string()));
        let answer = router.clone().oneshot(request.body(body).unwrap()).await.unwrap();
        let status = answer.status().as_u16();
        let media_type = answer.headers().get(CONTENT_TYPE).unwrap().to_str().unwrap().to_owned();
        let path = path.split('?').next().unwrap();
        let method = method.as_str().to_ascii_lowercase();
        let answers = &self.0["paths"][path][&method]["responses"];
        let described = answers.get(status.to_string()).unwrap_or(&answers["default"]);
        let Some(content) = described["content"].get(&media_type) else { return (status, Value::Null) };
        let mut text = answer.into_body().into_data_stream();
        let mut read = Vec::new();
        while let Ok(Some(part)) = timeout(TIMEOUT, text.next()).await {
            read.extend_from_slice(&part.unwrap());
            if media_type != "application/json" {
                break;
            }
        }
        if read.is_empty() {
            return (status, Value::Null);
        }
        let value: Value = serde_json::from_slice(&read).unwrap();
        if let Err(why) = self.accepts(&content["schema"], &value) {
            panic!("{method} {path}: {why}\n{value:#}");
        }
        (status, value)
    }
}

fn has_type(name: &Value, value: &Value) -> bool {
    match name.as_str().unwrap() {
        "null" => value.is_null(),
        "boolean" => value.is_boolean(),
        "integer" => value.is_i64() || value.is_u64(),
        "number" => value.is_number(),
        "string" => value.is_string(),
        "array" => value.is_array(),
        _ => value.is_object(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_match_openapi_document() {
    let node = Node::builder().listen("127.0.0.1:0").tag("zone", "hall").start().await.unwrap();
    let control = Control::new(CancellationToken::new(), |_| Ok(()));
    let router = router(Shared::new(&node, control)).layer(Extension(Caller::local()));
    let described = Described(description());
    let (status, document) = described.ask(&router, &Method::GET, "/openapi.json", None).await;
    assert_eq!((status, &document), (200, &described.0));

    let hello = json!({ "topic": "home.door", "encoding": "json", "payload": { "open": true } });
    let add =
        json!({ "name": "guests", "change": "add", "elements": [{ "encoding": "text", "payload": "ada" }] });
    for (path, body) in [
        ("/v1/publish", hello.clone()),
        ("/v1/publish-retained", hello),
        ("/v1/state/change", add),
        ("/v1/seeds", json!({ "addr": "127.0.0.1:9" })),
    ] {
        let (status, answer) = described.ask(&router, &Method::POST, path, Some(body)).await;
        assert_eq!(status, 200, "{path}: {answer}");
    }
    for path in [
        "/v1/subscribe?pattern=home.%23&retained=true",
        "/v1/previews?pattern=home.%23",
        "/v1/retained?pattern=home.door",
        "/v1/state/get?name=guests",
        "/v1/state/watch?name=guests",
        "/v1/authz/explain?who=user:ada&right=publish&object=home.door",
    ] {
        let (status, answer) = described.ask(&router, &Method::GET, path, None).await;
        assert_eq!(status, 200, "{path}: {answer}");
    }
    for path in ["/v1/providers?procedure=lights.on", "/v1/lookup?topic=home.door"] {
        described.ask(&router, &Method::GET, path, None).await;
    }
    let missing = described.ask(&router, &Method::POST, "/v1/call", Some(json!({}))).await;
    assert_eq!((missing.0, &missing.1["error"]["code"]), (422, &json!("invalid")));

    // Check every GET route that has no required parameters.
    for (path, operations) in described.0["paths"].as_object().unwrap() {
        let Some(get) = operations.get("get").filter(|_| !path.contains("check")) else { continue };
        let needs = |parameter: &Value| parameter["required"] == true;
        if !get["parameters"].as_array().unwrap().iter().any(needs) {
            described.ask(&router, &Method::GET, path, None).await;
        }
    }
    node.shutdown().await;
}

#[test]
fn mutating_routes_require_operator() {
    // Viewers may run traces as dry runs. The handlers require an operator otherwise.
    let may_only_ask = |path: &str| path == "/v1/session" || path.starts_with("/v1/trace/");
    for route in sections().iter().flat_map(|section| &section.routes) {
        if route.method != Method::GET && !may_only_ask(route.path) {
            assert_eq!(route.users.level, Some(AdminLevel::Operator), "{} {}", route.method, route.path);
        }
    }
}

#[test]
fn operation_ids_are_unique() {
    let mut names = BTreeSet::new();
    for route in sections().iter().flat_map(|section| &section.routes) {
        assert!(names.insert(operation_id(route)), "{} {}: duplicate operation id", route.method, route.path);
    }
}
