//! Remembers which nodes this one reaches directly, and which through another voter.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Time for which a probe result stays valid.
const PROBE_TTL: Duration = Duration::from_secs(1);

/// Time after which the connection to an unresponsive live node is suspect, since the node's address may have
/// changed.
const STALE_AFTER: Duration = Duration::from_secs(3);

/// Maximum number of cached probe results.
const PROBE_RESULTS_MAX: usize = 32;

/// The latest result of probing a node.
#[derive(Clone, Copy, Debug)]
struct ProbeResult {
    is_reached: bool,
    /// Time at which `is_reached` last changed.
    since: Instant,
    at: Instant,
}

/// Direct reachability of other nodes.
#[derive(Debug, Default)]
pub(crate) struct Reach {
    found: Mutex<BTreeMap<NodeId, ProbeResult>>,
    /// Target and time of the last successfully forwarded request.
    relayed: Mutex<Option<(NodeId, Instant)>>,
}

impl Reach {
    pub(super) fn note(&self, node: NodeId, is_reached: bool) {
        let mut all = self.found.lock();
        let at = Instant::now();
        if all.len() >= PROBE_RESULTS_MAX {
            all.clear();
        }
        let before = all.get(&node).filter(|found| found.is_reached == is_reached);
        let since = before.map_or(at, |found| found.since);
        all.insert(node, ProbeResult { is_reached, since, at });
    }

    fn found(&self, node: &NodeId) -> Option<ProbeResult> {
        self.found.lock().get(node).copied()
    }

    /// Returns whether `node` has been unreachable for [`STALE_AFTER`].
    pub(super) fn is_stale(&self, node: &NodeId) -> bool {
        self.found(node).is_some_and(|found| !found.is_reached && found.since.elapsed() >= STALE_AFTER)
    }

    /// Returns whether requests recently reached `node` through a forwarder.
    pub(crate) fn is_forwarded_to(&self, node: &NodeId) -> bool {
        self.relayed.lock().is_some_and(|(to, at)| to == *node && at.elapsed() < PROBE_TTL * 2)
    }

    pub(crate) fn note_forwarded(&self, node: NodeId) {
        *self.relayed.lock() = Some((node, Instant::now()));
    }

    pub(crate) fn forget(&self, node: &NodeId) {
        self.found.lock().remove(node);
    }

    /// Returns whether the latest probe of `node` has failed, however long ago.
    pub(crate) fn has_failed(&self, node: &NodeId) -> bool {
        self.found(node).is_some_and(|found| !found.is_reached)
    }

    /// Returns the result of probing `node`, while that is valid.
    pub(crate) fn recent(&self, node: &NodeId) -> Option<bool> {
        self.found(node).filter(|found| found.at.elapsed() < PROBE_TTL).map(|found| found.is_reached)
    }
}
