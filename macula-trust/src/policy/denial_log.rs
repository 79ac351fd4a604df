//! Counts and logs denied requests, with a rate limit per node.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::{
    Clock as _, Events, Forbidden, NodeId, RateLimit, RateLimiter, SystemClock, Timestamp, report,
};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

/// Maximum number of log lines per node in each [`PERIOD`].
const LINES_MAX: u32 = 5;

const PERIOD: Duration = Duration::from_secs(60);

/// Maximum number of nodes that are rate limited at a time. Denials of further nodes are not logged.
const NODES_MAX: usize = 1_000;

#[derive(Default)]
pub(crate) struct DenialLog {
    refused: Counter,
    events: Events,
    clock: SystemClock,
    limits: Mutex<BTreeMap<NodeId, NodeLimit>>,
}

/// The rate limit state of one node.
#[derive(Default)]
struct NodeLimit {
    lines: RateLimiter,
    /// Number of denials suppressed since the last log line.
    left_out: u64,
}

impl DenialLog {
    pub(crate) fn of(events: Events) -> Self {
        Self { events, ..Self::default() }
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "refusals",
            "Requests of other nodes that access control denied",
            self.refused.clone(),
        );
    }

    /// Counts a denial, and logs it if the node's rate limit allows.
    pub(crate) fn note(&self, forbidden: &Forbidden) {
        self.refused.inc();
        if let Some(left_out) = self.line(forbidden.peer, self.clock.now()) {
            report!(
                self.events,
                Warn,
                "peer_forbidden",
                "denied a request from a node",
                peer = forbidden.peer,
                what = forbidden,
                left_out = left_out
            );
        }
    }

    /// Applies the rate limit to a denial. Returns `None` if it must not be logged, and otherwise the number
    /// of denials suppressed since the peer's last log line.
    fn line(&self, peer: NodeId, now: Timestamp) -> Option<u64> {
        let mut all = self.limits.lock();
        if all.len() >= NODES_MAX && !all.contains_key(&peer) {
            all.retain(|_, limit| !limit.lines.is_idle(now));
            if all.len() >= NODES_MAX {
                return None;
            }
        }
        let limit = all.entry(peer).or_default();
        if !limit.lines.try_acquire(RateLimit::per(LINES_MAX, PERIOD), now) {
            limit.left_out += 1;
            return None;
        }
        Some(std::mem::take(&mut limit.left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_is_rate_limited_per_node() {
        let denials = DenialLog::default();
        let loud = NodeId::from_bytes([1; 32]);
        let quiet = NodeId::from_bytes([2; 32]);
        let now = Timestamp::ZERO;
        let lines = |peer, now, times: usize| (0..times).filter_map(|_| denials.line(peer, now)).count();
        assert_eq!(lines(loud, now, 100), LINES_MAX as usize);
        assert_eq!(denials.line(quiet, now), Some(0));
        assert_eq!(denials.line(loud, now + PERIOD), Some(95), "suppressed denials are reported");
        for n in 0..2 * NODES_MAX as u64 {
            let id: Vec<u8> = n.to_be_bytes().into_iter().cycle().take(32).collect();
            denials.line(NodeId::try_from(id.as_slice()).unwrap(), now + PERIOD);
        }
        assert_eq!(denials.limits.lock().len(), NODES_MAX);
        let late = NodeId::from_bytes([3; 32]);
        assert_eq!(denials.line(late, now + PERIOD), None, "the table is full");
        assert_eq!(denials.line(late, now + 2 * PERIOD), Some(0), "old entries have expired");
    }
}
