//! Recovery from a lost quorum: what an operator orders when a majority of a group's voters is gone for good.
//!
//! ```text
//!   member of the old group ── its engine stops ── one write ──▶ only member of a new group, which says what it replaces
//!                                                                      │ no session for TTL_MAX: leases run out
//!                                                                      ▼
//!                                                              grants as any other group
//! ```
//!
//! A member of the old group that comes back keeps to it, and serves nobody once one of its own fellow members tells it that
//! the group was recovered: until then its tokens are older than those of the new group, which resources refuse.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::NodeId;
use macula_transport::Transport;

use crate::consensus::group::error::{CoordinationError, Result};
use crate::consensus::group::member::agent::{Agent, Member};
use crate::consensus::group::member::replica::Replica;
use crate::consensus::group::member::run::{ASKED_AT_ONCE, WHERE_MAX};
use crate::consensus::group::session::seen::Look;
use crate::consensus::group::wire::message::{Ask, Outcome, Question, Reply};
use crate::consensus::objects::{Command, Epoch, Objects};
use crate::consensus::raft::{GroupStatus, recovery};
use crate::consensus::{GroupId, LogStore, VoterId};

/// Epochs are seconds of the wall clock, or little more, and clocks may be years ahead. One that is later than the present time by a
/// century is nobody's.
const EPOCH_AHEAD_MAX: u64 = 100 * 365 * 86_400;

/// In terms of the group's own timing: so many election timeouts may pass until it counts as one without a leader.
pub(crate) const ELECTIONS: u32 = 8;

/// How long the new group may take to get its leader, which is this node.
const LEADS_WITHIN: Duration = Duration::from_secs(10);

/// How long another group may take to grant larger tokens than the one that is given up for it: its leader may have to be replaced.
const RAISED_WITHIN: Duration = Duration::from_secs(10);

/// Between two tries.
const RAISE_AGAIN: Duration = Duration::from_millis(100);

/// How another group of the same realm relates to the one that this node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kinship {
    /// Both were founded.
    Stranger,
    /// It is what this node's group was before it was recovered: somebody kept to it.
    Older,
    /// It is what this node's group has become when it was recovered without this node.
    Newer,
}

impl Kinship {
    /// Of theirs to ours, each with the groups that it replaces.
    pub(crate) fn of(ours: (GroupId, &[GroupId]), theirs: (GroupId, &[GroupId])) -> Self {
        match (theirs.1.contains(&ours.0), ours.1.contains(&theirs.0)) {
            (true, _) => Self::Newer,
            (false, true) => Self::Older,
            (false, false) => Self::Stranger,
        }
    }
}

/// What it means, and what to do.
impl fmt::Display for Kinship {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Stranger => {
                "two groups were founded in this realm, and groups are never merged. To give one up, with all that is in it, run \
                 `macula_ctl raft abandon` at each of its members"
            }
            Self::Older => {
                "the group was recovered from a lost quorum, and that node still belongs to the old one. Run `macula_ctl raft abandon` \
                 there: the node deletes what it has, and joins this group"
            }
            Self::Newer => {
                "the group was recovered from a lost quorum without this node. Run `macula_ctl raft abandon` here: the node deletes what \
                 it has, and joins the recovered group"
            }
        })
    }
}

/// Another group of the same realm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Foreign {
    /// Which one.
    pub group: GroupId,
    /// A node that belongs to it.
    pub node: NodeId,
    /// How it relates to this node's.
    pub kinship: Kinship,
}

/// What a recovery made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// The group that is no more.
    pub replaced: GroupId,
    /// The group that this node is the only member of.
    pub group: GroupId,
    /// Its epoch: all its fencing tokens are larger than those of before.
    pub epoch: Epoch,
    /// The last entry of the log that this member had. What was behind it is lost.
    pub last: u64,
    /// So many of its entries were not known to be committed. They are kept all the same, for they may have been
    /// acknowledged.
    pub uncertain: u64,
    /// The voters that the old group had beside this one.
    pub lost: Vec<VoterId>,
}

impl<T: Transport, S: LogStore> Agent<T, S> {
    /// See [`Coordination::recover`](crate::consensus::group::Coordination::recover).
    pub(crate) async fn recover(self: &Arc<Self>, force: bool) -> Result<Recovered> {
        let status = match self.member() {
            Some(member) => member.group.status(),
            None => self.replica_at_rest()?.1,
        };
        if status.voters.is_empty() {
            return Err(CoordinationError::Unwilling("the group has not admitted this node yet".into()));
        }
        if !force {
            self.refuse_unless_lost(&status).await?;
        }
        let recovered = {
            let _moving = self.moving.lock().await;
            if let Some(member) = self.member() {
                member.group.stop().await;
            }
            let _writing = self.writing.lock().await;
            let (before, _) = self.replica_at_rest()?;
            let replica = Replica { owner: Some(self.me()), ..before.recovered_as(self.draw_group()) };
            // The seconds make the epochs of members that are recovered one after the other differ, whatever each knows.
            let epoch = Epoch(self.env.clock.unix().0 / 1_000);
            let store = &self.env.store;
            let written = replica.write(&self.realm);
            let rebuilt = recovery::rebuild(store, replica.key, status.me, epoch, written).await?;
            store.trust(replica.key)?;
            self.forget(None);
            Recovered {
                replaced: before.group,
                group: replica.group,
                epoch: rebuilt.epoch,
                last: rebuilt.last,
                uncertain: rebuilt.uncertain,
                lost: status.voters.iter().filter(|voter| **voter != status.me).copied().collect(),
            }
        };
        tracing::warn!(realm = %self.realm, ?recovered, "recovered the group from a lost quorum, as an operator asked");
        // What was written stands, even if this takes longer.
        let _ = tokio::time::timeout(LEADS_WITHIN, self.until_leading(recovered.group)).await;
        Ok(recovered)
    }

    /// Another group is given up for this one, whose tokens are to be larger from now on.
    pub(crate) async fn raise_epoch(&self, member: &Member<S>, epoch: Epoch) -> Reply {
        if epoch.0 > self.env.clock.unix().0 / 1_000 + EPOCH_AHEAD_MAX {
            return self.refuse(Outcome::BadQuestion, "an epoch of the future");
        }
        let raised = member.group.propose(&Command::Outgrow { epoch }).await;
        self.outcome(raised.map(|_| Vec::new()))
    }

    /// Has another group, for which this node gives up its own, go on with larger tokens than those of this one.
    pub(crate) async fn have_epoch_raised_by(&self, foreign: Foreign) -> Result<()> {
        // One that came from this one by a recovery does already.
        if foreign.kinship == Kinship::Newer {
            return Ok(());
        }
        let member = self.member().ok_or_else(|| CoordinationError::NoMember(self.realm.clone()))?;
        let question = Question::Outgrow(member.group.look(Objects::epoch));
        let ask = Ask { group: Some(foreign.group), ..self.question(question) };
        let mut node = foreign.node;
        let mut why = String::new();
        let asking = async {
            loop {
                let reply = tokio::time::timeout(WHERE_MAX, self.ask_node(node, &ask)).await;
                let reply = reply.ok().and_then(Result::ok);
                if reply.as_ref().is_some_and(|reply| reply.outcome == Outcome::Done) {
                    return;
                }
                let leader = reply.as_ref().and_then(Reply::leader).filter(|leader| *leader != node);
                why = match reply {
                    Some(reply) if reply.text.is_empty() => "nobody leads it".into(),
                    Some(reply) => reply.text,
                    None => format!("{} does not answer", node.short()),
                };
                tokio::time::sleep(RAISE_AGAIN).await;
                node = match leader {
                    Some(leader) => leader,
                    None => self.other_leader_of(foreign, node).await,
                };
            }
        };
        tokio::time::timeout(RAISED_WITHIN, asking).await.map_err(|_| {
            let Foreign { group, .. } = foreign;
            CoordinationError::Unwilling(format!(
                "nothing was abandoned: the other group, {group}, must first make its fencing tokens larger than those of this one, and \
                 does not: {why}"
            ))
        })
    }

    /// Who may lead another group, as some nodes around say, and is not the one that was `asked` in vain.
    async fn other_leader_of(&self, foreign: Foreign, asked: NodeId) -> NodeId {
        let replies = self.look_around(self.some_others(ASKED_AT_ONCE)).await;
        let is_theirs = |reply: &Reply| reply.info.as_ref().is_some_and(|info| info.group == foreign.group);
        let theirs = replies.iter().filter(|(_, reply)| is_theirs(reply));
        let mut leaders = theirs.map(|(node, reply)| reply.leader().unwrap_or(*node));
        leaders.find(|node| *node != asked).unwrap_or(foreign.node)
    }

    async fn refuse_unless_lost(&self, status: &GroupStatus) -> Result<()> {
        let unwilling = |why: String| Err(CoordinationError::Unwilling(why));
        if let Some(group) = self.superseded() {
            return unwilling(format!("the group has been recovered already, as {group}"));
        }
        let patience = self.config.timing.election_timeout * ELECTIONS;
        match self.ask(Question::Look(Look::Sessions(None)), patience).await {
            Ok(_) => return unwilling("the group has a leader that a majority follows".into()),
            Err(CoordinationError::Unavailable { .. } | CoordinationError::NoGroup { .. }) => {}
            // That this node's own store may be old is no reason to keep the group lost.
            Err(CoordinationError::Store(_)) => {}
            Err(other) => return Err(other),
        }
        // Membership takes a while to be sure that somebody is dead.
        let votes = usize::from(status.voters.contains(&status.me));
        let others = status.voters.iter().map(|voter| voter.node).filter(|node| *node != self.me());
        let living = self.look_around(others.collect()).await.len() + votes;
        let voters = status.voters.len();
        if living * 2 > voters {
            return unwilling(format!(
                "{living} of the {voters} voters are running: a majority, which elects a leader by itself. If they have lost their data, \
                 or belong to another group, force the recovery (--force)"
            ));
        }
        Ok(())
    }

    async fn until_leading(&self, group: GroupId) {
        let mut changed = self.changes();
        let member = loop {
            if let Some(member) = self.member().filter(|member| member.group.id() == group) {
                break member;
            }
            if changed.changed().await.is_err() {
                return;
            }
        };
        member.group.wait_until(LEADS_WITHIN, GroupStatus::is_leader).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinship_is_told_by_what_each_replaces() {
        let [a, b, c] = [1, 2, 3].map(GroupId);
        assert_eq!(Kinship::of((a, &[]), (b, &[])), Kinship::Stranger);
        assert_eq!(Kinship::of((a, &[]), (b, &[a])), Kinship::Newer);
        assert_eq!(Kinship::of((b, &[a]), (a, &[])), Kinship::Older);
        assert_eq!(Kinship::of((a, &[]), (c, &[b, a])), Kinship::Newer, "twice recovered");
        assert_eq!(Kinship::of((b, &[a]), (c, &[a])), Kinship::Stranger, "recovered on two sides");
    }
}
