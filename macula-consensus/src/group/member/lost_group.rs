//! Decides whether a potential founder may replace a group of which no voter is in the mesh.
//!
//! An outage looks the same as a loss, and a second group would grant the locks of the first. The node therefore waits,
//! unless an operator has rebuilt it in place of the voter, or confirms the loss.

use std::time::Duration;

use macula_proto::NodeId;
use macula_transport::Transport;

use super::agent::Agent;
use crate::LogStore;
use crate::group::config::Founding;
use crate::group::wire::fields::NO_STORAGE;
use crate::group::wire::message::{GroupInfo, Reply};
use crate::group::wire::messenger::Messenger;
use crate::objects::FencingToken;
use crate::raft::GroupStatus;

/// Time in which a node that has just joined learns of the live members.
const LEARNING_TIME: Duration = Duration::from_secs(1);

impl<T: Transport, S: LogStore> Agent<T, S> {
    /// Returns the group without live voters that keeps this node from founding one.
    pub(crate) fn absent_group(&self) -> Option<GroupInfo> {
        let peers = &self.env.peers;
        if self.config.founding != Founding::Alone || peers.is_restored() || self.replica().is_some() {
            return None;
        }
        let info = self.known().or_else(|| self.state.lock().previous.clone())?;
        (self.may_return(&info) && self.is_absent(&info) && self.may_found().unwrap_or(false)).then_some(info)
    }

    /// Returns whether a reported group was probably in this node's memory before its restart. Idle clients keep reporting it.
    pub(super) fn has_ended_with_last_run(&self, info: &GroupInfo) -> bool {
        self.env.peers.may_have_forgotten() && self.has_ended(info)
    }

    /// Returns whether a group's voter is absent, and is not known to have a disk.
    pub(super) fn has_ended(&self, info: &GroupInfo) -> bool {
        !self.may_return(info) && self.is_absent(info)
    }

    /// Returns whether a voter of this node's last group has returned with its replica, but has yet to open it.
    pub(super) fn awaits_returned_voter(&self, replies: &[(NodeId, Reply)]) -> bool {
        let previous = self.state.lock().previous.clone();
        let Some(info) = previous.filter(|info| self.env.peers.are_all_founders() && self.may_return(info))
        else {
            return false;
        };
        replies.iter().any(|(node, reply)| {
            reply.storage == NO_STORAGE
                && reply.info.is_none()
                && info.voters.iter().any(|voter| voter.node == *node)
        })
    }

    /// Records whether a live voter of a reported group has a disk, which the membership no longer shows once it is gone.
    pub(super) fn note_disks(&self, info: &GroupInfo) {
        let peers = &self.env.peers;
        if peers.may_have_forgotten()
            && info.voters.iter().any(|voter| peers.is_present(&voter.node) && peers.is_eligible(&voter.node))
        {
            self.state.lock().durable_group = Some(info.group);
        }
    }

    /// Returns whether no voter that this node's replica knows is in the mesh.
    pub(super) fn has_lost(&self, status: &GroupStatus) -> bool {
        let others = self.env.peers.others(&self.realm);
        let reported = self.known().map(|info| info.voters).unwrap_or_default();
        let mut voters = status.voters.iter().chain(reported.iter().filter(|_| status.voters.is_empty()));
        voters.all(|voter| !others.contains(&voter.node))
    }

    fn is_absent(&self, info: &GroupInfo) -> bool {
        let others = self.env.peers.others(&self.realm);
        !info.voters.is_empty() && info.voters.iter().all(|voter| !others.contains(&voter.node))
    }

    /// Returns whether a group may outlast the absence of its voters. In a mesh without disks, it ends with its founder.
    fn may_return(&self, info: &GroupInfo) -> bool {
        let peers = &self.env.peers;
        let has_disks = info.voters.len() > 1 || self.state.lock().durable_group == Some(info.group);
        has_disks || self.config.eligible || peers.others(&self.realm).iter().any(|node| peers.is_site(node))
    }

    /// Returns the [absent group](Self::absent_group), unless a live node is known to have a copy to recover.
    pub(crate) fn replaceable_group(&self) -> Option<GroupInfo> {
        let survivor = self.state.lock().survivor;
        self.absent_group()
            .filter(|_| survivor.is_none_or(|node| !self.env.peers.others(&self.realm).contains(&node)))
    }

    /// Records an operator's confirmation that the absent group is lost. Returns whether there is one.
    pub(crate) fn confirm_loss(&self) -> bool {
        let Some(info) = self.replaceable_group() else { return false };
        self.state.lock().given_up = Some(info.group);
        self.called.notify_one();
        true
    }

    /// Returns the absent group if an operator's action shows that it is lost.
    fn lost_group(&self) -> Option<GroupInfo> {
        let info = self.replaceable_group()?;
        let is_replaced =
            self.config.eligible && info.voters.iter().all(|voter| self.env.peers.replaces(&voter.node));
        (is_replaced || self.state.lock().given_up == Some(info.group)).then_some(info)
    }
}

impl<T: Transport, S: LogStore> Messenger<T, S> {
    /// Returns whether this node must replace a lost group, after asking all live nodes for a copy of it.
    pub(super) async fn verify_loss(&self) -> bool {
        let agent = &self.agent;
        if agent.lost_group().is_none() {
            // A confirmation does not extend to a later outage.
            agent.state.lock().given_up = None;
            return false;
        }
        tokio::time::sleep(LEARNING_TIME).await;
        let replies = self.discover(agent.env.peers.others(&agent.realm).into_iter().collect()).await;
        let survivor = replies.iter().find(|(_, reply)| reply.applied != FencingToken::default());
        agent.state.lock().survivor = survivor.map(|(node, _)| *node);
        agent.lost_group().is_some()
    }
}
