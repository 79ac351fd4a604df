//! What a node knows of the group of a realm, and of those who are silent.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_proto::Realm;
use macula_transport::Transport;

use crate::consensus::group::leader::silence;
use crate::consensus::group::member::agent::Agent;
use crate::consensus::group::member::recover::Foreign;
use crate::consensus::group::wire::message::GroupInfo;
use crate::consensus::objects::Objects;
use crate::consensus::objects::limits::TTL_MAX;
use crate::consensus::raft::GroupStatus;
use crate::consensus::{GroupId, LogStore, VoterId};

/// A group that is there is found within this time, or founded.
const SEARCHED: Duration = Duration::from_secs(5);

/// What a node has to do with the group of a realm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RealmStatus {
    /// The realm.
    pub realm: Realm,
    /// The group, if one is known.
    pub group: Option<GroupId>,
    /// Who leads it, as far as this node knows: nobody who is [silent](Self::silent), unless others reach it and hand on what this node
    /// asks, and nobody at all while a majority is silent.
    pub leader: Option<VoterId>,
    /// Its voters, as far as this node knows.
    pub voters: Vec<VoterId>,
    /// Those of them that are gone or out of reach, or do not answer the leader, or this node while it misses one.
    pub silent: Vec<VoterId>,
    /// What this node knows as a member, if it is one.
    pub member: Option<GroupStatus>,
    /// Another group of the same realm. The two are never merged: one has to be abandoned.
    pub foreign: Option<Foreign>,
    /// The group was recovered from a lost quorum, and grants no election and no lock before all leases of before are over. Only
    /// members know.
    pub recovering: bool,
    /// In so much time it does, if this node leads it. Another leader would begin to wait anew.
    pub grants_in: Option<Duration>,
}

impl RealmStatus {
    /// Whether enough voters are there to decide anything, as far as this node knows.
    pub const fn has_majority(&self) -> bool {
        self.silent.len() * 2 < self.voters.len() || self.voters.is_empty()
    }
}

impl<T: Transport, S: LogStore> Agent<T, S> {
    /// For how long this node, if it leads, grants nothing after the group was recovered from a lost quorum: until the longest lease of before
    /// is over.
    pub(super) fn grants_in(&self) -> Option<Duration> {
        let since = self.state.lock().serving_since?;
        Some(TTL_MAX.saturating_sub(since.elapsed()))
    }

    /// Asks the leader which of the voters answer it, or the voters who leads.
    pub(super) async fn ask_who_answers(&self) {
        let Some(GroupInfo { leader, voters, .. }) = self.info() else { return };
        let asked = leader.map_or(voters, |leader| vec![leader]).into_iter().map(|voter| voter.node);
        let others = asked.filter(|node| *node != self.me()).collect();
        self.look_around(others).await;
    }

    /// Whether somebody has needed the group for a while, and none is found.
    pub(crate) fn misses_group(&self) -> bool {
        self.group_id().is_none() && self.needed.borrow().is_some_and(|since| since.elapsed() > SEARCHED)
    }

    /// What is on the disk of a member without which the group was recovered, if that has no engine.
    fn status_superseded(&self) -> Option<GroupStatus> {
        let group = self.superseded()?;
        let (_, status) = self.replica_at_rest().ok()?;
        Some(GroupStatus {
            stopped: Some(format!("the group was recovered without this node, as {group}")),
            ..status
        })
    }

    pub(super) fn status(&self) -> RealmStatus {
        let info = self.info();
        let member = self.member();
        let (leads, voters, silent) =
            info.map_or_else(Default::default, |info| (info.leader, info.voters, info.silent));
        // One whose engine has failed hears nobody, whoever speaks.
        let running = member.as_ref().filter(|member| member.group.runs());
        let heard = running.map(|member| member.group.heard()).unwrap_or_default();
        let unanswered: BTreeSet<_> = silence::silent(&heard).collect();
        let others = self.env.peers.others(&self.realm);
        let within_reach: BTreeSet<_> = others.into_iter().chain([self.me()]).collect();
        // The leader knows of those that run, and take no part all the same.
        let is_heard = |leader: VoterId| leader.node != self.me() && !self.misses_leader(&leader.node);
        let reported = self.known().filter(|known| known.leader == leads && leads.is_some_and(is_heard));
        let reported = reported.map_or(silent, |known| known.silent);
        // A voter whose node has lost its store speaks no more.
        let acting = running.map(|member| member.group.me());
        let is_lost = |voter: &VoterId| voter.node == self.me() && acting != Some(*voter);
        let is_silent = |voter: &&VoterId| {
            unanswered.contains(voter)
                || reported.contains(voter)
                || !within_reach.contains(&voter.node)
                || is_lost(voter)
        };
        let leader = member.as_ref().map_or(leads, |member| self.leader_told(member));
        let recovering = member.as_ref().is_some_and(|member| member.group.look(Objects::is_recovering));
        let status = RealmStatus {
            realm: self.realm.clone(),
            group: self.group_id(),
            leader,
            silent: voters.iter().filter(is_silent).copied().collect(),
            voters,
            foreign: self.foreign(),
            recovering,
            grants_in: self
                .grants_in()
                .filter(|_| recovering && leader.is_some_and(|leader| leader.node == self.me())),
            member: member.map(|member| member.group.status()).or_else(|| self.status_superseded()),
        };
        let is_reached =
            |leader: &VoterId| !status.silent.contains(leader) || self.line.reach.leads_around(&leader.node);
        let can_lead = |leader: &VoterId| status.has_majority() && is_reached(leader);
        RealmStatus { leader: status.leader.filter(can_lead), ..status }
    }
}
