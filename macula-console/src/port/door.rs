//! Where the admin API is served over HTTP: it follows `admin.http`, and opens a port for `macula_ctl console` where that is not set.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::http::StatusCode;
use axum::middleware::from_fn_with_state;
use macula::Node;
use macula::file::is_pipe;
use macula::tls_files::certified_key;
use macula_http::{Certificates, Guesses, OpenStreams, Places, Plain, Port, Tls, TooMany, serve_http};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::guard::guard;
use super::sessions::Sessions;
use super::tokens::Tokens;
use crate::AdminError;
use crate::api::{self, ErrorCode};
use crate::caller::unknown;
use crate::failure::Failure;
use crate::routes::{self, Shared};

/// How often it is looked whether the configuration or its certificate has changed.
const LOOK: Duration = Duration::from_secs(2);

/// How long a port may take to be free again that this node itself had.
const RELEASE: Duration = Duration::from_millis(20);
const RELEASES_MAX: usize = 50;

/// A browser tab takes one or two connections.
const CONNECTIONS_MAX: usize = 256;

/// Maximum number of connections of one other machine, or of one client of a trusted proxy.
const CONNECTIONS_OF_ONE_MAX: usize = 64;

/// What the port is called in the log.
const NAME: &str = "the web console";

pub(crate) struct Door {
    pub(crate) tokens: Tokens,
    pub(crate) sessions: Sessions,
    /// Must be rechecked after each change that takes a right away.
    pub(crate) streams: OpenStreams,
    guesses: Guesses,
    pub(super) tls: Arc<Tls>,
    open: Mutex<Option<Open>>,
    /// Held while a port is opened or closed.
    changing: tokio::sync::Mutex<()>,
    /// Of all ports that this opens, one after the other.
    places: Places,
    /// Browsers that signed in.
    pub(crate) signed_in: Counter,
}

/// An open port; dropped, it closes.
struct Open {
    /// What `admin.http` said; `None`: it is there for `macula_ctl console`.
    wanted: Option<SocketAddr>,
    at: SocketAddr,
    stop: CancellationToken,
    /// A second handle to the listener. The accept task owns both.
    listener: Weak<socket2::Socket>,
}

impl Drop for Open {
    fn drop(&mut self) {
        self.stop.cancel();
        // On Linux this frees the port at once. Other systems refuse it, and free the port when the accept task ends.
        if let Some(listener) = self.listener.upgrade() {
            let _ = listener.shutdown(std::net::Shutdown::Both);
        }
    }
}

/// A port that only this machine reaches; 0 is any that is free.
fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

impl Door {
    /// Closed, with the tokens and sessions of the node's last run.
    pub(crate) fn new(node: &Node) -> Self {
        Self {
            tokens: Tokens::open(node.data_dir()),
            sessions: Sessions::open(node.data_dir()),
            streams: OpenStreams::default(),
            guesses: Guesses::new(NAME),
            tls: Tls::new(node, certificates),
            open: Mutex::default(),
            changing: tokio::sync::Mutex::default(),
            places: Places::new(CONNECTIONS_MAX, CONNECTIONS_OF_ONE_MAX).with_trusted_proxies(node),
            signed_in: Counter::default(),
        }
    }

    /// Opens the port that the configuration names when the node starts, or the one where signed-in browsers look for it.
    pub(crate) fn start(&self, shared: &Arc<Shared>, node: &Node) -> Result<(), AdminError> {
        node.add_metrics("http", |registry| {
            self.places.register(registry);
            self.guesses.register(registry);
            registry.register("sign_ins", "Browsers that signed in", self.signed_in.clone());
        });
        let config = node.config();
        if let (None, Some(chain)) = (config.admin.http, &config.admin.https_cert_file) {
            // No listener reads the files yet, but they are wrong all the same.
            let key = config.admin.https_key_file.as_ref().unwrap_or(chain);
            if !is_pipe(chain) && !is_pipe(key) {
                certified_key(chain, key).map_err(|error| AdminError::Https(error.to_string()))?;
            }
        }
        let opened = match (node.config().admin.http, self.sessions.port()) {
            (Some(wanted), _) => Some(self.listen(shared, node, wanted, Some(wanted))?),
            // Somebody else may have it by now. Then `macula_ctl console` opens another one.
            (None, Some(port)) => self.listen(shared, node, loopback(port), None).ok(),
            (None, None) => None,
        };
        *self.open.lock() = opened;
        Ok(())
    }

    /// Takes over what has changed in the configuration, until the node is closed.
    pub(crate) async fn follow(&self, shared: &Arc<Shared>, closed: CancellationToken) {
        let mut told = String::new();
        while closed.run_until_cancelled(tokio::time::sleep(LOOK)).await.is_some() {
            let Some(node) = shared.node.upgrade() else { return };
            self.tokens.save_again();
            self.streams.recheck();
            let port = self.change(shared, &node).await;
            let now = match port.and(self.follow_certificate()) {
                Ok(()) => String::new(),
                Err(error) => error.to_string(),
            };
            if !now.is_empty() && now != told {
                tracing::warn!(
                    error = now,
                    "the web console is not served as configured; will keep trying silently"
                );
            }
            told = now;
        }
    }

    /// Closes the listener.
    pub(crate) fn close(&self) {
        *self.open.lock() = None;
    }

    /// Uses the configured certificate from now on, if it has changed.
    pub(crate) fn follow_certificate(&self) -> Result<(), AdminError> {
        if self.open.lock().is_some() {
            // A certificate without its key may be the first of two changes. Health reports it.
            let _ = self.tls.load_configured();
        }
        self.tls.follow().map_err(AdminError::Https)
    }

    /// Waits until no client is connected.
    pub(crate) async fn until_empty(&self) {
        self.places.until_empty().await;
    }

    /// Listens where the configuration says from now on.
    pub(crate) async fn change(&self, shared: &Arc<Shared>, node: &Node) -> Result<(), AdminError> {
        let _one_at_a_time = self.changing.lock().await;
        let wanted = node.config().admin.http;
        if self.open.lock().as_ref().and_then(|open| open.wanted) == wanted {
            return Ok(());
        }
        let Some(addr) = wanted else {
            *self.open.lock() = None;
            return Ok(());
        };
        let had = self.open.lock().as_ref().map(|open| open.at.port());
        let mut opened = self.listen(shared, node, addr, wanted);
        if had == Some(addr.port()) {
            // The same port at another address: the old one has to go first.
            *self.open.lock() = None;
            for _ in 0..RELEASES_MAX {
                if opened.is_ok() {
                    break;
                }
                tokio::time::sleep(RELEASE).await;
                opened = self.listen(shared, node, addr, wanted);
            }
        }
        *self.open.lock() = Some(opened?);
        Ok(())
    }

    fn listen(
        &self,
        shared: &Arc<Shared>,
        node: &Node,
        addr: SocketAddr,
        wanted: Option<SocketAddr>,
    ) -> Result<Open, AdminError> {
        let failed = |cause: io::Error| AdminError::Http { addr, cause };
        if !addr.ip().is_loopback() {
            // What is wrong with its certificate is to be known now, and not at the first client.
            self.tls.config().map_err(AdminError::Https)?;
        } else if wanted.is_some() {
            self.tls.load_configured().map_err(AdminError::Https)?;
        }
        let listener = std::net::TcpListener::bind(addr).map_err(failed)?;
        listener.set_nonblocking(true).map_err(failed)?;
        let handle = Arc::new(socket2::Socket::from(listener.try_clone().map_err(failed)?));
        let weak_handle = Arc::downgrade(&handle);
        let listener = TcpListener::from_std(listener).map_err(failed)?;
        let at = listener.local_addr().map_err(failed)?;
        let stop = node.closed().child_token();
        let router = routes::router(shared.clone()).layer(from_fn_with_state(shared.clone(), guard));
        // Whoever opens the console wants to see what was before.
        shared.sources.history.begin(&shared.node);
        let tls = self.tls.clone();
        let places = self.places.clone();
        let closing = stop.clone();
        let port = Port { name: NAME, plain: Plain::ThisMachine, tls, places, stop: stop.clone() };
        tokio::spawn(async move {
            port.run(listener, move |stream, line| serve_http(stream, line, router.clone(), closing.clone()))
                .await;
            drop(handle);
        });
        tracing::info!(%at, "the web console and the admin API are served over HTTP");
        Ok(Open { wanted, at, stop, listener: weak_handle })
    }

    /// Whose token this is.
    pub(crate) fn user_of(&self, token: &str, from: IpAddr) -> Result<api::Token, Failure> {
        let user = self.tokens.check(token);
        user.ok_or_else(|| self.refuse(from, "this token is unknown, revoked, or over"))
    }

    /// Refuses somebody who showed something that is no good.
    pub(crate) fn refuse(&self, from: IpAddr, why: &str) -> Failure {
        match self.guesses.note(from, why) {
            Ok(()) => unknown(why),
            Err(TooMany) => {
                let why = "there were too many failed attempts to sign in from this address: wait a minute";
                Failure::new(ErrorCode::Forbidden, why).status(StatusCode::TOO_MANY_REQUESTS)
            }
        }
    }

    /// Where it is open: for other machines, if they can reach it.
    pub(crate) fn url(&self, node: &Node) -> Option<String> {
        let mut at = self.open.lock().as_ref()?.at;
        // Nobody can open `https://0.0.0.0:8443`.
        if let Some(own) = node.contact().addrs.first().filter(|_| at.ip().is_unspecified()) {
            at.set_ip(own.ip());
        }
        Some(format!("http{}://{at}", if at.ip().is_loopback() { "" } else { "s" }))
    }

    /// Ends all sessions, and closes a port that nobody configured.
    pub(crate) fn sign_out_all(&self) {
        self.sessions.end_all();
        self.streams.recheck();
        let mut open = self.open.lock();
        if open.as_ref().is_some_and(|open| open.wanted.is_none()) {
            *open = None;
        }
    }

    /// A way in for the node's own user. If the configuration opens no port, one of the loopback is open from now on. `opens` is as in
    /// [`Sessions::code`].
    pub(crate) fn link(
        &self,
        shared: &Arc<Shared>,
        node: &Node,
        opens: bool,
    ) -> Result<api::ConsoleLink, Failure> {
        let mut open = self.open.lock();
        if open.is_none() {
            let opened = self.listen(shared, node, loopback(0), None);
            let opened = opened.map_err(|error| Failure::new(ErrorCode::Internal, error))?;
            self.sessions.keep_port(opened.at.port());
            *open = Some(opened);
        }
        let Some(Open { wanted, at, .. }) = &*open else { unreachable!("it was opened above") };
        let code = self.sessions.code(opens);
        let url = |scheme: &str, ip| format!("{scheme}://{}/#code={code}", SocketAddr::new(ip, at.port()));
        let here = match at.ip() {
            // `[::]` takes IPv4 as well.
            ip if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
            ip => ip,
        };
        let elsewhere = match at.ip() {
            ip if ip.is_loopback() => None,
            ip if ip.is_unspecified() => node.contact().addrs.first().map(SocketAddr::ip),
            ip => Some(ip),
        };
        Ok(api::ConsoleLink {
            url: url("http", here),
            elsewhere: elsewhere.filter(|ip| !ip.is_loopback()).map(|ip| url("https", ip)),
            temporary: wanted.is_none(),
        })
    }
}

/// What HTTPS shows. A node of the mesh may show its own certificate.
fn certificates(node: &Node) -> Certificates {
    let config = node.config();
    Certificates {
        certificate: config.admin.https_cert_file.clone(),
        key: config.admin.https_key_file.clone(),
        authorities: node.mesh().authorities(),
        protocols: &[b"http/1.1"],
    }
}
