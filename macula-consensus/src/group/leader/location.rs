//! Tracks the site and reachability of nodes, and ignores transient changes.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use macula_proto::{NetworkInfo, NodeId, Timestamp};

/// Time a new location must be stable before it is accepted. Longer than a node takes to detect that it is
/// private.
pub(super) const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Time after which a tested node that reports no test result counts as local. Every node is untested for a
/// moment after a restart.
const UNTESTED_MAX: Duration = Duration::from_secs(30);

/// The part of a [`NetworkInfo`] that affects voter placement. The default is the location of a node without
/// a report, such as one of an older release, which could be anywhere.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Location {
    pub(super) is_reported: bool,
    pub(super) is_private: bool,
    pub(super) is_metered: bool,
    /// Whether other private nodes probably need a relay to reach the node.
    pub(super) is_relayed: bool,
    /// The uplink that the node shares with others, if any.
    pub(super) site: Option<IpAddr>,
}

impl Location {
    pub(super) fn is_public(self) -> bool {
        self.is_reported && !self.is_private
    }

    /// Returns whether the node should vote only if no other node can take its place.
    pub(super) const fn is_last_resort(self) -> bool {
        self.is_metered || self.is_relayed
    }
}

impl From<&NetworkInfo> for Location {
    fn from(info: &NetworkInfo) -> Self {
        Self {
            is_reported: true,
            is_private: info.is_private(),
            is_metered: info.is_metered,
            is_relayed: info.is_relayed,
            site: info.site,
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct History {
    /// The latest report, or `None` if the node is untested.
    reported: Option<Location>,
    since: Timestamp,
    settled: Option<Location>,
}

/// The settled locations of a group's members and candidates.
#[derive(Debug, Default)]
pub(super) struct Locations {
    nodes: BTreeMap<NodeId, History>,
}

impl Locations {
    /// Updates the locations of `nodes`, and forgets all others.
    pub(super) fn note(
        &mut self,
        now: Timestamp,
        nodes: impl Iterator<Item = NodeId>,
        networks: &BTreeMap<NodeId, NetworkInfo>,
    ) {
        let update = |node: NodeId| {
            let reported = networks.get(&node).map(Location::from);
            let first = History { reported, since: now, settled: reported };
            let mut history = self.nodes.get(&node).copied().unwrap_or(first);
            if history.reported != reported {
                history.reported = reported;
                history.since = now;
            }
            let delay = match (history.settled, reported) {
                (None, Some(_)) => Duration::ZERO,
                (Some(_), None) => UNTESTED_MAX,
                _ => SETTLE_TIME,
            };
            if now.since(history.since) >= delay {
                history.settled = Some(reported.unwrap_or_default());
            }
            (node, history)
        };
        self.nodes = nodes.map(update).collect();
    }

    /// Returns the location of `node`, or `None` if it is too early to tell.
    pub(super) fn get(&self, node: &NodeId) -> Option<Location> {
        self.nodes.get(node)?.settled
    }

    /// Returns whether `node` is a member or a candidate.
    pub(super) fn contains(&self, node: &NodeId) -> bool {
        self.nodes.contains_key(node)
    }

    /// Returns whether no node is known to be public or private, as in a mesh on one LAN or VPN.
    pub(super) fn is_lan(&self) -> bool {
        self.nodes
            .values()
            .all(|node| node.reported.is_none() && node.settled.unwrap_or_default() == Location::default())
    }
}
