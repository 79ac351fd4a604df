//! Dissolves a group that has no data, in favour of a rival group.
//!
//! A node without seeds that has lost its store founds a second group if it is used before its peers reconnect. Such a
//! group usually holds only sessions, which their owners open again in the other one. Each member decides for itself:
//!
//! ```text
//! the rival outranks this group ─▶ raise its epoch ─▶ stop the engine ─▶ raise it again ─▶ delete the replica
//! ```
//!
//! Ranks change, so members of both groups may decide to yield. One group survives nevertheless, because a member deletes
//! its replica only if the rival has committed a command after the member stopped. No data is lost either: an acknowledged
//! entry is on a majority of the disks, and each member inspects its own once nothing can be added to it.

use macula_consensus_store::write_durably;
use macula_proto::{NodeId, report};
use macula_transport::Transport;

use super::lineage::{GroupLineage, RivalGroup};
use super::run::{Participant, Running};
use crate::group::error::Result;
use crate::group::session::query::Query;
use crate::group::wire::message::{GroupInfo, Outcome, Reply, RequestBody, RequestEnvelope};
use crate::group::wire::messenger::{DISCOVERY_FANOUT, DISCOVERY_TIMEOUT};
use crate::objects::{FencingToken, Objects};
use crate::raft::{Group, GroupStatus, recovery};
use crate::{GroupId, LogStore};

/// A group's claim to continue. The fields are compared in order, and the lower rank yields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct GroupRank {
    is_led_by_server: bool,
    has_data: bool,
    voters: usize,
    /// The first member that yields raises the rival's epoch, so the others come to the same decision.
    applied: FencingToken,
    group: GroupId,
}

/// A rival group as described by its leader, which has a quorum.
struct RivalLead {
    leader: NodeId,
    info: GroupInfo,
    rank: GroupRank,
}

impl<T: Transport, S: LogStore> Participant<T, S> {
    /// Deletes the local replica if it has no data and a rival group outranks it. Returns whether the engine has stopped.
    pub(super) async fn yield_to_rival(&self, running: &Running<S>, status: &GroupStatus) -> Result<bool> {
        let agent = &self.agent;
        let group = &running.group;
        let Some(rival) = agent.rival().filter(|rival| rival.kinship == GroupLineage::Stranger) else {
            return Ok(false);
        };
        // A member without contact cannot tell whether its group has gained data.
        let is_current = !status.voters.is_empty() && (group.is_quiet() || running.has_contact(status));
        let is_dissolving = agent.has_departed_voter();
        // The group may have ended with a voter that had no disk. Without a vote, this member cannot harm it by leaving.
        let is_stranded = !is_current && !status.voters.contains(&status.me) && agent.has_lost(status);
        if group.with_objects(Objects::has_data)
            || !(is_current || is_dissolving || is_stranded)
            || agent.guard.may_offer().is_err()
        {
            return Ok(false);
        }
        let Some(theirs) = self.find_rival_lead(rival).await else { return Ok(false) };
        let may_replace = agent.report(theirs.leader, &theirs.info).is_authoritative();
        let mut ours = self.rank(group, status);
        if is_stranded {
            ours.voters = 0;
        }
        if !may_replace || theirs.rank <= ours {
            return Ok(false);
        }
        // A rival that refuses must not interrupt this group.
        if !self.raise_epoch_of(&theirs, group).await {
            return Ok(false);
        }
        let _moving = self.moving.lock().await;
        let Some(replica) = agent.replica().filter(|replica| replica.group == group.id()) else {
            return Ok(false);
        };
        group.stop().await;
        write_durably(&*agent.env.store, replica.key, Vec::new()).await?;
        let may_have_data = recovery::may_add_data(&*agent.env.store, replica.key, group.status().applied)?
            || group.with_objects(Objects::has_data);
        if may_have_data || !self.raise_epoch_of(&theirs, group).await {
            return Ok(true);
        }
        agent.state.lock().participation.avoid();
        agent.give_up(&replica, Some(theirs.info)).await?;
        report!(
            agent.events,
            Warn,
            "group_yielded",
            "left a second group, which had no logs, for the realm's other group",
            realm = agent.realm,
            ours = replica.group,
            theirs = rival.group
        );
        Ok(true)
    }

    fn rank(&self, group: &Group<S>, status: &GroupStatus) -> GroupRank {
        let leader = status.leader.unwrap_or(status.me);
        GroupRank {
            is_led_by_server: !self.agent.env.peers.is_site(&leader.node),
            has_data: false,
            voters: status.voters.len(),
            applied: group.with_objects(|objects| FencingToken::new(objects.epoch(), objects.last_index())),
            group: group.id(),
        }
    }

    /// Asks the node that reported the rival for its logs, and then the leader and voters that the replies name.
    async fn find_rival_lead(&self, rival: RivalGroup) -> Option<RivalLead> {
        let peers = &self.agent.env.peers;
        let mut candidates = vec![rival.node];
        for asked in 0..DISCOVERY_FANOUT {
            let node = *candidates.get(asked)?;
            let body = RequestBody::Query(Query::Logs(None));
            let Some(reply) = self.ask_rival(node, rival.group, body).await else { continue };
            let Some(info) = reply.info.clone().filter(|info| info.group == rival.group) else { continue };
            if reply.outcome == Outcome::Done {
                let rank = GroupRank {
                    is_led_by_server: !peers.is_site(&node),
                    has_data: !reply.seen().ok()?.logs.is_empty(),
                    voters: info.voters.len(),
                    applied: reply.applied,
                    group: info.group,
                };
                return Some(RivalLead { leader: node, info, rank });
            }
            for voter in info.leader.iter().chain(&info.voters) {
                if voter.node != self.agent.me()
                    && !peers.is_gone(&voter.node)
                    && !candidates.contains(&voter.node)
                {
                    candidates.push(voter.node);
                }
            }
        }
        None
    }

    /// Returns whether the rival has committed to tokens above those of `ours`.
    async fn raise_epoch_of(&self, theirs: &RivalLead, ours: &Group<S>) -> bool {
        let body = RequestBody::RaiseEpoch(ours.with_objects(Objects::epoch));
        let reply = self.ask_rival(theirs.leader, theirs.info.group, body).await;
        reply.is_some_and(|reply| reply.outcome == Outcome::Done)
    }

    async fn ask_rival(&self, node: NodeId, group: GroupId, body: RequestBody) -> Option<Reply> {
        let envelope = RequestEnvelope { group: Some(group), ..self.agent.envelope(body) };
        // Allow for a quorum round behind the request.
        let asking = tokio::time::timeout(DISCOVERY_TIMEOUT * 2, self.messenger.call_node(node, &envelope));
        asking.await.ok()?.ok()
    }
}
