//! Routes reject unknown or inapplicable input instead of ignoring it.

use macula_testkit::in_time;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use super::client::{begin, read_until};
use crate::support::Gateway;

async fn refuses(gateway: &Gateway, line: &str, headers: &[&str], body: &str, cause: &str) {
    let reply = gateway.ask(line, headers, body.as_bytes()).await;
    let error = String::from_utf8_lossy(&reply.body);
    assert!(matches!(reply.status, 400 | 415) && error.contains(cause), "{line}: {} {error}", reply.status);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_route_rejects_undocumented_input() {
    let gateway = Gateway::http(&[]).await;
    let description = gateway.ask("GET /openapi.json", &[], b"").await.json();
    for (path, operations) in description["paths"].as_object().unwrap() {
        for (method, operation) in operations.as_object().unwrap() {
            let line = format!("{} {}", method.to_uppercase(), path.replace(['{', '}'], ""));
            refuses(&gateway, &format!("{line}?surplus=1"), &[], "", "no parameter `surplus`").await;
            refuses(&gateway, &line, &["content-encoding: gzip"], "", "`gzip`").await;
            for parameter in operation["parameters"].as_array().unwrap() {
                if parameter["in"] == "query" && parameter["schema"]["type"] != "array" {
                    let name = parameter["name"].as_str().unwrap();
                    refuses(&gateway, &format!("{line}?{name}=1&{name}=1"), &[], "", "more than once").await;
                }
            }
            if operation["requestBody"].is_null() {
                refuses(&gateway, &line, &[], "ada", "no body").await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn inapplicable_parameters_change_nothing() {
    let gateway = Gateway::http(&[]).await;
    assert_eq!(gateway.ask("POST /v1/state/guests?change=add", &[], b"ada").await.status, 200);
    for (line, cause) in [
        ("DELETE /v1/state/guests?change=remove", "`change`"),
        ("POST /v1/state/guests?change=add&for_ms=5", "`for_ms`"),
        ("POST /v1/topics/light?for_ms=5", "`for_ms`"),
        ("GET /v1/topics/light?also=door", "event streams"),
    ] {
        refuses(&gateway, line, &[], "", cause).await;
    }
    refuses(&gateway, "POST /v1/state/mode", &["macula-unit: a"], "", "no headers").await;
    assert_eq!(gateway.ask("DELETE /v1/state/guests?kind=counter", &[], b"").await.status, 404);
    assert_eq!(gateway.ask("GET /v1/state/guests?kind=set", &[], b"").await.status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn complete_request_is_processed_after_client_closes() {
    let gateway = Gateway::http(&[]).await;
    let mut subscription = gateway.node.subscribe("light").await.unwrap();
    let mut events = begin(gateway.addr, "GET /v1/topics/light", &["accept: text/event-stream"], b"").await;
    events.shutdown().await.unwrap();
    read_until(&mut events, "subscribed").await;

    let mut half_closed = begin(gateway.addr, "POST /v1/topics/light", &[], b"first").await;
    half_closed.shutdown().await.unwrap();
    read_until(&mut half_closed, "HTTP/1.1 200").await;
    let mut closed = TcpStream::connect(gateway.addr).await.unwrap();
    closed.write_all(b"POST /v1/topics/light HTTP/1.0\r\ncontent-length: 6\r\n\r\nsecond").await.unwrap();
    drop(closed);
    for expected in ["first", "second"] {
        let message = in_time("a message", subscription.recv()).await.unwrap();
        assert_eq!(message.payload, expected);
        read_until(&mut events, expected).await;
    }
}
