//! Opens, moves and closes listeners as the configuration changes.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select;
use macula::Node;
use macula::config::tls_files::{self, ClientAuthorities, TlsFileError};
use macula::config::{GatewaySection, ListenerSetting};
use macula::data_dir::file::is_pipe;
use macula::gateway::GatewayListener;
use macula_gateway_core::connection::Connection;
use macula_gateway_core::hub::Hub;
use macula_http::{Certificates, ConnectionLimits, DeviceSettings, PlaintextPolicy, Port, Tls};
use macula_proto::erase::boxed;
use macula_proto::report;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::kind;
use crate::GatewayError;

/// Interval between checks for changed configuration, users and certificates.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// Accept backlog. It is large because all clients reconnect at once after an outage.
const BACKLOG: u32 = 1_024;

/// Connections allowed beyond `gateway.clients_max`, for clients that are signing in or disconnecting.
const EXTRA_CONNECTIONS_MAX: usize = 1_000;

/// A bound listener and its accept task.
struct Listener {
    wanted: ListenerSetting,
    at: SocketAddr,
    /// Stops the accept task.
    stop: CancellationToken,
    accepting: JoinHandle<()>,
}

/// All listeners of the gateway.
pub(crate) struct Ports {
    hub: Arc<Hub>,
    connection_limits: ConnectionLimits,
    http_tls: Arc<Tls>,
    mqtt_tls: Arc<Tls>,
    open: Mutex<Vec<Listener>>,
    /// One token per listener that closes its connections, including those accepted at an earlier address.
    ends: Mutex<Vec<(ListenerSetting, CancellationToken)>>,
    /// Current problems, each as a message and a fix.
    troubles: Mutex<Vec<(String, String)>>,
    /// Held while listeners are opened and closed.
    changing: tokio::sync::Mutex<()>,
}

impl Ports {
    /// Creates the set with no listener open. Must be called on the gateway's runtime.
    pub(crate) fn new(hub: Arc<Hub>) -> Self {
        let connection_limits = new_connection_limits(&hub.node);
        let node = hub.node.clone();
        let tls = |protocols: &'static [&'static [u8]], record_bytes_max: fn(&GatewaySection) -> usize| {
            let hub = Arc::downgrade(&hub);
            let authorities = move || hub.upgrade().map(|hub| hub.users.authorities.certificates());
            Tls::for_devices(
                &node,
                move |node| certificates(node, authorities().unwrap_or_default(), protocols),
                move |node| device_settings(node, record_bytes_max),
            )
        };
        let http_tls = tls(&[b"http/1.1"], |config| config.http_tls_record_bytes_max);
        let mqtt_tls = tls(&[], |config| config.mqtt_tls_record_bytes_max);
        Self {
            hub,
            connection_limits,
            http_tls,
            mqtt_tls,
            open: Mutex::default(),
            ends: Mutex::default(),
            troubles: Mutex::default(),
            changing: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the connection limits that all listeners share.
    pub(crate) const fn connection_limits(&self) -> &ConnectionLimits {
        &self.connection_limits
    }

    /// Returns the open listeners, sorted by configuration key.
    pub(crate) fn open(&self) -> Vec<GatewayListener> {
        let open = self.open.lock();
        let mut doors: Vec<GatewayListener> =
            open.iter().map(|open| GatewayListener::new(open.wanted.key, open.at)).collect();
        macula_proto::sort::by_key(&mut doors, |kind| kind.key);
        doors
    }

    /// Returns the current problems, each as a message and a fix.
    pub(crate) fn troubles(&self) -> Vec<(String, String)> {
        self.troubles.lock().clone()
    }

    /// Opens all configured listeners, stopping at the first error unless `supervision.partial_start` is set.
    pub(crate) async fn start(&self) -> Result<(), GatewayError> {
        let config = self.hub.node.operator().config();
        let files = check_restricting_files(&self.hub, &config.gateway);
        if config.supervision.partial_start {
            // As in a running gateway, errors are reported and retried, and an unusable file admits no client.
            let _ = self.refresh().await;
            return Ok(());
        }
        files?;
        check_certificates(&config.gateway)?;
        for wanted in config.gateway.all_listeners() {
            self.adjust(wanted).await?;
        }
        // Errors in the links file are logged and reported by the health check.
        let _ = macula_links::refresh(&self.hub);
        Ok(())
    }

    /// Periodically applies changes to the configuration, users and certificates until the gateway stops.
    pub(crate) async fn run(&self) {
        let mut reported = Vec::new();
        while self.hub.stop.run_until_cancelled(tokio::time::sleep(RELOAD_INTERVAL)).await.is_some() {
            // Errors are logged and reported by the health check.
            let _ = self.refresh().await;
            let now = self.troubles();
            now.iter()
                .filter(|trouble| !reported.contains(*trouble))
                .for_each(|trouble| self.report(trouble));
            reported = now;
        }
        for open in self.open.lock().drain(..) {
            open.stop.cancel();
        }
    }

    /// Applies configuration changes, and returns the first new error. Failed changes are retried on the next
    /// call.
    pub(crate) async fn refresh(&self) -> Result<(), String> {
        let _one_at_a_time = self.changing.lock().await;
        self.hub.refresh_unless_deferred();
        let config = self.hub.node.operator().config();
        let (max, of_one) = connection_limits(&self.hub.node);
        self.connection_limits.resize(max, of_one);
        let mut troubles = Vec::new();
        let listeners = config.gateway.all_listeners();
        self.remove_others(&listeners).await;
        for wanted in listeners {
            troubles.extend(self.adjust(wanted).await.err());
        }
        for (tls, key) in [(&self.http_tls, "gateway.http_tls"), (&self.mqtt_tls, "gateway.mqtt_tls")] {
            if !self.open.lock().is_empty() {
                // The key may be configured right after its certificate. The health check reports the error
                // until then.
                let _ = tls.load_configured();
            }
            troubles.extend(tls.reload().err().map(|cause| GatewayError::Certificate { key, cause }));
        }
        let now = troubles.iter().map(|error| (error.to_string(), error.hint().to_owned())).collect();
        let known = std::mem::replace(&mut *self.troubles.lock(), now);
        let is_new = |error: &&GatewayError| !known.iter().any(|(known, _)| *known == error.to_string());
        let new = troubles.iter().find(is_new).map_or(Ok(()), |error| Err(error.to_string()));
        new.and(macula_links::refresh(&self.hub))
    }

    fn report(&self, (error, mend): &(String, String)) {
        report!(
            self.hub.events,
            Warn,
            "door_closed",
            "a client listener does not work as configured; retrying without further log messages",
            error = error,
            mend = mend
        );
    }

    /// Closes the listeners that are not `wanted`, and their connections.
    async fn remove_others(&self, wanted: &[ListenerSetting]) {
        let is_wanted = |known: &ListenerSetting| wanted.iter().any(|wanted| is_same(wanted, known));
        let removed: Vec<_> = self.ends.lock().extract_if(.., |(known, _)| !is_wanted(known)).collect();
        for (listener, ended) in removed {
            ended.cancel();
            self.close(&listener).await;
        }
    }

    /// Opens or moves one listener. If a new port cannot be bound, the old one stays open.
    async fn adjust(&self, wanted: ListenerSetting) -> Result<(), GatewayError> {
        let before = self
            .open
            .lock()
            .iter()
            .find(|open| is_same(&open.wanted, &wanted))
            .map(|open| (open.wanted, open.at));
        if before.is_some_and(|(before, _)| before == wanted) {
            return Ok(());
        }
        // A port cannot be bound to the wildcard address and a specific address at once.
        if before.is_some_and(|(_, at)| at.port() == wanted.addr.port()) {
            self.close(&wanted).await;
        }
        let opened = self.listen(wanted)?;
        self.close(&wanted).await;
        self.hub.sessions.expect_clients();
        self.open.lock().push(opened);
        Ok(())
    }

    /// Stops accepting connections on a listener.
    async fn close(&self, listener: &ListenerSetting) {
        let found = {
            let mut open = self.open.lock();
            let at = open.iter().position(|open| is_same(&open.wanted, listener));
            at.map(|at| open.swap_remove(at))
        };
        if let Some(open) = found {
            open.stop.cancel();
            // Wait for the socket to close, since its replacement may use the same port.
            let _ = open.accepting.await;
        }
    }

    /// Returns the token that closes a listener's connections.
    fn end_token(&self, listener: ListenerSetting) -> CancellationToken {
        let mut ends = self.ends.lock();
        if let Some((_, token)) = ends.iter().find(|(known, _)| is_same(known, &listener)) {
            return token.clone();
        }
        let token = CancellationToken::new();
        ends.push((listener, token.clone()));
        token
    }

    fn listen(&self, wanted: ListenerSetting) -> Result<Listener, GatewayError> {
        let ListenerSetting { key, kind, addr, methods, .. } = wanted;
        let hub = self.hub.clone();
        let tls = if kind::speaks_http(kind) { &self.http_tls } else { &self.mqtt_tls };
        if kind.requires_tls() {
            // Report certificate errors now rather than on the first connection.
            tls.config().map_err(|cause| GatewayError::Certificate { key, cause })?;
        } else if let Err(cause) = tls.load_configured()
            && !hub.node.operator().config().supervision.partial_start
        {
            // Plain listeners accept TLS too.
            return Err(GatewayError::Certificate { key, cause });
        }
        let listener = macula_http::sys::listen(addr, BACKLOG).map_err(|cause| GatewayError::Listen {
            key,
            addr,
            cause,
        })?;
        let at = listener.local_addr().map_err(|cause| GatewayError::Listen { key, addr, cause })?;
        let stop = hub.stop.child_token();
        let ended = self.end_token(wanted);
        let port = Port {
            name: "the gateway",
            plain: if kind.requires_tls() { PlaintextPolicy::Nobody } else { PlaintextPolicy::Everybody },
            tls: tls.clone(),
            places: self.connection_limits.clone(),
            stop: stop.clone(),
        };
        report!(hub.events, Info, "door_opened", "listening for clients", at = at, key = key);
        let accepting = tokio::spawn(boxed(port.run(listener, move |stream, mut line| {
            line.methods = methods;
            let ended = ended.clone();
            // Created outside the future, which would otherwise keep room for the arguments.
            let serving = kind::serve(kind, hub.clone(), Connection { stream, line });
            async move {
                let cancelled = pin!(ended.cancelled());
                select(cancelled, serving).await;
            }
        })));
        Ok(Listener { wanted, at, stop, accepting })
    }
}

/// Returns whether both settings describe one listener. A listener with its own key can move, but any change
/// replaces an entry of the list. A connection therefore never outlives the methods that admitted it.
fn is_same(one: &ListenerSetting, other: &ListenerSetting) -> bool {
    if one.key == ListenerSetting::LIST_KEY { one == other } else { one.key == other.key }
}

/// Checks the gateway's own certificates, whether or not a listener uses them yet.
fn check_certificates(config: &GatewaySection) -> Result<(), GatewayError> {
    for (chain, key, [chain_setting, key_setting]) in [
        (&config.cert_file, &config.key_file, ["gateway.cert_file", "gateway.key_file"]),
        (&config.rsa_cert_file, &config.rsa_key_file, ["gateway.rsa_cert_file", "gateway.rsa_key_file"]),
    ] {
        let Some(chain) = chain else { continue };
        let key = key.as_ref().unwrap_or(chain);
        if !is_pipe(chain) && !is_pipe(key) {
            tls_files::certified_key(chain, key).map_err(|error| {
                unusable(if error.path == *chain { chain_setting } else { key_setting }, &error)
            })?;
        }
    }
    Ok(())
}

/// Checks the files that admit clients. One that was usable before does not prevent the start: as in a running gateway,
/// it admits no client until it is repaired.
fn check_restricting_files(hub: &Hub, config: &GatewaySection) -> Result<(), GatewayError> {
    let operator = hub.node.operator();
    match hub.users.check_configured() {
        Ok(()) => operator.record_usable_file("gateway.users_file"),
        Err(_) if operator.was_file_usable("gateway.users_file") => {}
        Err(error) => return Err(error),
    }
    let Some(bundle) = config.client_ca_file.as_deref().filter(|bundle| !is_pipe(bundle)) else {
        return Ok(());
    };
    let lists = config.client_crl_file.as_deref().filter(|lists| !is_pipe(lists));
    let keys = ["gateway.client_ca_file", "gateway.client_crl_file"];
    let Err(error) = ClientAuthorities::load(bundle, lists) else {
        keys.into_iter().for_each(|key| operator.record_usable_file(key));
        return Ok(());
    };
    let key = if error.path == bundle { keys[0] } else { keys[1] };
    if operator.was_file_usable(key) { Ok(()) } else { Err(unusable(key, &error)) }
}

fn unusable(key: &'static str, error: &TlsFileError) -> GatewayError {
    GatewayError::Certificate { key, cause: error.to_string() }
}

fn new_connection_limits(node: &Node) -> ConnectionLimits {
    let (max, of_one) = connection_limits(node);
    ConnectionLimits::new(max, of_one).with_trusted_proxies(node)
}

/// Returns the connection limits: in total, and per remote address or proxy.
fn connection_limits(node: &Node) -> (usize, usize) {
    let max = node.operator().config().gateway.clients_max + EXTRA_CONNECTIONS_MAX;
    (max, max / 2)
}

/// Returns the gateway's TLS files, falling back to those of the web console.
fn certificates(node: &Node, authorities: Vec<Vec<u8>>, protocols: &'static [&'static [u8]]) -> Certificates {
    let config = node.operator().config();
    let (certificate, key) = match &config.gateway.cert_file {
        Some(certificate) => (Some(certificate.clone()), config.gateway.key_file.clone()),
        None => (config.admin.https_cert_file.clone(), config.admin.https_key_file.clone()),
    };
    Certificates { certificate, key, authorities, protocols }
}

fn device_settings(node: &Node, record_bytes_max: fn(&GatewaySection) -> usize) -> DeviceSettings {
    let config = node.operator().config();
    DeviceSettings {
        rsa_certificate: config.gateway.rsa_cert_file.clone(),
        rsa_key: config.gateway.rsa_key_file.clone(),
        record_bytes_max: Some(record_bytes_max(&config.gateway)),
    }
}
