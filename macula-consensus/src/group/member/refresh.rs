//! Paces the discovery rounds of a node that the group does not need, in a mesh with private or metered nodes.
//!
//! Such a node corrects stale information when it next makes a request. Until then, it contacts the group only
//! when the leader prompts it, when a voter disappears or returns, and at growing intervals.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_proto::NodeId;
use macula_transport::Transport;

use crate::LogStore;
use crate::group::member::agent::Agent;

/// Interval between local checks of the voters' liveness.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Time until the first periodic round. It doubles up to [`REFRESH_INTERVAL_MAX`].
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(60);

/// Longest interval between a node's attempts to refresh its information about the group.
pub(crate) const REFRESH_INTERVAL_MAX: Duration = Duration::from_secs(3_600);

/// The schedule of a non-member's discovery rounds.
#[derive(Default)]
pub(crate) struct Refresh {
    interval: Duration,
    /// The voters that were absent at the last check.
    absent: BTreeSet<NodeId>,
}

impl Refresh {
    /// Completes when the next round is due.
    pub(crate) async fn until_due<T: Transport, S: LogStore>(&mut self, agent: &Agent<T, S>) {
        let peers = &agent.env.peers;
        let mut waited = Duration::ZERO;
        self.interval = self.interval.max(REFRESH_INTERVAL_MIN);
        while waited < self.interval {
            tokio::time::sleep(CHECK_INTERVAL).await;
            waited += CHECK_INTERVAL;
            let voters = agent.voters().into_iter().map(|voter| voter.node);
            let absent = voters.filter(|node| peers.is_gone(node) || !peers.is_present(node)).collect();
            if self.absent != absent {
                *self = Self { interval: REFRESH_INTERVAL_MIN, absent };
                return;
            }
        }
        self.interval = (self.interval * 2).min(REFRESH_INTERVAL_MAX);
    }
}

impl<T: Transport, S: LogStore> Agent<T, S> {
    /// Returns whether the mesh has private or metered nodes, so that periodic traffic must be avoided.
    pub(crate) fn saves_traffic(&self) -> bool {
        self.env.peers.networks().values().any(crate::group::peers::is_costly)
    }

    /// Returns the nodes to query instead of a random sample: those that asked for attention, and the leader or
    /// else the live voters. Returns `None` if the random sample is affordable or necessary.
    pub(crate) fn refresh_targets(&self) -> Option<BTreeSet<NodeId>> {
        let known = self.known().filter(|_| self.saves_traffic())?;
        let peers = &self.env.peers;
        let is_live = |node: &NodeId| *node != self.me() && peers.is_present(node) && !peers.is_gone(node);
        let mut targets: BTreeSet<_> =
            known.leader.map(|leader| leader.node).into_iter().filter(is_live).collect();
        if targets.is_empty() {
            targets.extend(known.voters.iter().map(|voter| voter.node).filter(is_live));
        }
        if targets.is_empty() {
            return None;
        }
        let mut state = self.state.lock();
        targets.extend(state.prompted_by.take());
        targets.extend(state.rival_hint.take());
        Some(targets)
    }
}
