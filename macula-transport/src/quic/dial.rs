//! Outgoing connections. A peer's addresses are raced with staggered starts, as in RFC 8305.
//!
//! Callers share a pending dial, but a new address gets a separate dial. This way, a peer that restarted at
//! another address is reached while the dial to its old address is still timing out. The first successful
//! connection completes all dials to that peer.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::NodeId;
use parking_lot::Mutex;
use quinn::{ConnectError, Connection, ConnectionError};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::certificate::{key_and_subject, peer_chain};
use super::codes::{ABANDONED, refusal_of};
use super::hello::{HelloError, initiate_hello};
use super::link::Link;
use super::tls::{SERVER_NAME, Verdict};
use super::transport::{Inner, PoolReservation};
use crate::{Refusal, TransportError};

/// The target of a dial. Callers with equal targets share a dial.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum DialTarget {
    /// A peer whose id is known.
    Peer(NodeId),
    /// A known peer, dialled regardless of backoff. Callers with [`DialTarget::Peer`] do not share this dial.
    Retry(NodeId),
    /// Any node at this address.
    Address(SocketAddr),
}

pub(crate) type Outcome = Result<Arc<Link>, TransportError>;

/// Maximum number of concurrent dials to one peer.
const DIALS_MAX: usize = 4;

/// A dial in progress.
#[derive(Debug)]
pub(crate) struct PendingDial {
    addrs: Vec<SocketAddr>,
    outcome: watch::Receiver<Option<Outcome>>,
}

impl Inner {
    /// Starts a dial or joins a pending one. The dial continues even if all callers are cancelled.
    pub(crate) async fn dial(self: &Arc<Self>, target: DialTarget, addrs: Vec<SocketAddr>) -> Outcome {
        let asked = Instant::now();
        let mut outcome = self.join_dial(target, addrs);
        let outcome = outcome.wait_for(Option::is_some).await.map_err(|_| TransportError::Closed)?.clone();
        outcome.unwrap_or(Err(TransportError::Closed)).map_err(|error| match error {
            // Report only this caller's waiting time, since the dial may have started earlier.
            TransportError::Unreachable { addrs, waited } => {
                TransportError::Unreachable { addrs, waited: waited.min(since(asked)) }
            }
            other => other,
        })
    }

    fn join_dial(
        self: &Arc<Self>,
        target: DialTarget,
        addrs: Vec<SocketAddr>,
    ) -> watch::Receiver<Option<Outcome>> {
        let mut dials = self.dials.lock();
        let pending = dials.entry(target.clone()).or_default();
        let is_new = |addr: &SocketAddr| !pending.iter().any(|dial| dial.addrs.contains(addr));
        let addrs: Vec<SocketAddr> = addrs.into_iter().filter(is_new).collect();
        if let Some(latest) = pending.last()
            && (addrs.is_empty() || pending.len() >= DIALS_MAX)
        {
            return latest.outcome.clone();
        }
        let (sender, outcome) = watch::channel(None);
        pending.push(PendingDial { addrs: addrs.clone(), outcome: outcome.clone() });
        let done = DialDone { inner: self.clone(), target: target.clone(), outcome: outcome.clone() };
        let inner = self.clone();
        let dial = async move {
            let result = inner.dial_once(&target, addrs).await;
            drop(done);
            sender.send_replace(Some(result));
        };
        self.tasks.spawn_on(dial, &self.runtime);
        outcome
    }

    async fn dial_once(self: &Arc<Self>, target: &DialTarget, addrs: Vec<SocketAddr>) -> Outcome {
        self.may_connect()?;
        let expected = match target {
            DialTarget::Peer(id) | DialTarget::Retry(id) => Some(*id),
            DialTarget::Address(_) => None,
        };
        if let Some(link) = expected.and_then(|id| self.pool.lock().current(&id)) {
            return Ok(link);
        }
        if let DialTarget::Peer(id) = target {
            self.may_dial(id, &addrs)?;
        }
        let dialled = tokio::select! {
            dialled = self.attempt(addrs.clone(), expected) => dialled,
            () = self.stopping.cancelled() => Err(TransportError::Closed),
        };
        if let DialTarget::Peer(id) = target {
            self.note_dial(*id, &addrs, &dialled);
        }
        self.metrics.handshake(true, dialled.is_ok());
        dialled
    }

    async fn attempt(self: &Arc<Self>, addrs: Vec<SocketAddr>, expected: Option<NodeId>) -> Outcome {
        let reservation = self.reserve(expected.as_ref())?;
        let waited = self.config.handshake_timeout;
        let unreachable = TransportError::Unreachable { addrs: addrs.clone(), waited };
        timeout(waited, self.establish(reservation, addrs, expected)).await.unwrap_or(Err(unreachable))
    }

    async fn establish(
        self: &Arc<Self>,
        reservation: PoolReservation,
        addrs: Vec<SocketAddr>,
        expected: Option<NodeId>,
    ) -> Outcome {
        let (connection, addr) = tokio::select! {
            raced = self.race(addrs, expected) => raced?,
            // The peer's own dial may succeed first. Abandoning this dial is then harmless, because it has
            // not sent a hello yet.
            link = self.linked(expected) => return Ok(link),
        };
        let id = self.identify(&connection).map_err(|refusal| TransportError::Refused { addr, refusal })?;
        if id == self.id() {
            return Err(self.greet_own_key(&connection, addr).await);
        }
        let Some(_guard) = self.crossings.begin_dialling(id, || self.pool.lock().current(&id).is_some())
        else {
            connection.close(ABANDONED.into(), b"");
            return Ok(self.linked(Some(id)).await);
        };
        let me = self.local_hello();
        let begun = Instant::now();
        match initiate_hello(&connection, &me, &self.credentials.identity(), id).await {
            Ok(peer) => Ok(self.add(reservation, id, connection, peer, Some(addr), None)),
            // The peer's own dial takes precedence, so wait for it.
            Err(HelloError::Refused(Refusal::Crossed)) => Ok(self.linked(Some(id)).await),
            Err(error) => Err(self.hello_failed(error, id, addr, begun)),
        }
    }

    /// Returns the first connection whose TLS handshake succeeds.
    ///
    /// Each attempt starts when the previous one fails or after `dial_stagger`. The remaining attempts are
    /// closed before their hello, so the peer never adds them to its pool.
    pub(crate) async fn race(
        self: &Arc<Self>,
        addrs: Vec<SocketAddr>,
        expected: Option<NodeId>,
    ) -> Result<(Connection, SocketAddr), TransportError> {
        let mut left = addrs.clone().into_iter();
        let mut attempts = JoinSet::new();
        let mut worst = None;
        loop {
            if let Some(addr) = left.next() {
                attempts.spawn(attempt_one(self.clone(), addr, expected));
            } else if attempts.is_empty() {
                let waited = Duration::ZERO;
                return Err(worst.unwrap_or(TransportError::Unreachable { addrs, waited }));
            }
            let head_start = async {
                match left.len() {
                    0 => std::future::pending().await,
                    _ => sleep(self.config.dial_stagger).await,
                }
            };
            tokio::select! {
                Some(done) = attempts.join_next() => match done {
                    Ok(Ok(won)) => return Ok(won),
                    Ok(Err(error)) => worst = Some(more_informative(worst, error)),
                    Err(_panicked) => {}
                },
                () = head_start => {}
            }
        }
    }

    /// Returns the node id in the peer's certificate, which the handshake has already verified.
    pub(crate) fn identify(&self, connection: &Connection) -> Result<NodeId, Refusal> {
        let chain = peer_chain(connection);
        let leaf = chain
            .first()
            .ok_or_else(|| Refusal::BadCertificate("the peer presented no certificate".into()))?;
        key_and_subject(leaf).map(|(key, _)| key.node_id())
    }

    fn hello_failed(
        self: &Arc<Self>,
        error: HelloError,
        peer: NodeId,
        addr: SocketAddr,
        begun: Instant,
    ) -> TransportError {
        if let HelloError::Refused(Refusal::Duplicate(Some(at))) = &error {
            self.look_for_duplicate(*at);
        }
        match error {
            HelloError::Refused(refusal) => {
                self.note_refusal(peer, refusal.clone());
                TransportError::Refused { addr, refusal }
            }
            HelloError::Refusing(refusal) => {
                self.metrics.refused(&refusal);
                TransportError::Refused { addr, refusal }
            }
            HelloError::Protocol(cause) => TransportError::Hello { addr, cause },
            HelloError::Connection(error) => failure(error, addr, begun),
        }
    }
}

async fn attempt_one(
    inner: Arc<Inner>,
    addr: SocketAddr,
    expected: Option<NodeId>,
) -> Result<(Connection, SocketAddr), TransportError> {
    if let Ok(listen) = inner.endpoint.local_addr()
        && !reaches(listen, addr)
    {
        return Err(TransportError::Family { addr, listen });
    }
    let verdict = Arc::new(Mutex::new(None));
    let begun = Instant::now();
    let connecting = inner
        .client_config(expected, verdict.clone())
        .map_err(|error| error.to_string())
        .and_then(|config| {
            inner
                .endpoint
                .connect_with(config, addr, SERVER_NAME)
                .map_err(|error: ConnectError| error.to_string())
        })
        .map_err(|cause| TransportError::Connection { addr, cause })?;
    match connecting.await {
        Ok(connection) => Ok((connection, addr)),
        Err(error) => Err(match (verdict.lock().take(), expected) {
            (Some(Verdict::Refused(refusal)), _) => TransportError::Refused { addr, refusal },
            (Some(Verdict::WrongPeer { found }), Some(expected)) => {
                TransportError::WrongPeer { expected, found, addr }
            }
            _ => failure(error, addr, begun),
        }),
    }
}

/// Returns whether a socket bound to `listen` can send to `addr`. An IPv6 wildcard socket is dual-stack.
fn reaches(listen: SocketAddr, addr: SocketAddr) -> bool {
    listen.is_ipv4() == addr.is_ipv4() || listen.is_ipv6() && listen.ip().is_unspecified()
}

/// Returns the elapsed time, truncated to milliseconds for display.
fn since(moment: Instant) -> Duration {
    Duration::from_millis(u64::try_from(moment.elapsed().as_millis()).unwrap_or(u64::MAX))
}

/// Converts the error of a connection attempt that started at `begun`.
pub(super) fn failure(error: ConnectionError, addr: SocketAddr, begun: Instant) -> TransportError {
    match refusal_of(&error) {
        Some(refusal) => TransportError::Refused { addr, refusal },
        None if error == ConnectionError::TimedOut => {
            TransportError::Unreachable { addrs: vec![addr], waited: since(begun) }
        }
        None => TransportError::Connection { addr, cause: error.to_string() },
    }
}

/// Returns the more informative of two errors, preferring a response from a peer over a timeout.
fn more_informative(known: Option<TransportError>, new: TransportError) -> TransportError {
    let rank = |error: &TransportError| match error {
        TransportError::Refused { .. } | TransportError::Hello { .. } => 3,
        TransportError::WrongPeer { .. } => 2,
        TransportError::Connection { .. } => 1,
        _ => 0,
    };
    match known {
        Some(known) if rank(&known) >= rank(&new) => known,
        _ => new,
    }
}

/// A guard that unregisters a dial when it ends, including by panic.
struct DialDone {
    inner: Arc<Inner>,
    target: DialTarget,
    outcome: watch::Receiver<Option<Outcome>>,
}

impl Drop for DialDone {
    fn drop(&mut self) {
        let mut dials = self.inner.dials.lock();
        if let Some(pending) = dials.get_mut(&self.target) {
            pending.retain(|dial| !dial.outcome.same_channel(&self.outcome));
            if pending.is_empty() {
                dials.remove(&self.target);
            }
        }
    }
}
