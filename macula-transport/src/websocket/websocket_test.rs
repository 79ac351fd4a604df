//! Tests of tunnels over real TCP sockets, between nodes that share no UDP network.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{SinkExt as _, StreamExt as _};
use macula_testkit::in_time;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional, duplex};
use tokio::net::{TcpListener, TcpStream};
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::tungstenite::protocol::Role;
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_tungstenite::{WebSocketStream, client_async};
use tokio_util::sync::CancellationToken;

use super::listener::PENDING_PER_SOURCE_MAX;
use super::pump::{self, MESSAGE_BYTES_MAX, Socket};
use super::testing::*;
use super::*;
use crate::quic::testing::{Node, config, numbered, start};
use crate::{LaneId, PathKind, Target, Transport as _, Tunnel, TunnelConnector};

/// A connector that dials loopback ports in place of [`SERVER`].
#[derive(Debug)]
struct Redirected {
    plain: SocketAddr,
    https: SocketAddr,
}

impl TunnelConnector for Redirected {
    fn run(&self, _: SocketAddr, tunnel: Tunnel) -> Pin<Box<dyn Future<Output = Result<(), String>> + Send>> {
        let mut connector = WebSocketConnector::default();
        connector.https_port = self.https.port();
        connector.run(self.plain, tunnel)
    }
}

fn server() -> (Node, SocketAddr) {
    let mut config = without_udp();
    config.listen = SERVER;
    let node = start(config);
    let addr = listen(&node.transport);
    (node, addr)
}

/// Connects a new node to `server`, and sends two megabytes in each direction at once.
async fn exchange(server: &Node, connector: Arc<dyn TunnelConnector>) {
    let mut config = without_udp();
    config.tunnel_connector = Some(connector);
    let client = start(config);
    client.transport.connect(Target::Addr(SERVER)).await.unwrap();
    server.until_up(&client).await;
    assert_eq!(client.transport.path_to(&server.id()).unwrap().kind, PathKind::Tunnelled);
    let send = async |from: &Node, to: &Node| {
        let lane = from.transport.lane(to.id(), LaneId::DATA).await.unwrap();
        for n in 0..100 {
            lane.send(numbered(n, 20_000)).await.unwrap();
        }
        for n in 0..100 {
            assert_eq!(to.until_lane_number().await, n);
        }
    };
    tokio::join!(send(&client, server), send(server, &client));
}

async fn upgrade(
    addr: SocketAddr,
    path: &str,
    origin: Option<&str>,
) -> Result<WebSocketStream<TcpStream>, u16> {
    let mut request = format!("ws://{addr}{path}").into_client_request().unwrap();
    if let Some(origin) = origin {
        request.headers_mut().insert("origin", origin.parse().unwrap());
    }
    match client_async(request, TcpStream::connect(addr).await.unwrap()).await {
        Ok((socket, _)) => Ok(socket),
        Err(Error::Http(response)) => Err(response.status().as_u16()),
        Err(error) => panic!("{error}"),
    }
}

async fn until_closed(socket: &mut WebSocketStream<TcpStream>) {
    in_time("the tunnel closes", async { while let Some(Ok(_)) = socket.next().await {} }).await;
}

#[tokio::test]
async fn plain_tunnel_carries_traffic_in_both_directions() {
    let (server, plain) = server();
    let silent = TcpListener::bind(LOOPBACK).await.unwrap();
    exchange(&server, Arc::new(Redirected { plain, https: silent.local_addr().unwrap() })).await;
}

#[tokio::test]
async fn tls_wins_if_the_plain_port_is_silent() {
    let (server, https) = server();
    let silent = TcpListener::bind(LOOPBACK).await.unwrap();
    exchange(&server, Arc::new(Redirected { plain: silent.local_addr().unwrap(), https })).await;
}

#[tokio::test]
async fn tunnel_sends_the_host_name_and_falls_back_to_the_address() {
    let (server, node) = server();
    let silent = TcpListener::bind(LOOPBACK).await.unwrap();
    let plain = silent.local_addr().unwrap();
    let front = TcpListener::bind(LOOPBACK).await.unwrap();
    let https = front.local_addr().unwrap();
    crate::remember_host_name("hub.example", &[plain]);
    // A reverse proxy that refuses the first request, and passes the second one to the node.
    let reverse_proxy = tokio::spawn(async move {
        let mut requests = Vec::new();
        loop {
            let (stream, _) = front.accept().await.unwrap();
            let mut stream = tls::acceptor().unwrap().accept(stream).await.unwrap();
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                head.push(stream.read_u8().await.unwrap().into());
            }
            let host = head.lines().find_map(|line| line.strip_prefix("Host: ")).unwrap();
            requests.push((stream.get_ref().1.server_name().map(String::from), host.to_owned()));
            if requests.len() == 2 {
                let mut upstream = TcpStream::connect(node).await.unwrap();
                upstream.write_all(head.as_bytes()).await.unwrap();
                tokio::spawn(async move { copy_bidirectional(&mut stream, &mut upstream).await });
                return requests;
            }
        }
    });
    exchange(&server, Arc::new(Redirected { plain, https })).await;
    let by_name = (Some("hub.example".into()), format!("hub.example:{}", https.port()));
    assert_eq!(reverse_proxy.await.unwrap(), [by_name, (None, https.to_string())]);
}

#[tokio::test]
async fn tunnel_passes_a_proxy_that_allows_only_https() {
    let (server, addr) = server();
    let proxy = MockProxy::start(addr).await;
    exchange(&server, proxy.connector()).await;
    let expected = ["CONNECT 198.51.100.1:4000 HTTP/1.1", "CONNECT 198.51.100.1:443 HTTP/1.1"];
    assert_eq!(proxy.requests.lock()[..2], expected);
}

#[tokio::test]
async fn proxy_errors_name_the_cause_but_not_the_credentials() {
    let (_server, addr) = server();
    let at = MockProxy::start(addr).await.addr;
    let error = async |login: &str, port| {
        let proxy = Proxy::parse(&format!("{login}@{at}")).unwrap();
        proxy.connect("2001:db8::1", port).await.unwrap_err().to_string()
    };
    assert_eq!(
        error("ada:wrong", 443).await,
        format!("the proxy {at} requires a valid user name and password in HTTPS_PROXY")
    );
    assert_eq!(
        error("ada:secret", 80).await,
        format!("the proxy {at} refused to connect to [2001:db8::1]:80, with status 403")
    );
}

#[tokio::test]
async fn other_paths_and_web_pages_are_refused() {
    let (server, addr) = server();
    assert_eq!(upgrade(addr, "/", None).await.err(), Some(404));
    assert_eq!(upgrade(addr, TUNNEL_PATH, Some("https://page.test")).await.err(), Some(403));
    server.stop().await;
    assert_eq!(upgrade(addr, TUNNEL_PATH, None).await.err(), Some(503));
}

#[tokio::test]
async fn text_and_oversized_messages_close_the_tunnel() {
    let (_server, addr) = server();
    for message in [Message::text("hello"), Message::binary(vec![0; MESSAGE_BYTES_MAX + 1])] {
        let mut socket = upgrade(addr, TUNNEL_PATH, None).await.unwrap();
        socket.send(message).await.unwrap();
        until_closed(&mut socket).await;
    }
}

#[tokio::test]
async fn silent_connections_are_limited_and_time_out() {
    let (_server, addr) = server();
    let mut silent = Vec::new();
    for _ in 0..PENDING_PER_SOURCE_MAX {
        silent.push(TcpStream::connect(addr).await.unwrap());
    }
    let surplus = TcpStream::connect(addr).await.unwrap();
    assert!(client_async(format!("ws://{addr}{TUNNEL_PATH}"), surplus).await.is_err());

    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(6)).await;
    tokio::time::resume();
    for stream in &mut silent {
        assert_eq!(in_time("the handshake times out", stream.read(&mut [0])).await.unwrap(), 0);
    }
    assert!(upgrade(addr, TUNNEL_PATH, None).await.is_ok());
}

#[tokio::test]
async fn stopping_closes_tunnels_and_releases_the_port() {
    let server = start(without_udp());
    let mut listener = TunnelListener::new(server.transport.clone());
    let addr = listener.bind(LOOPBACK.into()).unwrap();
    let mut successor = TunnelListener::new(server.transport.clone());
    assert!(successor.bind(addr).is_err());

    let stop = CancellationToken::new();
    let running = tokio::spawn(listener.run(stop.clone()));
    let mut socket = upgrade(addr, TUNNEL_PATH, None).await.unwrap();
    stop.cancel();
    running.await.unwrap();
    successor.bind(addr).unwrap();
    until_closed(&mut socket).await;
}

/// A connector whose other end sends a megabyte and never reads. It reports how the tunnel ended.
#[derive(Debug)]
struct Stalled(tokio::sync::mpsc::Sender<Result<(), String>>);

impl TunnelConnector for Stalled {
    fn run(&self, _: SocketAddr, tunnel: Tunnel) -> Pin<Box<dyn Future<Output = Result<(), String>> + Send>> {
        let report = self.0.clone();
        tokio::spawn(async move {
            let (near, far) = duplex(64);
            let near = Socket::from_raw_socket(Box::new(near), Role::Client, None).await;
            let mut far = WebSocketStream::from_raw_socket(far, Role::Server, None).await;
            let sending = async {
                for _ in 0..1_000 {
                    far.send(Message::binary(vec![0; 1_000])).await.expect("the blocked end still reads");
                }
            };
            let (outcome, ()) = tokio::join!(pump::run(near, tunnel), sending);
            report.send(outcome).await.unwrap();
        });
        Box::pin(std::future::pending())
    }
}

#[tokio::test(start_paused = true)]
async fn blocked_write_does_not_stop_reading_and_times_out() {
    let (report, mut outcomes) = tokio::sync::mpsc::channel(1);
    let mut config = without_udp();
    config.tunnel_connector = Some(Arc::new(Stalled(report)));
    let client = start(config);
    assert!(client.transport.connect(Target::Addr(SERVER)).await.is_err());
    assert_eq!(outcomes.recv().await.unwrap().unwrap_err(), "the other end has not read for 15s");
}

#[tokio::test]
async fn defaults_open_no_sockets_for_loopback_or_in_memory_nodes() {
    assert!(config().connector().is_some());
    assert!(without_udp().connector().is_none());
    for config in [config(), without_udp()] {
        assert_eq!(TunnelListener::default_addr(&start(config).transport), None);
    }
}
