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
#[path = "backoff_test.rs"]
mod tests;
