//! TCP listener with optional TLS, connection limits and timeouts.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Once, OnceLock};
use std::time::{Duration, Instant};

use axum::Router;
use axum::http::{HeaderMap, Request, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::TokioTimer;
use macula::config::AuthMethods;
use macula_proto::erase::boxed;
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::client_user::{self, ClientUser};
use crate::connection_limits::{ConnectionLimits, ConnectionPermit};
use crate::failure::{ErrorCode, Failure};
use crate::linger::Linger;
use crate::socket::{DeadPeerTimeout, Socket};
use crate::stream::Stream;
use crate::tls::Tls;
use crate::{connection, proxy};

/// Timeout for a client's first byte, the TLS handshake and each request head. It is also the idle timeout of
/// an HTTP connection.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(15);

/// Size limit of the read buffer, which bounds the request head and is allocated before authentication. The
/// limit is checked after each read, so heads of up to twice this size can pass.
const BUFFER_BYTES_MAX: usize = 64 * 1024;

/// Maximum number of unsent bytes in the kernel's socket buffer. A backlog of megabytes would delay pings for
/// minutes on a slow connection, and would still be delivered after the client's access is revoked.
const UNSENT_BYTES_MAX: u32 = 128 * 1024;

/// Delay before retrying after `accept` fails.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Minimum interval between warnings about the connection limit.
const LIMIT_WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// Content type of a TLS handshake record (RFC 8446 §5.1). No HTTP method or MQTT client packet starts with
/// this byte.
const TLS: u8 = 0x16;

/// Information about a client's connection.
#[derive(Clone, Debug)]
pub struct ConnectionInfo {
    /// The client's address, or the proxy's address if the request came through an untrusted proxy.
    pub from: IpAddr,
    /// Whether the client is on this machine. Always false for a proxy and for the requests that it forwards.
    pub is_local: bool,
    /// Whether the connection uses TLS.
    pub is_encrypted: bool,
    /// The client's certificate chain. The handshake proved possession of the key, but the chain is not
    /// validated.
    pub chain: Arc<[CertificateDer<'static>]>,
    /// The authentication methods of the listener, if it has its own. The owner of the [`Port`] sets them.
    pub methods: Option<AuthMethods>,
    /// The client's and the server's socket address, if the client is on this machine.
    ends: Option<(SocketAddr, SocketAddr)>,
    /// Cached result of [`Self::user`].
    user: Arc<OnceLock<ClientUser>>,
    /// Counts the connection against the limits until the last clone is dropped.
    permit: Arc<ConnectionPermit>,
    /// For a request from a trusted proxy, the permit that counts it towards the original client's limit.
    forwarded_permit: Option<Arc<ConnectionPermit>>,
    has_unknown_host: bool,
    cross_origin: Option<Arc<str>>,
    dead_peer_timeout: DeadPeerTimeout,
    resets_on_close: Arc<AtomicBool>,
}

impl ConnectionInfo {
    fn new(peer: SocketAddr, local: Option<SocketAddr>, permit: ConnectionPermit) -> Self {
        let from = peer.ip().to_canonical();
        let is_on_this_machine = from.is_loopback() || local.is_some_and(|local| local.ip() == peer.ip());
        let is_proxy = permit.config().is_some_and(|config| proxy::is_trusted(&config.security, from));
        Self {
            from,
            is_local: is_on_this_machine && !is_proxy,
            is_encrypted: false,
            chain: Arc::default(),
            methods: None,
            ends: local.filter(|_| is_on_this_machine).map(|local| (peer, local)),
            user: Arc::default(),
            permit: Arc::new(permit),
            forwarded_permit: None,
            has_unknown_host: false,
            cross_origin: None,
            dead_peer_timeout: DeadPeerTimeout::default(),
            resets_on_close: Arc::default(),
        }
    }

    /// Returns the connection information for one request. It can differ between requests, because a proxy
    /// may use one connection for several clients.
    fn for_request(&self, headers: &HeaderMap) -> Result<Self, Failure> {
        let mut info = self.clone();
        let config = self.permit.config().filter(|config| proxy::is_trusted(&config.security, self.from));
        let is_forwarded = proxy::is_forwarded(headers);
        if is_forwarded || config.is_some() {
            info.is_local = false;
        }
        if !is_forwarded {
            return Ok(info);
        }
        info.ends = None;
        info.user = Arc::default();
        let Some(config) = config else {
            if self.is_local {
                warn_of_untrusted_proxy(self.from);
            }
            return Ok(info);
        };
        info.from = proxy::client_address(&config.security, self.from, headers);
        let permit = self.permit.take_forwarded(info.from).ok_or_else(|| {
            Failure::new(ErrorCode::Overloaded, format!("{} has too many open connections", info.from))
                .hint(Some("close some of them"))
                .status(StatusCode::TOO_MANY_REQUESTS)
        })?;
        info.forwarded_permit = Some(Arc::new(permit));
        Ok(info)
    }

    /// Records that the request failed [`check_host`](crate::headers::check_host).
    pub fn note_unknown_host(&mut self) {
        self.has_unknown_host = true;
    }

    /// Returns whether the request's `Host` header was not recognized. Such a request may come from a web
    /// page, so it must carry credentials.
    pub fn has_unknown_host(&self) -> bool {
        self.has_unknown_host
    }

    /// Records that the request is a cross-origin request from an origin that the configuration allows.
    pub fn note_cross_origin(&mut self, origin: &str) {
        self.cross_origin = Some(origin.into());
    }

    /// Returns the origin from [`note_cross_origin`](Self::note_cross_origin).
    pub fn cross_origin(&self) -> Option<Arc<str>> {
        self.cross_origin.clone()
    }

    /// Returns the connection's timeout for dead peers, which a protocol with its own keep-alive can raise.
    pub fn dead_peer_timeout(&self) -> &DeadPeerTimeout {
        &self.dead_peer_timeout
    }

    /// Discards the information, and returns a guard that counts the connection against the limits until it
    /// is dropped.
    #[must_use]
    pub fn into_permit(self) -> impl Send + 'static {
        (self.permit, self.forwarded_permit)
    }

    /// Returns the Unix user that owns the client's process.
    pub fn user(&self) -> ClientUser {
        *self.user.get_or_init(|| match self.ends {
            None => ClientUser::Elsewhere,
            Some((client, here)) => {
                client_user::user(client, here).map_or(ClientUser::Unknown, ClientUser::Known)
            }
        })
    }
}

fn warn_of_untrusted_proxy(proxy: IpAddr) {
    static WARNED: Once = Once::new();
    WARNED.call_once(|| {
        tracing::warn!(%proxy, "a proxy forwards requests, but is not in `security.trusted_proxies`: its clients share its address and its limits");
    });
}

/// The clients that may connect without TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlaintextPolicy {
    /// All clients.
    Everybody,
    /// Only clients on this machine. Others get an HTTP error that tells them to use `https://`.
    ThisMachine,
    /// No clients. Plaintext connections are closed.
    Nobody,
}

/// Settings and shared state of a TCP listener.
#[derive(Clone)]
pub struct Port {
    /// Name for log messages, such as `the web console`.
    pub name: &'static str,
    /// The clients that may connect without TLS.
    pub plain: PlaintextPolicy,
    /// TLS configuration for clients that start a handshake.
    pub tls: Arc<Tls>,
    /// Connection limits.
    pub places: ConnectionLimits,
    /// Token that stops the listener from accepting connections. Open connections are closed by the tasks
    /// that serve them.
    pub stop: CancellationToken,
}

macula_proto::opaque_debug!(Port);

impl Port {
    /// Accepts connections until `stop` is cancelled, and runs `serve` for each in its own task.
    pub async fn run<S, F>(self, listener: TcpListener, serve: S)
    where
        S: Fn(Box<dyn Stream>, ConnectionInfo) -> F + Clone + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let mut last_warning = None::<Instant>;
        let linger = Linger::new(self.stop.clone());
        loop {
            let accepted = tokio::select! {
                () = self.stop.cancelled() => return,
                accepted = listener.accept() => accepted,
            };
            let (stream, from) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::debug!(%error, "failed to accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            let Some(permit) = self.places.take(from.ip()) else {
                if last_warning.is_none_or(|since| since.elapsed() > LIMIT_WARNING_INTERVAL) {
                    tracing::warn!(%from, "{} has too many connections and is refusing new ones", self.name);
                    last_warning = Some(Instant::now());
                }
                continue;
            };
            let port = self.clone();
            let serve = serve.clone();
            let linger = linger.clone();
            // Boxed so that the handshake state does not stay in the task's memory for the life of the
            // connection.
            let opening = Box::pin(async move {
                let opened = port.stop.run_until_cancelled(port.open(stream, from, permit, linger)).await;
                opened.flatten().map(|(stream, info)| serve(stream, info))
            });
            tokio::spawn(boxed(async move {
                let Some(served) = opening.await else { return };
                served.await;
            }));
        }
    }

    async fn open(
        &self,
        stream: TcpStream,
        from: SocketAddr,
        permit: ConnectionPermit,
        linger: Linger,
    ) -> Option<(Box<dyn Stream>, ConnectionInfo)> {
        // These options are best effort. Without them, latency is higher.
        let _ = stream.set_nodelay(true);
        crate::sys::limit_unsent(&stream, UNSENT_BYTES_MAX);
        let mut first = [0];
        timeout(CLIENT_TIMEOUT, stream.peek(&mut first)).await.ok()?.ok()?;
        let info = ConnectionInfo::new(from, stream.local_addr().ok(), permit);
        let mut stream =
            Socket::new(stream, info.dead_peer_timeout.clone(), linger, info.resets_on_close.clone());
        let from = info.from;
        if first == [TLS] {
            if let Err(error) = self.tls.config() {
                tracing::warn!(%error, "no TLS certificate is available");
                return None;
            }
            let accepted = timeout(CLIENT_TIMEOUT, self.tls.accept(stream)).await.ok()?;
            // The client only gets a numeric TLS alert, so log the details here.
            let stream = accepted.inspect_err(|error| self.tls.log_failure(from, error)).ok()?;
            let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
            let info = ConnectionInfo { is_encrypted: true, chain: chain.to_vec().into(), ..info };
            return Some((Box::new(stream), info));
        }
        match self.plain {
            PlaintextPolicy::Everybody => {}
            PlaintextPolicy::ThisMachine if info.ends.is_some() => {}
            PlaintextPolicy::ThisMachine => {
                refuse(&mut stream).await;
                return None;
            }
            PlaintextPolicy::Nobody => return None,
        }
        Some((Box::new(stream), info))
    }
}

/// Serves HTTP until the client disconnects, or until `stop` is cancelled and the current response is
/// complete.
///
/// Each request carries its [`ConnectionInfo`] as an extension. After a WebSocket upgrade, the handler owns
/// the connection.
pub async fn serve_http(
    stream: Box<dyn Stream>,
    info: ConnectionInfo,
    router: Router,
    stop: CancellationToken,
) {
    let resets_on_close = info.resets_on_close.clone();
    // Holds the permit of the latest forwarded request, so that it stays counted while the response is sent.
    let latest = Mutex::new(None);
    let prepare = move |request: &mut Request<Incoming>| {
        let mut latest = latest.lock();
        *latest = None;
        let info = info.for_request(request.headers())?;
        *latest = info.forwarded_permit.clone();
        request.extensions_mut().insert(info);
        Ok(())
    };
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(CLIENT_TIMEOUT).max_buf_size(BUFFER_BYTES_MAX);
    connection::serve(http, stream, prepare, router, stop, resets_on_close).await;
}

/// Responds to a plaintext request with an error that asks for HTTPS.
async fn refuse(stream: &mut Socket) {
    let text = "this node requires HTTPS from other machines: use https:// instead of http://\n";
    let head = "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\ncontent-length:";
    let answer = format!("{head} {}\r\n\r\n{text}", text.len());
    let _ = timeout(CLIENT_TIMEOUT, stream.write_all(answer.as_bytes())).await;
}
