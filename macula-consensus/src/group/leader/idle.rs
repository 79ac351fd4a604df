//! Decides when a group becomes quiet, and wakes it when the liveness of a member changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use macula_proto::erase::boxed;
use macula_proto::sort::CollectTree as _;
use macula_proto::{NetworkInfo, NodeId};
use macula_transport::{StreamRx as _, StreamTx as _, Transport};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::silence::ANSWER_AGE_MAX;
use crate::group::member::agent::Agent;
use crate::group::peers::{Peers, is_costly};
use crate::group::wire::message::RequestBody;
use crate::raft::{Group, GroupStatus};
use crate::{LogStore, VoterId};

/// Time without activity after which a group becomes quiet.
const IDLE_AFTER: Duration = Duration::from_secs(5);

/// Delay before a connection between two voters is opened again.
const RECONNECT_DELAY: Duration = Duration::from_secs(30);

/// A member's record of its group's activity.
#[derive(Default)]
pub(super) struct Idleness {
    /// The other live members and the end of the log, at the last review.
    live: BTreeSet<VoterId>,
    last: Option<u64>,
    /// The tasks that hold connections to other voters.
    connections: BTreeMap<NodeId, AbortOnDropHandle<()>>,
}

impl Idleness {
    /// Lets an idle group become quiet, or wakes it. A group without private or metered members stays awake.
    pub(super) fn review<T: Transport, S: LogStore>(
        &mut self,
        agent: &Arc<Agent<T, S>>,
        group: &Group<S>,
        status: &GroupStatus,
        networks: &BTreeMap<NodeId, NetworkInfo>,
    ) {
        let peers = &*agent.env.peers;
        self.connect_private_voters(agent, status, networks);
        if !status.is_leader() {
            let is_sound = |leader: VoterId| is_live(peers, &leader) && !peers.is_suspect(&leader.node);
            if !status.leader.is_some_and(is_sound) {
                group.wake();
            }
            return;
        }
        let members = || status.voters.iter().chain(&status.learners);
        let live: BTreeSet<_> = members()
            .filter(|member| **member != status.me && is_live(peers, member))
            .copied()
            .collect_tree();
        let is_unchanged = live == self.live && status.last == self.last;
        self.live = live;
        self.last = status.last;
        let saves_traffic = members().any(|member| networks.get(&member.node).is_some_and(is_costly));
        if !(saves_traffic && is_unchanged && self.is_settled(group, status)) {
            group.wake();
        } else if group.last_activity().elapsed() >= IDLE_AFTER {
            group.with_quiet(|quiet| quiet.announce(&self.live));
        }
    }

    /// Returns whether the leader has a quorum, no sessions to expire, and nothing to replicate to live members.
    fn is_settled<S: LogStore>(&self, group: &Group<S>, status: &GroupStatus) -> bool {
        let heard = group.heard();
        let is_current = |member: &VoterId| {
            heard.get(member).copied().flatten().is_some_and(|age| age <= ANSWER_AGE_MAX)
                && status.matched.get(member) == Some(&status.last)
        };
        let votes = status.voters.iter().filter(|voter| **voter == status.me || self.live.contains(voter));
        votes.count() * 2 > status.voters.len()
            && !status.is_changing
            && status.applied == status.last
            && self.live.iter().all(is_current)
            && group
                .with_objects(|objects| !objects.is_recovering() && objects.times_to_live().next().is_none())
    }

    /// Keeps private followers connected to each other. They exchange no messages until the leader fails, and
    /// by then they may have no relay, because the leader was also their relay.
    fn connect_private_voters<T: Transport, S: LogStore>(
        &mut self,
        agent: &Arc<Agent<T, S>>,
        status: &GroupStatus,
        networks: &BTreeMap<NodeId, NetworkInfo>,
    ) {
        let is_private = |voter: &VoterId| networks.get(&voter.node).is_some_and(NetworkInfo::is_private);
        let connects = is_private(&status.me) && status.voters.contains(&status.me);
        let others =
            status.voters.iter().filter(|voter| connects && **voter > status.me && is_private(voter));
        let nodes: BTreeSet<_> = others.map(|voter| voter.node).collect_tree();
        self.connections.retain(|node, _| nodes.contains(node));
        for node in nodes {
            let hold = || AbortOnDropHandle::new(tokio::spawn(boxed(hold_connection(agent.clone(), node))));
            self.connections.entry(node).or_insert_with(hold);
        }
    }
}

fn is_live(peers: &dyn Peers, member: &VoterId) -> bool {
    peers.is_present(&member.node) && !peers.is_gone(&member.node)
}

/// Keeps a stream to `node` open, which exempts the connection from the idle timeout.
async fn hold_connection<T: Transport, S: LogStore>(agent: Arc<Agent<T, S>>, node: NodeId) {
    loop {
        let mut envelope = agent.envelope(RequestBody::Discover);
        envelope.group = agent.group_id();
        let Ok(frame) = envelope.to_frame() else { return };
        let mut delay = RECONNECT_DELAY;
        let opened = Instant::now();
        if let Ok((tx, mut rx)) = agent.env.transport.stream(node, frame).await {
            let draining = tx.draining();
            draining.run_until_cancelled(async { while let Ok(Some(_)) = rx.recv().await {} }).await;
            delay = delay.saturating_sub(opened.elapsed());
        }
        tokio::time::sleep(delay).await;
    }
}
