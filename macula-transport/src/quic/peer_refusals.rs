//! Tracks peers that refuse this node's certificate. They may know of a revocation that this node has missed.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::{NodeId, Timestamp};
use parking_lot::Mutex;

use super::certificate_warning::CertificateWarning;
use crate::Refusal;

/// Maximum number of tracked peers.
const PEERS_MAX: usize = 64;
/// Age at which a refusal becomes stale. Stale refusals are only discarded when some peer accepts this node.
const STALE_AFTER: Duration = Duration::from_secs(15 * 60);

#[derive(Debug, Default)]
pub(crate) struct PeerRefusals(Mutex<RefusalTable>);

#[derive(Debug, Default)]
struct RefusalTable {
    by_peer: BTreeMap<NodeId, RefusalRecord>,
    /// When each kind of refusal was last logged.
    logged: BTreeMap<&'static str, Timestamp>,
}

#[derive(Debug)]
struct RefusalRecord {
    refusal: Refusal,
    since: Timestamp,
}

impl PeerRefusals {
    /// Records a refusal if it concerns this node's certificate, and logs a warning. The warning is
    /// suppressed if a refusal of the same kind is still recorded or was logged within [`STALE_AFTER`].
    pub(crate) fn refused(&self, peer: NodeId, refusal: Refusal, now: Timestamp) {
        if !refusal.is_of_certificate() {
            return;
        }
        if self.0.lock().note(peer, &refusal, now) {
            tracing::warn!("{}", CertificateWarning::by_peer(peer, refusal));
        }
    }

    /// Records that `peer` accepted this node.
    pub(crate) fn accepted(&self, peer: &NodeId, now: Timestamp) {
        self.0
            .lock()
            .by_peer
            .retain(|refuser, record| refuser != peer && now.since(record.since) < STALE_AFTER);
    }

    /// Clears all refusals after this node's certificate has changed.
    pub(crate) fn forget(&self) {
        *self.0.lock() = RefusalTable::default();
    }

    /// Returns a warning for the oldest refusal. Revocations come first, because renewing the certificate does not
    /// fix them. Expiries come last, because the peer's clock may be wrong.
    pub(crate) fn first(&self) -> Option<CertificateWarning> {
        let table = self.0.lock();
        let (peer, record) = table.by_peer.iter().min_by_key(|(_, it)| {
            (it.refusal != Refusal::Revoked, it.refusal == Refusal::Expired, it.since)
        })?;
        Some(CertificateWarning::by_peer(*peer, record.refusal.clone()))
    }
}

impl RefusalTable {
    /// Records a refusal if there is capacity, and returns whether it should be logged.
    fn note(&mut self, peer: NodeId, refusal: &Refusal, now: Timestamp) -> bool {
        let kind = refusal.label();
        let is_known = self.by_peer.values().any(|record| record.refusal.label() == kind);
        if self.by_peer.len() < PEERS_MAX || self.by_peer.contains_key(&peer) {
            let record = self
                .by_peer
                .entry(peer)
                .or_insert_with(|| RefusalRecord { refusal: refusal.clone(), since: now });
            record.refusal = refusal.clone();
        }
        let is_fresh = |at: &Timestamp| now.since(*at) < STALE_AFTER;
        let should_log = !is_known && !self.logged.get(kind).is_some_and(is_fresh);
        if should_log {
            self.logged.insert(kind, now);
        }
        should_log
    }
}

#[cfg(test)]
#[path = "peer_refusals_test.rs"]
mod tests;
