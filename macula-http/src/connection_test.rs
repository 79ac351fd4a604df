use axum::Extension;
use axum::routing::{get, post};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::*;
use crate::answer::{Answer as _, send, stream};

const HOUR: Duration = Duration::from_secs(3_600);

/// A connection whose handlers report when they have run to completion.
struct Served {
    client: DuplexStream,
    server: JoinHandle<()>,
    completed: mpsc::Receiver<()>,
}

async fn request(requests: &str) -> Served {
    let (report, completed) = mpsc::channel(8);
    let slow = move || {
        let report = report.clone();
        async move {
            sleep(Duration::from_secs(60)).await;
            report.try_send(()).unwrap();
            "done"
        }
    };
    let publish = slow.clone();
    let call = move |Extension(connection): Extension<Connection>| {
        connection.begin_call();
        slow()
    };
    let lines = || async {
        let write = |lines| async move {
            sleep(Duration::from_secs(60)).await;
            send(&lines, &"late").await
        };
        stream(CancellationToken::new(), 1, write).respond()
    };
    let router = Router::new().route("/publish", post(publish)).route("/call", post(call));
    let router = router.route("/lines", get(lines));
    let (mut client, server) = duplex(65_536);
    let server = tokio::spawn(serve_local(Box::new(server), (), router, CancellationToken::new()));
    client.write_all(requests.as_bytes()).await.unwrap();
    Served { client, server, completed }
}

const PUBLISH: &str = "POST /publish HTTP/1.1\r\ncontent-length: 0\r\n\r\n";
const CALL: &str = "POST /call HTTP/1.1\r\ncontent-length: 0\r\n\r\n";
const LINES: &str = "GET /lines HTTP/1.0\r\n\r\n";

#[tokio::test(start_paused = true)]
async fn half_closed_client_gets_intact_response() {
    for (sent, body) in [(PUBLISH, "done"), (CALL, "done"), (LINES, "\"late\"")] {
        let mut served = request(sent).await;
        served.client.shutdown().await.unwrap();
        let mut response = String::new();
        timeout(HOUR, served.client.read_to_string(&mut response)).await.unwrap().unwrap();
        let (head, rest) = response.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.1 200 OK") || head.starts_with("HTTP/1.0 200 OK"), "{head}");
        assert_eq!(rest.trim(), body);
    }
}

#[tokio::test(start_paused = true)]
async fn pipelined_requests_run_after_disconnect() {
    let mut served = request(&PUBLISH.repeat(3)).await;
    drop(served.client);
    timeout(HOUR, served.server).await.unwrap().unwrap();
    for _ in 0..3 {
        served.completed.try_recv().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn calls_and_streams_end_on_disconnect() {
    for sent in [CALL, LINES] {
        for closes_sending_side_first in [false, true] {
            let mut served = request(sent).await;
            if closes_sending_side_first {
                served.client.shutdown().await.unwrap();
            }
            sleep(Duration::from_secs(20)).await;
            drop(served.client);
            timeout(Duration::from_secs(5), served.server).await.expect(sent).unwrap();
            assert!(served.completed.try_recv().is_err());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_arrives_during_a_call_is_not_lost() {
    let mut served = request(CALL).await;
    sleep(Duration::from_secs(1)).await;
    served.client.write_all(PUBLISH.as_bytes()).await.unwrap();
    served.client.shutdown().await.unwrap();
    let mut responses = String::new();
    timeout(HOUR, served.client.read_to_string(&mut responses)).await.unwrap().unwrap();
    assert_eq!(responses.matches("HTTP/1.1 200 OK").count(), 2, "{responses}");
}

#[tokio::test(start_paused = true)]
async fn an_upgrade_spells_the_subprotocol_header_as_the_rfc_does() {
    let upgrade = || async { (StatusCode::SWITCHING_PROTOCOLS, [("sec-websocket-protocol", "mqtt")]) };
    let router = Router::new().route("/", get(upgrade));
    let (mut client, server) = duplex(65_536);
    tokio::spawn(serve_local(Box::new(server), (), router, CancellationToken::new()));
    client.write_all(b"GET / HTTP/1.1\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n").await.unwrap();
    let mut response = String::new();
    client.read_to_string(&mut response).await.unwrap();
    assert!(response.contains("\r\nSec-WebSocket-Protocol: mqtt\r\n"), "{response}");
}

struct FailingBody;

impl HttpBody for FailingBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        Poll::Ready(Some(Err(io::Error::other("cut"))))
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_response_without_framing_ends_with_a_reset() {
    for (version, is_reset) in [("1.0", true), ("1.1", false)] {
        let router = Router::new().route("/", get(|| async { Body::new(FailingBody) }));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        client.write_all(format!("GET / HTTP/{version}\r\n\r\n").as_bytes()).await.unwrap();
        let resets_on_close = Arc::<AtomicBool>::default();
        let stop = CancellationToken::new();
        let linger = crate::linger::Linger::new(stop.clone());
        let (accepted, _) = listener.accept().await.unwrap();
        let socket = crate::socket::Socket::new(
            accepted,
            crate::DeadPeerTimeout::default(),
            linger,
            resets_on_close.clone(),
        );
        serve(http1::Builder::new(), Box::new(socket), |_| Ok(()), router, stop, resets_on_close).await;
        assert_eq!(client.read_to_end(&mut Vec::new()).await.is_err(), is_reset);
    }
}
