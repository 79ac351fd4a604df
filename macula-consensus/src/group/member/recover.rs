//! Operator-initiated recovery after a majority of the voters is permanently lost.
//!
//! ```text
//! old member ── stop the engine, one atomic write ──▶ sole member of a successor group
//!                                                       │ no sessions for TTL_MAX
//!                                                       ▼
//!                                                     normal operation
//! ```
//!
//! A returning member of the old group stops serving once another member of that group reports the recovery,
//! provided that the reporter has the right to remove members.
//! Until then, the tokens that it grants are lower than those of the new group, so fenced resources reject
//! them.

use std::sync::Arc;
use std::time::Duration;

use macula_proto::NodeId;
use macula_transport::Transport;

use super::lineage::{GroupLineage, RivalGroup};
use super::run::Participant;
use crate::group::error::{CoordinationError, Result};
use crate::group::member::agent::Member;
use crate::group::member::replica::Replica;
use crate::group::session::query::Query;
use crate::group::wire::message::{Outcome, Reply, RequestBody, RequestEnvelope};
use crate::group::wire::messenger::{DISCOVERY_FANOUT, DISCOVERY_TIMEOUT};
use crate::group::wire::server::Responder;
use crate::objects::{Command, Epoch, Objects};
use crate::raft::{GroupStatus, recovery};
use crate::{GroupId, LogStore, VoterId};

/// Maximum number of seconds by which an accepted epoch may lie in the future. Epochs come from wall clocks,
/// which may be years ahead, but not a century.
const EPOCH_AHEAD_MAX: u64 = 100 * 365 * 86_400;

/// Number of election timeouts after which a group counts as leaderless.
pub(crate) const ELECTIONS: u32 = 8;

/// Time to wait for this node to become the leader of the recovered group.
const LEADERSHIP_TIMEOUT: Duration = Duration::from_secs(10);

/// Time to wait for a rival group to raise its epoch. Allows for a leader election there.
const RAISE_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay between attempts to raise a rival group's epoch.
const RAISE_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The result of a recovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// The old group.
    pub replaced: GroupId,
    /// The new group, whose only member is this node.
    pub group: GroupId,
    /// The new epoch. Its fencing tokens are larger than all earlier ones.
    pub epoch: Epoch,
    /// Index of this member's last Raft log entry. Later entries are lost.
    pub last: u64,
    /// Number of entries that were not known to be committed. The new group includes them, since they may
    /// have been acknowledged.
    pub uncertain: u64,
    /// The other voters of the old group.
    pub lost: Vec<VoterId>,
}

impl<T: Transport, S: LogStore> Participant<T, S> {
    /// See [`Coordination::recover`](crate::group::Coordination::recover).
    pub(crate) async fn recover(self: &Arc<Self>, force: bool) -> Result<Recovered> {
        let status = match self.agent.member() {
            Some(member) => member.group.status(),
            None => self.agent.stored_replica_status()?.1,
        };
        if status.voters.is_empty() {
            return Err(CoordinationError::Unwilling("the group has not admitted this node yet".into()));
        }
        let me = self.agent.me();
        for voter in status.voters.iter().filter(|voter| voter.node != me) {
            let verdict = self.agent.guard.check_recovery(me, voter.node);
            verdict.map_err(|forbidden| CoordinationError::Forbidden(forbidden.to_string()))?;
        }
        if !force {
            self.check_quorum_lost(&status).await?;
        }
        let recovered = {
            let _moving = self.moving.lock().await;
            if let Some(member) = self.agent.member() {
                member.group.stop().await;
            }
            let _writing = self.agent.writing.lock().await;
            let (before, _) = self.agent.stored_replica_status()?;
            let replica =
                Replica { owner: Some(self.agent.me()), ..before.recovered_as(self.agent.random_group_id()) };
            // Derive the epoch from the wall clock, so that recoveries on different members get distinct
            // epochs.
            let epoch = Epoch(self.agent.env.clock.unix().0 / 1_000);
            let store = &self.agent.env.store;
            let written = replica.write(&self.agent.realm);
            let rebuilt = recovery::rebuild(store, replica.key, status.me, epoch, written).await?;
            store.trust(replica.key)?;
            self.agent.forget(None);
            Recovered {
                replaced: before.group,
                group: replica.group,
                epoch: rebuilt.epoch,
                last: rebuilt.last,
                uncertain: rebuilt.uncertain,
                lost: status.voters.iter().filter(|voter| **voter != status.me).copied().collect(),
            }
        };
        tracing::warn!(
            realm = %self.agent.realm, ?recovered,
            "recovered the group from a lost quorum, at an operator's request"
        );
        // The recovery is already durable, even if this times out.
        let _ = tokio::time::timeout(LEADERSHIP_TIMEOUT, self.until_leading(recovered.group)).await;
        Ok(recovered)
    }

    /// Asks the rival group to raise its epoch above that of this node's group, which is about to be
    /// abandoned.
    pub(crate) async fn request_epoch_raise(&self, rival: RivalGroup) -> Result<()> {
        // A group recovered from this one already has a higher epoch.
        if rival.kinship == GroupLineage::Newer {
            return Ok(());
        }
        let member =
            self.agent.member().ok_or_else(|| CoordinationError::NoMember(self.agent.realm.clone()))?;
        let body = RequestBody::RaiseEpoch(member.group.with_objects(Objects::epoch));
        let envelope = RequestEnvelope { group: Some(rival.group), ..self.agent.envelope(body) };
        let mut node = rival.node;
        let mut why = String::new();
        let asking = async {
            loop {
                let reply =
                    tokio::time::timeout(DISCOVERY_TIMEOUT, self.messenger.call_node(node, &envelope)).await;
                let reply = reply.ok().and_then(Result::ok);
                if reply.as_ref().is_some_and(|reply| reply.outcome == Outcome::Done) {
                    return;
                }
                let leader = reply.as_ref().and_then(Reply::leader).filter(|leader| *leader != node);
                why = match reply {
                    Some(reply) if reply.text.is_empty() => "it has no leader".into(),
                    Some(reply) => reply.text,
                    None => format!("{} does not answer", node.short()),
                };
                tokio::time::sleep(RAISE_RETRY_DELAY).await;
                node = match leader {
                    Some(leader) => leader,
                    None => self.other_leader_of(rival, node).await,
                };
            }
        };
        tokio::time::timeout(RAISE_TIMEOUT, asking).await.map_err(|_| {
            let RivalGroup { group, .. } = rival;
            CoordinationError::Unwilling(format!(
                "nothing was abandoned: the other group, {group}, failed to raise its fencing tokens above \
                 this group's: {why}"
            ))
        })
    }

    /// Finds a likely leader of the rival group other than `queried`.
    async fn other_leader_of(&self, rival: RivalGroup, queried: NodeId) -> NodeId {
        let replies = self.messenger.discover(self.messenger.discovery_targets(DISCOVERY_FANOUT)).await;
        let is_theirs = |reply: &Reply| reply.info.as_ref().is_some_and(|info| info.group == rival.group);
        let theirs = replies.iter().filter(|(_, reply)| is_theirs(reply));
        let mut leaders = theirs.map(|(node, reply)| reply.leader().unwrap_or(*node));
        leaders.find(|node| *node != queried).unwrap_or(rival.node)
    }

    async fn check_quorum_lost(&self, status: &GroupStatus) -> Result<()> {
        let unwilling = |why: String| Err(CoordinationError::Unwilling(why));
        if let Some(group) = self.agent.superseded() {
            return unwilling(format!("the group has already been recovered as {group}"));
        }
        let timeout = self.agent.config.timing.election_timeout * ELECTIONS;
        match self.requester.call(RequestBody::Query(Query::Sessions(None)), timeout).await {
            Ok(_) => return unwilling("the group has a leader with a quorum".into()),
            Err(CoordinationError::Unavailable { .. } | CoordinationError::NoGroup { .. }) => {}
            // A suspect local store must not block the recovery.
            Err(CoordinationError::Store(_)) => {}
            Err(other) => return Err(other),
        }
        // Probe the voters directly, since the failure detector lags.
        let votes = usize::from(status.voters.contains(&status.me));
        let others = status.voters.iter().map(|voter| voter.node).filter(|node| *node != self.agent.me());
        let alive = self.messenger.discover(others.collect()).await.len() + votes;
        let voters = status.voters.len();
        if alive * 2 > voters {
            return unwilling(format!(
                "{alive} of the {voters} voters are running: a majority can elect a leader without a \
                 recovery. If they have lost their data or belong to another group, force the recovery \
                 (--force)"
            ));
        }
        Ok(())
    }

    async fn until_leading(&self, group: GroupId) {
        let mut changed = self.agent.changes();
        let member = loop {
            if let Some(member) = self.agent.member().filter(|member| member.group.id() == group) {
                break member;
            }
            if changed.changed().await.is_err() {
                return;
            }
        };
        member.group.wait_until(LEADERSHIP_TIMEOUT, GroupStatus::is_leader).await;
    }
}

impl<T: Transport, S: LogStore> Responder<T, S> {
    /// Raises this group's epoch above `epoch`, which belongs to a rival group that is being abandoned.
    pub(crate) async fn raise_epoch(&self, member: &Member<S>, epoch: Epoch) -> Reply {
        if epoch.0 > self.agent.env.clock.unix().0 / 1_000 + EPOCH_AHEAD_MAX {
            return self.agent.refuse(Outcome::BadQuestion, "the epoch is too far in the future");
        }
        let raised = member.group.propose(&Command::Outgrow { epoch }).await;
        self.outcome(raised.map(|_| Vec::new()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lineage_follows_from_the_replaced_groups() {
        let [a, b, c] = [1, 2, 3].map(GroupId);
        assert_eq!(GroupLineage::of((a, &[]), (b, &[])), GroupLineage::Stranger);
        assert_eq!(GroupLineage::of((a, &[]), (b, &[a])), GroupLineage::Newer);
        assert_eq!(GroupLineage::of((b, &[a]), (a, &[])), GroupLineage::Older);
        assert_eq!(GroupLineage::of((a, &[]), (c, &[b, a])), GroupLineage::Newer, "twice recovered");
        assert_eq!(GroupLineage::of((b, &[a]), (c, &[a])), GroupLineage::Stranger, "recovered on two sides");
    }
}
