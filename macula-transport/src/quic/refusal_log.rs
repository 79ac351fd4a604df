//! Rate-limited logging of refused peers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use macula_proto::{Clock as _, Events, NodeId, SystemClock, Timestamp, report};
use parking_lot::Mutex;

use crate::Refusal;

/// Minimum interval between reports for the same peer and reason.
const PAUSE: Duration = Duration::from_secs(15 * 60);
/// Maximum number of reports per interval, across all peers. A per-peer limit alone is not enough, because an
/// attacker can generate any number of keys.
const PEERS_MAX: usize = 64;

/// A log that reports each combination of peer and refusal reason at most once per [`PAUSE`].
#[derive(Debug, Default)]
pub(crate) struct RefusalLog {
    clock: SystemClock,
    events: Events,
    logged_at: Mutex<BTreeMap<(Option<NodeId>, &'static str), Timestamp>>,
}

impl RefusalLog {
    /// Creates a log that reports to `events`.
    pub(crate) fn new(events: Events) -> Self {
        Self { events, ..Self::default() }
    }

    /// Reports that a dialler's certificate was refused. `peer` is the id in the certificate, if it could be
    /// parsed.
    pub(crate) fn note(&self, peer: Option<NodeId>, from: SocketAddr, refusal: &Refusal) {
        let peer_id = peer.map(|peer| peer.to_string()).unwrap_or_default();
        if self.should_log(peer, refusal, self.clock.now()) {
            report!(
                self.events,
                Info,
                "peer_refused",
                "refused a peer's certificate",
                peer = peer_id,
                from = from,
                refusal = refusal
            );
        } else {
            tracing::debug!(peer = peer_id, %from, %refusal, "refused a peer's certificate again");
        }
    }

    fn should_log(&self, peer: Option<NodeId>, refusal: &Refusal, now: Timestamp) -> bool {
        let key = (peer, refusal.label());
        let mut logged_at = self.logged_at.lock();
        logged_at.retain(|_, at| now.since(*at) < PAUSE);
        let should_log = logged_at.len() < PEERS_MAX && !logged_at.contains_key(&key);
        if should_log {
            logged_at.insert(key, now);
        }
        should_log
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_are_deduplicated_and_bounded() {
        let log = RefusalLog::default();
        let peer = |n: u8| Some(NodeId::from_bytes([n; 32]));
        let at = |since_start| Timestamp::from_start(since_start);
        let should_log = |n, refusal, moment| log.should_log(peer(n), &refusal, at(moment));
        assert!(
            should_log(0, Refusal::Revoked, Duration::ZERO) && !should_log(0, Refusal::Revoked, PAUSE / 2)
        );
        assert!(should_log(0, Refusal::Expired, Duration::ZERO));
        let others = (1..=200).filter(|n| should_log(*n, Refusal::Revoked, PAUSE / 2));
        assert_eq!(others.count(), PEERS_MAX - 2);
        assert!(should_log(0, Refusal::Revoked, PAUSE));
    }
}
