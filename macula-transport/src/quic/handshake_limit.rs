//! Rate limit for incoming handshakes.
//!
//! Each handshake costs about half a millisecond of CPU time before the client is authenticated. Unknown
//! sources have a separate budget from current and former peers, so that a flood cannot lock those out.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use macula_proto::Timestamp;

/// Sustained handshake rate of each budget.
const HANDSHAKES_PER_SECOND: u32 = 200;
/// Burst size of each budget, which allows for a whole mesh restarting.
const BURST: u32 = 400;
/// Maximum number of remembered peer sources.
const PEER_SOURCES_MAX: usize = 4_096;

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
    unknown: Budget,
    peers: Budget,
}

/// The time up to which a budget has been consumed.
#[derive(Debug, Default)]
struct Budget(Timestamp);

impl HandshakeLimiter {
    /// Records the address of an admitted peer.
    pub(crate) fn remember_peer(&mut self, addr: IpAddr) {
        self.peer_sources.insert(source(addr));
        if self.peer_sources.len() > PEER_SOURCES_MAX {
            self.peer_sources.pop_first();
        }
    }

    /// Returns whether a handshake may start now, and charges it if so. `is_proven` is true if the source
    /// address has been validated.
    pub(crate) fn take(&mut self, from: IpAddr, is_proven: bool, now: Timestamp) -> bool {
        let is_known = is_proven && self.peer_sources.contains(&source(from));
        if is_known { self.peers.take(now) } else { self.unknown.take(now) }
    }
}

impl Budget {
    fn take(&mut self, now: Timestamp) -> bool {
        let each = Duration::from_secs(1) / HANDSHAKES_PER_SECOND;
        let spent = self.0.max(now);
        let has_time = spent.since(now) < each * BURST;
        if has_time {
            self.0 = spent + each;
        }
        has_time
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
        assert_eq!(
            (0..1_000).filter(|_| handshake_limit.take(stranger, true, at(0))).count(),
            BURST as usize
        );
        assert!(!handshake_limit.take(peer, false, at(0)), "an unvalidated address may be spoofed");
        assert!(handshake_limit.take(peer, true, at(0)));
        assert_eq!(
            (0..1_000).filter(|_| handshake_limit.take(stranger, true, at(500))).count(),
            HANDSHAKES_PER_SECOND as usize / 2
        );
        (0..10_000_u32).for_each(|n| handshake_limit.remember_peer(IpAddr::V4(n.into())));
        assert_eq!(handshake_limit.peer_sources.len(), PEER_SOURCES_MAX);
    }
}
