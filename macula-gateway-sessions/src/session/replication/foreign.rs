//! Tracks the members beyond a scope's boundary. Their gateways share no sessions with this one, and only exchange
//! [reports](super::reconcile) of missed messages with it.

use std::collections::{BTreeMap, BTreeSet};

use macula::network::{MemberNetwork, Reachability};
use macula::{Node, NodeId};

#[derive(Default)]
pub(super) struct ForeignMembers {
    /// Whether each of them runs a gateway.
    members: BTreeMap<NodeId, bool>,
    /// Those that are connected to this node anyway, because one of the two is public or both are in one LAN.
    near: BTreeSet<NodeId>,
}

impl ForeignMembers {
    pub(super) fn of(node: &Node, networks: &BTreeMap<NodeId, MemberNetwork>) -> Self {
        let members = node.operator().proxy().foreign();
        let reachability = |id: &NodeId| networks.get(id).map(|it| it.reachability).unwrap_or_default();
        let own = reachability(&node.node_id());
        let is_near = |id: &NodeId| {
            let both = [own, reachability(id)];
            both.contains(&Reachability::Public) || !both.contains(&Reachability::Private)
        };
        Self { near: members.keys().copied().filter(is_near).collect(), members }
    }

    pub(super) fn contains(&self, id: &NodeId) -> bool {
        self.members.contains_key(id)
    }

    pub(super) fn is_gateway(&self, id: &NodeId) -> bool {
        self.members.get(id) == Some(&true)
    }

    pub(super) fn is_near(&self, id: &NodeId) -> bool {
        self.near.contains(id)
    }
}
