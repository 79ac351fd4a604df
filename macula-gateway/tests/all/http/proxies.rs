//! Clients behind a reverse proxy on the gateway's machine.

use super::client::{begin, read_until};
use crate::support::Gateway;

const PUBLISH: &str = "POST /v1/topics/home.light";

#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_request_is_not_local() {
    let gateway = Gateway::http(&[]).await;
    for header in
        ["x-forwarded-for: 127.0.0.1", "forwarded: for=192.0.2.7", "x-real-ip: 192.0.2.7", "via: 1.1 a"]
    {
        assert_eq!(gateway.ask(PUBLISH, &[header], b"on").await.status, 401, "{header}");
    }
    assert_eq!(gateway.ask(PUBLISH, &[], b"on").await.status, 200);

    let mut events =
        begin(gateway.addr, "GET /v1/topics/home.door", &["accept: text/event-stream"], b"").await;
    read_until(&mut events, "subscribed").await;
    gateway.set("security.trusted_proxies", "127.0.0.1").await;
    read_until(&mut events, "event: error").await;
    for headers in [&[][..], &["x-forwarded-for: 127.0.0.2"]] {
        assert_eq!(gateway.ask(PUBLISH, headers, b"on").await.status, 401, "{headers:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_trusted_proxy_reports_the_address_of_its_client() {
    for (trusted, expected) in [("127.0.0.0/8", "192.0.2.7"), ("10.0.0.0/8", "127.0.0.1")] {
        let gateway =
            Gateway::http(&[("gateway.anonymous", "always"), ("security.trusted_proxies", trusted)]).await;
        let headers = ["accept: text/event-stream", "x-forwarded-for: 198.51.100.1, 192.0.2.7"];
        let mut events = begin(gateway.addr, "GET /v1/topics/home.light", &headers, b"").await;
        read_until(&mut events, "subscribed").await;
        assert_eq!(
            gateway.node.operator().gateway().unwrap().clients()[0].from,
            Some(expected.parse().unwrap())
        );
    }
}
