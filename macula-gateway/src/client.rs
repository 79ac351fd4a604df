//! A client that signed in, and all of them.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use macula::ClientInfo;
use macula::authorization::Right;
use macula_proto::{Clock as _, SystemClock, UnixMillis};
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::error::{Forbidden, Revocation};
use crate::metrics::{Protocol, Traffic};
use crate::quota::Charge;
use crate::throttle::{Rate, Requesters};
use crate::users::{ClientChain, Credential, Hashed, Rights};

/// Who needs no password. In a policy it is `user:anonymous`.
pub(crate) const ANONYMOUS: &str = "anonymous";

/// How a client proved who it is.
pub(crate) enum Proof {
    /// It is nobody in particular.
    Nothing { is_local: bool },
    /// With a password that was compared with this.
    Password(Arc<Hashed>),
    /// With a certificate.
    Certificate(ClientChain),
}

impl Proof {
    /// Returns what a session stores of this proof.
    pub(crate) fn credential(&self) -> Credential {
        match self {
            Self::Nothing { is_local } => Credential::Anonymous { is_local: *is_local },
            Self::Password(hashed) => Credential::Password { digest: hashed.digest() },
            Self::Certificate(..) => Credential::Certificate,
        }
    }
}

/// A connection whose user is known. It counts as connected until its last clone is dropped.
pub(crate) struct Client {
    number: u64,
    /// What it calls itself: MQTT's client id.
    pub(crate) id: Box<str>,
    pub(crate) from: IpAddr,
    pub(crate) protocol: Protocol,
    pub(crate) proof: Proof,
    /// The origin of its web page, if it depends on `gateway.origins`.
    pub(crate) origin: Option<Arc<str>>,
    rights: Arc<Rights>,
    since: UnixMillis,
    received: AtomicU64,
    sent: AtomicU64,
    refused: AtomicU64,
    paused_ms: AtomicU64,
    traffic: Traffic,
    ended: CancellationToken,
    revocation: OnceLock<Revocation>,
    _connection: Charge,
    all: Arc<Clients>,
}

impl Client {
    /// Its name in the policy, without `user:`.
    pub(crate) fn user(&self) -> &Arc<str> {
        self.rights.user()
    }

    /// What its user may do. They outlive the connection.
    pub(crate) fn rights(&self) -> &Arc<Rights> {
        &self.rights
    }

    /// Whether it has a right to a name, or to all names that a pattern matches. The answer is remembered until the policy changes.
    pub(crate) fn may(&self, right: Right, name: &str) -> Result<(), Forbidden> {
        self.check_access(right, name)?;
        self.rights.check(right, name)
    }

    /// Fails if the client's access was revoked, which may happen while a request is being received.
    pub(crate) fn check_access(&self, right: Right, name: &str) -> Result<(), Forbidden> {
        match self.revocation() {
            None => Ok(()),
            revocation => Err(Forbidden { user: self.user().clone(), right, name: name.into(), revocation }),
        }
    }

    /// Refuses all further requests and ends the connection.
    pub(crate) fn revoke(&self, reason: Revocation) {
        self.revocation.get_or_init(|| reason);
        self.ended.cancel();
    }

    /// Returns why the client's access was revoked.
    pub(crate) fn revocation(&self) -> Option<Revocation> {
        self.revocation.get().copied()
    }

    /// Cancelled when it has to go: an operator or the gateway's end says so, or its password does not count any more.
    pub(crate) fn ended(&self) -> &CancellationToken {
        &self.ended
    }

    /// Counts a message that it published.
    pub(crate) fn count_in(&self, bytes: usize) {
        self.received.fetch_add(1, Relaxed);
        self.traffic.received.inc();
        self.traffic.received_bytes.inc_by(bytes as u64);
    }

    /// Counts a message that it got.
    pub(crate) fn count_out(&self, bytes: usize) {
        self.sent.fetch_add(1, Relaxed);
        self.traffic.sent.inc();
        self.traffic.sent_bytes.inc_by(bytes as u64);
    }

    /// Counts a message that the gateway or the mesh did not take.
    pub(crate) fn count_refusal(&self) {
        self.refused.fetch_add(1, Relaxed);
        self.traffic.refused.inc();
    }

    /// What it may send in a second.
    pub(crate) fn rate(&self) -> Rate {
        *self.all.rate.read()
    }

    /// Counts a time for which nothing is taken from it, as it sent too much.
    pub(crate) fn count_pause(&self, wait: Duration) {
        self.traffic.paused_seconds.inc_by(wait.as_secs_f64());
        if self.paused_ms.fetch_add(wait.as_millis() as u64, Relaxed) == 0 {
            let user = self.user().escape_debug();
            let client = self.id.escape_debug();
            tracing::info!(%user, %client, from = %self.from, "a client sends more than `gateway.rate_messages_max` or `gateway.rate_bytes_max` allows: it is read more slowly");
        }
    }

    /// Without what its session knows.
    fn info(&self) -> ClientInfo {
        ClientInfo {
            user: self.user().to_string(),
            client: self.id.to_string(),
            protocol: self.protocol.word(),
            from: Some(self.from),
            since: self.since,
            received: self.received.load(Relaxed),
            sent: self.sent.load(Relaxed),
            refused: self.refused.load(Relaxed),
            paused: Duration::from_millis(self.paused_ms.load(Relaxed)),
            ..ClientInfo::default()
        }
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let mut connected = self.all.connected.lock();
        connected.remove(&self.number);
        if connected.is_empty() {
            self.all.nobody.notify_waiters();
        }
    }
}

/// Who is connected.
pub(crate) struct Clients {
    connected: Mutex<HashMap<u64, Weak<Client>>>,
    count: AtomicU64,
    /// Notified when the last one has gone.
    nobody: Notify,
    clock: SystemClock,
    rate: RwLock<Rate>,
    pub(crate) requesters: Requesters,
}

/// A client that is about to be one.
pub(crate) struct Newcomer {
    pub(crate) id: Box<str>,
    pub(crate) from: IpAddr,
    pub(crate) protocol: Protocol,
    pub(crate) proof: Proof,
    pub(crate) origin: Option<Arc<str>>,
    pub(crate) rights: Arc<Rights>,
    pub(crate) traffic: Traffic,
    pub(crate) ended: CancellationToken,
}

impl Clients {
    /// Nobody yet. Each may send so much.
    pub(crate) fn new(rate: Rate) -> Arc<Self> {
        let (connected, count, nobody, clock, requesters) = Default::default();
        Arc::new(Self { connected, count, nobody, clock, rate: rate.into(), requesters })
    }

    /// From now on, each may send so much.
    pub(crate) fn allow(&self, rate: Rate) {
        *self.rate.write() = rate;
    }

    /// Registers a client, which holds `connection` until it is dropped.
    pub(crate) fn add(self: &Arc<Self>, new: Newcomer, connection: Charge) -> Arc<Client> {
        let mut connected = self.connected.lock();
        let number = self.count.fetch_add(1, Relaxed);
        let Newcomer { id, from, protocol, proof, origin, rights, traffic, ended } = new;
        let since = self.clock.unix();
        let all = self.clone();
        let (received, sent, refused, paused_ms) = Default::default();
        let client = Arc::new(Client {
            number,
            id,
            from,
            protocol,
            proof,
            origin,
            rights,
            since,
            received,
            sent,
            refused,
            paused_ms,
            traffic,
            ended,
            revocation: OnceLock::new(),
            _connection: connection,
            all,
        });
        connected.insert(number, Arc::downgrade(&client));
        client
    }

    pub(crate) fn all(&self) -> Vec<Arc<Client>> {
        // The last clone of a client may be dropped here, which takes the lock.
        let connected: Vec<Weak<Client>> = self.connected.lock().values().cloned().collect();
        connected.iter().filter_map(Weak::upgrade).collect()
    }

    /// Leaves out revoked clients, whose connections are only waiting to be closed.
    pub(crate) fn infos(&self) -> Vec<ClientInfo> {
        self.all().iter().filter(|client| client.revocation().is_none()).map(|client| client.info()).collect()
    }

    pub(crate) fn count(&self, protocol: Protocol) -> usize {
        self.all().iter().filter(|client| client.protocol == protocol).count()
    }

    /// Returns once nobody is connected.
    pub(crate) async fn gone(&self) {
        loop {
            let mut gone = std::pin::pin!(self.nobody.notified());
            gone.as_mut().enable();
            if self.connected.lock().is_empty() {
                return;
            }
            gone.await;
        }
    }
}
