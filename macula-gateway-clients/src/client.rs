//! Authenticated clients and the registry of all connected clients.

pub mod throttle;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use macula::authorization::Right;
use macula::gateway::{ClientDetails, ClientInfo, ClientSubscription};
use macula::pubsub::Pattern;
use macula_proto::UnixMillis;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::throttle::{Rate, Requesters};
use crate::clock;
use crate::error::{Forbidden, Revocation};
use crate::metrics::{Protocol, Traffic};
use crate::pace::PublisherPace;
use crate::quota::Charge;
use crate::users::{ClientChain, Credential, PasswordHash, Rights};

/// The method by which a client authenticated.
pub enum Authentication {
    /// No credentials were presented.
    Anonymous { is_local: bool },
    /// No credentials were presented, on a listener whose own methods include `anonymous`.
    OpenListener,
    /// A password that matched this hash.
    Password(Arc<PasswordHash>),
    /// A verified client certificate.
    Certificate(ClientChain),
}

impl Authentication {
    /// Returns the form of this authentication that is stored with a session.
    pub fn credential(&self) -> Credential {
        match self {
            Self::Anonymous { is_local } => Credential::Anonymous { is_local: *is_local },
            // `Access` admits local clients while there is such a listener.
            Self::OpenListener => Credential::Anonymous { is_local: true },
            Self::Password(hashed) => Credential::Password { digest: hashed.digest() },
            Self::Certificate(..) => Credential::Certificate,
        }
    }
}

/// An authenticated connection. It counts as connected until the last reference is dropped.
pub struct Client {
    number: u64,
    /// MQTT client identifier; empty for other protocols.
    pub id: Arc<str>,
    pub from: IpAddr,
    pub protocol: Protocol,
    /// The MQTT version, set during the handshake.
    pub version: OnceLock<&'static str>,
    /// The MQTT Keep Alive, set during the handshake.
    pub keep_alive_secs: OnceLock<u16>,
    /// The session id of an HTTP or WebSocket client, set once it has a session.
    pub session_id: OnceLock<Box<str>>,
    /// The name that an anonymous MQTT client has given, set if it would count once it is that of a user.
    pub ignored_name: OnceLock<Box<str>>,
    pub proof: Authentication,
    /// The certificate that the listener requires in addition to `proof`.
    pub required_chain: Option<Box<ClientChain>>,
    /// Origin of the client's web page, if its access depends on `gateway.origins`.
    pub origin: Option<Arc<str>>,
    rights: Arc<Rights>,
    since: UnixMillis,
    received: AtomicU64,
    /// The registry's `uptime_secs` when the client last published.
    published_at_secs: AtomicU64,
    sent: AtomicU64,
    refused: AtomicU64,
    paused_ms: AtomicU64,
    traffic: Arc<Traffic>,
    ended: CancellationToken,
    revocation: OnceLock<Revocation>,
    /// Held while plugins validate a message, so that later messages do not overtake it.
    pub validating: tokio::sync::Mutex<()>,
    pub pace: Mutex<PublisherPace>,
    /// The patterns of the durable subscriptions that the client consumes, which belong to no session.
    consumed: Mutex<Vec<Weak<Pattern>>>,
    _connection: Charge,
    all: Arc<Clients>,
}

impl Client {
    /// Returns the user name without the policy's `user:` prefix.
    pub fn user(&self) -> &Arc<str> {
        self.rights.user()
    }

    /// Returns the client's rights, which can outlive the connection.
    pub fn rights(&self) -> &Arc<Rights> {
        &self.rights
    }

    /// Checks that the client holds `right` for a name, or for every name that a pattern matches.
    ///
    /// Decisions are cached until the policy changes.
    pub fn may(&self, right: Right, name: &str) -> Result<(), Forbidden> {
        self.check_access(right, name)?;
        self.rights.check(right, name)
    }

    /// Fails if the client's access was revoked, which may happen while a request is being received.
    pub fn check_access(&self, right: Right, name: &str) -> Result<(), Forbidden> {
        match self.revocation() {
            None => Ok(()),
            revocation => Err(Forbidden { user: self.user().clone(), right, name: name.into(), revocation }),
        }
    }

    /// Refuses all further requests and ends the connection.
    pub fn revoke(&self, reason: Revocation) {
        self.revocation.get_or_init(|| reason);
        self.ended.cancel();
    }

    /// Returns why the client's access was revoked.
    pub fn revocation(&self) -> Option<Revocation> {
        self.revocation.get().copied()
    }

    /// Returns a token that is cancelled when an operator disconnects the client, its access is revoked or
    /// the gateway shuts down.
    pub fn ended(&self) -> &CancellationToken {
        &self.ended
    }

    /// Counts a message published by the client.
    pub fn count_in(&self, bytes: usize) {
        self.published_at_secs.store(self.all.uptime_secs.load(Relaxed), Relaxed);
        self.received.fetch_add(1, Relaxed);
        self.traffic.received.inc();
        self.traffic.received_bytes.inc_by(bytes as u64);
    }

    /// Counts a message delivered to the client.
    pub fn count_out(&self, bytes: usize) {
        self.sent.fetch_add(1, Relaxed);
        self.traffic.sent.inc();
        self.traffic.sent_bytes.inc_by(bytes as u64);
    }

    /// Counts a message that the gateway or the mesh rejected.
    pub fn count_refusal(&self) {
        self.refused.fetch_add(1, Relaxed);
        self.traffic.refused.inc();
    }

    /// Returns the client's current rate limit.
    pub(crate) fn rate(&self) -> Rate {
        *self.all.rate.read()
    }

    /// Records time spent throttled, and logs the first occurrence.
    pub(crate) fn count_pause(&self, wait: Duration) {
        self.traffic.paused_seconds.inc_by(wait.as_secs_f64());
        if self.paused_ms.fetch_add(wait.as_millis() as u64, Relaxed) == 0 {
            let user = self.user().escape_debug();
            let client = self.id.escape_debug();
            tracing::info!(%user, %client, from = %self.from, "throttling a client that sends more than `gateway.rate_messages_max` or `gateway.rate_bytes_max` allows");
        }
    }

    /// Returns the connection's statistics. Session fields keep their defaults.
    fn info(&self) -> ClientInfo {
        ClientInfo {
            user: self.user().to_string(),
            client: self.id.to_string(),
            protocol: self.protocol.label(),
            from: Some(self.from),
            since: self.since,
            received: self.received.load(Relaxed),
            sent: self.sent.load(Relaxed),
            refused: self.refused.load(Relaxed),
            paused: Duration::from_millis(self.paused_ms.load(Relaxed)),
            ..ClientInfo::default()
        }
    }

    /// Lists a durable subscription among the client's until `pattern` is dropped.
    pub fn add_consumer(&self, pattern: &Arc<Pattern>) {
        let mut consumed = self.consumed.lock();
        consumed.retain(|pattern| pattern.strong_count() > 0);
        consumed.push(Arc::downgrade(pattern));
    }

    /// Like [`info`](Self::info), with the connection's number, version, keep-alive and session id.
    fn details(&self) -> ClientDetails {
        let mut details = ClientDetails::from(self.info());
        details.connection = Some(self.number);
        details.version = self.version.get().map(|version| (*version).to_owned());
        details.keep_alive_secs = self.keep_alive_secs.get().copied();
        if details.received > 0 {
            let published_at_secs = self.published_at_secs.load(Relaxed);
            details.quiet_secs = Some(self.all.uptime_secs.load(Relaxed).saturating_sub(published_at_secs));
        }
        if let Some(id) = self.session_id.get() {
            details.client = id.to_string();
        }
        for pattern in self.consumed.lock().iter().filter_map(Weak::upgrade) {
            details.subscriptions.push(ClientSubscription::new(pattern.as_str(), None, 1));
        }
        details.subscription_count = details.subscriptions.len();
        details
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let mut connected = self.all.connected.lock();
        connected.remove(&self.number);
        if connected.is_empty() {
            self.all.emptied.notify_waiters();
        }
    }
}

/// Registry of connected clients.
pub struct Clients {
    connected: Mutex<BTreeMap<u64, Weak<Client>>>,
    count: AtomicU64,
    started: Instant,
    /// The time since `started` at the last [`tick`](Self::tick), so that messages need not read the clock.
    uptime_secs: AtomicU64,
    /// Notified when the last client disconnects.
    emptied: Notify,
    rate: RwLock<Rate>,
    pub requesters: Requesters,
}

/// Parameters for registering a client with [`Clients::add`].
pub struct NewClient {
    pub id: Arc<str>,
    pub from: IpAddr,
    pub protocol: Protocol,
    pub proof: Authentication,
    pub required_chain: Option<Box<ClientChain>>,
    pub origin: Option<Arc<str>>,
    pub rights: Arc<Rights>,
    pub traffic: Arc<Traffic>,
    pub ended: CancellationToken,
}

impl Clients {
    /// Creates an empty registry that limits each client to `rate`.
    pub fn new(rate: Rate) -> Arc<Self> {
        Arc::new(Self {
            connected: Mutex::default(),
            count: AtomicU64::new(0),
            started: Instant::now(),
            uptime_secs: AtomicU64::new(0),
            emptied: Notify::new(),
            rate: rate.into(),
            requesters: Requesters::default(),
        })
    }

    /// Advances the coarse clock that dates each client's last message.
    pub fn tick(&self) {
        self.uptime_secs.store(self.started.elapsed().as_secs(), Relaxed);
    }

    /// Sets the rate limit for current and future clients.
    pub fn allow(&self, rate: Rate) {
        *self.rate.write() = rate;
    }

    /// Registers a client, which holds `connection` until it is dropped.
    pub fn add(self: &Arc<Self>, new: NewClient, connection: Charge) -> Arc<Client> {
        let mut connected = self.connected.lock();
        let number = self.count.fetch_add(1, Relaxed);
        let NewClient { id, from, protocol, proof, required_chain, origin, rights, traffic, ended } = new;
        let since = UnixMillis(clock::unix_millis());
        let all = self.clone();
        let client = Arc::new(Client {
            number,
            id,
            from,
            protocol,
            version: OnceLock::new(),
            keep_alive_secs: OnceLock::new(),
            session_id: OnceLock::new(),
            ignored_name: OnceLock::new(),
            proof,
            required_chain,
            origin,
            rights,
            since,
            received: AtomicU64::new(0),
            published_at_secs: AtomicU64::new(0),
            sent: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            paused_ms: AtomicU64::new(0),
            traffic,
            ended,
            revocation: OnceLock::new(),
            validating: tokio::sync::Mutex::default(),
            pace: Mutex::default(),
            consumed: Mutex::default(),
            _connection: connection,
            all,
        });
        connected.insert(number, Arc::downgrade(&client));
        client
    }

    /// Returns the number that the next client gets.
    pub fn next_number(&self) -> u64 {
        self.count.load(Relaxed)
    }

    pub fn all(&self) -> Vec<Arc<Client>> {
        self.since(0)
    }

    /// Returns the clients with a number of at least `first`.
    pub fn since(&self, first: u64) -> Vec<Arc<Client>> {
        // Upgrade outside the lock: dropping the last reference to a client takes the same lock.
        let connected: Vec<Weak<Client>> =
            self.connected.lock().range(first..).map(|(_, it)| it.clone()).collect();
        connected.iter().filter_map(Weak::upgrade).collect()
    }

    /// Returns the statistics and the session id of all clients except revoked ones, whose connections are about to close.
    pub fn infos(&self) -> Vec<(ClientInfo, Arc<str>)> {
        let describe = |client: &Arc<Client>| {
            (client.info(), client.session_id.get().map_or_else(|| client.id.clone(), |id| Arc::from(&**id)))
        };
        self.all().iter().filter(|client| client.revocation().is_none()).map(describe).collect()
    }

    /// Returns a later connection with the same user and client identifier, if there is one.
    pub(crate) fn successor(&self, client: &Client) -> Option<Arc<Client>> {
        let is_same = |other: &Client| other.id == client.id && other.user() == client.user();
        self.all().into_iter().find(|other| other.number > client.number && is_same(other))
    }

    /// Like [`infos`](Self::infos), with more details.
    pub fn details(&self) -> Vec<ClientDetails> {
        self.all()
            .iter()
            .filter(|client| client.revocation().is_none())
            .map(|client| client.details())
            .collect()
    }

    /// Returns the client with this connection number.
    pub fn get(&self, number: u64) -> Option<Arc<Client>> {
        let client = self.connected.lock().get(&number).cloned();
        client?.upgrade()
    }

    pub fn count(&self, protocol: Protocol) -> usize {
        self.all().iter().filter(|client| client.protocol == protocol).count()
    }

    /// Waits until no client is connected.
    pub async fn wait_until_empty(&self) {
        loop {
            let mut wait_until_empty = std::pin::pin!(self.emptied.notified());
            wait_until_empty.as_mut().enable();
            if self.connected.lock().is_empty() {
                return;
            }
            wait_until_empty.await;
        }
    }
}
