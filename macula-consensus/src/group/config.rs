//! Coordination settings.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_proto::NodeId;

use super::injected_bug::CoordinationBug;
use crate::lease::HolderConfig;
use crate::raft::Timing;

/// How a realm's group is created if none exists yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Founding {
    /// This node founds the group alone, and other nodes join later. Use this only on a node that does not
    /// itself join an existing mesh. If it meets another group later, one that has no logs yields.
    Alone,
    /// These nodes found the group together. Each must have the same list, and the list must include this
    /// node.
    With(BTreeSet<NodeId>),
    /// Another node founds the group.
    #[default]
    Others,
}

/// Coordination settings of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CoordinationConfig {
    /// How a missing group is created. Defaults to [`Founding::Others`].
    pub founding: Founding,
    /// Number of nodes expected at the first start, if all of them use [`Founding::Others`]. The node with
    /// the lowest id founds the group once it sees this many nodes, including itself, that have never been in
    /// a group. Nodes that can vote [may go first](super::Peers::prefers_eligible_founder). Defaults to 0, which disables this way
    /// of founding.
    pub founders_expected: usize,
    /// Heartbeat and election timeouts. Must be the same on all members. The timeouts grow with
    /// [`Peers::round_trip`](super::Peers::round_trip).
    pub timing: Timing,
    /// Target number of voters: 1, 3, 5 or 7. Defaults to 3, which tolerates one failure.
    pub voters: usize,
    /// Whether this node may become a voter. Defaults to `true`.
    pub eligible: bool,
    /// Time after which an absent member is removed from the group. A voter is never removed without a
    /// replacement, but a dead voter is replaced within seconds if another node has caught up. Defaults to 5
    /// minutes.
    pub replace_after: Duration,
    /// Time to live of this node's session. If the node dies, its elections and locks fail over after about
    /// this long. Defaults to 1 second.
    pub session_ttl: Duration,
    /// Safety margins subtracted from the session's time to live.
    pub lease: HolderConfig,
    /// A bug to inject, for tests. Defaults to `None`.
    #[cfg(feature = "testing")]
    pub plant: Option<CoordinationBug>,
}

impl CoordinationConfig {
    /// Returns whether a test has injected this bug.
    #[cfg(feature = "testing")]
    pub(crate) fn has(&self, plant: CoordinationBug) -> bool {
        self.plant == Some(plant)
    }

    #[cfg(not(feature = "testing"))]
    pub(crate) const fn has(&self, _plant: CoordinationBug) -> bool {
        false
    }
}

impl Default for CoordinationConfig {
    fn default() -> Self {
        Self {
            founding: Founding::Others,
            founders_expected: 0,
            timing: Timing::LAN,
            voters: 3,
            eligible: true,
            replace_after: Duration::from_secs(300),
            session_ttl: Duration::from_secs(1),
            lease: HolderConfig::default(),
            #[cfg(feature = "testing")]
            plant: None,
        }
    }
}
