//! Accepts tunnels on TCP ports, with or without TLS.

use std::collections::HashMap;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::task::Poll;
use std::time::Duration;

use macula_proto::erase::boxed;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::{self, JoinSet};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_tungstenite::accept_hdr_async_with_config;
use tokio_tungstenite::tungstenite::handshake::server::{Callback, ErrorResponse, Request, Response};
use tokio_tungstenite::tungstenite::http::StatusCode;
use tokio_tungstenite::tungstenite::http::header::ORIGIN;
use tokio_util::sync::CancellationToken;

use super::pump::{self, ByteStream, Socket};
use super::{TUNNEL_PATH, tls};
use crate::quic::source;
use crate::{QuicTransport, Tunnel};

/// Timeout for the TLS and WebSocket handshakes together.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of handshakes in progress, in total and per source address.
const PENDING_MAX: usize = 128;
pub(super) const PENDING_PER_SOURCE_MAX: usize = 32;

/// Minimum interval between handshakes, which bounds the CPU time that unauthenticated hosts can use.
const HANDSHAKE_INTERVAL: Duration = Duration::from_millis(5);

/// Delay after `accept` has failed, usually for lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Size of the listen backlog.
const BACKLOG: u32 = 1_024;

/// Content type of a TLS handshake record (RFC 8446 §5.1). No HTTP method starts with this byte.
const TLS_HANDSHAKE: u8 = 0x16;

/// TCP ports on which a transport accepts tunnels.
#[derive(Debug)]
pub struct TunnelListener {
    transport: QuicTransport,
    sockets: Vec<TcpListener>,
}

impl TunnelListener {
    /// Creates a listener without any ports.
    pub fn new(transport: QuicTransport) -> Self {
        Self { transport, sockets: Vec::new() }
    }

    /// Returns the default tunnel address of `transport`, which equals its UDP address. Returns `None` on
    /// loopback and on an in-memory network, where peers never open tunnels.
    pub fn default_addr(transport: &QuicTransport) -> Option<SocketAddr> {
        let addr = transport.local_addr();
        (!addr.ip().to_canonical().is_loopback() && !transport.inner.config.is_in_memory()).then_some(addr)
    }

    /// Adds a port, and returns its address. `[::]` also accepts IPv4.
    ///
    /// # Errors
    /// The operating system's error, for example if the port is taken.
    pub fn bind(&mut self, addr: SocketAddr) -> io::Result<SocketAddr> {
        let socket = match if addr.is_ipv6() { TcpSocket::new_v6() } else { TcpSocket::new_v4() } {
            // The kernel has no IPv6.
            Err(_) if addr.ip() == Ipv6Addr::UNSPECIFIED => {
                return self.bind((Ipv4Addr::UNSPECIFIED, addr.port()).into());
            }
            opened => opened?,
        };
        if addr.is_ipv6() {
            SockRef::from(&socket).set_only_v6(!addr.ip().is_unspecified())?;
        }
        crate::sys::allow_rebinding(&socket)?;
        socket.bind(addr)?;
        let bound = socket.local_addr()?;
        self.sockets.push(socket.listen(BACKLOG)?);
        Ok(bound)
    }

    /// Accepts and serves tunnels until `stop` is cancelled. Then closes them and releases the ports.
    pub async fn run(mut self, stop: CancellationToken) {
        let tls = tls::acceptor().inspect_err(|error| tracing::warn!(%error, "tunnels cannot use TLS")).ok();
        let mut handshakes = JoinSet::new();
        let mut sources = HashMap::<task::Id, IpAddr>::new();
        let mut tunnels = JoinSet::new();
        let mut not_before = Instant::now();
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                Some(_) = tunnels.join_next() => {}
                Some(finished) = handshakes.join_next_with_id() => {
                    let (id, opened) = finished.unwrap_or_else(|panicked| (panicked.id(), None));
                    sources.remove(&id);
                    if let Some((socket, tunnel)) = opened {
                        tunnels.spawn(boxed(pump::serve(socket, tunnel)));
                    }
                }
                accepted = self.accept(not_before), if sources.len() < PENDING_MAX => {
                    let Ok((stream, from)) = accepted else {
                        not_before = Instant::now() + ACCEPT_RETRY_DELAY;
                        continue;
                    };
                    let from_source = source(from.ip().to_canonical());
                    if sources.values().filter(|it| **it == from_source).count() < PENDING_PER_SOURCE_MAX {
                        let opening = open(self.transport.clone(), tls.clone(), stream, from);
                        sources.insert(handshakes.spawn(boxed(opening)).id(), from_source);
                        not_before = Instant::now() + HANDSHAKE_INTERVAL;
                    }
                }
            }
        }
    }

    /// Accepts a connection on any port. Cancel-safe.
    async fn accept(&mut self, not_before: Instant) -> io::Result<(TcpStream, SocketAddr)> {
        sleep_until(not_before).await;
        // A busy port must not starve the others.
        if !self.sockets.is_empty() {
            self.sockets.rotate_left(1);
        }
        poll_fn(|cx| {
            let mut polls = self.sockets.iter().map(|socket| socket.poll_accept(cx));
            polls.find(Poll::is_ready).unwrap_or(Poll::Pending)
        })
        .await
    }
}

async fn open(
    transport: QuicTransport,
    tls: Option<TlsAcceptor>,
    stream: TcpStream,
    from: SocketAddr,
) -> Option<(Socket, Tunnel)> {
    let opened = timeout(HANDSHAKE_TIMEOUT, handshake(&transport, tls, stream, from)).await;
    let opened = opened.unwrap_or_else(|elapsed| Err(elapsed.into()));
    opened.inspect_err(|error| tracing::debug!(%from, %error, "a tunnel handshake failed")).ok()
}

async fn handshake(
    transport: &QuicTransport,
    tls: Option<TlsAcceptor>,
    stream: TcpStream,
    from: SocketAddr,
) -> io::Result<(Socket, Tunnel)> {
    pump::tune(&stream);
    let mut first = [0];
    stream.peek(&mut first).await?;
    let stream: Box<dyn ByteStream> = match tls.filter(|_| first == [TLS_HANDSHAKE]) {
        Some(tls) => Box::new(tls.accept(stream).await?),
        None => Box::new(stream),
    };
    let mut tunnel = None;
    let admission = Admission { transport, from, tunnel: &mut tunnel };
    let upgraded = accept_hdr_async_with_config(stream, admission, Some(pump::socket_config())).await;
    let socket = upgraded.map_err(io::Error::other)?;
    Ok((socket, tunnel.expect("the upgrade succeeds only after admission")))
}

/// Validates an upgrade request and creates the tunnel. Refusing before the upgrade lets the client fall back
/// to the other port.
struct Admission<'a> {
    transport: &'a QuicTransport,
    from: SocketAddr,
    tunnel: &'a mut Option<Tunnel>,
}

impl Callback for Admission<'_> {
    fn on_request(self, request: &Request, response: Response) -> Result<Response, ErrorResponse> {
        let status = if request.uri().path() != TUNNEL_PATH {
            StatusCode::NOT_FOUND
        } else if request.headers().contains_key(ORIGIN) {
            // Reject browsers, so that a web page cannot reach a mesh on the user's LAN.
            StatusCode::FORBIDDEN
        } else if let Some(tunnel) = self.transport.accept_tunnel(self.from) {
            *self.tunnel = Some(tunnel);
            return Ok(response);
        } else {
            StatusCode::SERVICE_UNAVAILABLE
        };
        let mut refusal = ErrorResponse::new(None);
        *refusal.status_mut() = status;
        Err(refusal)
    }
}
