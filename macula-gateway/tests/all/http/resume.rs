//! An event stream that resumes either replays what was missed or reports the gap.

use macula_testkit::wait_until;
use tokio::net::TcpStream;

use super::client::{begin, read_until};
use crate::support::Gateway;

/// Opens a stream, and returns it with its first event and that event's id.
async fn open(gateway: &Gateway, topic: &str, last_id: &str) -> (TcpStream, String, String) {
    let headers = ["accept: text/event-stream", &format!("last-event-id: {last_id}")];
    let mut stream = begin(gateway.addr, &format!("GET /v1/topics/{topic}"), &headers, b"").await;
    read_until(&mut stream, "\nid: ").await;
    let first = read_until(&mut stream, "\n\n").await;
    let id = first.lines().next().unwrap().to_owned();
    (stream, first, id)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_resumes_before_its_first_message() {
    let gateway = Gateway::http(&[]).await;
    let (stream, first, id) = open(&gateway, "alarm", "").await;
    assert!(!first.contains("gap"), "{first}");
    drop(stream);
    disconnected(&gateway).await;
    let token = id.split('~').next().unwrap();
    assert_ne!(
        gateway.node.operator().gateway().unwrap().clients()[0].client,
        token,
        "the client list must not reveal the token"
    );

    gateway.node.publish("alarm", "fire").await.unwrap();
    let (mut stream, first, _) = open(&gateway, "alarm", &id).await;
    assert!(!first.contains("gap"), "{first}");
    read_until(&mut stream, "fire").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_resume_starts_with_gap_event() {
    let gateway = Gateway::http(&[]).await;
    let restarted = Gateway::http(&[]).await;
    let (_stream, _, id) = open(&gateway, "alarm", "").await;
    // The second attempt simulates a client that missed the first report.
    for (gateway, topic, id) in [
        (&restarted, "alarm", &*id),
        (&restarted, "alarm", &*id),
        (&gateway, "other", &*id),
        (&gateway, "alarm", "17"),
    ] {
        let (_stream, first, _) = open(gateway, topic, id).await;
        assert!(first.contains("event: gap\n") && first.contains("\"lost\":null"), "{first}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_that_are_too_old_to_replay_are_counted() {
    let gateway = Gateway::http(&[("gateway.queue_messages_max", "10")]).await;
    let (mut stream, _, id) = open(&gateway, "count", "").await;
    for n in 0..8 {
        gateway.node.publish("count", format!("<{n}>")).await.unwrap();
        read_until(&mut stream, &format!("<{n}>")).await;
    }
    drop(stream);
    disconnected(&gateway).await;
    let (mut stream, first, _) = open(&gateway, "count", &id).await;
    assert!(first.contains("event: gap\n") && first.contains("\"lost\":3"), "{first}");
    assert_eq!(read_until(&mut stream, "<3>").await.matches("data: ").count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_overflow_is_reported_until_the_client_has_seen_the_report() {
    let gateway = Gateway::http(&[("gateway.queue_messages_max", "10")]).await;
    let (stream, _, id) = open(&gateway, "count", "").await;
    drop(stream);
    disconnected(&gateway).await;
    for n in 0..12 {
        gateway.node.publish("count", format!("<{n}>")).await.unwrap();
    }
    wait_until("two dropped messages", || {
        gateway.node.operator().gateway().unwrap().clients()[0].dropped == 2
    })
    .await;
    for _ in 0..2 {
        let (mut stream, _, _) = open(&gateway, "count", &id).await;
        let report = read_until(&mut stream, "\n\n").await;
        assert!(report.contains("event: gap\n") && report.contains("\"lost\":2"), "{report}");
    }
}

/// Waits until the gateway has noticed that its only client disconnected.
async fn disconnected(gateway: &Gateway) {
    wait_until(
        "the disconnect",
        || matches!(&gateway.node.operator().gateway().unwrap().clients()[..], [client] if client.from.is_none()),
    )
    .await;
}
