//! What others have the leader change: operators, and nodes that leave the mesh.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_proto::NodeId;
use macula_transport::Transport;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::consensus::group::leader::duty::{Done, Duties, call, make};
use crate::consensus::group::leader::planner::{Step, Unwilling};
use crate::consensus::group::wire::message::{Manage, Question};
use crate::consensus::objects::Command;
use crate::consensus::raft::{Group, GroupError, GroupStatus};
use crate::consensus::{LogStore, VoterId};

/// How long a planned change of leaders may take.
const TRANSFER_MAX: Duration = Duration::from_secs(2);

/// Voters that do not answer for so many heartbeats may be dead.
const BEATS_MAX: u32 = 3;

/// Nodes that are called at once to take a vote.
const CALLED_MAX: usize = 3;

/// Why a member is removed.
#[derive(Clone, Copy, Debug)]
enum Removal {
    /// An operator wants it. Later leaders do not take it again either.
    Ordered(NodeId),
    /// Its node leaves the mesh.
    Leaves(NodeId),
}

/// Who asked for a change is told what came of it.
pub(crate) type Answered = oneshot::Sender<Result<(), ManageError>>;

/// Why a change that was asked for is not made.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ManageError {
    #[error("this member does not lead")]
    NotLeader,
    #[error(transparent)]
    Unwilling(#[from] Unwilling),
    #[error(transparent)]
    Group(GroupError),
    #[error("another change of the members is under way")]
    Busy,
    #[error("no other live voter has the whole log")]
    NoSuccessor,
}

impl From<GroupError> for ManageError {
    fn from(error: GroupError) -> Self {
        match error {
            GroupError::NotLeader { .. } => Self::NotLeader,
            other => Self::Group(other),
        }
    }
}

impl<T: Transport, S: LogStore> Duties<T, S> {
    /// Makes a change that an operator asks for.
    pub(super) fn manage(&mut self, manage: Manage, answer: Answered) {
        let status = self.group.status();
        let peers = self.agent.env.peers.clone();
        let planned = if status.is_leader() {
            match manage {
                Manage::Add(node) => {
                    let is_there = peers.others(&self.agent.realm).contains(&node);
                    call(self.agent.clone(), node, Question::Where);
                    self.see_dismissed();
                    if self.group.look(|objects| objects.dismissed().any(|dismissed| *dismissed == node)) {
                        self.propose(Command::Readmit { node });
                    }
                    let invited = self.planner.invite(node, &status, is_there);
                    if invited.is_ok() && node != status.me.node {
                        // Should another one lead before it has a vote, it says so there.
                        call(self.agent.clone(), node, Question::Manage(Manage::Add(node)));
                    }
                    invited.map(|()| None).map_err(ManageError::from)
                }
                Manage::Remove(node) => {
                    match self.planner.remove(node, &status, |node| peers.is_gone(node)) {
                        // The next leader does it, and then knows whom not to take again.
                        Ok(_) if node == status.me.node => {
                            let asked_again = Err(GroupError::NotLeader { leader: None });
                            return self.transfer(None, &status, answer, asked_again);
                        }
                        step => step.map(|step| Some((node, step))).map_err(ManageError::from),
                    }
                }
                Manage::Transfer(Some(to)) if to == status.me.node => Ok(None),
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

    /// A node leaves the mesh: others vote without it, and take it again when it is back.
    pub(super) fn let_go(&mut self, node: NodeId, answer: Answered) {
        let status = self.group.status();
        let peers = &self.agent.env.peers;
        let votes = status.voters.iter().any(|voter| voter.node == node);
        let is_parting = votes && self.planner.is_parting(self.agent.env.clock.now(), &node);
        let planned = match status.is_leader() {
            false => Err(ManageError::NotLeader),
            true if self.stepping || is_parting => Err(ManageError::Busy),
            true => Ok(self.planner.let_go(node, &status, |node| peers.is_gone(node))),
        };
        match planned.and_then(|step| step.map_err(ManageError::from)) {
            Ok(step) => self.remove(step, Removal::Leaves(node), answer),
            // It asks again, as it has not heard that it is done.
            Err(ManageError::Unwilling(Unwilling::NoMember(_))) => _ = answer.send(Ok(())),
            Err(cause) => _ = answer.send(Err(cause)),
        }
    }

    /// Removes a member if those who are left can complete the change. With one more of them dead, whom nobody misses yet, it would stay half
    /// done, and the group stand still.
    fn remove(&mut self, step: Step, removal: Removal, answer: Answered) {
        self.stepping = true;
        let group = self.group.clone();
        let agent = self.agent.clone();
        let patience = self.agent.config.timing.heartbeat * BEATS_MAX;
        self.work.spawn(async move {
            if let Step::SetVoters(rest) = &step
                && !is_followed_by(&group, rest, patience).await
            {
                return match removal {
                    Removal::Ordered(_) => Done::Step(Some(answer), Err(GroupError::NoQuorum)),
                    Removal::Leaves(node) => Done::Missed(node, answer),
                };
            }
            let removing = async {
                if let Removal::Ordered(node) = removal {
                    group.propose(&Command::Dismiss { node }).await?;
                }
                make(&group, step).await
            };
            let removed = removing.await;
            if let (Removal::Ordered(node), true) = (removal, removed.is_ok()) {
                call(agent, node, Question::Where);
            }
            Done::Step(Some(answer), removed)
        });
    }

    /// A node that leaves cannot be spared: whoever is no member yet is called to take its vote. It asks again.
    pub(super) fn replace(&mut self, node: NodeId, answer: Answered) {
        self.stepping = false;
        self.planner.part(self.agent.env.clock.now(), node);
        // Those who are called are wanted from now on.
        self.look_after_members();
        let status = self.group.status();
        let is_member =
            |node: &NodeId| status.voters.iter().chain(&status.learners).any(|member| member.node == *node);
        let mut others = self.agent.env.peers.others(&self.agent.realm);
        others.retain(|node| !is_member(node));
        for other in self.agent.sample(&others, CALLED_MAX) {
            call(self.agent.clone(), other, Question::Where);
        }
        let _ = answer.send(Err(ManageError::Busy));
    }

    /// Has another voter lead, and answers `then`.
    fn transfer(
        &mut self,
        to: Option<NodeId>,
        status: &GroupStatus,
        answer: Answered,
        then: Result<(), GroupError>,
    ) {
        let Some(successor) = self.successor(to, status) else {
            let why = to.map_or(ManageError::NoSuccessor, |to| Unwilling::NoVoter(to).into());
            let _ = answer.send(Err(why));
            return;
        };
        let group = self.group.clone();
        self.work.spawn(async move {
            Done::Step(Some(answer), group.transfer(successor, TRANSFER_MAX).await.and(then))
        });
        self.stepping = true;
    }

    /// The voter to hand over to: the one asked for, or of those that answer the one that has most of the log.
    fn successor(&self, to: Option<NodeId>, status: &GroupStatus) -> Option<VoterId> {
        let peers = &self.agent.env.peers;
        let heard = self.group.heard();
        let patience = self.agent.config.timing.heartbeat * BEATS_MAX;
        let answers =
            |voter: &VoterId| heard.get(voter).copied().flatten().is_some_and(|age| age <= patience);
        let others = status.voters.iter().filter(|voter| **voter != status.me && !peers.is_gone(&voter.node));
        others
            .filter(|voter| to.is_none_or(|to| voter.node == to))
            .max_by_key(|voter| (answers(voter), status.matched.get(voter).copied().flatten()))
            .copied()
    }
}

/// Whether a majority of these voters answers what this member, which leads them, sends from now on.
async fn is_followed_by<S: LogStore>(
    group: &Group<S>,
    voters: &BTreeSet<VoterId>,
    patience: Duration,
) -> bool {
    let asked = Instant::now();
    // So that nobody waits for the next heartbeat.
    let _ = tokio::time::timeout(patience, group.next_round(true)).await;
    let is_followed = |_: &GroupStatus| {
        let since = asked.elapsed();
        let heard = group.heard();
        let has_answered = |voter: &&VoterId| {
            let age = heard.get(*voter).copied().flatten();
            **voter == group.me() || age.is_some_and(|age| age <= since)
        };
        voters.iter().filter(has_answered).count() * 2 > voters.len()
    };
    group.wait_until(patience.saturating_sub(asked.elapsed()), is_followed).await.is_some()
}
