//! An event stream that resumes either replays what was missed or reports the gap.

use tokio::net::TcpStream;
use tokio::time::timeout;

use super::site::{PATIENCE, Site, begin, read_until};

/// Opens a stream, and returns it with its first event and that event's id.
async fn open(site: &Site, topic: &str, last_id: &str) -> (TcpStream, String, String) {
    let headers = ["accept: text/event-stream", &format!("last-event-id: {last_id}")];
    let mut stream = begin(site.addr, &format!("GET /v1/topics/{topic}"), &headers, b"").await;
    read_until(&mut stream, "\nid: ").await;
    let first = read_until(&mut stream, "\n\n").await;
    let id = first.lines().next().unwrap().to_owned();
    (stream, first, id)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_resumes_before_its_first_message() {
    let site = Site::start(&[]).await;
    let (stream, first, id) = open(&site, "alarm", "").await;
    assert!(!first.contains("gap"), "{first}");
    drop(stream);
    disconnected(&site).await;
    let token = id.split('~').next().unwrap();
    assert_ne!(site.node.doors().unwrap().clients()[0].client, token, "viewers read this list");

    site.node.publish("alarm", "fire").await.unwrap();
    let (mut stream, first, _) = open(&site, "alarm", &id).await;
    assert!(!first.contains("gap"), "{first}");
    read_until(&mut stream, "fire").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_cannot_resume_says_so_at_once() {
    let site = Site::start(&[]).await;
    let restarted = Site::start(&[]).await;
    let (_stream, _, id) = open(&site, "alarm", "").await;
    // The second attempt is that of a client which never received the first report.
    for (site, topic, id) in [
        (&restarted, "alarm", &*id),
        (&restarted, "alarm", &*id),
        (&site, "other", &*id),
        (&site, "alarm", "17"),
    ] {
        let (_stream, first, _) = open(site, topic, id).await;
        assert!(first.contains("event: gap\n") && first.contains("\"lost\":null"), "{first}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_that_are_too_old_to_replay_are_counted() {
    let site = Site::start(&[("gateway.queue_messages_max", "10")]).await;
    let (mut stream, _, id) = open(&site, "count", "").await;
    for n in 0..8 {
        site.node.publish("count", format!("<{n}>")).await.unwrap();
        read_until(&mut stream, &format!("<{n}>")).await;
    }
    drop(stream);
    disconnected(&site).await;
    let (mut stream, first, _) = open(&site, "count", &id).await;
    assert!(first.contains("event: gap\n") && first.contains("\"lost\":3"), "{first}");
    assert_eq!(read_until(&mut stream, "<3>").await.matches("data: ").count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_overflow_is_reported_until_the_client_has_seen_the_report() {
    let site = Site::start(&[("gateway.queue_messages_max", "10")]).await;
    let (stream, _, id) = open(&site, "count", "").await;
    drop(stream);
    disconnected(&site).await;
    for n in 0..12 {
        site.node.publish("count", format!("<{n}>")).await.unwrap();
    }
    until(|| site.node.doors().unwrap().clients()[0].dropped == 2).await;
    for _ in 0..2 {
        let (mut stream, _, _) = open(&site, "count", &id).await;
        let report = read_until(&mut stream, "\n\n").await;
        assert!(report.contains("event: gap\n") && report.contains("\"lost\":2"), "{report}");
    }
}

/// Waits until the gateway has noticed that the only client is away.
async fn disconnected(site: &Site) {
    until(|| matches!(&site.node.doors().unwrap().clients()[..], [client] if client.from.is_none())).await;
}

async fn until(condition: impl Fn() -> bool) {
    let met = async {
        while !condition() {
            // tidy: allow(sleep): no event reports it, so the test polls
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    };
    timeout(PATIENCE, met).await.expect("the condition is met");
}
