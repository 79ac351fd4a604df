//! Open requests and streams of a client that loses a right.

use macula::authorization::Policy;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::site::{PATIENCE, Site, begin};

/// Reads until `end` has arrived, and returns all that was read.
async fn read_until(stream: &mut TcpStream, end: &str) -> String {
    let mut text = String::new();
    while !text.contains(end) {
        let byte = timeout(PATIENCE, stream.read_u8()).await.expect("more arrives");
        text.push(byte.unwrap_or_else(|_| panic!("`{end}` is not in {text}")).into());
    }
    text
}

async fn subscribe(site: &Site) -> TcpStream {
    let mut stream = begin(site.addr, "GET /v1/topics/secret.*", &["accept: text/event-stream"], b"").await;
    read_until(&mut stream, ": subscribed").await;
    stream
}

async fn disable_anonymous(site: &Site) {
    site.node.set_config("gateway.anonymous", "never").unwrap();
    site.node.doors().unwrap().follow().await.unwrap();
}

#[tokio::test]
async fn an_event_stream_ends_with_the_reason() {
    const END_OF_BODY: &str = "\r\n0\r\n\r\n";
    let site = Site::start(&[]).await;
    let mut stream = subscribe(&site).await;
    let own = format!("[node.{}]\npublish = [\"#\"]\nsubscribe = [\"#\"]\n", site.node.node_id());
    site.node.set_policy(Some(Policy::parse("test", &own).unwrap()));
    site.node.publish("secret.code", "4711").await.unwrap();
    let rest = read_until(&mut stream, END_OF_BODY).await;
    assert!(rest.contains("event: error") && rest.contains("the policy does not allow"), "{rest}");
    assert!(!rest.contains("secret.code"), "{rest}");

    site.node.set_policy(None);
    let mut stream = subscribe(&site).await;
    disable_anonymous(&site).await;
    let rest = read_until(&mut stream, END_OF_BODY).await;
    assert!(rest.contains("anonymous access was switched off"), "{rest}");
}

#[tokio::test]
async fn a_request_whose_body_arrives_after_the_revocation_is_refused() {
    let site = Site::start(&[]).await;
    let mut stream = TcpStream::connect(site.addr).await.unwrap();
    let head = "POST /v1/topics/door HTTP/1.1\r\nhost: localhost\r\nexpect: 100-continue\r\ncontent-length: 4\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    read_until(&mut stream, "100 Continue\r\n\r\n").await;
    disable_anonymous(&site).await;
    stream.write_all(b"open").await.unwrap();
    let answer = read_until(&mut stream, "switched off").await;
    assert!(answer.starts_with("HTTP/1.1 401"), "{answer}");
}
