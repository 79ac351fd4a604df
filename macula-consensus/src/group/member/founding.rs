//! Decides which node founds a missing group, and when.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_proto::NodeId;
use macula_proto::sort::CollectTree as _;
use macula_transport::Transport;

use super::run::Participant;
use crate::group::config::Founding;
use crate::group::wire::fields::NO_STORAGE;
use crate::group::wire::message::Reply;
use crate::group::wire::messenger::{DISCOVERY_FANOUT, DISCOVERY_TIMEOUT};
use crate::{LogStore, VoterId};

/// Number of nodes queried per round when searching for the expected founders, or before founding alone.
const SEARCH_FANOUT: usize = 64;

/// The reason why a potential founder is still waiting.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Waiting {
    #[error(
        "node {} is expected to found the group because it has the lowest id among the suitable founders: see \
         its log for the cause of the delay",
        .0.short()
    )]
    Lowest(NodeId),
    #[error(
        "founding the group requires that all nodes in `platform.founders` are running and have never been \
         in a group: waiting for {}",
        .0.iter().map(|node| node.short().to_string()).collect::<Vec<_>>().join(", ")
    )]
    Missing(Vec<NodeId>),
    #[error(
        "`platform.founders_expected` is {expected}, but the number of nodes that may found the group is \
         {found}. If no node is missing and the realm never had a group, set it to {found} on each of these \
         nodes and restart them"
    )]
    Count { expected: usize, found: usize },
    #[error(
        "this site founds no group until a server confirms that there is none: in a mesh without servers, set `platform.founders`"
    )]
    Servers,
}

impl<T: Transport, S: LogStore> Participant<T, S> {
    /// Returns the nodes to query while this node may still found the group.
    ///
    /// The expected founders must all reply in the same round, and a random sample could miss some of them.
    /// Founders that have replied before are therefore always included.
    pub(crate) fn founder_candidates(&self) -> BTreeSet<NodeId> {
        let expects_others =
            self.agent.config.founding == Founding::Others && self.agent.config.founders_expected > 0;
        if self.agent.group_id().is_some() {
            return self.messenger.discovery_targets(DISCOVERY_FANOUT);
        }
        if !expects_others {
            return self.first_targets();
        }
        let mut targets = self.messenger.discovery_targets(SEARCH_FANOUT);
        targets.extend(&*self.founders.lock());
        targets
    }

    /// Returns the nodes to ask for an unknown group. A site asks the servers before it calls other sites.
    fn first_targets(&self) -> BTreeSet<NodeId> {
        let agent = &self.agent;
        let mut servers = agent.env.peers.others(&agent.realm);
        servers.retain(|node| agent.leaves_founding_to(node));
        let mut targets = BTreeSet::new();
        if servers.is_empty() || agent.config.founding == Founding::Alone || agent.misses_group() {
            targets = self.messenger.discovery_targets(DISCOVERY_FANOUT);
        }
        if agent.config.founding == Founding::Alone {
            // This node may have forgotten a group that only a few others use.
            let mut others = agent.env.peers.others(&agent.realm);
            others.retain(|node| !agent.env.peers.is_site(node));
            targets.extend(agent.sample(&others, SEARCH_FANOUT));
        }
        targets.extend(agent.state.lock().prompted_by);
        if !servers.is_empty() {
            targets.extend(agent.sample(&servers, DISCOVERY_FANOUT));
        }
        targets
    }

    /// Returns whether this node should not found a group yet, because it is searching for peers, or has just lost a group whose
    /// leases may still be valid.
    pub(crate) fn is_too_early(&self) -> bool {
        let agent = &self.agent;
        let forgotten_at = agent.state.lock().forgotten_at;
        agent.env.peers.is_searching()
            || agent.env.peers.may_have_forgotten()
                && forgotten_at.is_some_and(|at| at.elapsed() < agent.config.session_ttl)
    }

    /// Returns whether this node would found a group alone, but should first hear from a member that was silent in the last
    /// round. Unless that member may found one too, the wait is limited. A node outside the realm refuses at once, and is not silent.
    pub(crate) fn awaits_replies(
        &self,
        asked: &BTreeSet<NodeId>,
        replies: &[(NodeId, Reply)],
        took: Duration,
    ) -> bool {
        let agent = &self.agent;
        let is_silent = |node: &NodeId| {
            replies.iter().all(|(replied, _)| replied != node)
                && (took >= DISCOVERY_TIMEOUT || !agent.env.transport.is_connected(node))
        };
        agent.config.founding == Founding::Alone
            && (agent.env.peers.are_all_founders() || !agent.misses_group())
            && asked.iter().any(is_silent)
    }

    /// Returns whether this node is a site that has not joined yet, or has no reply from any of the servers.
    fn must_ask_servers(&self, replies: &[(NodeId, Reply)]) -> bool {
        let peers = &self.agent.env.peers;
        let has_servers = || peers.others(&self.agent.realm).iter().any(|node| !peers.is_site(node));
        peers.is_site(&self.agent.me())
            && replies.iter().all(|(node, _)| peers.is_site(node))
            && (replies.is_empty() || has_servers() || peers.knows_of_server())
    }

    /// Returns the first of the expected founders that can vote. A founder without a disk passes its vote on only once two other
    /// nodes can take it, and the group would end with its restart until then.
    fn eligible_founder(&self, nodes: &BTreeSet<NodeId>) -> Option<NodeId> {
        let peers = &self.agent.env.peers;
        let all_agree = nodes.iter().all(|node| peers.prefers_eligible_founder(node));
        nodes.iter().copied().find(|node| all_agree && peers.is_eligible(node))
    }

    /// Returns the initial voters if this node should found the group now, or `None` if it is not a founder.
    pub(crate) fn founders(&self, replies: &[(NodeId, Reply)]) -> Option<Result<BTreeSet<VoterId>, Waiting>> {
        let me = self.agent.my_voter();
        // The discovery request has also told the responding nodes that the group is needed.
        let peers = &self.agent.env.peers;
        let is_chosen_site = peers.is_site(&me.node)
            && self.agent.config.founding == Founding::Others
            && self.agent.config.founders_expected == 1;
        let others = replies.iter().filter(|(node, reply)| {
            reply.storage != NO_STORAGE && (!is_chosen_site || peers.is_eligible(node))
        });
        let others = others.map(|(node, reply)| VoterId { node: *node, storage: reply.storage });
        let voters: BTreeSet<VoterId> = others.chain([me]).collect_tree();
        let nodes: BTreeSet<NodeId> = voters.iter().map(|voter| voter.node).collect_tree();
        *self.founders.lock() = nodes.iter().filter(|node| **node != me.node).copied().collect();
        if nodes.iter().any(|node| self.agent.leaves_founding_to(node)) {
            return None;
        }
        // A site that expects to be the only founder disregards this node, and so gets a head start.
        if !peers.is_eligible(&me.node)
            && nodes.iter().any(|node| *node != me.node && peers.is_site(node))
            && !self.agent.misses_group()
        {
            return None;
        }
        let lower = |nodes: &BTreeSet<NodeId>| nodes.first().copied().filter(|node| *node != me.node);
        let alone = || lower(&nodes).map_or_else(|| Ok([me].into()), |node| Err(Waiting::Lowest(node)));
        let expected = self.agent.config.founders_expected;
        Some(match &self.agent.config.founding {
            // If several nodes may found a group alone, the lowest id wins.
            Founding::Alone => alone(),
            // Among listed founders, the lowest id wins once all of them have reported an empty store.
            Founding::With(named) => match lower(named) {
                None if nodes == *named => Ok(voters),
                Some(node) if nodes == *named => Err(Waiting::Lowest(node)),
                _ => Err(Waiting::Missing(named.difference(&nodes).copied().collect())),
            },
            Founding::Others if expected == 0 => return None,
            Founding::Others if self.must_ask_servers(replies) => Err(Waiting::Servers),
            // Wait for all expected nodes. Otherwise a node that lost its disk could mistake an unreachable
            // group for a missing one.
            Founding::Others if nodes.len() == expected => match self.eligible_founder(&nodes) {
                Some(node) if node == me.node => Ok([me].into()),
                Some(node) => Err(Waiting::Lowest(node)),
                None => alone(),
            },
            Founding::Others => Err(Waiting::Count { expected, found: nodes.len() }),
        })
    }
}
