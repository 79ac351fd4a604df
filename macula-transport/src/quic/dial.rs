//! Outgoing connections, from the first packet to the end of the hello.
//!
//! Callers share a pending dial, but a new address gets a separate dial. This way, a peer that restarted at
//! another address is reached while the dial to its old address is still timing out. The first successful
//! connection completes all dials to that peer.

use macula_proto::erase::boxed;
use macula_proto::{Contact, NodeId};
use quinn::Connection;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::attempt::{Attempt, failure, since};
use super::certificate::{key_and_subject, peer_chain};
use super::codes::ABANDONED;
use super::hello::{HelloError, initiate_hello};
use super::link::Link;
use super::path::{PathKind, RelaySearch};
use super::transport::{Inner, Origin, PoolReservation};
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
    /// A peer that must be reached directly or through a tunnel, not through a relay.
    Leg(NodeId),
    /// A peer that this relay dials in order to forward another node's packets. The dial does not try
    /// arbitrary peers as relays, which prevents the whole mesh from dialling a dead node.
    OnBehalf(NodeId),
    /// A new connection to replace the one with the given stable id, on another path.
    Replace(NodeId, usize),
    /// Like [`DialTarget::Replace`], but only through a tunnel, and only if the old connection stays silent.
    Tunnel(NodeId, usize),
    /// A direct connection through a punched hole. A tunnel that opens meanwhile does not complete it.
    Direct(NodeId),
}

impl DialTarget {
    pub(crate) fn replacing(link: &Link) -> Self {
        Self::Replace(link.id, link.connection.stable_id())
    }

    const fn peer(&self) -> Option<NodeId> {
        match self {
            Self::Peer(id)
            | Self::Retry(id)
            | Self::Leg(id)
            | Self::OnBehalf(id)
            | Self::Direct(id)
            | Self::Replace(id, _)
            | Self::Tunnel(id, _) => Some(*id),
            Self::Address(_) => None,
        }
    }

    const fn relays(&self) -> Option<RelaySearch> {
        match self {
            Self::Peer(_) | Self::Retry(_) => Some(RelaySearch::Any),
            Self::OnBehalf(_) => Some(RelaySearch::Advertised),
            Self::Address(_) | Self::Leg(_) | Self::Replace(..) | Self::Tunnel(..) | Self::Direct(_) => None,
        }
    }

    /// Returns whether `link` makes the dial unnecessary.
    pub(crate) fn is_met_by(&self, link: &Link) -> bool {
        match self {
            Self::Leg(_) => link.path.kind != PathKind::Relayed,
            Self::Direct(_) => link.path.kind == PathKind::Direct && !link.is_silent(),
            Self::Replace(_, old) | Self::Tunnel(_, old) => link.connection.stable_id() != *old,
            // The peer may have moved from the address of its silent connection to this one.
            Self::Address(_) => link.silent_for().is_none(),
            _ => true,
        }
    }
}

pub(crate) type Outcome = Result<Arc<Link>, TransportError>;

/// Maximum number of concurrent dials to one peer.
const DIALS_MAX: usize = 4;

/// Interval at which a dial checks whether another hello exchange with its peer has ended.
const CROSSING_POLL_INTERVAL: Duration = Duration::from_millis(20);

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
        // A runtime that has shut down drops the task inside `spawn`, and `DialDone` takes this lock.
        drop(dials);
        let done = DialDone { inner: self.clone(), target: target.clone(), outcome: outcome.clone() };
        let inner = self.clone();
        let dial = async move {
            let result = inner.dial_once(&target, addrs).await;
            drop(done);
            sender.send_replace(Some(result));
        };
        self.tasks.spawn_on(boxed(dial), &self.runtime);
        outcome
    }

    async fn dial_once(self: &Arc<Self>, target: &DialTarget, addrs: Vec<SocketAddr>) -> Outcome {
        self.may_connect()?;
        if let Some(link) = target.peer().and_then(|id| self.link_meeting(target, id)) {
            return Ok(link);
        }
        if let DialTarget::Peer(id) | DialTarget::OnBehalf(id) = target {
            self.may_dial(id, &addrs)?;
        }
        let dialled = tokio::select! {
            dialled = self.attempt(target, addrs.clone()) => dialled,
            () = self.stopping.cancelled() => Err(TransportError::Closed),
        };
        if let DialTarget::Peer(id) = target {
            self.note_dial(*id, &addrs, &dialled);
        }
        self.metrics.handshake(true, dialled.is_ok());
        dialled
    }

    async fn attempt(self: &Arc<Self>, target: &DialTarget, addrs: Vec<SocketAddr>) -> Outcome {
        let reservation = self.reserve(|pool, now| pool.reserve(target.peer().as_ref(), now))?;
        let waited = self.config.handshake_timeout;
        let attempt = Attempt::new(self, target.peer());
        let mut established = pin!(self.establish(reservation, target, attempt.clone(), addrs.clone()));
        if let Ok(outcome) = timeout(waited, &mut established).await {
            return outcome;
        }
        let Some(extension) = attempt.extension() else { return Err(attempt.timed_out(addrs, waited)) };
        let outcome = timeout(extension, established).await;
        outcome.unwrap_or_else(|_| Err(attempt.timed_out(addrs, waited + extension)))
    }

    async fn establish(
        self: &Arc<Self>,
        reservation: PoolReservation,
        target: &DialTarget,
        attempt: Attempt,
        addrs: Vec<SocketAddr>,
    ) -> Outcome {
        let dialled_by_peer = async {
            match (target.peer(), target) {
                (Some(id), _) => self.linked(target, id).await,
                (None, DialTarget::Address(addr)) => {
                    self.wait_for_link(|| self.existing_link_to(*addr)).await
                }
                (None, _) => std::future::pending().await,
            }
        };
        let handshake = async {
            match target {
                DialTarget::Tunnel(..) => attempt.only_tunnel(addrs).await,
                _ => attempt.any_path(addrs, target.relays()).await,
            }
        };
        let (connection, dialled) = tokio::select! {
            handshaken = handshake => handshaken?,
            // The peer's own dial may succeed first. Abandoning this dial is then harmless, because it has
            // not sent a hello yet.
            link = dialled_by_peer => return Ok(link),
        };
        let addr = self.paths.next_hop(dialled);
        let id = identify(&connection).map_err(|refusal| TransportError::Refused { addr, refusal })?;
        if id == self.id() {
            return Err(self.greet_own_key(&connection, addr).await);
        }
        // At the end of an outage, TCP may recover a moment before UDP.
        let replaced =
            matches!(target, DialTarget::Tunnel(..)).then(|| self.pool.lock().current(&id)).flatten();
        if let Some(link) = replaced
            && link.recovers().await
        {
            connection.close(ABANDONED.into(), b"");
            return Ok(link);
        }
        let _guard = loop {
            if let Some(guard) = self.crossings.begin_dialling(id, || self.link_meeting(target, id).is_some())
            {
                break guard;
            }
            // Another hello is in progress, but its connection may not satisfy this dial's target.
            if let Ok(link) = timeout(CROSSING_POLL_INTERVAL, self.linked(target, id)).await {
                connection.close(ABANDONED.into(), b"");
                return Ok(link);
            }
        };
        let me = self.local_hello();
        let begun = Instant::now();
        match initiate_hello(&connection, &me, &self.credentials.identity(), id).await {
            Ok(peer) => {
                if let Some(refusal) = self.judge(id, &peer, dialled, None).refusal() {
                    connection.close(refusal.close_code(), refusal.reason_text().as_bytes());
                    return Err(self.hello_failed(HelloError::Refusing(refusal), id, addr, begun));
                }
                // Record the address that worked, even if the peer does not advertise it. A punched hole is
                // not worth recording, since it closes with the connection.
                self.book.learn(&peer.contact);
                let is_replacement = matches!(
                    target,
                    DialTarget::Replace(..) | DialTarget::Tunnel(..) | DialTarget::Direct(_)
                );
                if dialled == addr && !is_replacement {
                    self.book.learn(&Contact::new(id, addr));
                }
                Ok(self.add(reservation, id, connection, peer, Origin::Dialled(dialled)))
            }
            // The peer's own dial takes precedence, so wait for it.
            Err(HelloError::Refused(Refusal::Crossed)) => Ok(self.linked(target, id).await),
            Err(error) => Err(self.hello_failed(error, id, addr, begun)),
        }
    }

    fn hello_failed(
        self: &Arc<Self>,
        error: HelloError,
        peer: NodeId,
        addr: SocketAddr,
        begun: Instant,
    ) -> TransportError {
        match &error {
            HelloError::Refused(Refusal::Duplicate(Some(at))) => self.look_for_duplicate(*at),
            HelloError::Refused(Refusal::Cloned) => self.note_refused_as_clone(peer),
            _ => {}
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

/// Returns the node id in the peer's certificate, which the handshake has already verified.
pub(super) fn identify(connection: &Connection) -> Result<NodeId, Refusal> {
    let chain = peer_chain(connection);
    let leaf =
        chain.first().ok_or_else(|| Refusal::BadCertificate("the peer presented no certificate".into()))?;
    key_and_subject(leaf).map(|(key, _)| key.node_id())
}
