//! Checks that every route either honours all of a request or rejects it.

use axum::Extension;
use axum::body::{Body, to_bytes};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use super::*;

struct Api {
    node: Node,
    router: Router,
}

impl Api {
    async fn start() -> Self {
        let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
        let control = Control::new(CancellationToken::new(), |_| Ok(()));
        let router = router(Shared::new(&node, control)).layer(Extension(Caller::local()));
        Self { node, router }
    }

    /// Sends `METHOD /path`, and returns the status and, if the request failed, the body.
    async fn send(&self, line: &str, header: Option<(&str, &str)>, body: &str) -> (u16, String) {
        let (method, uri) = line.split_once(' ').unwrap();
        let mut request = HttpRequest::builder().method(method).uri(uri);
        if let Some((name, value)) = header {
            request = request.header(name, value);
        }
        let request = request.body(Body::from(body.to_owned())).unwrap();
        let response = self.router.clone().oneshot(request).await.unwrap();
        let status = response.status().as_u16();
        if status == 200 {
            return (status, String::new());
        }
        let body = to_bytes(response.into_body(), usize::MAX).await.unwrap();
        (status, String::from_utf8_lossy(&body).into_owned())
    }

    async fn refuses(&self, line: &str, body: &str, cause: &str) {
        let (status, error) = self.send(line, None, body).await;
        assert!(matches!(status, 400 | 422) && error.contains(cause), "{line} {body}: {status} {error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_route_refuses_what_it_does_not_describe() {
    let api = Api::start().await;
    let description =
        api.router.clone().oneshot(HttpRequest::get("/openapi.json").body(Body::empty()).unwrap());
    let description = to_bytes(description.await.unwrap().into_body(), usize::MAX).await.unwrap();
    let description: Value = serde_json::from_slice(&description).unwrap();
    for route in sections().iter().flat_map(|section| &section.routes) {
        let operation = &description["paths"][route.path][route.method.as_str().to_ascii_lowercase()];
        let path = route
            .path
            .replace("{key}", "node.name")
            .replace("{id}", "1")
            .replace("{call}", "1")
            .replace("{name}", "a");
        let line = format!("{} {path}", route.method);
        api.refuses(&format!("{line}?surplus=1"), "", "no parameter `surplus`").await;
        for parameter in operation["parameters"].as_array().unwrap() {
            if parameter["in"] == "query" && parameter["schema"]["type"] != "array" {
                let name = parameter["name"].as_str().unwrap();
                api.refuses(&format!("{line}?{name}=1&{name}=1"), "", "more than once").await;
            }
        }
        if operation["requestBody"].is_null() {
            api.refuses(&line, r#"{"surplus":1}"#, "no body").await;
        } else {
            // `change` selects the keys of a state change.
            api.refuses(&line, r#"{"surplus":1,"change":"delete"}"#, "unknown field `surplus`").await;
            api.refuses(&line, "[1]", "JSON object").await;
        }
        for header in [("content-encoding", "identity, gzip"), ("transfer-encoding", "gzip, chunked")] {
            assert_eq!(api.send(&line, Some(header), "").await.0, 415, "{line}");
        }
    }
    api.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nested_repeated_and_inapplicable_keys_are_refused() {
    let api = Api::start().await;
    let text = r#""encoding":"text","payload":"a""#;
    for (line, members, cause) in [
        ("POST /v1/publish", format!(r#""topic":"a",{text},"topic":"b""#), "`topic` is given more than once"),
        (
            "POST /v1/publish",
            format!(r#""topic":"a",{text},"headers":{{"b":"1","b":"2"}}"#),
            "more than once",
        ),
        ("POST /v1/publish", format!(r#""topic":"a",{text},"for_ms":5"#), "only to retained"),
        ("POST /v1/publish", format!(r#""topic":"a",{text},"text":"b""#), "only to the encoding"),
        ("POST /v1/call", format!(r#""procedure":"a",{text},"parts":true"#), "call-stream"),
        ("POST /v1/logs/append", format!(r#""log":"a","entries":[{{{text},"at":1}}]"#), "unknown field `at`"),
        ("POST /v1/logs/append", r#""log":"a","entries":[],"token":"1""#.into(), "unknown field `token`"),
        (
            "POST /v1/state/change",
            r#""name":"a","change":"delete","elements":[]"#.into(),
            "unknown field `elements`",
        ),
        (
            "POST /v1/state/change",
            r#""name":"a","change":"incr","by":1,"for_ms":5"#.into(),
            "unknown field `for_ms`",
        ),
        ("DELETE /v1/tokens?token=anna", r#""token":"ben""#.into(), "not both"),
        ("GET /v1/lookup?topic=a&procedure=b", String::new(), "exactly one"),
        ("GET /v1/state/get?name=a&path=%E9", String::new(), "UTF-8"),
    ] {
        api.refuses(line, &format!("{{{members}}}"), cause).await;
    }
    assert_eq!(api.send("DELETE /v1/retained?topic=a", Some(("if-match", "\"1\"")), "").await.0, 400);
    api.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_of_released_clients_are_accepted() {
    let api = Api::start().await;
    let payload = json!({ "any": [{ "key": 1 }] });
    let set = json!({ "name": "room", "path": ["a", "b"], "change": "set", "encoding": "json", "payload": payload });
    assert_eq!(api.send("POST /v1/state/change", None, &set.to_string()).await, (200, String::new()));
    for (line, body) in [
        ("GET /v1/state/get?name=room&path=a&path=b", ""),
        ("GET /v1/members?", ""),
        ("DELETE /v1/console", "null"),
        ("DELETE /v1/console", "{ }\n"),
        ("GET /?from=bookmark", ""),
    ] {
        assert_eq!(api.send(line, None, body).await, (200, String::new()), "{line}");
    }
    let other_kind = r#"{"name":"room","path":["a"],"kind":"set","change":"delete"}"#;
    assert_eq!(api.send("POST /v1/state/change", None, other_kind).await.0, 404, "the field is a map");
    api.node.shutdown().await;
}
