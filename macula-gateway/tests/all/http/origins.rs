//! Access control by origin, host name, password and policy.

use futures_util::{SinkExt as _, StreamExt as _};
use macula::authorization::Policy;
use serde_json::json;
use tokio_tungstenite::connect_async;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;

use crate::support::Gateway;

#[tokio::test(flavor = "multi_thread")]
async fn only_configured_origins_are_allowed() {
    let gateway = Gateway::http(&[("gateway.origins", "https://house.example")]).await;
    let publish = async |headers: &[&str]| gateway.ask("POST /v1/topics/home.light", headers, b"on").await;
    let own = format!("origin: http://{}", gateway.addr);
    assert_eq!(publish(&[&own]).await.status, 200);
    let named = publish(&["origin: https://house.example"]).await;
    assert_eq!(
        (named.status, named.header("access-control-allow-origin")),
        (200, Some("https://house.example"))
    );
    for other in ["origin: https://evil.example", "origin: null", "host: rebound.example"] {
        let refused = publish(&[other]).await;
        assert_eq!((refused.status, refused.header("access-control-allow-origin")), (403, None), "{other}");
    }

    let first = [
        "origin: https://house.example",
        "access-control-request-method: DELETE",
        "access-control-request-headers: authorization",
    ];
    let asked = gateway.ask("OPTIONS /v1/topics/home.light", &first, b"").await;
    assert_eq!((asked.status, asked.header("access-control-allow-headers")), (204, Some("authorization")));
    assert!(asked.header("access-control-allow-methods").unwrap().contains("delete"));
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_an_origin_closes_the_sockets_of_its_pages_only() {
    let gateway = Gateway::http(&[("gateway.origins", "*")]).await;
    let open = async |origin: &str| {
        let mut request = format!("ws://{}/v1/socket", gateway.addr).into_client_request().unwrap();
        request.headers_mut().insert("origin", origin.parse().unwrap());
        let (mut socket, _) = connect_async(request).await.unwrap();
        socket.send(Message::text(r#"{"id":1,"do":"hello"}"#)).await.unwrap();
        assert!(socket.next().await.unwrap().unwrap().is_text());
        socket
    };
    let mut removed = open("https://old.example").await;
    let staying = [open("https://new.example").await, open(&format!("http://{}", gateway.addr)).await];
    gateway.set("gateway.origins", "https://new.example").await;

    let closed = removed.next().await;
    let Some(Ok(Message::Close(Some(frame)))) = closed else { panic!("{closed:?}") };
    assert_eq!(frame.reason.as_str(), "the page's origin is no longer allowed");
    for mut socket in staying {
        socket.send(Message::text(r#"{"id":2,"do":"ping"}"#)).await.unwrap();
        assert!(socket.next().await.unwrap().unwrap().is_text());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn policy_applies_to_http_requests() {
    let gateway = Gateway::http(&[]).await;
    let node = gateway.node.node_id();
    let policy = format!("[user.anonymous]\npublish = [\"home.#\"]\n[node.{node}]\npublish = [\"#\"]\n");
    gateway.node.operator().set_policy(Some(Policy::parse("policy.toml", &policy).unwrap()));
    assert_eq!(gateway.ask("POST /v1/topics/home.light", &[], b"on").await.status, 200);
    let refused = gateway.ask("POST /v1/topics/work.light", &[], b"on").await;
    assert_eq!((refused.status, refused.json()["error"]["code"].clone()), (403, json!("forbidden")));
    assert_eq!(gateway.ask("POST /v1/procedures/math.add", &[], b"").await.status, 403);
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_credentials_get_basic_auth_challenge() {
    let gateway = Gateway::http(&[("gateway.anonymous", "never")]).await;
    let refused = gateway.ask("GET /v1/topics/home.light", &[], b"").await;
    assert_eq!(refused.status, 401);
    assert!(refused.header("www-authenticate").unwrap().starts_with("basic "));
    let wrong = gateway.ask("GET /v1/topics/home.light", &["authorization: Basic YW5uYTp4"], b"").await;
    assert_eq!((wrong.status, wrong.json()["error"]["code"].clone()), (401, json!("forbidden")));
    assert_eq!(gateway.ask("GET /openapi.json", &[], b"").await.status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_host_is_rejected_for_anonymous_and_browser_clients() {
    let data = tempfile::tempdir().unwrap();
    let users = data.path().join("users");
    std::fs::write(&users, "").unwrap();
    let gateway =
        Gateway::http(&[("gateway.mqtt_ws", "0"), ("gateway.users_file", users.to_str().unwrap())]).await;
    let host = "host: page.test";
    let origin = "origin: http://page.test";
    let publish = async |headers: &[&str]| gateway.ask("POST /v1/topics/light", headers, b"on").await.status;
    // The credentials `:` and `x:y` in base64.
    for user in ["authorization: Basic Og==", "authorization: Basic eDp5"] {
        assert!(matches!(publish(&[host, user]).await, 401 | 403), "{user}");
    }

    let mqtt_ws = gateway.node.operator().gateway().unwrap().open()[1].addr;
    let hello = Message::text(r#"{"id":1,"do":"hello","user":""}"#);
    let connect = Message::binary(&b"\x10\x0d\0\x04MQTT\x04\x02\0\0\0\x01a"[..]);
    for (url, first, refusal) in [
        (format!("ws://{}/v1/socket", gateway.addr), hello, &b"forbidden"[..]),
        (format!("ws://{}/mqtt", gateway.addr), connect.clone(), &b"\x20\x02\0\x05"[..]),
        (format!("ws://{mqtt_ws}/"), connect, &b"\x20\x02\0\x05"[..]),
    ] {
        let mut request = url.as_str().into_client_request().unwrap();
        request.headers_mut().insert("host", "page.test".parse().unwrap());
        let (mut socket, _) = connect_async(request.clone()).await.unwrap();
        socket.send(first).await.unwrap();
        let answer = socket.next().await.unwrap().unwrap().into_data();
        assert!(answer.windows(refusal.len()).any(|part| part == refusal), "{url}: {answer:?}");
        request.headers_mut().insert("origin", "http://page.test".parse().unwrap());
        assert!(connect_async(request).await.is_err(), "{url}");
    }

    gateway.node.operator().gateway().unwrap().set_user("anna", Some("x")).unwrap();
    let anna = "authorization: Basic YW5uYTp4";
    assert_eq!(publish(&[host, anna]).await, 200, "a program may use any name");
    assert_eq!(publish(&[host, origin, anna]).await, 403);
    gateway.node.operator().set_config("admin.http_names", "Page.Test.").unwrap();
    assert_eq!(publish(&[host, origin]).await, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_origin_is_reported_once() {
    let gateway = Gateway::http(&[]).await;
    let mut events = gateway.node.operator().events();
    for origin in ["origin: http://one.test", "origin: http://one.test", "origin: http://two.test\tx"] {
        assert_eq!(gateway.ask("GET /v1/topics/t", &[origin], b"").await.status, 403);
    }
    let mut reports = Vec::new();
    while reports.len() < 2 {
        let event = format!("{:?}", macula_testkit::in_time("a report", events.recv()).await);
        reports.extend(event.contains("origin_refused").then_some(event));
    }
    assert!(reports[0].contains("http://one.test") && reports[0].contains("gateway.origins"), "{reports:?}");
    assert!(reports[1].contains(r"http://two.test\\tx"), "{reports:?}");
}
