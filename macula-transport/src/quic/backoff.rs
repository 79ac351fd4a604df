//! Backoff after failed dials.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use macula_proto::{Backoff, NodeId, Timestamp};
use rand::RngExt as _;

/// Maximum number of tracked peers. At this limit, the entry that expires first is evicted.
const PEERS_MAX: usize = 4_096;

/// Maximum number of failed addresses per peer. The oldest are evicted first.
const ADDRS_MAX: usize = 16;

/// Per-peer exponential backoff with jitter. An address that has not failed yet may be tried immediately.
#[derive(Debug)]
pub(crate) struct DialFailures {
    backoff: Backoff,
    failures: BTreeMap<NodeId, Failure>,
}

#[derive(Clone, Debug)]
struct Failure {
    times: u32,
    until: Timestamp,
    cause: String,
    addrs: Vec<SocketAddr>,
}

impl DialFailures {
    pub(crate) fn new(min: Duration, max: Duration) -> Self {
        Self { backoff: Backoff::new(min, max), failures: BTreeMap::new() }
    }

    /// Returns the remaining delay and the last error, or `None` if these addresses may be dialled now.
    pub(crate) fn wait(
        &self,
        id: &NodeId,
        addrs: &[SocketAddr],
        now: Timestamp,
    ) -> Option<(Duration, String)> {
        let waits =
            |failure: &&Failure| failure.until > now && addrs.iter().all(|addr| failure.addrs.contains(addr));
        let failure = self.failures.get(id).filter(waits)?;
        Some((failure.until - now, failure.cause.clone()))
    }

    /// Records a failed dial. The delay doubles from `min` up to `max`, and is scaled by a random factor from
    /// 0.5 to 1.
    pub(crate) fn failed(
        &mut self,
        id: NodeId,
        addrs: &[SocketAddr],
        cause: String,
        now: Timestamp,
        rng: &mut impl rand::Rng,
    ) {
        if self.failures.len() >= PEERS_MAX && !self.failures.contains_key(&id) {
            let first =
                self.failures.iter().min_by_key(|(id, failure)| (failure.until, **id)).map(|(id, _)| *id);
            first.map(|id| self.failures.remove(&id));
        }
        let before = self.failures.remove(&id);
        let times = before.as_ref().map_or(0, |failure| failure.times).saturating_add(1);
        let mut failed: Vec<SocketAddr> = before.map_or_else(Vec::new, |failure| failure.addrs);
        failed.retain(|addr| !addrs.contains(addr));
        failed.extend(addrs);
        failed.drain(..failed.len().saturating_sub(ADDRS_MAX));
        let full = self.backoff.nth(times - 1);
        let pause = full.mul_f64(rng.random_range(0.5..=1.0));
        self.failures.insert(id, Failure { times, until: now + pause, cause, addrs: failed });
    }

    /// Clears a peer's backoff after it connected or was reported alive.
    pub(crate) fn succeeded(&mut self, id: &NodeId) {
        self.failures.remove(id);
    }

    /// Clears the backoff of all peers. Called when the cause of the failures may have been fixed.
    pub(crate) fn forget(&mut self) {
        self.failures.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng as _;
    use rand::rngs::StdRng;

    fn id(n: u32) -> NodeId {
        let mut bytes = [0; 32];
        bytes[..4].copy_from_slice(&n.to_be_bytes());
        NodeId::from_bytes(bytes)
    }

    fn addr(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    #[test]
    fn pauses_double_with_jitter_up_to_the_longest_and_a_success_clears_them() {
        let min = Duration::from_secs(1);
        let max = Duration::from_secs(8);
        let mut backoff = DialFailures::new(min, max);
        let mut rng = StdRng::seed_from_u64(1);
        let mut now = Timestamp::ZERO;
        for full in [1, 2, 4, 8, 8, 8] {
            backoff.failed(id(1), &[addr(1)], "why".into(), now, &mut rng);
            let (pause, cause) = backoff.wait(&id(1), &[addr(1)], now).unwrap();
            assert_eq!(cause, "why");
            let full = Duration::from_secs(full);
            assert!(full / 2 <= pause && pause <= full, "{pause:?} of {full:?}");
            now = now + pause;
            assert_eq!(backoff.wait(&id(1), &[addr(1)], now), None);
        }
        backoff.failed(id(1), &[addr(1)], "why".into(), now, &mut rng);
        backoff.succeeded(&id(1));
        assert_eq!(backoff.wait(&id(1), &[addr(1)], now), None);
    }

    #[test]
    fn a_new_address_is_tried_at_once_and_a_bounded_number_is_remembered() {
        let mut backoff = DialFailures::new(Duration::from_secs(1), Duration::from_secs(8));
        let mut rng = StdRng::seed_from_u64(1);
        let waits = |backoff: &DialFailures, addrs: &[SocketAddr]| {
            backoff.wait(&id(1), addrs, Timestamp::ZERO).is_some()
        };
        backoff.failed(id(1), &[addr(1)], String::new(), Timestamp::ZERO, &mut rng);
        assert!(waits(&backoff, &[addr(1)]) && !waits(&backoff, &[addr(1), addr(2)]));
        backoff.failed(id(1), &[addr(2)], String::new(), Timestamp::ZERO, &mut rng);
        assert!(waits(&backoff, &[addr(1), addr(2)]));
        for port in 3..=ADDRS_MAX as u16 + 1 {
            backoff.failed(id(1), &[addr(port)], String::new(), Timestamp::ZERO, &mut rng);
        }
        assert!(!waits(&backoff, &[addr(1)]) && waits(&backoff, &[addr(2)]));
    }

    #[test]
    fn failure_table_is_bounded() {
        let mut backoff = DialFailures::new(Duration::from_secs(1), Duration::from_secs(8));
        let mut rng = StdRng::seed_from_u64(1);
        for n in 0..PEERS_MAX as u32 + 10 {
            let now = Timestamp::from_start(Duration::from_secs(u64::from(n)));
            backoff.failed(id(n), &[addr(1)], String::new(), now, &mut rng);
        }
        assert_eq!(backoff.failures.len(), PEERS_MAX);
    }
}
