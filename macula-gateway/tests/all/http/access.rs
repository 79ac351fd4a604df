//! Revocation of access during open requests and streams.

use macula::authorization::Policy;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use super::client::{begin, read_until};
use crate::support::Gateway;

async fn subscribe(gateway: &Gateway) -> TcpStream {
    let mut stream =
        begin(gateway.addr, "GET /v1/topics/secret.*", &["accept: text/event-stream"], b"").await;
    read_until(&mut stream, ": subscribed").await;
    stream
}

async fn disable_anonymous(gateway: &Gateway) {
    gateway.set("gateway.anonymous", "never").await;
}

#[tokio::test]
async fn revoked_event_stream_ends_with_error_event() {
    const END_OF_BODY: &str = "\r\n0\r\n\r\n";
    let gateway = Gateway::http(&[]).await;
    let mut stream = subscribe(&gateway).await;
    let own = format!("[node.{}]\npublish = [\"#\"]\nsubscribe = [\"#\"]\n", gateway.node.node_id());
    gateway.node.operator().set_policy(Some(Policy::parse("test", &own).unwrap()));
    gateway.node.publish("secret.code", "4711").await.unwrap();
    let rest = read_until(&mut stream, END_OF_BODY).await;
    assert!(rest.contains("event: error") && rest.contains("the policy does not allow"), "{rest}");
    assert!(!rest.contains("secret.code"), "{rest}");

    gateway.node.operator().set_policy(None);
    let mut stream = subscribe(&gateway).await;
    disable_anonymous(&gateway).await;
    let rest = read_until(&mut stream, END_OF_BODY).await;
    assert!(rest.contains("anonymous access was switched off"), "{rest}");
}

#[tokio::test]
async fn a_request_whose_body_arrives_after_the_revocation_is_refused() {
    let gateway = Gateway::http(&[]).await;
    let mut stream = TcpStream::connect(gateway.addr).await.unwrap();
    let head = "POST /v1/topics/door HTTP/1.1\r\nhost: localhost\r\nexpect: 100-continue\r\ncontent-length: 4\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    read_until(&mut stream, "100 Continue\r\n\r\n").await;
    disable_anonymous(&gateway).await;
    stream.write_all(b"open").await.unwrap();
    let answer = read_until(&mut stream, "switched off").await;
    assert!(answer.starts_with("HTTP/1.1 401"), "{answer}");
}
