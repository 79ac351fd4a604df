//! A tunnel listener and a mock proxy on loopback.
#![allow(clippy::unwrap_used)]

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use macula_proto::Capabilities;
use macula_proto::erase::boxed;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use super::{Proxy, TunnelListener, WebSocketConnector};
use crate::quic::testing::config;
use crate::{MemoryUdp, QuicConfig, QuicTransport};

pub(crate) const LOOPBACK: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 0);

/// A placeholder address outside the client's subnet, reachable only through the mock proxy.
pub(crate) const SERVER: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::new(198, 51, 100, 1)), 4000);

/// Returns the settings of a node that is alone on an in-memory network, so that only tunnels reach it.
pub(crate) fn without_udp() -> QuicConfig {
    let mut config = config();
    config.listen = "10.0.0.2:4000".parse().unwrap();
    config.memory_udp = Some(MemoryUdp::default());
    config.capabilities = Capabilities::CURRENT;
    config
}

/// Accepts tunnels for `transport` until the test ends.
pub(crate) fn listen(transport: &QuicTransport) -> SocketAddr {
    let mut listener = TunnelListener::new(transport.clone());
    let addr = listener.bind(LOOPBACK.into()).unwrap();
    tokio::spawn(boxed(listener.run(CancellationToken::new())));
    addr
}

/// A proxy that requires the login `ada:secret`, allows only port 443, and leads to one fixed address.
pub(crate) struct MockProxy {
    pub(crate) addr: SocketAddr,
    /// The first line of each request.
    pub(crate) requests: Arc<Mutex<Vec<String>>>,
}

impl MockProxy {
    pub(crate) async fn start(upstream: SocketAddr) -> Self {
        let listener = TcpListener::bind(LOOPBACK).await.unwrap();
        let proxy = Self { addr: listener.local_addr().unwrap(), requests: Arc::default() };
        let requests = proxy.requests.clone();
        tokio::spawn(boxed(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(boxed(forward(client, upstream, requests.clone())));
            }
        }));
        proxy
    }

    pub(crate) fn connector(&self) -> Arc<WebSocketConnector> {
        let proxy = Proxy::parse(&format!("http://ada:secret@{}", self.addr)).unwrap();
        Arc::new(WebSocketConnector::with_proxy(proxy))
    }
}

async fn forward(
    mut client: TcpStream,
    upstream: SocketAddr,
    requests: Arc<Mutex<Vec<String>>>,
) -> std::io::Result<()> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(client.read_u8().await?.into());
    }
    requests.lock().extend(head.lines().next().map(String::from));
    if !head.contains("\r\nProxy-Authorization: Basic YWRhOnNlY3JldA==\r\n") {
        return client.write_all(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n").await;
    }
    if !head.contains(":443 HTTP/1.1\r\n") {
        return client.write_all(b"HTTP/1.1 403 Forbidden\r\n\r\n").await;
    }
    client.write_all(b"HTTP/1.0 200 Connection established\r\nVia: mock\r\n\r\n").await?;
    copy_bidirectional(&mut client, &mut TcpStream::connect(upstream).await?).await.map(drop)
}
