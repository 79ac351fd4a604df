//! Rate limit for incoming handshakes.
//!
//! Each handshake costs about half a millisecond of CPU time before the client is authenticated. Current and
//! former peers have their own budget, so that a flood from unknown sources cannot lock them out.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use macula_proto::{RateLimit, RateLimiter, Timestamp};
use quinn::ConnectionId;

/// Rate limit of each budget: 200 handshakes per second, in bursts of up to 1,000 so that a whole fleet can
/// return to a restarted server at once.
const LIMIT: RateLimit = RateLimit::new(200, Duration::from_secs(5));
/// Maximum number of peer source addresses that are remembered.
const PEER_SOURCES_MAX: usize = 4_096;

/// Period in which a connection attempt gets only one Retry. It is shorter than a client's first probe timeout.
const RETRY_PERIOD: Duration = Duration::from_millis(750);
/// Maximum number of attempts that are remembered in that period.
const RETRIED_MAX: usize = 4_096;

/// Returns the source that limits apply to: the IPv4 address, or the IPv6 /64 prefix.
pub(crate) fn source(addr: IpAddr) -> IpAddr {
    match addr {
        IpAddr::V4(_) => addr,
        IpAddr::V6(ip) => IpAddr::V6(Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64)),
    }
}

/// The handshake budgets for unknown sources and for peers.
#[derive(Debug, Default)]
pub(crate) struct HandshakeLimiter {
    peer_sources: BTreeSet<IpAddr>,
    unknown: RateLimiter,
    peers: RateLimiter,
    /// The attempts that have been sent a Retry since `retried_since`.
    retried: BTreeSet<ConnectionId>,
    retried_since: Timestamp,
}

impl HandshakeLimiter {
    /// Records the address of an admitted peer.
    pub(crate) fn remember_peer(&mut self, addr: IpAddr) {
        self.peer_sources.insert(source(addr));
        if self.peer_sources.len() > PEER_SOURCES_MAX {
            self.peer_sources.pop_first();
        }
    }

    /// Returns whether a handshake may start now, and if so, counts it against its budget. `is_proven` is
    /// true if the source address has been validated.
    pub(crate) fn take(&mut self, from: IpAddr, is_proven: bool, now: Timestamp) -> bool {
        let is_known = is_proven && self.peer_sources.contains(&source(from));
        let budget = if is_known { &mut self.peers } else { &mut self.unknown };
        budget.try_acquire(LIMIT, now)
    }

    /// Returns whether to send a Retry for the attempt with the destination id `attempt`, and records it if so.
    ///
    /// A client that has abandoned its dial answers every Retry with a closing packet of 1,200 bytes, which looks like the
    /// same attempt again.
    pub(crate) fn take_retry(&mut self, attempt: ConnectionId, now: Timestamp) -> bool {
        if now.since(self.retried_since) >= RETRY_PERIOD || self.retried.len() >= RETRIED_MAX {
            self.retried.clear();
            self.retried_since = now;
        }
        self.retried.insert(attempt)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_sources_have_a_separate_budget() {
        let mut handshake_limit = HandshakeLimiter::default();
        let stranger = "192.0.2.1".parse().unwrap();
        let peer = "2001:db8::1".parse().unwrap();
        handshake_limit.remember_peer("2001:db8::2".parse().unwrap());
        let at = |ms| Timestamp::from_start(Duration::from_millis(ms));
        assert_eq!((0..2_000).filter(|_| handshake_limit.take(stranger, true, at(0))).count(), 1_000);
        assert!(!handshake_limit.take(peer, false, at(0)), "an unvalidated address may be spoofed");
        assert!(handshake_limit.take(peer, true, at(0)));
        assert_eq!((0..1_000).filter(|_| handshake_limit.take(stranger, true, at(500))).count(), 100);
        (0..10_000_u32).for_each(|n| handshake_limit.remember_peer(IpAddr::V4(n.into())));
        assert_eq!(handshake_limit.peer_sources.len(), PEER_SOURCES_MAX);
    }
}
