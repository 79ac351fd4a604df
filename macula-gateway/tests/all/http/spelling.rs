//! The effect of `pubsub.topic_spelling` on each protocol.

use std::time::Duration;

use macula::Publish;
use macula::pubsub::Payload;
use serde_json::json;

use super::client::{begin, read_until};
use super::socket::Client;
use crate::support::{Gateway, local_node};

const TOPIC: &str = "home.K-_c3-_bcche";
const JSON: &str = "content-type: application/json";
const EVENTS: &str = "accept: text/event-stream";

#[tokio::test(flavor = "multi_thread")]
async fn every_protocol_reports_escaped_topics_if_the_node_is_set_to() {
    let directory = tempfile::tempdir().unwrap();
    let builder = local_node().data_dir(directory.path().join("data")).set("gateway.http", "0");
    let gateway = Gateway::start_in(directory, builder.set("pubsub.topic_spelling", "escaped")).await;
    let field = format!(r#""topic":"{TOPIC}""#);
    let message = || Publish::to(TOPIC.parse().unwrap(), Payload::new("on"));
    gateway.node.publish_retained(message()).await.unwrap();

    assert_eq!(gateway.ask("GET /v1/topics/home.*", &[], b"").await.json()[0]["topic"], TOPIC);
    let mut events = begin(gateway.addr, "GET /v1/topics/home.*?retained=true", &[EVENTS], b"").await;
    read_until(&mut events, &field).await;

    for name in ["pull", "socket", "graphql"] {
        gateway.ask(&format!("POST /v1/durable/{name}?pattern=*.K%C3%BCche&max=0"), &[], b"").await;
    }
    let (mut live, _) = Client::connect(gateway.addr, json!({})).await;
    live.ask(json!({ "id": 2, "do": "subscribe", "pattern": "home.*" })).await.unwrap();
    gateway.node.publish_acknowledged(message(), Duration::from_secs(10)).await.unwrap();
    assert_eq!(live.next().await.unwrap()["message"]["topic"], TOPIC);

    assert_eq!(gateway.ask("GET /v1/durable", &[], b"").await.json()[0]["patterns"][0], "*.K-_c3-_bcche");
    let batch = gateway.ask("POST /v1/durable/pull?pattern=home.*&wait_ms=10000", &[], b"").await.json();
    assert_eq!(batch["messages"][0]["topic"], TOPIC, "{batch}");
    let (mut durable, _) = Client::connect(gateway.addr, json!({})).await;
    durable
        .ask(json!({ "id": 2, "do": "subscribe", "pattern": "home.*", "durable": "socket" }))
        .await
        .unwrap();
    assert!(durable.next().await.unwrap().to_string().contains(&field));

    for operation in [
        r#"{ retained(pattern: "home.*") { messages { topic } } }"#,
        r#"subscription { messages(pattern: "home.*", retained: true) { message { topic } } }"#,
        r#"subscription { durableMessages(name: "graphql", pattern: "home.*") { message { topic } } }"#,
    ] {
        let body = json!({ "query": operation }).to_string();
        let mut stream = begin(gateway.addr, "POST /v1/graphql", &[JSON, EVENTS], body.as_bytes()).await;
        read_until(&mut stream, &field).await;
    }
}
