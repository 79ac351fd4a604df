//! Connections: from whom, encrypted or not, and for how long.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Once, OnceLock};
use std::time::{Duration, Instant};

use axum::Router;
use axum::http::{HeaderMap, Request, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::TokioTimer;
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use crate::failure::{ErrorCode, Failure};
use crate::neighbour::{self, ClientUser};
use crate::places::{Place, Places};
use crate::tls::Tls;
use crate::{connection, proxy};

/// How long clients may take to read their last answer once the node is closed.
pub const LAST_WORDS: Duration = Duration::from_secs(1);

/// How long a client may take for its first byte, for the TLS handshake, and for the head of each HTTP request; so long may an HTTP
/// connection be idle, too.
const PATIENCE: Duration = Duration::from_secs(15);

/// The head of a request, and what is read of its body at a time. Memory for it is taken before anybody knows who asks. Heads of up to twice
/// this size get through, as it is compared after reading.
const BUFFER_BYTES_MAX: usize = 64 * 1024;

/// A client that acknowledges nothing for this time is gone, and so is one that reads nothing while something waits for it.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Limit for data that the kernel holds and has not sent yet. Megabytes of it would delay pings for minutes on a slow connection, and
/// would still reach a client that has lost the right to them.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 128 * 1024;

/// Between two tries to let a client in, if the system refuses.
const PAUSE: Duration = Duration::from_millis(200);

/// That there is no room is logged once in this time.
const SAME_CROWD: Duration = Duration::from_secs(600);

/// The first byte of a TLS connection: that of a handshake record (RFC 8446 §5.1). No HTTP method and no MQTT packet of a client begins
/// with it.
const TLS: u8 = 0x16;

/// How a client is connected.
#[derive(Clone, Debug)]
pub struct Line {
    /// The client's address. Behind a proxy that is not trusted, the proxy's address.
    pub from: IpAddr,
    /// Whether the client is on this machine. A proxy and its clients never are.
    pub is_local: bool,
    /// Whether it came over TLS.
    pub is_encrypted: bool,
    /// The certificates that the client showed, and whose key it has.
    pub chain: Arc<[CertificateDer<'static>]>,
    /// The client's end and this one, if both are on this machine.
    ends: Option<(SocketAddr, SocketAddr)>,
    /// Once it was asked for.
    user: Arc<OnceLock<ClientUser>>,
    /// The connection counts as one for as long as there is a clone of this.
    place: Arc<Place>,
    /// The same for the client of a trusted proxy.
    forwarded_place: Option<Arc<Place>>,
    has_unknown_host: bool,
    cross_origin: Option<Arc<str>>,
}

impl Line {
    fn new(peer: SocketAddr, local: Option<SocketAddr>, place: Place) -> Self {
        let from = peer.ip().to_canonical();
        let is_on_this_machine = from.is_loopback() || local.is_some_and(|local| local.ip() == peer.ip());
        let is_proxy = place.config().is_some_and(|config| proxy::is_trusted(&config.security, from));
        Self {
            from,
            is_local: is_on_this_machine && !is_proxy,
            is_encrypted: false,
            chain: Arc::default(),
            ends: local.filter(|_| is_on_this_machine).map(|local| (peer, local)),
            user: Arc::default(),
            place: Arc::new(place),
            forwarded_place: None,
            has_unknown_host: false,
            cross_origin: None,
        }
    }

    /// Returns the line of one request on this connection. A proxy may send each for a different client.
    fn for_request(&self, headers: &HeaderMap) -> Result<Self, Failure> {
        let mut line = self.clone();
        let config = self.place.config().filter(|config| proxy::is_trusted(&config.security, self.from));
        let is_forwarded = proxy::is_forwarded(headers);
        if is_forwarded || config.is_some() {
            line.is_local = false;
        }
        if !is_forwarded {
            return Ok(line);
        }
        line.ends = None;
        line.user = Arc::default();
        let Some(config) = config else {
            if self.is_local {
                warn_of_untrusted_proxy(self.from);
            }
            return Ok(line);
        };
        line.from = proxy::client_address(&config.security, self.from, headers);
        let place = self.place.take_forwarded(line.from).ok_or_else(|| {
            Failure::new(ErrorCode::Overloaded, format!("{} has too many open connections", line.from))
                .hint(Some("close some of them"))
                .status(StatusCode::TOO_MANY_REQUESTS)
        })?;
        line.forwarded_place = Some(Arc::new(place));
        Ok(line)
    }

    /// Records that the request failed [`check_host`](crate::headers::check_host).
    pub fn note_unknown_host(&mut self) {
        self.has_unknown_host = true;
    }

    /// Returns whether the request named an unknown host. Such a client may be a web page, and needs credentials.
    pub fn has_unknown_host(&self) -> bool {
        self.has_unknown_host
    }

    /// Records that the request comes from a page of another site, which the configuration allows.
    pub fn note_cross_origin(&mut self, origin: &str) {
        self.cross_origin = Some(origin.into());
    }

    /// Returns the origin from [`note_cross_origin`](Self::note_cross_origin).
    pub fn cross_origin(&self) -> Option<Arc<str>> {
        self.cross_origin.clone()
    }

    /// Whose process the client is.
    pub fn user(&self) -> ClientUser {
        *self.user.get_or_init(|| match self.ends {
            None => ClientUser::Elsewhere,
            Some((client, here)) => {
                neighbour::user(client, here).map_or(ClientUser::Unknown, ClientUser::Known)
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

/// Bytes from and to a client, encrypted on their way or not.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Who may do without TLS on a port that speaks it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plain {
    /// Any client.
    Everybody,
    /// Clients on this machine. Others are told, as HTTP has it, to begin with `https://`.
    ThisMachine,
    /// No client: its connection is closed.
    Nobody,
}

/// What all connections of a port have in common.
#[derive(Clone)]
pub struct Port {
    /// What is served there, for the log: `the web console`.
    pub name: &'static str,
    /// Who may do without TLS.
    pub plain: Plain,
    /// What it says to those who begin with a TLS handshake.
    pub tls: Arc<Tls>,
    /// The number of its connections.
    pub places: Places,
    /// Closes the port. Connections are closed by whoever serves them.
    pub stop: CancellationToken,
}

impl Port {
    /// Lets clients in until the port is closed. Each is served by a task of its own.
    pub async fn run<S, F>(self, listener: TcpListener, serve: S)
    where
        S: Fn(Box<dyn Stream>, Line) -> F + Clone + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let mut crowded = None::<Instant>;
        loop {
            let accepted = tokio::select! {
                () = self.stop.cancelled() => return,
                accepted = listener.accept() => accepted,
            };
            let (stream, from) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::debug!(%error, "a client could not be let in");
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
            };
            let Some(place) = self.places.take(from.ip()) else {
                if crowded.is_none_or(|since| since.elapsed() > SAME_CROWD) {
                    tracing::warn!(%from, "{} has too many connections, and refuses further ones", self.name);
                    crowded = Some(Instant::now());
                }
                continue;
            };
            let port = self.clone();
            let serve = serve.clone();
            tokio::spawn(async move {
                // In a box of its own, so that a connection costs no room for it afterwards.
                let opening = Box::pin(port.open(stream, from, place));
                let opened = port.stop.run_until_cancelled(opening).await;
                let Some((stream, line)) = opened.flatten() else { return };
                let served = serve(stream, line);
                served.await;
            });
        }
    }

    async fn open(
        &self,
        mut stream: TcpStream,
        from: SocketAddr,
        place: Place,
    ) -> Option<(Box<dyn Stream>, Line)> {
        // Where the system cannot do one of these, answers come later, and dead clients keep their place longer.
        let _ = stream.set_nodelay(true);
        #[cfg(target_os = "linux")]
        let _ = SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
        let _ = SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(SILENCE_MAX));
        #[cfg(target_os = "linux")]
        let _ = SockRef::from(&stream).set_tcp_user_timeout(Some(SILENCE_MAX));
        let mut first = [0];
        timeout(PATIENCE, stream.peek(&mut first)).await.ok()?.ok()?;
        let line = Line::new(from, stream.local_addr().ok(), place);
        let from = line.from;
        if first == [TLS] {
            let tls = self.tls.config();
            let tls = tls.inspect_err(|error| tracing::warn!(%error, "TLS has no certificate")).ok()?;
            let accepted = timeout(PATIENCE, TlsAcceptor::from(tls).accept(stream)).await.ok()?;
            // The client is told by an alert, which has no room for more than a number.
            let stream = accepted.inspect_err(|error| self.tls.note_failure(from, error)).ok()?;
            let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
            let line = Line { is_encrypted: true, chain: chain.to_vec().into(), ..line };
            return Some((Box::new(stream), line));
        }
        match self.plain {
            Plain::Everybody => {}
            Plain::ThisMachine if line.ends.is_some() => {}
            Plain::ThisMachine => {
                refuse(&mut stream).await;
                return None;
            }
            Plain::Nobody => return None,
        }
        Some((Box::new(stream), line))
    }
}

/// Answers HTTP requests until the client goes away, or until `stop` and the answer that is on its way. Each request has the [`Line`] among
/// its extensions. A connection that becomes a WebSocket is its handler's.
pub async fn serve_http(stream: Box<dyn Stream>, line: Line, router: Router, stop: CancellationToken) {
    // Keeps the latest request counted for its client while the response is sent.
    let latest = Mutex::new(None);
    let prepare = move |request: &mut Request<Incoming>| {
        let mut latest = latest.lock();
        *latest = None;
        let line = line.for_request(request.headers())?;
        *latest = line.forwarded_place.clone();
        request.extensions_mut().insert(line);
        Ok(())
    };
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(PATIENCE).max_buf_size(BUFFER_BYTES_MAX);
    connection::serve(http, stream, prepare, router, stop).await;
}

/// Tells a browser that it has to begin with `https://`.
async fn refuse(stream: &mut TcpStream) {
    let text = "other machines reach this node over HTTPS alone: write https:// instead of http://\n";
    let head = "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\ncontent-length:";
    let answer = format!("{head} {}\r\n\r\n{text}", text.len());
    let _ = timeout(PATIENCE, stream.write_all(answer.as_bytes())).await;
}
