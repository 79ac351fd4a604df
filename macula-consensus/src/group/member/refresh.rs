//! Paces the discovery rounds of a node that the group does not need, in a mesh with private or metered nodes.
//!
//! Such a node corrects stale information when it next makes a request. Until then, it contacts the group only
//! when the leader prompts it, when a voter disappears or returns, and at growing intervals.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_proto::{Backoff, NodeId, Timestamp};
use macula_transport::Transport;

use crate::LogStore;
use crate::group::member::agent::Agent;

/// Interval between scans while nothing suggests a rival group.
pub(crate) const RIVAL_SCAN_INTERVAL: Duration = Duration::from_secs(10);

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
        self.interval = Backoff::new(REFRESH_INTERVAL_MIN, REFRESH_INTERVAL_MAX).after(self.interval);
    }
}

/// State of the last scan.
pub(crate) struct RivalScan {
    pub(super) at: Timestamp,
    /// Present nodes that have already been queried.
    pub(super) queried: BTreeSet<NodeId>,
    /// Whether the group was quiet at the last check.
    pub(super) was_quiet: bool,
}

impl RivalScan {
    pub(crate) const fn at(at: Timestamp) -> Self {
        Self { at, queried: BTreeSet::new(), was_quiet: false }
    }
}
