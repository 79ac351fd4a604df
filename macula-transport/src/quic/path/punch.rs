//! Hole punching, which replaces a relayed or tunnelled connection with a direct one.
//!
//! ```text
//!   initiator                                   responder
//!      │── PATH_PUNCH (addresses, nonce) ──────────▶│ probes with a low TTL open its NAT
//!      │◀───────────── PATH_PUNCH (addresses) ──────│
//!      │ probes ···································▶│
//!      │── end of the stream ──────────────────────▶│
//!      │◀··································· probes │
//!      └─ the side with the less stable address dials the address that a probe came from
//! ```
//!
//! Each node must send a probe before the peer's probes reach its router. Otherwise, a Linux router without
//! an input filter tracks the incoming probe as a connection to itself, and assigns the node a different
//! external port.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{
    Backoff, Frame, FrameKind, NodeId, Reachability, Timestamp, decode_addrs, encode_addrs, report, wire,
};
use tokio::time::{Instant, sleep, timeout};

use super::probe::Prober;
use super::upkeep::Job;
use super::{PathKind, Paths, is_virtual, request};
use crate::quic::advertised_addrs::first_distinct;
use crate::quic::dial::DialTarget;
use crate::quic::link::Link;
use crate::quic::stream::{QuicRx, QuicTx};
use crate::quic::transport::Inner;
use crate::{StreamRx as _, StreamTx as _};

/// How long both sides send probes.
const PROBE_TIME: Duration = Duration::from_secs(2);

/// Maximum time to prepare an offer, and the polling interval during that time.
const PREPARE_TIME_MAX: Duration = Duration::from_secs(3);
const PREPARE_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Delay between retries. The first must exceed the lifetime of the NAT entries created by
/// the failed probes, because an earlier retry would refresh them.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(65), Duration::from_secs(15 * 60));

/// Time after which a new connection's first attempt must have ended. If none has by then, the dialler is
/// waiting to retry an attempt that this node has forgotten in a restart.
const PENDING_TIME_MAX: Duration = Duration::from_secs(20);

/// The TTL of the first probes, for successive attempts. Each additional layer of NAT needs one more hop.
const HOP_LIMITS: [u32; 3] = [2, 3, 4];

/// The reason why a connection is not direct.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum IndirectReason {
    /// The first attempt at hole punching has not finished.
    #[default]
    Pending,
    /// One of the two networks blocks UDP.
    UdpBlocked,
    /// Both nodes are private, and at least one NAT uses unpredictable ports.
    SymmetricNat,
    /// No probe arrived.
    NoAnswer,
}

impl fmt::Display for IndirectReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pending => "hole punching is in progress",
            Self::UdpBlocked => "UDP is blocked",
            Self::SymmetricNat => "a NAT uses unpredictable ports",
            Self::NoAnswer => "direct packets do not arrive",
        })
    }
}

/// The history of failed hole punching attempts for one peer.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PunchHistory {
    failures: u32,
    pub(super) retry_at: Timestamp,
    /// The NAT that the peer reported in its latest offer.
    peer_nat: Option<Nat>,
}

impl PunchHistory {
    /// Returns whether the entry can be dropped once the peer is no longer connected.
    pub(super) fn is_obsolete(&self, now: Timestamp) -> bool {
        now.since(self.retry_at) > BACKOFF.max
    }
}

/// The kind of NAT or firewall in front of a node, ordered from most to least stable address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Nat {
    None = 0,
    PortPreserved = 1,
    PortChanged = 2,
    UdpBlocked = 3,
}

/// One side's addresses.
#[derive(Debug)]
pub(super) struct Offer {
    local: Vec<SocketAddr>,
    seen: Vec<SocketAddr>,
    nat: Nat,
}

impl Offer {
    pub(super) fn to_wire(&self, nonce: u64, hop_limit: u32) -> wire::PathPunch {
        let local_addrs = encode_addrs(&self.local);
        wire::PathPunch {
            nonce,
            local_addrs,
            seen_addrs: encode_addrs(&self.seen),
            nat: self.nat as u32,
            hop_limit,
        }
    }

    pub(super) fn from_wire(punch: &wire::PathPunch) -> Option<Self> {
        let nat = match punch.nat {
            0 => Nat::None,
            1 => Nat::PortPreserved,
            2 => Nat::PortChanged,
            _ => Nat::UdpBlocked,
        };
        Some(Self {
            local: decode_addrs(&punch.local_addrs).ok()?,
            seen: decode_addrs(&punch.seen_addrs).ok()?,
            nat,
        })
    }
}

/// Returns the likely reason why two nodes found no direct path.
fn explain(own: Nat, peer: Nat) -> IndirectReason {
    match (own.min(peer), own.max(peer)) {
        (_, Nat::UdpBlocked) => IndirectReason::UdpBlocked,
        (Nat::PortPreserved | Nat::PortChanged, Nat::PortChanged) => IndirectReason::SymmetricNat,
        _ => IndirectReason::NoAnswer,
    }
}

impl Inner {
    /// Starts hole punching if it is due. Only the dialler of `link` initiates, and it relies on the
    /// membership protocol to learn of changes in the peer's network.
    pub(super) fn punch_if_due(self: &Arc<Self>, link: &Arc<Link>) {
        let history = self.paths.punches.lock().get(&link.id).copied().unwrap_or_default();
        let is_due = link.dialled.is_some() && history.retry_at <= self.config.clock.now();
        if is_due && link.path.kind != PathKind::Direct && link.path.token.is_some() {
            let hop_limit = HOP_LIMITS[history.failures as usize % HOP_LIMITS.len()];
            let link = link.clone();
            self.spawn_job(Job::Punch(link.id), move |inner| async move {
                // An exchange that has ended with its connection says nothing about the path.
                if inner.punch(&link, hop_limit).await.is_none() && !link.is_closed() {
                    inner.paths.note_punch(&link, false, None);
                }
            });
        }
    }

    /// Runs the initiator's side. Returns `None` if the peer did not take part.
    async fn punch(self: &Arc<Self>, link: &Arc<Link>, hop_limit: u32) -> Option<()> {
        self.paths.prepare_punch(link.id).await;
        let own = self.paths.offer();
        let prober = Prober::new(&self.paths.socket, link.id.into(), rand::random());
        let exchange = async {
            let request = own.to_wire(prober.nonce, hop_limit);
            let (tx, mut rx) = request::open(link, FrameKind::PATH_PUNCH, &request).await?;
            Some((tx, Offer::from_wire(&rx.recv().await.ok()??.header().ok()?)?))
        };
        let (mut tx, peer) = timeout(request::TIMEOUT, exchange).await.ok()??;
        let targets = self.paths.punch_targets(&peer);
        targets.iter().for_each(|target| prober.send(*target));
        let _ = tx.finish();
        let outcome = self.connect_directly(link, prober, targets, own.nat >= peer.nat).await;
        self.paths.note_punch(link, outcome.is_some(), Some(peer.nat));
        Some(())
    }

    /// Runs the responder's side.
    pub(super) async fn on_punch(
        self: &Arc<Self>,
        link: &Arc<Link>,
        first: &Frame,
        mut tx: QuicTx,
        mut rx: QuicRx,
    ) {
        let Ok(request) = first.header::<wire::PathPunch>() else { return };
        let Some(peer) = Offer::from_wire(&request).filter(|_| link.path.kind != PathKind::Direct) else {
            return;
        };
        self.paths.prepare_punch(link.id).await;
        let own = self.paths.offer();
        let targets = self.paths.punch_targets(&peer);
        let opener = Prober::new(&self.paths.socket, link.id.into(), request.nonce);
        let hop_limit = request.hop_limit.clamp(HOP_LIMITS[0], HOP_LIMITS[2]);
        for target in &targets {
            let to = self.paths.socket.mapped(*target);
            self.socket.send_with_hop_limit(to, &opener.header().to_packet(), hop_limit);
        }
        drop(opener);
        let Some(response) = request::frame(FrameKind::PATH_PUNCH, &own.to_wire(0, 0)) else { return };
        if tx.send(response).await.is_err() || tx.finish().is_err() {
            return;
        }
        if !matches!(timeout(request::TIMEOUT, rx.recv()).await, Ok(Ok(None))) {
            return;
        }
        // Continue in a job, because this task ends with the connection that is about to be replaced.
        let link = link.clone();
        self.spawn_job(Job::PunchResponse(link.id), move |inner| async move {
            let prober = Prober::new(&inner.paths.socket, link.id.into(), request.nonce);
            let outcome = inner.connect_directly(&link, prober, targets, own.nat > peer.nat).await;
            inner.paths.note_punch(&link, outcome.is_some(), Some(peer.nat));
        });
    }

    /// Probes `targets`, and returns `Some` once a new connection has replaced `link`. `dials` is set on the
    /// side with the less stable address, because QUIC only supports client migration.
    async fn connect_directly(
        self: &Arc<Self>,
        link: &Link,
        mut prober: Prober<'_>,
        targets: Vec<SocketAddr>,
        dials: bool,
    ) -> Option<()> {
        let replacement = DialTarget::Direct(link.id);
        let probed = timeout(PROBE_TIME, prober.first_answer(|| targets.clone())).await;
        let addr = probed.ok().filter(|addr| !is_virtual(*addr))?;

        let new = if dials {
            self.dial(replacement, vec![addr]).await.ok()?
        } else {
            timeout(self.config.handshake_timeout, self.linked(&replacement, link.id)).await.ok()?
        };
        (new.path.kind == PathKind::Direct).then_some(())
    }
}

impl Paths {
    /// Returns why `link` is not direct. This node's own NAT is evaluated on each call, because it may have
    /// changed since the last attempt.
    pub(super) fn indirect_reason(&self, link: &Link) -> IndirectReason {
        if link.path.kind == PathKind::Tunnelled {
            return IndirectReason::UdpBlocked;
        }
        let history = self.punches.lock().get(&link.id).copied();
        if history.is_none() && self.config.clock.now().since(link.path.opened_at) < PENDING_TIME_MAX {
            return IndirectReason::Pending;
        }
        let assumed = if self.is_private_member(link.id) { Nat::PortPreserved } else { Nat::None };
        let peer = history.and_then(|history| history.peer_nat).unwrap_or(assumed);
        explain(self.own_nat(&self.observed_addrs()), peer)
    }

    /// Waits until this node's external address is known, and until the detours to `peer` can distinguish old
    /// connections from a new connection to the same address.
    async fn prepare_punch(&self, peer: NodeId) {
        let is_ready = || {
            let links = self.pool.lock().with(&peer);
            let is_shared = |addr| self.socket.change_detours(|detours| detours.share(addr));
            links.iter().map(|link| link.remote()).all(is_shared)
                && !self.jobs.lock().contains(&Job::DialBack)
        };
        let deadline = Instant::now() + PREPARE_TIME_MAX;
        while !is_ready() && Instant::now() < deadline {
            sleep(PREPARE_POLL_INTERVAL).await;
        }
    }

    /// Classifies this node's NAT from the addresses at which peers have `seen` it.
    fn own_nat(&self, seen: &[SocketAddr]) -> Nat {
        let is_private = self.verdicts.lock().conclusion().reachability == Reachability::Private;
        match is_private {
            _ if self.is_udp_blocked() => Nat::UdpBlocked,
            true if seen.iter().any(|addr| addr.port() != self.bound.port()) => Nat::PortChanged,
            true => Nat::PortPreserved,
            false => Nat::None,
        }
    }

    fn offer(&self) -> Offer {
        let seen = self.observed_addrs();
        let nat = self.own_nat(&seen);
        let own = self.advertised_addrs.read();
        Offer { local: first_distinct(own.addrs().into_iter().chain(own.local())), seen, nat }
    }

    fn punch_targets(&self, peer: &Offer) -> Vec<SocketAddr> {
        let mut targets = peer.seen.clone();
        targets.extend(peer.local.iter().filter(|addr| !peer.seen.contains(addr)));
        let is_host = |ip: IpAddr| !ip.is_multicast() && (!ip.is_loopback() || self.bound.ip().is_loopback());
        targets
            .retain(|addr| self.can_send_to(*addr) && is_host(addr.ip()) && self.may_lead_to_private(*addr));
        targets
    }

    /// Records the result of an attempt. `peer_nat` is `None` if the peer did not take part.
    fn note_punch(&self, link: &Link, is_direct: bool, peer_nat: Option<Nat>) {
        self.config.metrics.paths.punched(is_direct);
        let events = &self.config.events;
        let peer = link.id;
        if is_direct {
            self.punches.lock().remove(&peer);
            return report!(events, Debug, "path_direct", "found a direct path", peer = peer);
        }
        {
            let mut punches = self.punches.lock();
            let history = punches.entry(peer).or_default();
            let pause = BACKOFF.nth(history.failures);
            *history = PunchHistory {
                failures: history.failures + 1,
                retry_at: self.config.clock.now() + pause,
                peer_nat: peer_nat.or(history.peer_nat),
            };
        }
        let reason = self.indirect_reason(link);
        report!(events, Debug, "path_indirect", "found no direct path", peer = peer, reason = reason);
    }
}
