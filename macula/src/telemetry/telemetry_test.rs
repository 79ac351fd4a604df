use std::collections::BTreeMap;
use std::net::TcpListener;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use prost::Message as _;
use tracing::Instrument as _;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use super::*;
use crate::{HandlerError, Node, Reply};

/// The fields of an OTLP request that the tests inspect.
#[derive(prost::Message)]
struct Export {
    #[prost(message, repeated, tag = "1")]
    resources: Vec<ResourceSpans>,
}

#[derive(prost::Message)]
struct ResourceSpans {
    #[prost(message, repeated, tag = "2")]
    scopes: Vec<ScopeSpans>,
}

#[derive(prost::Message)]
struct ScopeSpans {
    #[prost(message, repeated, tag = "2")]
    spans: Vec<ExportedSpan>,
}

#[derive(prost::Message)]
struct ExportedSpan {
    #[prost(bytes = "vec", tag = "1")]
    trace: Vec<u8>,
    #[prost(string, tag = "5")]
    name: String,
}

/// Serves requests until an empty one arrives. Returns the trace id of each span, by name.
fn collector(listener: TcpListener) -> JoinHandle<BTreeMap<String, Vec<u8>>> {
    thread::spawn(move || {
        let mut spans = BTreeMap::new();
        loop {
            let (mut stream, _) = listener.accept().unwrap();
            let body = read_body(&mut stream);
            if body.is_empty() {
                return spans;
            }
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").unwrap();
            let export = Export::decode(&*body).unwrap();
            let scopes = export.resources.into_iter().flat_map(|resource| resource.scopes);
            spans.extend(scopes.flat_map(|scope| scope.spans).map(|span| (span.name, span.trace)));
        }
    })
}

fn read_body(stream: &mut TcpStream) -> Vec<u8> {
    let mut request = Vec::new();
    loop {
        let mut chunk = [0; 4096];
        let read = stream.read(&mut chunk).unwrap();
        request.extend_from_slice(&chunk[..read]);
        let end = request.windows(4).position(|window| window == b"\r\n\r\n");
        let body_bytes = end.and_then(|end| {
            let head = String::from_utf8_lossy(&request[..end]);
            head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse::<usize>().ok())
        });
        match (end, body_bytes) {
            (Some(end), Some(bytes)) if request.len() >= end + 4 + bytes => {
                return request.split_off(end + 4);
            }
            _ if read == 0 => return Vec::new(),
            _ => {}
        }
    }
}

#[tokio::test]
async fn spans_on_two_nodes_share_one_trace() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    let collected = collector(listener);
    let exporter = Exporter::new(&format!("http://{addr}"), "test").unwrap();
    tracing_subscriber::registry().with(exporter.layer()).init();

    let near = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
    let far = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
    far.join(&near.listen_addrs()[0].to_string()).await.unwrap();
    let mut rooms = far.subscribe("home.*").await.unwrap();
    let echo = |call: Call| async move { Ok::<_, HandlerError>(Reply::new(call.payload)) };
    let _offer = far.register("text.echo", echo).await.unwrap();

    async {
        near.publish("home.kitchen", "21").await.unwrap();
        near.call("text.echo", "hi").await.unwrap();
    }
    .instrument(tracing::info_span!("visit"))
    .await;
    let message = rooms.recv().await.unwrap();
    message.continued_by(tracing::info_span!("heat")).in_scope(|| ());
    near.shutdown().await;
    far.shutdown().await;
    exporter.shutdown();
    drop(TcpStream::connect(addr).unwrap());

    let spans = collected.join().unwrap();
    let names = [
        "call text.echo",
        "deliver home.kitchen",
        "heat",
        "publish home.kitchen",
        "serve text.echo",
        "visit",
    ];
    assert_eq!(spans.keys().collect::<Vec<_>>(), names, "library spans should be filtered out");
    assert!(spans.values().all(|trace| *trace == spans["visit"]), "{spans:?}");
}

#[test]
fn collector_outage_is_logged_once() {
    let [listener, next] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let [addr, next_addr] = [&listener, &next].map(|listener| listener.local_addr().unwrap());
    let client = Collector::default();
    // The body is an empty export.
    let send = |addr| {
        client.send(&Request::post(format!("http://{addr}/v1/traces")).body(vec![10, 0].into()).unwrap())
    };
    let log = tempfile::NamedTempFile::new().unwrap();
    let lines = tracing_subscriber::fmt().with_writer(Arc::new(log.reopen().unwrap())).finish();
    tracing::subscriber::with_default(lines, || {
        let collected = collector(listener);
        assert!(send(addr).is_ok());
        drop(TcpStream::connect(addr).unwrap());
        collected.join().unwrap();
        (0..3).for_each(|_| assert!(send(addr).is_err()));
        let collected = collector(next);
        (0..2).for_each(|_| assert!(send(next_addr).is_ok()));
        drop(TcpStream::connect(next_addr).unwrap());
        collected.join().unwrap();
    });
    let logged = std::fs::read_to_string(log.path()).unwrap();
    let lines: Vec<_> = logged.lines().collect();
    assert!(
        matches!(&lines[..], [lost, back] if lost.contains("cannot send traces") && back.contains("sent again")),
        "{logged}"
    );
}

#[test]
fn invalid_endpoint_is_rejected() {
    for endpoint in ["127.0.0.1:4318", "https://127.0.0.1", "http://", "http://a:b@127.0.0.1"] {
        let error = Exporter::new(endpoint, "test").unwrap_err().to_string();
        assert!(!error.contains("a:b"), "{error}");
    }
    assert_eq!(status_of(b"HTTP/1.1 503 Busy\r\n\r\n"), Some(503));
    assert_eq!(status_of(b"SSH-2.0\r\n"), None);
}
