//! Decides how far a peer's report of a group is trusted, so that no site can draw other nodes away from the servers.

use macula_proto::{NetworkInfo, NodeId, Reachability, Realm};

use crate::GroupId;
use crate::group::access::Guard;
use crate::group::peers::Peers;
use crate::group::wire::message::GroupInfo;

/// A peer's report of a group, as seen by this node.
pub(super) struct GroupReport<'a> {
    pub(super) from: NodeId,
    pub(super) info: &'a GroupInfo,
    pub(super) me: NodeId,
    pub(super) realm: &'a Realm,
    pub(super) peers: &'a dyn Peers,
    pub(super) guard: &'a Guard,
}

impl GroupReport<'_> {
    /// Returns whether the reporter may announce that a group has been replaced.
    pub(super) fn is_authoritative(&self) -> bool {
        self.may_replace_group(self.from)
    }

    /// Returns whether the reporter or one of the group's voters may do so.
    pub(super) fn is_endorsed(&self) -> bool {
        self.is_authoritative() || self.info.voters.iter().any(|voter| self.may_replace_group(voter.node))
    }

    /// Operators may, and so may public servers. A returning voter cannot know the rights that the surviving server was
    /// given meanwhile, and would otherwise acknowledge writes beside the recovered group.
    fn may_replace_group(&self, node: NodeId) -> bool {
        let is_public = |network: &NetworkInfo| network.reachability == Reachability::Public;
        self.guard.check_recovery(node, self.me).is_ok()
            || !self.peers.is_site(&node) && self.peers.networks().get(&node).is_some_and(is_public)
    }

    /// Returns whether a node that is looking for its group must pass over this one. `previous` is the group that it
    /// has last used. Without one, a site prefers a server's report for as long as it `may_wait`.
    pub(super) fn is_diversion(&self, previous: Option<GroupId>, may_wait: bool) -> bool {
        let is_site = |node: &NodeId| self.peers.is_site(node);
        let is_server = |node: &NodeId| !is_site(node) && self.peers.is_eligible(node);
        let is_of_sites = self.info.voters.iter().all(|voter| is_site(&voter.node));
        let is_suspect = match previous {
            Some(previous) => {
                previous != self.info.group && (is_of_sites || self.info.replaces.contains(&previous))
            }
            None => {
                is_of_sites
                    && may_wait
                    && is_site(&self.me)
                    && self.peers.others(self.realm).iter().any(is_server)
            }
        };
        is_suspect && !self.is_endorsed()
    }
}
