//! Dial-back tests, which discover this node's external address and whether it receives unsolicited packets.
//!
//! The tester sends from a new port, because packets from its listening port would match the existing NAT
//! mapping. It sends only to the requester's IP address, so a test cannot target a third party.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use macula_proto::{Frame, FrameKind, RateLimit, decode_addrs, encode_addrs, wire};
use tokio::time::{sleep, timeout};

use super::link_state::hop_to;
use super::packet::Header;
use super::probe::Prober;
use super::request::{self, ask};
use super::upkeep::Job;
use super::verdicts::{Distance, Verdict};
use super::{PathKind, Paths};
use crate::quic::advertised_addrs::first_distinct;
use crate::quic::endpoint::send_from_new_port;
use crate::quic::interfaces::is_global;
use crate::quic::link::Link;
use crate::quic::transport::Inner;
use crate::{Refusal, StreamTx as _};

/// Maximum number of ports in one test.
const PORTS_MAX: usize = 4;

/// Number of packets per port, and the interval between them. Several are sent in case some are lost.
const ROUNDS: usize = 3;
const ROUND_INTERVAL: Duration = Duration::from_millis(30);

/// Number of further tests before a node that should be reachable accepts a failure. The tester's uplink may be losing packets.
const REPEATS: usize = 2;

/// Time to wait for reordered test packets after the response has arrived.
const REORDERING: Duration = Duration::from_millis(100);

/// Retry delay after an unanswered test.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Per-peer rate limit for address change reports, each of which triggers new tests and dials.
const REPORTED_MOVES: RateLimit = RateLimit::per(3, Duration::from_secs(60));

impl Paths {
    pub(super) fn distance_to(&self, link: &Link) -> Distance {
        Distance::to(link.real_remote().ip(), &self.advertised_addrs.read().interfaces)
    }

    /// Runs a test, and repeats it if its failure is surprising.
    async fn test_with(&self, link: &Arc<Link>, distance: Distance) -> Option<Verdict> {
        let mut verdict = self.dial_back(link, distance).await?;
        for _ in 0..REPEATS {
            if link.path.kind == PathKind::Direct && self.verdicts.lock().is_surprising(&verdict) {
                verdict = self.dial_back(link, distance).await?;
            }
        }
        Some(verdict)
    }

    async fn dial_back(&self, link: &Arc<Link>, distance: Distance) -> Option<Verdict> {
        let is_direct = link.path.kind == PathKind::Direct;
        let mut ports = if is_direct { self.advertised_addrs.read().ports() } else { Vec::new() };
        ports.truncate(PORTS_MAX);
        let mut prober = Prober::new(&self.socket, link.id.into(), rand::random());
        let request = wire::PathDialBack {
            nonce: prober.nonce,
            ports: ports.iter().map(|port| (*port).into()).collect(),
        };
        let answer = ask(link, FrameKind::PATH_DIAL_BACK, &request).await?;
        // A response received over a detour describes the failed path.
        if link.path.is_replaced.load(Relaxed) {
            return None;
        }
        link.path.state.lock().observed = Some(answer.observed);
        answer.result.ok()?;
        sleep(REORDERING).await;
        let seen = answer.observed.ip();
        let arrived = std::iter::from_fn(|| prober.answers.try_recv().ok()).map(|addr| addr.port());
        let mut confirmed =
            first_distinct(arrived.filter(|port| ports.contains(port)).map(|port| (seen, port).into()));
        let own = self.advertised_addrs.read();
        // Behind a load balancer, the inbound address differs from the outbound one and cannot be tested, so
        // trust the configuration.
        if is_direct && confirmed.is_empty() && own.configured.iter().all(|addr| addr.ip() != seen) {
            confirmed.extend(own.configured.iter().filter(|addr| is_global(addr.ip())));
        }
        let is_translated = own.interfaces.ips().all(|ip| ip != seen);
        let tester = link.real_remote().ip();
        Some(Verdict { tester, distance, seen, is_translated, confirmed, at: Some(self.config.clock.now()) })
    }

    pub(super) async fn on_dial_back(&self, link: &Link, request: &Frame) -> Result<(), Refusal> {
        let request: wire::PathDialBack =
            request.header().map_err(|error| Refusal::Policy(error.to_string()))?;
        let hop = link.path.leg().and_then(|leg| self.socket.table.lock().leg_hop(leg));
        let Some(hop) = hop.filter(|_| link.path.kind == PathKind::Direct) else { return Ok(()) };
        let ports = request.ports.iter().take(PORTS_MAX).filter_map(|port| u16::try_from(*port).ok());
        let packet =
            |port| (SocketAddr::new(hop.addr.ip(), port), Header::DialBack { nonce: request.nonce, port });
        let packets: Vec<_> = ports.map(packet).collect();
        for round in 0..ROUNDS {
            if round > 0 {
                sleep(ROUND_INTERVAL).await;
            }
            for (to, header) in &packets {
                // A local failure must not be mistaken for a firewall at the requester.
                send_from_new_port(&self.config, *to, &header.to_packet())
                    .map_err(|error| Refusal::Policy(error.to_string()))?;
            }
        }
        Ok(())
    }
}

impl Inner {
    /// Starts a test with the most distant peer in `legs` whose result is still needed.
    pub(super) fn test_reachability(self: &Arc<Self>, legs: &[Arc<Link>]) {
        let now = self.config.clock.now();
        // A peer that had to tunnel to this node cannot send it UDP packets.
        let can_test = |link: &&Arc<Link>| link.path.kind == PathKind::Direct || link.dialled.is_some();
        let useful = legs.iter().filter(can_test).filter_map(|link| {
            let ip = link.real_remote().ip();
            let distance = self.paths.distance_to(link);
            let is_wanted = !ip.is_loopback() && self.paths.verdicts.lock().wants(ip, distance, now);
            (is_wanted && link.silent_for().is_none()).then_some((distance, link))
        });
        if let Some((distance, link)) = useful.max_by_key(|(distance, _)| *distance) {
            let link = link.clone();
            self.spawn_job(Job::DialBack, move |inner| async move {
                match inner.paths.test_with(&link, distance).await {
                    Some(verdict) => inner.paths.verdicts.lock().record(verdict, inner.config.clock.now()),
                    None => sleep(RETRY_DELAY).await,
                }
                inner.paths.changed.notify_one();
            });
        }
    }

    /// Updates a leg's address after connection migration, and reports the new address to the peer.
    ///
    /// The peer must first answer a probe at the new address. QUIC reports addresses before validating them,
    /// so a member could otherwise direct relayed traffic at a third party.
    pub(super) fn follow_migration(self: &Arc<Self>, link: &Arc<Link>) {
        let Some(leg) = link.path.leg().filter(|_| link.path.kind == PathKind::Direct) else { return };
        let hop = hop_to(link.remote(), &link.connection);
        let known = self.paths.socket.table.lock().leg_hop(leg);
        if PathKind::of(hop.addr) != PathKind::Direct || known.is_none_or(|known| known.addr == hop.addr) {
            return;
        }
        let link = link.clone();
        self.spawn_job(Job::Migration(link.id), move |inner| async move {
            let mut prober = Prober::new(&inner.paths.socket, link.id.into(), rand::random());
            if timeout(request::TIMEOUT, prober.first_answer(|| vec![hop])).await.is_err() {
                return;
            }
            inner.paths.socket.table.lock().move_leg(leg, hop);
            let observed = wire::PathObserved { addr: encode_addrs(&[hop.addr]) };
            if let Some((mut tx, _rx)) = request::open(&link, FrameKind::PATH_OBSERVED, &observed).await {
                let _ = tx.finish();
            }
        });
    }

    pub(super) fn on_observed(&self, link: &Link, report: &Frame) {
        let addrs = report.header::<wire::PathObserved>().ok().and_then(|it| decode_addrs(&it.addr).ok());
        let Some(&addr) = addrs.as_ref().and_then(|addrs| addrs.first()) else { return };
        let before = link.path.state.lock().observed.replace(addr);
        // A new port is routine for some NATs, and does not affect the other connections.
        let is_moved = before.is_none_or(|before| before.ip() != addr.ip());
        if is_moved && link.path.state.lock().moves.try_acquire(REPORTED_MOVES, self.config.clock.now()) {
            self.on_network_change();
        }
    }
}
