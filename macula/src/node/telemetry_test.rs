//! Tests of distributed tracing with whole nodes.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::thread::{self, JoinHandle};

use prost::Message as _;
use tracing::Instrument as _;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::telemetry::{Exporter, Traced as _};
use crate::{Call, HandlerError, Node, Reply};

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
