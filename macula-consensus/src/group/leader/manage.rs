//! Membership changes requested by operators and by nodes that leave the mesh.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_proto::NodeId;
use macula_proto::erase::boxed;
use macula_transport::Transport;
use tokio::time::Instant;

use super::placement::Step;
use super::request::{ManageError, ReplySender};
use super::task::TRANSFER_TIMEOUT;
use crate::group::admin::AdminChange;
use crate::group::leader::planner::{Unwilling, admission};
use crate::group::leader::task::{Done, LeaderTask, apply_step};
use crate::group::wire::message::{Manage, RequestBody};
use crate::objects::Command;
use crate::raft::{Group, GroupError, GroupStatus};
use crate::{LogStore, VoterId};

/// Maximum number of nodes prompted at once to replace a departing voter.
const PROMPTED_MAX: usize = 3;

/// The reason for removing a member.
#[derive(Clone, Copy, Debug)]
enum Removal {
    /// An operator removed the member. The removal is replicated, so that later leaders do not readmit it.
    Ordered(NodeId),
    /// The node is leaving the mesh.
    Leaves(NodeId),
}

impl<T: Transport, S: LogStore> LeaderTask<T, S> {
    /// Carries out an operator's membership change.
    pub(super) fn manage(&mut self, manage: Manage, answer: ReplySender) {
        let status = self.group.status();
        let peers = self.agent.env.peers.clone();
        let planned = if status.is_leader() {
            match manage {
                Manage::Add(node) if peers.is_present(&node) && !self.agent.guard.may_be_member(node) => {
                    Err(Unwilling::Barred(node).into())
                }
                Manage::Add(node) => {
                    let is_there = peers.others(&self.agent.realm).contains(&node);
                    self.messenger.prompt(node, RequestBody::Discover);
                    self.update_dismissed();
                    if self
                        .group
                        .with_objects(|objects| objects.dismissed().any(|dismissed| *dismissed == node))
                    {
                        self.propose(Command::Readmit { node });
                    }
                    let invited = self.planner.invite(node, &status, is_there);
                    if invited.is_ok() && node != status.me.node {
                        // Tell the node, so that it can renew the invitation if the leader changes first.
                        self.messenger.prompt(node, RequestBody::Manage(Manage::Add(node)));
                    }
                    invited.map(|()| None).map_err(ManageError::from)
                }
                Manage::Remove(node) => {
                    match self.planner.remove(node, &status, |node| peers.is_gone(node)) {
                        // The leader is removing itself, so transfer leadership first. The next leader
                        // performs and records the removal.
                        Ok(_) if node == status.me.node => {
                            let retry = Err(GroupError::NotLeader { leader: None });
                            return self.transfer(None, &status, answer, retry);
                        }
                        step => step.map(|step| Some((node, step))).map_err(ManageError::from),
                    }
                }
                Manage::Transfer(Some(to)) if to == status.me.node => {
                    self.planner.pin_leader(status.term);
                    Ok(None)
                }
                Manage::Transfer(to) => return self.transfer(to, &status, answer, Ok(())),
            }
        } else {
            Err(ManageError::NotLeader)
        };
        match planned {
            Ok(Some(_)) if self.stepping => {
                let _ = answer.send(Err(ManageError::Busy));
            }
            Ok(Some((node, step))) => self.remove(step, Removal::Ordered(node), answer),
            Ok(None) => {
                let _ = answer.send(Ok(()));
            }
            Err(cause) => {
                let _ = answer.send(Err(cause));
            }
        }
    }

    /// Removes a node that is leaving the mesh. It may rejoin later.
    pub(super) fn remove_departing(&mut self, node: NodeId, answer: ReplySender) {
        let status = self.group.status();
        let peers = &self.agent.env.peers;
        let votes = status.voters.iter().any(|voter| voter.node == node);
        let is_departing = votes && self.planner.is_departing(self.agent.env.clock.now(), &node);
        let planned = match status.is_leader() {
            false => Err(ManageError::NotLeader),
            true if self.stepping || is_departing => Err(ManageError::Busy),
            true => Ok(self.planner.remove_departing(node, &status, |node| peers.is_gone(node))),
        };
        match planned.and_then(|step| step.map_err(ManageError::from)) {
            Ok(step) => self.remove(step, Removal::Leaves(node), answer),
            // The node is not a member, so this is a retry of a removal that already succeeded.
            Err(ManageError::Unwilling(Unwilling::NoMember(_))) => _ = answer.send(Ok(())),
            Err(cause) => _ = answer.send(Err(cause)),
        }
    }

    /// Removes a member after checking that a majority of the remaining voters responds. Otherwise an
    /// undetected failure could leave the change half done and stall the group.
    fn remove(&mut self, step: Step, removal: Removal, answer: ReplySender) {
        self.stepping = true;
        let group = self.group.clone();
        let messenger = self.messenger.clone();
        let timeout = self.group.timing().silence_max();
        self.work.spawn(boxed(async move {
            if let Step::SetVoters(rest) = &step
                && let Some(missing) = missing_for_quorum(&group, rest, timeout).await
            {
                return match removal {
                    Removal::Ordered(_) => {
                        let _ = answer.send(Err(ManageError::Unresponsive(missing)));
                        Done::Step(None, Err(GroupError::NoQuorum))
                    }
                    Removal::Leaves(node) => Done::Missed(node, answer),
                };
            }
            let removing = async {
                if let Removal::Ordered(node) = removal {
                    group.propose(&Command::Dismiss { node }).await?;
                }
                apply_step(&group, step).await
            };
            let removed = removing.await;
            if let (Removal::Ordered(node), true) = (removal, removed.is_ok()) {
                messenger.prompt(node, RequestBody::Discover);
            }
            Done::Step(Some(answer), removed)
        }));
    }

    /// Prompts non-members to offer themselves as a replacement for a departing voter that the quorum still
    /// needs. Replies with `Busy`, so that the voter retries its withdrawal.
    pub(super) fn replace(&mut self, node: NodeId, answer: ReplySender) {
        self.stepping = false;
        self.planner.part(self.agent.env.clock.now(), node);
        // Update the planner first, so that it accepts the offers of the prompted nodes.
        self.manage_members();
        let status = self.group.status();
        let is_member =
            |node: &NodeId| status.voters.iter().chain(&status.learners).any(|member| member.node == *node);
        let mut others = admission::candidates(&status, &*self.agent);
        others.retain(|node| !is_member(node));
        for other in self.agent.sample(&others, PROMPTED_MAX) {
            self.messenger.prompt(other, RequestBody::Discover);
        }
        let _ = answer.send(Err(ManageError::Busy));
    }

    /// Transfers leadership and replies with `then` on success.
    fn transfer(
        &mut self,
        to: Option<NodeId>,
        status: &GroupStatus,
        answer: ReplySender,
        then: Result<(), GroupError>,
    ) {
        let Some(successor) = self.successor(to, status) else {
            let why = to.map_or(ManageError::NoSuccessor, |to| Unwilling::NoVoter(to).into());
            let _ = answer.send(Err(why));
            return;
        };
        let group = self.group.clone();
        let messenger = self.messenger.clone();
        let may_repeat = self.agent.guard.check_change(status.me.node, AdminChange::Transfer(to)).is_ok();
        self.work.spawn(boxed(async move {
            let transferred = group.transfer(successor, TRANSFER_TIMEOUT).await;
            if let Some(to) = to.filter(|_| may_repeat && transferred.is_ok()) {
                // Repeat the request to the new leader, to mark it as chosen by an operator.
                messenger.prompt(to, RequestBody::Manage(Manage::Transfer(Some(to))));
            }
            Done::Step(Some(answer), transferred.and(then))
        }));
        self.stepping = true;
    }

    /// Picks the transfer target: `to` if given, otherwise the responsive voter with the longest log,
    /// preferring those that are not private.
    fn successor(&self, to: Option<NodeId>, status: &GroupStatus) -> Option<VoterId> {
        let peers = &self.agent.env.peers;
        let heard = self.group.heard();
        let timeout = self.group.timing().silence_max();
        let answers = |voter: &VoterId| heard.get(voter).copied().flatten().is_some_and(|age| age <= timeout);
        let others = status.voters.iter().filter(|voter| **voter != status.me && !peers.is_gone(&voter.node));
        others
            .filter(|voter| to.is_none_or(|to| voter.node == to))
            .max_by_key(|voter| {
                (
                    answers(voter),
                    !self.planner.is_private(voter),
                    status.matched.get(voter).copied().flatten(),
                )
            })
            .copied()
    }
}

/// Returns a silent voter, unless a majority of `voters` responds to this leader within `timeout`.
async fn missing_for_quorum<S: LogStore>(
    group: &Group<S>,
    voters: &BTreeSet<VoterId>,
    timeout: Duration,
) -> Option<NodeId> {
    let started = Instant::now();
    // Trigger a heartbeat instead of waiting for the next one.
    let _ = tokio::time::timeout(timeout, group.next_round(true)).await;
    let missing = || {
        let since = started.elapsed();
        let heard = group.answered();
        let is_silent = |voter: &&VoterId| {
            let age = heard.get(*voter).copied().flatten();
            **voter != group.me() && age.is_none_or(|age| age > since)
        };
        let tolerated = voters.len().saturating_sub(1) / 2;
        voters.iter().filter(is_silent).nth(tolerated).map(|voter| voter.node)
    };
    match group.wait_until(timeout.saturating_sub(started.elapsed()), |_| missing().is_none()).await {
        Some(_) => None,
        None => missing(),
    }
}
