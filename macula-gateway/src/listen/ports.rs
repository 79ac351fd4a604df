//! [`Ports`]: opened and closed as the configuration says.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use macula::config::GatewaySection;
use macula::file::is_pipe;
use macula::tls_files::{self, TlsFileError};
use macula::{Node, OpenDoor};
use macula_http::{Certificates, Places, Plain, Port, Tls};
use macula_proto::report;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::Connection;
use super::door::Door;
use crate::GatewayError;
use crate::hub::Hub;
use crate::links;

/// How often it is looked whether configuration, users or certificates have changed.
const LOOK: Duration = Duration::from_secs(2);

/// Connections that the system keeps until they are let in. After a break, all clients come at once.
const BACKLOG: u32 = 1_024;

/// Connections that have not signed in, or are about to go, beside the clients that there may be.
const FURTHER_MAX: usize = 1_000;

/// An open port.
struct Open {
    door: Door,
    /// What the configuration said.
    wanted: SocketAddr,
    at: SocketAddr,
    /// Lets nobody in any more.
    stop: CancellationToken,
    accepting: JoinHandle<()>,
}

/// All ports of the gateway.
pub(crate) struct Ports {
    hub: Arc<Hub>,
    places: Places,
    http_tls: Arc<Tls>,
    mqtt_tls: Arc<Tls>,
    open: Mutex<Vec<Open>>,
    /// Each ends the connections that came in through a [`Door`], whatever port that had then.
    ends: Mutex<[CancellationToken; Door::ALL.len()]>,
    /// What does not work, and what helps.
    troubles: Mutex<Vec<(String, String)>>,
    /// Held while ports are opened and closed.
    changing: tokio::sync::Mutex<()>,
}

impl Ports {
    /// Closed. Call it on the gateway's runtime.
    pub(crate) fn new(hub: Arc<Hub>) -> Self {
        let places = places(&hub.node);
        let node = hub.node.clone();
        let tls = |protocols: &'static [&'static [u8]]| {
            let hub = Arc::downgrade(&hub);
            let authorities = move || hub.upgrade().map(|hub| hub.users.authorities.certificates().to_vec());
            Tls::new(&node, move |node| certificates(node, authorities().unwrap_or_default(), protocols))
        };
        let http_tls = tls(&[b"http/1.1"]);
        let mqtt_tls = tls(&[]);
        let (open, ends, troubles, changing) = Default::default();
        Self { hub, places, http_tls, mqtt_tls, open, ends, troubles, changing }
    }

    /// Returns the connection limits that all ports share.
    pub(crate) const fn places(&self) -> &Places {
        &self.places
    }

    /// The open ones.
    pub(crate) fn open(&self) -> Vec<OpenDoor> {
        let open = self.open.lock();
        let mut doors: Vec<OpenDoor> =
            open.iter().map(|open| OpenDoor::new(open.door.key(), open.at)).collect();
        doors.sort_by_key(|door| door.key);
        doors
    }

    /// What does not work, and what helps.
    pub(crate) fn troubles(&self) -> Vec<(String, String)> {
        self.troubles.lock().clone()
    }

    /// Opens all that the configuration names, or says which one cannot be opened.
    pub(crate) async fn start(&self) -> Result<(), GatewayError> {
        let config = self.hub.node.config();
        check_files(&config.gateway)?;
        for door in Door::ALL {
            self.adjust(door, door.wanted(&config.gateway)).await?;
        }
        // What is wrong with their file is in the log, and in the node's health.
        let _ = links::follow(&self.hub);
        Ok(())
    }

    /// Follows configuration, users and certificates until the gateway closes.
    pub(crate) async fn run(&self) {
        let mut told = Vec::new();
        while self.hub.stop.run_until_cancelled(tokio::time::sleep(LOOK)).await.is_some() {
            // It is in the log, and in the node's health.
            let _ = self.follow().await;
            let now = self.troubles();
            now.iter().filter(|trouble| !told.contains(*trouble)).for_each(|trouble| self.report(trouble));
            told = now;
        }
        for open in self.open.lock().drain(..) {
            open.stop.cancel();
        }
    }

    /// Takes over what has changed, or says what does not work any more. That is tried again the next time.
    pub(crate) async fn follow(&self) -> Result<(), String> {
        let _one_at_a_time = self.changing.lock().await;
        self.hub.follow_unless_deferred();
        let config = self.hub.node.config();
        let (max, of_one) = room(&self.hub.node);
        self.places.resize(max, of_one);
        let mut troubles = Vec::new();
        for door in Door::ALL {
            troubles.extend(self.adjust(door, door.wanted(&config.gateway)).await.err());
        }
        for (tls, key) in [(&self.http_tls, Door::HttpTls.key()), (&self.mqtt_tls, Door::MqttTls.key())] {
            if !self.open.lock().is_empty() {
                // A certificate without its key may be the first of two changes. Health reports it.
                let _ = tls.load_configured();
            }
            troubles.extend(tls.follow().err().map(|cause| GatewayError::Certificate { key, cause }));
        }
        let now = troubles.iter().map(|error| (error.to_string(), error.hint().to_owned())).collect();
        let known = std::mem::replace(&mut *self.troubles.lock(), now);
        let is_new = |error: &&GatewayError| !known.iter().any(|(known, _)| *known == error.to_string());
        let new = troubles.iter().find(is_new).map_or(Ok(()), |error| Err(error.to_string()));
        new.and(links::follow(&self.hub))
    }

    fn report(&self, (error, mend): &(String, String)) {
        report!(
            self.hub.events,
            Warn,
            "door_closed",
            "a port for clients does not work as configured; will keep trying silently",
            error = error,
            mend = mend
        );
    }

    /// Opens, moves or closes one port. While it cannot be opened at another place, clients find it where it was.
    async fn adjust(&self, door: Door, wanted: Option<SocketAddr>) -> Result<(), GatewayError> {
        if wanted.is_none() {
            std::mem::take(&mut self.ends.lock()[door as usize]).cancel();
        }
        let before =
            self.open.lock().iter().find(|open| open.door == door).map(|open| (open.wanted, open.at));
        if before.map(|(wanted, _)| wanted) == wanted {
            return Ok(());
        }
        // One port cannot be open for all addresses and for one of them at the same time.
        let is_in_the_way = before.zip(wanted).is_some_and(|((_, at), wanted)| at.port() == wanted.port());
        if is_in_the_way {
            self.close(door).await;
        }
        let opened = wanted.map(|addr| self.listen(door, addr)).transpose()?;
        self.close(door).await;
        if opened.is_some() {
            self.hub.sessions.expect_clients();
        }
        self.open.lock().extend(opened);
        Ok(())
    }

    /// Lets nobody in through a port any more.
    async fn close(&self, door: Door) {
        let found = {
            let mut open = self.open.lock();
            let at = open.iter().position(|open| open.door == door);
            at.map(|at| open.swap_remove(at))
        };
        if let Some(open) = found {
            open.stop.cancel();
            // The next one may have the same port.
            let _ = open.accepting.await;
        }
    }

    fn listen(&self, door: Door, addr: SocketAddr) -> Result<Open, GatewayError> {
        let key = door.key();
        let hub = self.hub.clone();
        let tls = if door.speaks_http() { &self.http_tls } else { &self.mqtt_tls };
        if door.plain() == Plain::Nobody {
            // What is wrong with the certificate is to be known now, and not at the first client.
            tls.config().map_err(|cause| GatewayError::Certificate { key, cause })?;
        } else {
            // Plain listeners accept TLS too.
            tls.load_configured().map_err(|cause| GatewayError::Certificate { key, cause })?;
        }
        let listener = bind(addr).map_err(|cause| GatewayError::Listen { key, addr, cause })?;
        let at = listener.local_addr().map_err(|cause| GatewayError::Listen { key, addr, cause })?;
        let stop = hub.stop.child_token();
        let ended = self.ends.lock()[door as usize].clone();
        let port = Port {
            name: "the gateway",
            plain: door.plain(),
            tls: tls.clone(),
            places: self.places.clone(),
            stop: stop.clone(),
        };
        report!(hub.events, Info, "door_opened", "clients are served", at = at, key = key);
        let accepting = tokio::spawn(port.run(listener, move |stream, line| {
            let hub = hub.clone();
            let ended = ended.clone();
            let connection = Connection { stream, line };
            async move { _ = ended.run_until_cancelled(door.serve(hub, connection)).await }
        }));
        Ok(Open { door, wanted: addr, at, stop, accepting })
    }
}

/// Checks the TLS files, whether or not a listener uses them yet.
fn check_files(config: &GatewaySection) -> Result<(), GatewayError> {
    let failed = |key, error: TlsFileError| GatewayError::Certificate { key, cause: error.to_string() };
    if let Some(chain) = &config.cert_file {
        let key = config.key_file.as_ref().unwrap_or(chain);
        if !is_pipe(chain) && !is_pipe(key) {
            tls_files::certified_key(chain, key).map_err(|error| {
                failed(if error.path == *chain { "gateway.cert_file" } else { "gateway.key_file" }, error)
            })?;
        }
    }
    if let Some(bundle) = config.client_ca_file.as_deref().filter(|bundle| !is_pipe(bundle)) {
        tls_files::authorities(bundle).map_err(|error| failed("gateway.client_ca_file", error))?;
    }
    Ok(())
}

fn bind(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = if addr.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // Connections of an earlier process may still be closing.
    socket.set_reuseaddr(true)?;
    socket.bind(addr)?;
    socket.listen(BACKLOG)
}

fn places(node: &Node) -> Places {
    let (max, of_one) = room(node);
    Places::new(max, of_one).with_trusted_proxies(node)
}

/// How many connections there may be, and how many from one other machine or proxy.
fn room(node: &Node) -> (usize, usize) {
    let max = node.config().gateway.clients_max + FURTHER_MAX;
    (max, max / 2)
}

/// Those of the gateway, or else of the web console.
fn certificates(node: &Node, authorities: Vec<Vec<u8>>, protocols: &'static [&'static [u8]]) -> Certificates {
    let config = node.config();
    let (certificate, key) = match &config.gateway.cert_file {
        Some(certificate) => (Some(certificate.clone()), config.gateway.key_file.clone()),
        None => (config.admin.https_cert_file.clone(), config.admin.https_key_file.clone()),
    };
    Certificates { certificate, key, authorities, protocols }
}
