//! How many handshakes begin in a second.
//!
//! Each takes some half a millisecond of CPU time, whoever asks for it. Strangers could take all of that time, so they have a budget, and
//! addresses of present and former peers have another one.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use macula_proto::Timestamp;

/// Handshakes that begin in a second, of strangers and of others each.
const A_SECOND: u32 = 200;
/// So many may begin at once after a quiet time, as when a whole mesh restarts.
const AT_ONCE: u32 = 400;
/// Sources that are remembered.
const KNOWN_MAX: usize = 4_096;

/// Who begins handshakes: a whole IPv4 address, or the first 64 bits of an IPv6 one.
pub(crate) fn source(addr: IpAddr) -> IpAddr {
    match addr {
        IpAddr::V4(_) => addr,
        IpAddr::V6(ip) => IpAddr::V6(Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64)),
    }
}

/// The budgets.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    known: BTreeSet<IpAddr>,
    strangers: Budget,
    others: Budget,
}

/// Until when the time is spent.
#[derive(Debug, Default)]
struct Budget(Timestamp);

impl Pace {
    /// A peer was let in that is there.
    pub(crate) fn know(&mut self, addr: IpAddr) {
        self.known.insert(source(addr));
        if self.known.len() > KNOWN_MAX {
            self.known.pop_first();
        }
    }

    /// Whether a handshake may begin now. `is_proven`: it is certain that the packet is from there.
    pub(crate) fn take(&mut self, from: IpAddr, is_proven: bool, now: Timestamp) -> bool {
        let is_known = is_proven && self.known.contains(&source(from));
        if is_known { self.others.take(now) } else { self.strangers.take(now) }
    }
}

impl Budget {
    fn take(&mut self, now: Timestamp) -> bool {
        let each = Duration::from_secs(1) / A_SECOND;
        let spent = self.0.max(now);
        let has_time = spent.since(now) < each * AT_ONCE;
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
    fn strangers_take_their_own_time_alone() {
        let mut pace = Pace::default();
        let stranger = "192.0.2.1".parse().unwrap();
        let peer = "2001:db8::1".parse().unwrap();
        pace.know("2001:db8::2".parse().unwrap());
        let at = |ms| Timestamp::from_start(Duration::from_millis(ms));
        assert_eq!((0..1_000).filter(|_| pace.take(stranger, true, at(0))).count(), AT_ONCE as usize);
        assert!(!pace.take(peer, false, at(0)), "anybody can send from there");
        assert!(pace.take(peer, true, at(0)));
        assert_eq!((0..1_000).filter(|_| pace.take(stranger, true, at(500))).count(), A_SECOND as usize / 2);
        (0..10_000_u32).for_each(|n| pace.know(IpAddr::V4(n.into())));
        assert_eq!(pace.known.len(), KNOWN_MAX);
    }
}
