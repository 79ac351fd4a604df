//! Sans-IO routing state for relayed packets, both as an endpoint and as a relay.
//!
//! A *leg* is a direct or tunnelled connection to a peer that supports relaying. A relay forwards only from
//! one leg to another and keeps no state per pair of nodes, so a restart leaves nothing stale. A *route* leads
//! to a peer through one of the legs, and has a virtual address at which QUIC sees that peer.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use macula_proto::{IdPrefix, RateLimit, RateLimiter, Timestamp};

use super::packet::{Header, Token};
use super::virtual_addr::{PathKind, VirtualAddrs};

/// Time without a reply after which a route's packets are sent through all of its relays.
const SILENT_AFTER: Duration = Duration::from_millis(400);

/// How long a route is retained while no connection or local dial uses it. Packets do not extend this, since
/// any peer can send them.
const ROUTE_LINGER: Duration = Duration::from_secs(30);

/// Maximum number of routes. Packets from further peers are dropped.
const ROUTES_MAX: usize = 16_384;

/// Rate at which the packets from one relay may create routes, so that no relay can fill the table.
const NEW_ROUTES: RateLimit = RateLimit::new(100, Duration::from_secs(20));

/// Rate at which a guest's bytes are forwarded, which is enough for a certificate request.
const GUEST_RATE: RateLimit = RateLimit::new(16 * 1024, Duration::from_secs(2));

/// The next hop of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hop {
    pub(crate) addr: SocketAddr,
    /// The local address to send from. On a machine with several addresses, the peer's NAT accepts only the
    /// one that the peer dialled.
    pub(crate) local_ip: Option<IpAddr>,
}

impl From<SocketAddr> for Hop {
    fn from(addr: SocketAddr) -> Self {
        Self { addr, local_ip: None }
    }
}

/// A relay's bandwidth limits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RelayRates {
    pub(crate) per_node: RateLimit,
    pub(crate) total: RateLimit,
}

/// The reason why a relay packet was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rejected {
    /// The token belongs to no leg.
    UnknownLeg,
    /// The packet did not come from its leg's validated address.
    WrongAddress,
    /// This node has no leg to the destination.
    NotConnected,
    /// Relaying is off, or a guest addressed a node other than its issuer.
    Forbidden,
    /// A rate or size limit was reached.
    Limit,
}

#[derive(Debug)]
struct Leg {
    peer: IdPrefix,
    hop: Hop,
    /// The only node that this leg exchanges packets with, if it belongs to a guest.
    only: Option<IdPrefix>,
    forwarded: RateLimiter,
    new_routes: RateLimiter,
    is_used: bool,
}

#[derive(Debug)]
struct Route {
    addr: SocketAddr,
    /// The relay in use.
    via: Option<IdPrefix>,
    /// The relays to try while `via` is unknown or silent.
    candidates: Vec<IdPrefix>,
    /// Whether the route is unconfirmed. Once it is confirmed, only a candidate may become `via`, because any
    /// connected member can claim to deliver the peer's packets.
    is_searching: bool,
    /// When a packet last arrived through `via`.
    heard_at: Timestamp,
    /// Send time of the oldest unanswered packet.
    unanswered_since: Option<Timestamp>,
    used_at: Timestamp,
}

/// The legs and routes of one node.
#[derive(Debug)]
pub(crate) struct Table {
    me: IdPrefix,
    /// The limits for forwarding, or `None` if this node does not relay.
    pub(super) rates: Option<RelayRates>,
    forwarded: RateLimiter,
    /// When a member's packet last exceeded a rate limit.
    pub(super) throttled_at: Option<Timestamp>,
    legs: HashMap<Token, Leg>,
    /// The newest leg to each peer.
    leg_to: HashMap<IdPrefix, Token>,
    routes: HashMap<IdPrefix, Route>,
    route_at: HashMap<SocketAddr, IdPrefix>,
    addrs: VirtualAddrs,
}

impl Table {
    pub(crate) fn new(me: IdPrefix, rates: Option<RelayRates>) -> Self {
        Self {
            me,
            rates,
            forwarded: RateLimiter::default(),
            throttled_at: None,
            legs: HashMap::new(),
            leg_to: HashMap::new(),
            routes: HashMap::new(),
            route_at: HashMap::new(),
            addrs: VirtualAddrs::new(PathKind::Relayed),
        }
    }

    /// Adds a leg to `peer`. If `only` is set, the peer is a guest that may reach only that node.
    pub(crate) fn add_leg(&mut self, token: Token, peer: IdPrefix, hop: Hop, only: Option<IdPrefix>) {
        let limiter = RateLimiter::default();
        let leg = Leg { peer, hop, only, forwarded: limiter, new_routes: limiter, is_used: false };
        self.legs.insert(token, leg);
        self.leg_to.insert(peer, token);
    }

    pub(super) fn remove_leg(&mut self, token: Token) {
        let Some(Leg { peer, .. }) = self.legs.remove(&token) else { return };
        if self.leg_to.get(&peer) == Some(&token) {
            match self.legs.iter().find(|(_, leg)| leg.peer == peer) {
                Some((older, _)) => self.leg_to.insert(peer, *older),
                None => self.leg_to.remove(&peer),
            };
        }
    }

    pub(super) fn leg_hop(&self, token: Token) -> Option<Hop> {
        self.legs.get(&token).map(|leg| leg.hop)
    }

    /// Moves a leg to an address that has been validated.
    pub(super) fn move_leg(&mut self, token: Token, hop: Hop) {
        self.legs.entry(token).and_modify(|leg| leg.hop = hop);
    }

    /// Returns whether the leg has carried a relayed packet since the last call.
    pub(super) fn take_used(&mut self, token: Token) -> bool {
        self.legs.get_mut(&token).is_some_and(|leg| std::mem::take(&mut leg.is_used))
    }

    /// Routes a [`Header::Forward`] packet received from `from`, and returns the next hop and the new header.
    /// `bytes` is charged to the relay's rate limits.
    pub(super) fn forward(
        &mut self,
        token: Token,
        from: SocketAddr,
        to: IdPrefix,
        bytes: usize,
        now: Timestamp,
    ) -> Result<(Hop, Header), Rejected> {
        let Leg { peer: source, only, .. } = *self.leg_from(token, from)?;
        let rates = self.rates.ok_or(Rejected::Forbidden)?;
        if to == source || to == self.me || only.is_some_and(|issuer| issuer != to) {
            return Err(Rejected::Forbidden);
        }
        let out_token = *self.leg_to.get(&to).ok_or(Rejected::NotConnected)?;
        let [Some(inbound), Some(outbound)] = self.legs.get_disjoint_mut([&token, &out_token]) else {
            return Err(Rejected::NotConnected);
        };
        if outbound.only.is_some_and(|issuer| issuer != source) {
            return Err(Rejected::Forbidden);
        }
        let per_node = if only.is_some() { GUEST_RATE } else { rates.per_node };
        if inbound.forwarded.delay(per_node, now).or(self.forwarded.delay(rates.total, now)).is_some() {
            if only.is_none() {
                self.throttled_at = Some(now);
            }
            return Err(Rejected::Limit);
        }
        inbound.forwarded.charge(per_node, bytes as u64, now);
        self.forwarded.charge(rates.total, bytes as u64, now);
        inbound.is_used = true;
        outbound.is_used = true;
        Ok((outbound.hop, Header::Deliver { leg: out_token, from: source }))
    }

    /// Accepts a [`Header::Deliver`] that arrived from `from`, and returns the virtual address of `source`.
    pub(super) fn deliver(
        &mut self,
        token: Token,
        from: SocketAddr,
        source: IdPrefix,
        now: Timestamp,
    ) -> Result<SocketAddr, Rejected> {
        let is_new = !self.routes.contains_key(&source);
        // If the two ends use different relays, the end with the greater id switches first.
        let hysteresis = if self.me > source { SILENT_AFTER / 2 } else { SILENT_AFTER };
        let leg = self.leg_from(token, from)?;
        if leg.only.is_some() {
            return Err(Rejected::Forbidden);
        }
        if is_new && !leg.new_routes.try_acquire(NEW_ROUTES, now) {
            return Err(Rejected::Limit);
        }
        leg.is_used = true;
        let relay = leg.peer;
        let route = self.route_to(source, now).ok_or(Rejected::Limit)?;
        let is_candidate = |relay| route.candidates.contains(&relay);
        let is_adopted = match route.via {
            Some(via) if via != relay && is_candidate(relay) && !is_candidate(via) => true,
            Some(via) if via != relay => {
                (is_candidate(relay) || route.is_searching) && now.since(route.heard_at) >= hysteresis
            }
            _ => true,
        };
        if is_adopted || is_candidate(relay) {
            route.unanswered_since = None;
        }
        if is_adopted {
            route.via = Some(relay);
            route.heard_at = now;
        }
        Ok(route.addr)
    }

    /// Returns the hops through which to send a packet for the virtual address `to`.
    pub(super) fn hops(&mut self, to: SocketAddr, now: Timestamp) -> Vec<(Hop, Header)> {
        let Some(peer) = self.route_at.get(&to).copied() else { return Vec::new() };
        let Some(route) = self.routes.get_mut(&peer) else { return Vec::new() };
        let is_silent = now.since(*route.unanswered_since.get_or_insert(now)) >= SILENT_AFTER;
        let via = route.via.filter(|via| self.leg_to.contains_key(via));
        let others =
            if is_silent || route.is_searching || via.is_none() { &route.candidates[..] } else { &[] };
        let relays = via.iter().chain(others.iter().filter(|relay| Some(**relay) != via));
        let hop = |relay| {
            let token = *self.leg_to.get(relay)?;
            Some((self.legs.get(&token)?.hop, Header::Forward { leg: token, to: peer }))
        };
        relays.filter_map(hop).collect()
    }

    /// Sets the relays that may lead to `peer`, and returns the peer's virtual address.
    pub(crate) fn set_candidates(
        &mut self,
        peer: IdPrefix,
        candidates: Vec<IdPrefix>,
        is_searching: bool,
        now: Timestamp,
    ) -> Option<SocketAddr> {
        let route = self.route_to(peer, now)?;
        route.candidates = candidates;
        route.is_searching = is_searching;
        route.used_at = now;
        Some(route.addr)
    }

    /// Returns the peer that has the virtual address `addr`.
    pub(crate) fn peer_at(&self, addr: SocketAddr) -> Option<IdPrefix> {
        self.route_at.get(&addr).copied()
    }

    /// Returns the relay that currently leads to the virtual address `addr`, and that relay's address.
    pub(super) fn via(&self, addr: SocketAddr) -> Option<(IdPrefix, SocketAddr)> {
        let relay = self.routes.get(self.route_at.get(&addr)?)?.via?;
        Some((relay, self.legs.get(self.leg_to.get(&relay)?)?.hop.addr))
    }

    /// Removes the routes that are idle and not `in_use` by a connection.
    pub(super) fn expire_routes(&mut self, now: Timestamp, in_use: impl Fn(SocketAddr) -> bool) {
        self.routes.retain(|_, route| now.since(route.used_at) < ROUTE_LINGER || in_use(route.addr));
        self.route_at.retain(|_, peer| self.routes.contains_key(peer));
    }

    fn leg_from(&mut self, token: Token, from: SocketAddr) -> Result<&mut Leg, Rejected> {
        let leg = self.legs.get_mut(&token).ok_or(Rejected::UnknownLeg)?;
        if leg.hop.addr == from { Ok(leg) } else { Err(Rejected::WrongAddress) }
    }

    fn route_to(&mut self, peer: IdPrefix, now: Timestamp) -> Option<&mut Route> {
        if !self.routes.contains_key(&peer) && self.routes.len() < ROUTES_MAX {
            let addr = self.addrs.next(|addr| self.route_at.contains_key(addr));
            self.route_at.insert(addr, peer);
            let route = Route {
                addr,
                via: None,
                candidates: Vec::new(),
                is_searching: true,
                heard_at: now,
                unanswered_since: None,
                used_at: now,
            };
            self.routes.insert(peer, route);
        }
        self.routes.get_mut(&peer)
    }
}

#[cfg(test)]
#[path = "table_test.rs"]
mod tests;
