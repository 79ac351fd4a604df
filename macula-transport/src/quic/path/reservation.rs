//! Relay selection and reservations.
//!
//! A reservation only exempts a connection from the relay's idle timeout and pool limit. It lasts until the
//! connection closes. The holder lets the connection close once the relay is no longer needed.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use macula_proto::{Capabilities, FrameKind, IdPrefix, NodeId, Timestamp, wire};
use rand::seq::IteratorRandom as _;
use tokio::time::{Instant, sleep};

use super::link_state::Reservation;
use super::probe::Prober;
use super::request::ask;
use super::upkeep::Job;
use super::verdicts::Distance;
use super::{PathKind, Paths};
use crate::quic::advertised_addrs::first_distinct;
use crate::quic::dial::DialTarget;
use crate::quic::handshake_limit::source;
use crate::quic::interfaces::is_global;
use crate::quic::link::Link;
use crate::quic::transport::Inner;
use crate::{Refusal, TransportError};

/// Number of relays of a private node. With two, traffic survives the loss of one without a new handshake.
const RELAYS: usize = 2;

/// Number of additional peers to try as relays if the advertised relays cannot reach a node.
const GUESSES: usize = 3;

/// Time after which a dial also tries peers that the target does not advertise as relays.
const GUESS_AFTER: Duration = Duration::from_millis(300);

/// Maximum number of legacy members that a private node stays connected to. Without relay support, these
/// members have no other way to reach the node.
const LEGACY_PEERS_MAX: usize = 32;

/// Maximum number of reservations per source address in an open mesh, where anyone can create identities.
const OPEN_RESERVATIONS_PER_SOURCE_MAX: usize = 256;

/// Time in which a private peer asks for its reservation after connecting.
const RESERVATION_WAIT: Duration = Duration::from_secs(5);

/// Retry delays after a relay times out and after it refuses.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const REFUSED_DELAY: Duration = Duration::from_secs(30);

/// The relays that a dial may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RelaySearch {
    /// Only the relays that the peer advertises.
    Advertised,
    /// The advertised relays and any connected peer. The peer dials the target if necessary.
    Any,
}

/// A connected peer that could be this node's relay.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    id: NodeId,
    is_current: bool,
    is_silent: bool,
    /// Whether the peer is public without a NAT, which makes its address the most dependable.
    is_public: bool,
    rtt: Duration,
}

/// Returns the best [`RELAYS`] candidates. A current relay is replaced for latency only if the RTT improves
/// by a third and by at least 10 ms, because every change is gossiped to the whole mesh.
fn choose(mut candidates: Vec<Candidate>) -> Vec<NodeId> {
    macula_proto::sort::by_key(&mut candidates, |it| {
        let advantage =
            if it.is_current { (it.rtt / 3).max(Duration::from_millis(10)) } else { Duration::ZERO };
        (it.is_silent, !it.is_public, it.rtt.saturating_sub(advantage), !it.is_current)
    });
    let mut chosen: Vec<NodeId> = candidates.iter().take(RELAYS).map(|candidate| candidate.id).collect();
    chosen.sort_unstable();
    chosen
}

fn offers_relay(link: &Link) -> bool {
    link.path.leg().is_some() && link.peer.capabilities.contains(Capabilities::RELAY)
}

impl Inner {
    /// Selects this node's relays from the peers at or beyond the given distance.
    pub(super) fn choose_relays(self: &Arc<Self>, legs: &[Arc<Link>], distance: Option<Distance>) {
        let Some(distance) = distance else { return self.paths.relays.lock().clear() };
        let current = self.paths.relays.lock().clone();
        let members = self.paths.members.lock();
        let usable = legs.iter().filter(|link| {
            offers_relay(link)
                && !members.is_private(link.id)
                && !self.paths.is_refused_by(link)
                && self.paths.distance_to(link) >= distance
        });
        let candidate = |link: &Arc<Link>| Candidate {
            id: link.id,
            is_current: current.contains(&link.id),
            is_silent: link.silent_for().is_some(),
            is_public: members.is_on_internet(link.id),
            rtt: link.connection.rtt(),
        };
        let chosen = choose(usable.map(candidate).collect());
        let mut unconnected: Vec<NodeId> = Vec::new();
        if chosen.len() < RELAYS {
            unconnected
                .extend(members.public_relays.iter().filter(|id| legs.iter().all(|link| link.id != **id)));
        }
        if unconnected.iter().any(|id| members.is_on_internet(*id)) {
            unconnected.retain(|id| members.is_on_internet(*id));
        }
        let another = unconnected.into_iter().choose(&mut rand::rng());
        drop(members);
        *self.paths.relays.lock() = chosen;
        if let Some(id) = another {
            self.spawn_job(Job::FindRelay, move |inner| inner.connect_or_pause(DialTarget::Leg(id), id));
        }
    }

    /// Keeps open the legs that make this node reachable, and the legs that carry its relayed `links`.
    pub(super) fn hold_legs(self: &Arc<Self>, links: &[Arc<Link>], needs_relays: bool) {
        let mut relays: BTreeSet<NodeId> = self.paths.relays.lock().iter().copied().collect();
        for link in links.iter().filter(|link| link.path.kind == PathKind::Relayed) {
            relays.extend(self.paths.members.lock().relays_of(link.id));
            if link.is_silent() {
                self.paths.search_route(link.id);
            } else {
                // The peer may fail over to one of this node's relays.
                let own = self.paths.relays.lock().clone();
                self.paths.set_route(link.id, own, false);
            }
        }
        let legacy_max = if needs_relays { LEGACY_PEERS_MAX } else { 0 };
        let mut legacy: BTreeSet<NodeId> =
            self.paths.members.lock().legacy.iter().take(legacy_max).copied().collect();
        for link in links {
            let is_relay = link.path.kind != PathKind::Relayed && relays.remove(&link.id);
            link.path.is_held.store(legacy.remove(&link.id) || is_relay, Relaxed);
            let is_granted = link.path.state.lock().reservation == Reservation::Granted;
            if is_relay && offers_relay(link) && !is_granted && !self.paths.is_refused_by(link) {
                let link = link.clone();
                self.spawn_job(Job::Reserve(link.id), move |inner| async move {
                    inner.paths.reserve_at(link).await;
                });
            }
        }
        relays.into_iter().for_each(|id| self.connect_in_background(DialTarget::Leg(id), id));
        legacy.into_iter().for_each(|id| self.connect_in_background(DialTarget::Peer(id), id));
    }

    pub(super) fn connect_in_background(self: &Arc<Self>, target: DialTarget, id: NodeId) {
        if id != self.id() {
            self.spawn_job(Job::Connect(id), move |inner| inner.connect_or_pause(target, id));
        }
    }

    async fn connect_or_pause(self: Arc<Self>, target: DialTarget, id: NodeId) {
        match self.dial(target, self.book.addrs(&id)).await {
            Ok(_) => {}
            Err(TransportError::Refused { .. } | TransportError::WrongPeer { .. }) => {
                sleep(REFUSED_DELAY).await;
            }
            Err(_) => sleep(RETRY_DELAY).await,
        }
    }

    /// Ends the exemptions that have expired.
    pub(super) fn stop_awaiting_reservations(self: &Arc<Self>, links: &[Arc<Link>], now: Timestamp) {
        for link in links.iter().filter(|link| now.since(link.path.opened_at) >= RESERVATION_WAIT) {
            link.path.awaits_reservation.store(false, Relaxed);
        }
        self.evict_surplus();
    }

    pub(super) fn on_reserve(&self, link: &Link) -> Result<(), Refusal> {
        if !self.config.is_relay() {
            return Err(Refusal::Policy("relaying is switched off".into()));
        }
        let pool = self.pool.lock();
        let mut others = pool.all();
        others.retain(|other| other.id != link.id && other.path.is_reserved.load(Relaxed));
        let from = source(link.path.first_hop.ip());
        let from_source = others.iter().filter(|other| source(other.path.first_hop.ip()) == from).count();
        let is_source_full =
            self.credentials.trust().is_open() && from_source >= OPEN_RESERVATIONS_PER_SOURCE_MAX;
        if others.len() >= self.config.relay.reservations_max || is_source_full {
            self.metrics.refused(&Refusal::Full);
            return Err(Refusal::Full);
        }
        link.path.is_reserved.store(true, Relaxed);
        link.release_source();
        Ok(())
    }

    /// Waits until `id` answers through a relay, and returns its virtual address.
    pub(crate) async fn find_route(self: &Arc<Self>, id: NodeId, search: RelaySearch) -> SocketAddr {
        let advertised = self.paths.members.lock().relays_of(id);
        advertised.iter().for_each(|relay| self.connect_in_background(DialTarget::Leg(*relay), *relay));
        let guess_at = Instant::now() + if advertised.is_empty() { Duration::ZERO } else { GUESS_AFTER };
        let route = || match search {
            RelaySearch::Any if Instant::now() >= guess_at => self.paths.search_route(id),
            _ => self.paths.set_route(id, Vec::new(), false),
        };
        let mut prober = Prober::new(&self.paths.socket, id.into(), rand::random());
        prober.first_answer(|| route().into_iter().collect()).await
    }
}

impl Paths {
    fn is_refused_by(&self, link: &Link) -> bool {
        let reservation = link.path.state.lock().reservation;
        matches!(reservation, Reservation::Refused { until } if until > self.config.clock.now())
    }

    async fn reserve_at(&self, link: Arc<Link>) {
        let Some(answer) = ask(&link, FrameKind::PATH_RESERVE, &wire::PathReserve {}).await else {
            return sleep(RETRY_DELAY).await;
        };
        let mut state = link.path.state.lock();
        state.observed = Some(answer.observed);
        state.reservation = match answer.result {
            Ok(()) => Reservation::Granted,
            Err(refusal) => {
                tracing::info!(relay = %link.id.short(), %refusal, "a relay refused a reservation");
                Reservation::Refused { until: self.config.clock.now() + REFUSED_DELAY }
            }
        };
    }

    /// Exempts a new link from the pool's limit for a short time, if its peer has dialled from behind a NAT. All sites return
    /// to a restarted relay at once, and would otherwise evict each other before they have their reservations.
    pub(crate) fn await_reservation(&self, link: &Link) {
        let from = link.path.first_hop.ip();
        let is_translated = is_global(from) && link.peer.contact.addrs.iter().all(|addr| addr.ip() != from);
        let is_private = is_translated || self.is_private_member(link.id);
        let may_reserve = self.config.is_relay() && link.dialled.is_none() && link.path.leg().is_some();
        link.path.awaits_reservation.store(may_reserve && is_private, Relaxed);
    }

    /// Returns whether a dial to `id` has any relay to try.
    pub(crate) fn has_relays_for(&self, id: NodeId, search: RelaySearch) -> bool {
        let is_advertised = self.members.lock().relays_of(id).iter().any(|relay| *relay != self.id);
        self.is_enabled && (is_advertised || search == RelaySearch::Any && !self.guess_relays(id).is_empty())
    }

    /// Sends the packets for `id` through every relay that might reach it, and returns its virtual address.
    pub(super) fn search_route(&self, id: NodeId) -> Option<SocketAddr> {
        self.set_route(id, self.guess_relays(id), true)
    }

    /// Sets the route's candidates to `others` and the relays that `id` advertises.
    fn set_route(&self, id: NodeId, others: Vec<NodeId>, is_searching: bool) -> Option<SocketAddr> {
        let advertised = self.members.lock().relays_of(id);
        let relays = advertised.into_iter().chain(others).filter(|relay| *relay != id);
        let relays = first_distinct(relays.map(IdPrefix::from));
        self.socket.table.lock().set_candidates(id.into(), relays, is_searching, self.config.clock.now())
    }

    /// Returns this node's relays and a random choice of other peers that might reach `id`. Private peers
    /// qualify only within their LAN, so that their uplinks carry no traffic for others.
    fn guess_relays(&self, id: NodeId) -> Vec<NodeId> {
        let own = self.relays.lock().clone();
        let links = self.pool.lock().all();
        let others =
            links.iter().filter(|link| offers_relay(link) && !own.contains(&link.id) && link.id != id);
        let suitable = others.filter(|link| {
            let is_private = self.members.lock().is_private(link.id);
            let ip = link.path.first_hop.ip();
            !is_private || self.advertised_addrs.read().interfaces.is_nearby(ip) && !is_global(ip)
        });
        let mut guesses = suitable.map(|link| link.id).sample(&mut rand::rng(), GUESSES);
        guesses.extend(own.iter().filter(|relay| **relay != id));
        guesses
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidate(n: u8, rtt_ms: u64, is_current: bool) -> Candidate {
        let rtt = Duration::from_millis(rtt_ms);
        Candidate { id: NodeId::from_bytes([n; 32]), is_current, is_silent: false, is_public: true, rtt }
    }

    fn chosen(candidates: &[Candidate]) -> Vec<u8> {
        choose(candidates.to_vec()).iter().map(|id| id.as_bytes()[0]).collect()
    }

    #[test]
    fn relay_is_replaced_only_by_a_much_nearer_one() {
        let with =
            |old, new| chosen(&[candidate(1, 1, true), candidate(2, old, true), candidate(3, new, false)]);
        assert_eq!(with(90, 70), [1, 2]);
        assert_eq!(with(90, 50), [1, 3]);
        assert_eq!(with(9, 1), [1, 2]);
    }

    #[test]
    fn silent_relay_is_kept_only_without_an_alternative() {
        let silent = Candidate { is_silent: true, ..candidate(1, 1, true) };
        assert_eq!(chosen(&[silent, candidate(2, 50, true)]), [1, 2]);
        assert_eq!(chosen(&[silent, candidate(2, 50, true), candidate(3, 300, false)]), [2, 3]);
    }
}
