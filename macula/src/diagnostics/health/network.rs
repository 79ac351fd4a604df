//! Collects the facts about a node's reachability and paths.

use std::collections::HashMap;

use macula_diagnostics::health::HealthFacts;
use macula_diagnostics::health::network::{ConnectionFacts, MemberPosition, NetworkFacts};
use macula_membership::{Member, MemberState, Membership as _};
use macula_proto::NodeId;

use crate::Node;

impl Node {
    pub(crate) fn network_facts(&self) -> NetworkFacts {
        let core = &self.inner.core;
        let operator = self.operator();
        let local = self.node_id();
        let name = |id: NodeId| core.naming.display(id);
        let remotes: HashMap<_, _> = operator.peers().iter().map(|peer| (peer.id, peer.remote)).collect();
        let connection = |id: NodeId| {
            let remote = *remotes.get(&id)?;
            let path = operator.path_to(&id).filter(|_| !operator.is_silent(&id))?;
            Some(ConnectionFacts { remote, relay: path.relay.map(name), path })
        };
        let position = |member: &Member| MemberPosition {
            name: if member.id() == local { "this node".into() } else { name(member.id()) },
            is_self: member.id() == local,
            is_settled: member.state == MemberState::Alive
                && operator.since(member.since) > HealthFacts::SETTLED_AFTER,
            info: member.network(),
            addrs: member.contact.addrs.clone(),
            connection: connection(member.id()),
        };
        let status = operator.network();
        NetworkFacts {
            relays: status.relays.iter().copied().filter(|id| !operator.is_silent(id)).map(name).collect(),
            members: core.membership.members().iter().map(position).collect(),
            status,
        }
    }

    /// Returns whether the node can use relays, which needs QUIC and a membership that carries tags.
    pub(crate) fn has_paths(&self) -> bool {
        let core = &self.inner.core;
        core.transport.as_quic().is_some() && core.membership.supports_tags()
    }
}
