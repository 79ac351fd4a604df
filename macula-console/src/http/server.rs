//! The HTTP listener of the admin API. It follows `admin.http`. If that is unset, `macula_ctl console` opens
//! a loopback port on demand.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::Router;
use axum::http::StatusCode;
use macula::config::tls_files::certified_key;
use macula::data_dir::file::is_pipe;
use macula::{Node, WeakNode};
use macula_http::{
    Certificates, ConnectionLimits, OpenStreams, PlaintextPolicy, Port, SignInLimiter, Tls, TooManyFailures,
    serve_http,
};
use macula_proto::erase::boxed;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::sessions::Sessions;
use super::tokens::Tokens;
use crate::AdminError;
use crate::api::{self, ErrorCode};
use crate::caller::unauthorized;
use crate::failure::Failure;

/// Interval between checks for changes to the configuration or certificate.
const CONFIG_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Delay between attempts to bind a port that this node has just closed.
const REBIND_DELAY: Duration = Duration::from_millis(20);

/// Listen backlog.
const BACKLOG: u32 = 128;
const REBIND_ATTEMPTS_MAX: usize = 50;

/// Maximum number of connections. A browser tab uses one or two.
const CONNECTIONS_MAX: usize = 256;

/// Maximum number of connections per remote address, or per client of a trusted proxy.
const CONNECTIONS_PER_SOURCE_MAX: usize = 64;

/// Name of the listener in log messages.
const NAME: &str = "the web console";

/// Builds the router for a new listener.
type Routes<'a> = &'a (dyn Fn() -> Router + Sync);

pub(crate) struct HttpServer {
    pub(crate) tokens: Tokens,
    pub(crate) sessions: Sessions,
    /// Must be rechecked after each change that takes a right away.
    pub(crate) streams: OpenStreams,
    sign_in_limiter: SignInLimiter,
    pub(super) tls: Arc<Tls>,
    open: Mutex<Option<OpenListener>>,
    /// Held while the listener is opened or closed.
    changing: tokio::sync::Mutex<()>,
    /// Shared by all successive listeners.
    places: ConnectionLimits,
    /// Number of successful browser sign-ins.
    pub(crate) signed_in: Counter,
}

/// An open listener, which closes when dropped.
struct OpenListener {
    /// The value of `admin.http`, or `None` if the listener was opened for `macula_ctl console`.
    wanted: Option<SocketAddr>,
    at: SocketAddr,
    stop: CancellationToken,
    /// A second handle to the listener. The accept task owns both.
    listener: Weak<socket2::Socket>,
}

impl Drop for OpenListener {
    fn drop(&mut self) {
        self.stop.cancel();
        // On Linux this frees the port at once. Other systems refuse it, and free the port when the accept
        // task ends.
        if let Some(listener) = self.listener.upgrade() {
            let _ = listener.shutdown(std::net::Shutdown::Both);
        }
    }
}

/// Returns a loopback address. Port 0 selects a free port.
fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

impl HttpServer {
    /// Loads the stored tokens and sessions. Does not start listening.
    pub(crate) fn new(node: &Node) -> Self {
        Self {
            tokens: Tokens::open(node.operator().data_dir()),
            sessions: Sessions::open(node.operator().data_dir()),
            streams: OpenStreams::default(),
            sign_in_limiter: SignInLimiter::new(NAME),
            tls: Tls::new(node, certificates),
            open: Mutex::default(),
            changing: tokio::sync::Mutex::default(),
            places: ConnectionLimits::new(CONNECTIONS_MAX, CONNECTIONS_PER_SOURCE_MAX)
                .with_trusted_proxies(node),
            signed_in: Counter::default(),
        }
    }

    /// Starts listening on `admin.http`, or on the previous console port if browsers are still signed in.
    pub(crate) fn start(&self, routes: Routes<'_>, node: &Node) -> Result<(), AdminError> {
        node.operator().add_metrics("http", |registry| {
            self.places.register(registry);
            self.sign_in_limiter.register(registry);
            registry.register("sign_ins", "Successful browser sign-ins", self.signed_in.clone());
        });
        match self.open_first(routes, node) {
            Err(error) if node.operator().config().supervision.partial_start => {
                macula::admin::set_http_error(node, Some(error.to_string()));
                Ok(())
            }
            outcome => outcome,
        }
    }

    fn open_first(&self, routes: Routes<'_>, node: &Node) -> Result<(), AdminError> {
        let config = node.operator().config();
        if let (None, Some(chain)) = (config.admin.http, &config.admin.https_cert_file) {
            // No listener needs the files yet, but report errors in them at startup.
            let key = config.admin.https_key_file.as_ref().unwrap_or(chain);
            if !is_pipe(chain) && !is_pipe(key) {
                certified_key(chain, key).map_err(|error| AdminError::Https(error.to_string()))?;
            }
        }
        let opened = match (node.operator().config().admin.http, self.sessions.port()) {
            (Some(wanted), _) => Some(self.listen(routes, node, wanted, Some(wanted))?),
            // Another process may have taken the port. `macula_ctl console` then opens a new one.
            (None, Some(port)) => self.listen(routes, node, loopback(port), None).ok(),
            (None, None) => None,
        };
        *self.open.lock() = opened;
        Ok(())
    }

    /// Applies configuration changes periodically until the node closes.
    pub(crate) async fn watch_config(&self, routes: Routes<'_>, node: &WeakNode, closed: CancellationToken) {
        let mut last_error = String::new();
        while closed.run_until_cancelled(tokio::time::sleep(CONFIG_CHECK_INTERVAL)).await.is_some() {
            let Some(node) = node.upgrade() else { return };
            self.tokens.retry_save();
            self.streams.recheck();
            let port = self.change(routes, &node).await;
            macula::admin::set_http_error(&node, port.as_ref().err().map(ToString::to_string));
            let now = match port.and(self.reload_certificate()) {
                Ok(()) => String::new(),
                Err(error) => error.to_string(),
            };
            if !now.is_empty() && now != last_error {
                tracing::warn!(
                    error = now,
                    "could not apply the web console's configuration; will keep trying silently"
                );
            }
            last_error = now;
        }
    }

    /// Closes the listener.
    pub(crate) fn close(&self) {
        *self.open.lock() = None;
    }

    /// Reloads the certificate if it has changed.
    pub(crate) fn reload_certificate(&self) -> Result<(), AdminError> {
        if self.open.lock().is_some() {
            // The certificate may have been changed ahead of its key. The health report shows the error.
            let _ = self.tls.load_configured();
        }
        self.tls.reload().map_err(AdminError::Https)
    }

    /// Waits until no client is connected.
    pub(crate) async fn until_empty(&self) {
        self.places.until_empty().await;
    }

    /// Opens, moves or closes the listener to match `admin.http`.
    pub(crate) async fn change(&self, routes: Routes<'_>, node: &Node) -> Result<(), AdminError> {
        let _one_at_a_time = self.changing.lock().await;
        let wanted = node.operator().config().admin.http;
        if self.open.lock().as_ref().and_then(|open| open.wanted) == wanted {
            return Ok(());
        }
        let Some(addr) = wanted else {
            *self.open.lock() = None;
            return Ok(());
        };
        let had = self.open.lock().as_ref().map(|open| open.at.port());
        let mut opened = self.listen(routes, node, addr, wanted);
        if had == Some(addr.port()) {
            // The port is unchanged, so the old listener must close before the new one can bind.
            *self.open.lock() = None;
            for _ in 0..REBIND_ATTEMPTS_MAX {
                if opened.is_ok() {
                    break;
                }
                tokio::time::sleep(REBIND_DELAY).await;
                opened = self.listen(routes, node, addr, wanted);
            }
        }
        *self.open.lock() = Some(opened?);
        Ok(())
    }

    fn listen(
        &self,
        routes: Routes<'_>,
        node: &Node,
        addr: SocketAddr,
        wanted: Option<SocketAddr>,
    ) -> Result<OpenListener, AdminError> {
        let failed = |cause: io::Error| AdminError::Http { addr, cause };
        if !addr.ip().is_loopback() {
            // Report certificate errors now rather than at the first handshake.
            self.tls.config().map_err(AdminError::Https)?;
        } else if wanted.is_some() {
            self.tls.load_configured().map_err(AdminError::Https)?;
        }
        let listener =
            macula_http::sys::listen(addr, BACKLOG).and_then(TcpListener::into_std).map_err(failed)?;
        let handle = Arc::new(socket2::Socket::from(listener.try_clone().map_err(failed)?));
        let weak_handle = Arc::downgrade(&handle);
        let listener = TcpListener::from_std(listener).map_err(failed)?;
        let at = listener.local_addr().map_err(failed)?;
        let stop = node.closed().child_token();
        let router = routes();
        let tls = self.tls.clone();
        let places = self.places.clone();
        let closing = stop.clone();
        let port = Port { name: NAME, plain: PlaintextPolicy::ThisMachine, tls, places, stop: stop.clone() };
        tokio::spawn(boxed(async move {
            port.run(listener, move |stream, line| serve_http(stream, line, router.clone(), closing.clone()))
                .await;
            drop(handle);
        }));
        tracing::info!(%at, "serving the web console and the admin API over HTTP");
        Ok(OpenListener { wanted, at, stop, listener: weak_handle })
    }

    /// Validates a token and returns its metadata. A failure counts as a failed sign-in.
    pub(crate) fn authenticate(&self, token: &str, from: IpAddr) -> Result<api::Token, Failure> {
        let user = self.tokens.check(token);
        user.ok_or_else(|| self.refuse(from, "this token is unknown, revoked or expired"))
    }

    /// Records a failed sign-in and returns the error for the client.
    pub(crate) fn refuse(&self, from: IpAddr, why: &str) -> Failure {
        match self.sign_in_limiter.record_failure(from, why) {
            Ok(()) => unauthorized(why),
            Err(TooManyFailures) => {
                let why = "too many failed attempts to sign in from this address: wait a minute";
                Failure::new(ErrorCode::Forbidden, why).status(StatusCode::TOO_MANY_REQUESTS)
            }
        }
    }

    /// Returns the listener's URL, preferring an address that other machines can reach.
    pub(crate) fn url(&self, node: &Node) -> Option<String> {
        let mut at = self.open.lock().as_ref()?.at;
        // A wildcard address such as `0.0.0.0` is not usable in a URL.
        if let Some(own) = node.operator().contact().addrs.first().filter(|_| at.ip().is_unspecified()) {
            at.set_ip(own.ip());
        }
        Some(format!("http{}://{at}", if at.ip().is_loopback() { "" } else { "s" }))
    }

    /// Ends all sessions, and closes the listener if it was opened on demand.
    pub(crate) fn sign_out_all(&self) {
        self.sessions.end_all();
        self.streams.recheck();
        let mut open = self.open.lock();
        if open.as_ref().is_some_and(|open| open.wanted.is_none()) {
            *open = None;
        }
    }

    /// Returns a one-time sign-in link, opening a loopback listener if none is open. See [`Sessions::code`]
    /// for `opens`.
    pub(crate) fn link(
        &self,
        routes: Routes<'_>,
        node: &Node,
        opens: bool,
    ) -> Result<api::ConsoleLink, Failure> {
        let mut open = self.open.lock();
        if open.is_none() {
            let opened = self.listen(routes, node, loopback(0), None);
            let opened = opened.map_err(|error| Failure::new(ErrorCode::Internal, error))?;
            self.sessions.save_port(opened.at.port());
            *open = Some(opened);
        }
        let Some(OpenListener { wanted, at, .. }) = &*open else {
            unreachable!("the listener was opened above")
        };
        let code = self.sessions.code(opens);
        let url = |scheme: &str, ip| format!("{scheme}://{}/#code={code}", SocketAddr::new(ip, at.port()));
        let here = match at.ip() {
            // `[::]` also accepts IPv4.
            ip if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
            ip => ip,
        };
        let elsewhere = match at.ip() {
            ip if ip.is_loopback() => None,
            ip if ip.is_unspecified() => node.operator().contact().addrs.first().map(SocketAddr::ip),
            ip => Some(ip),
        };
        Ok(api::ConsoleLink {
            url: url("http", here),
            elsewhere: elsewhere.filter(|ip| !ip.is_loopback()).map(|ip| url("https", ip)),
            temporary: wanted.is_none(),
        })
    }
}

/// Returns the listener's TLS settings. Mesh nodes may authenticate with their certificates.
fn certificates(node: &Node) -> Certificates {
    let config = node.operator().config();
    Certificates {
        certificate: config.admin.https_cert_file.clone(),
        key: config.admin.https_key_file.clone(),
        authorities: node.operator().mesh().authorities(),
        protocols: &[b"http/1.1"],
    }
}
