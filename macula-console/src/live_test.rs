use axum::body::{Body, BodyDataStream};
use axum::http::header::CONTENT_TYPE;
use axum::http::{Request as HttpRequest, StatusCode};
use axum::response::Response;
use axum::{Extension, Router};
use macula::Node;
use macula_testkit::in_time;
use serde_json::{Value, json};
use tokio_stream::StreamExt as _;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use super::*;
use crate::Control;
use crate::caller::Caller;
use crate::routes::router;
use crate::shared::Shared;

async fn ask(router: &Router, path: &str) -> Response {
    let request = HttpRequest::get(path).body(Body::empty()).unwrap();
    router.clone().oneshot(request).await.unwrap()
}

/// Returns the node's router, authenticated as the socket's user.
fn served(node: &Node) -> Router {
    let router = router(Shared::new(node, Control::new(CancellationToken::new(), |_| Ok(()))));
    router.layer(Extension(Caller::local()))
}

/// A simulated browser tab with its unread events.
struct Tab {
    stream: BodyDataStream,
    events: Vec<Value>,
}

impl Tab {
    async fn open(router: &Router, path: &str) -> Self {
        let answer = ask(router, path).await;
        assert_eq!(answer.headers()[CONTENT_TYPE], "text/event-stream");
        Self { stream: answer.into_body().into_data_stream(), events: Vec::new() }
    }

    /// Returns the next event of `view`, or `None` at the end of the stream.
    async fn next(&mut self, view: &str) -> Option<Value> {
        loop {
            if let Some(at) = self.events.iter().position(|event| event["view"] == view) {
                return Some(self.events.remove(at));
            }
            let part = in_time("the next event", self.stream.next()).await?.unwrap();
            if let Some(event) = part.strip_prefix(b"data: ") {
                self.events.push(serde_json::from_slice(event).unwrap());
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn view_sends_snapshot_then_changes() {
    let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
    let router = served(&node);
    assert_eq!(ask(&router, "/v1/live").await.status(), StatusCode::BAD_REQUEST);

    let mut tab = Tab::open(&router, "/v1/live?view=members&view=nothing&view=subscriptions").await;
    let id = node.node_id().to_string();
    let members = tab.next("members").await.unwrap();
    assert_eq!((&members["all"], &members["changed"][&id]["is_self"]), (&json!(true), &json!(true)));
    let unknown = tab.next("nothing").await.unwrap();
    assert_eq!((&unknown["event"], &unknown["error"]["code"]), (&json!("failed"), &json!("not_found")));
    let none = tab.next("subscriptions").await.unwrap();
    assert_eq!(
        (&none["all"], &none["changed"]),
        (&json!(true), &json!({})),
        "an empty view still sends a snapshot"
    );

    let subscription = node.subscribe("home.kitchen").await.unwrap();
    let one = tab.next("subscriptions").await.unwrap();
    let (key, row) = one["changed"].as_object().unwrap().iter().next().unwrap();
    assert_eq!((&one["all"], &row["pattern"]), (&json!(false), &json!("home.kitchen")));
    drop(subscription);
    assert_eq!(tab.next("subscriptions").await.unwrap()["gone"], json!([key]));

    node.shutdown().await;
    // An open tab must not block shutdown. It may first receive the node's departure.
    while tab.next("members").await.is_some() {}
}

#[tokio::test(flavor = "multi_thread")]
async fn topics_view_shows_publication_time_and_drops_cleared_values() {
    let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
    let router = served(&node);
    let topic = "home.K-_c3-_bcche";
    let before = now_ms();
    node.publish_retained(macula::Publish::new(topic, "x".repeat(5_000)).unwrap()).await.unwrap();
    let after = now_ms();
    let mut tab = Tab::open(&router, "/v1/live?view=topics").await;
    let shown = tab.next("topics").await.unwrap();
    let row = &shown["changed"][topic];
    assert_eq!((&row["name"], &row["levels"]), (&json!("home.Küche"), &json!(["home", "Küche"])));
    assert!((before..=after).contains(&row["retained_ms"].as_u64().unwrap()), "{row}");
    assert_eq!(row["at_ms"], row["retained_ms"]);
    assert_eq!((row["payload"].as_str().unwrap().len(), &row["bytes"]), (1_024, &json!(5_000)));

    let mut subscription = node.subscribe("home.#").await.unwrap();
    let clear = HttpRequest::post("/v1/retained/clear").header(CONTENT_TYPE, "application/json");
    let clear = clear.body(Body::from(r#"{"pattern": "home/+"}"#)).unwrap();
    let notified = async {
        let message = in_time("the empty message", subscription.recv()).await.unwrap();
        assert!(message.topic.as_str() == topic && macula_http::retained::is_clearing(&message));
    };
    let (cleared, ()) = tokio::join!(router.clone().oneshot(clear), notified);
    assert_eq!(cleared.unwrap().status(), StatusCode::OK);
    assert_eq!(tab.next("topics").await.unwrap()["gone"], json!([topic]));
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_view_omits_ages() {
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let seed = silent.local_addr().unwrap().to_string();
    let before = now_ms();
    let node = Node::builder().listen("127.0.0.1:0").seed(&seed).start().await.unwrap();
    let mut tab = Tab::open(&served(&node), "/v1/live?view=node").await;
    let shown = tab.next("node").await.unwrap();
    let status = &shown["changed"]["node"];
    let started_ms = status["started_ms"].as_u64().unwrap();
    assert!((before..=now_ms()).contains(&started_ms), "{before} {status}");
    assert_eq!(
        (&status["uptime_s"], &status["seeds"]),
        (&json!(null), &json!(null)),
        "fields with ages are omitted"
    );
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn views_report_position_and_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::builder().listen("127.0.0.1:0").data_dir(dir.path()).start().await.unwrap();
    let mesh = node.operator().mesh();
    mesh.create("home", Vec::new()).await.unwrap();
    let own = mesh.certificate().unwrap();
    let id = node.node_id().to_string();
    let mut tab = Tab::open(&served(&node), "/v1/live?view=node&view=members&view=certificates").await;

    assert_eq!(tab.next("node").await.unwrap()["changed"]["node"]["reachability"], "local");
    let members = tab.next("members").await.unwrap();
    assert_eq!(members["changed"][&id]["reachability"], "local");
    assert_eq!(members["changed"][&id].get("rtt_ms"), None, "it would change on every poll");
    let certificates = tab.next("certificates").await.unwrap();
    assert_eq!(certificates["changed"][&id], json!({ "roles": own.roles, "expires_ms": own.expires.0 }));
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_view_does_not_block_others() {
    // The seed never responds, so the node keeps waiting to learn about a group.
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let seed = silent.local_addr().unwrap().to_string();
    let node = Node::builder().listen("127.0.0.1:0").seed(&seed).start().await.unwrap();
    let mut tab = Tab::open(&served(&node), "/v1/live?view=elections&view=subscriptions").await;
    tab.next("subscriptions").await.unwrap();
    let _rooms = node.subscribe("home.*").await.unwrap();
    let one = tab.next("subscriptions").await.unwrap();
    assert_eq!(one["changed"].as_object().unwrap().len(), 1);
    assert!(tab.events.iter().all(|event| event["view"] != "elections"), "{:?}", tab.events);
    assert_eq!(tab.next("elections").await.unwrap()["event"], "failed");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_values_are_shown_and_cleared_without_their_payloads() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::builder().listen("127.0.0.1:0").data_dir(directory.path()).start().await.unwrap();
    let router = served(&node);
    node.publish_retained(macula::Publish::new("door", "x".repeat(100_000)).unwrap()).await.unwrap();
    // Any attempt to load the payload now fails.
    std::fs::remove_dir_all(directory.path().join("state.blobs")).unwrap();
    let mut tab = Tab::open(&router, "/v1/live?view=topics").await;
    let shown = tab.next("topics").await.unwrap();
    let row = &shown["changed"]["door"];
    assert_eq!(
        (&row["payload"], &row["bytes"], &row["truncated"]),
        (&json!(""), &json!(100_000), &json!(true))
    );

    let clear = HttpRequest::post("/v1/retained/clear").header(CONTENT_TYPE, "application/json");
    let clear = clear.body(Body::from(r#"{"pattern": "door"}"#)).unwrap();
    assert_eq!(router.clone().oneshot(clear).await.unwrap().status(), StatusCode::OK);
    assert_eq!(tab.next("topics").await.unwrap()["gone"], json!(["door"]));
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_streams_or_names_the_large_values_that_do_not_fit() {
    let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
    let router = served(&node);
    let sizes = [1 << 20, 1 << 20, 1 << 20, 1 << 20, 100_000, 1, 200_000];
    for (number, size) in sizes.into_iter().enumerate() {
        let message = macula::Publish::new(&format!("door.{number}"), "x".repeat(size)).unwrap();
        node.publish_retained(message).await.unwrap();
    }
    let read = async |response: Response| -> Value {
        assert_eq!(response.headers()[CONTENT_TYPE], "application/json");
        serde_json::from_slice(&axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap())
            .unwrap()
    };
    let sizes_of = |list: &Value| -> Vec<usize> {
        list["values"]
            .as_array()
            .unwrap()
            .iter()
            .map(|value| value["payload"].as_str().unwrap().len())
            .collect()
    };
    let first = read(ask(&router, "/v1/retained?pattern=door.*&defer=true").await).await;
    assert_eq!((sizes_of(&first).len(), &first["deferred"]), (5, &json!(["door.4", "door.6"])));

    let unread = ask(&router, "/v1/retained?pattern=door.*").await;
    node.publish_retained(macula::Publish::new("door.6", "new").unwrap()).await.unwrap();
    let all = read(unread).await;
    assert_eq!(sizes_of(&all), [1 << 20, 1 << 20, 1 << 20, 1 << 20, 100_000, 1, 3]);
    assert_eq!(all["failed"], 0);
    node.shutdown().await;
}

#[tokio::test]
async fn a_stream_that_is_not_read_delays_no_publisher_and_reports_its_losses() {
    let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
    let router = served(&node);
    for path in ["/v1/subscribe?pattern=door", "/v1/previews?pattern=door"] {
        let mut body = ask(&router, path).await.into_body().into_data_stream();
        for _ in 0..2_000 {
            let message = macula::Publish::new("door", "open").unwrap();
            assert!(node.publish_acknowledged(message, macula_testkit::TIMEOUT).await.unwrap().is_complete());
        }
        let mut accounted = 0;
        while accounted < 2_000 {
            let line = in_time("an event", body.next()).await.unwrap().unwrap();
            let event: Value = serde_json::from_slice(&line).unwrap();
            accounted += event["lost"].as_u64().unwrap_or((event["event"] == "message").into());
        }
        assert_eq!(accounted, 2_000);
    }
    node.shutdown().await;
}
