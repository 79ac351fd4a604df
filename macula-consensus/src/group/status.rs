//! A node's view of a realm's group.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_proto::Realm;
use macula_proto::sort::CollectTree as _;
use macula_transport::Transport;

use super::member::lineage::RivalGroup;
use crate::group::leader::silence;
use crate::group::member::agent::Agent;
use crate::objects::Objects;
use crate::objects::limits::TTL_MAX;
use crate::raft::GroupStatus;
use crate::{GroupId, LogStore, VoterId};

/// Time within which an existing group is normally found, or a new one founded.
const DISCOVERY_PERIOD: Duration = Duration::from_secs(5);

/// A node's view of the group of one realm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RealmStatus {
    /// The realm.
    pub realm: Realm,
    /// The group, if one is known.
    pub group: Option<GroupId>,
    /// The last known leader. `None` if a majority of the voters is [silent](Self::silent), or if the leader
    /// is silent and cannot be reached through another voter.
    pub leader: Option<VoterId>,
    /// The last known voters.
    pub voters: Vec<VoterId>,
    /// Voters that are gone, unreachable, or not responding to the leader (or to this node while there is no
    /// leader).
    pub silent: Vec<VoterId>,
    /// Raft status of the local replica, if this node is a member.
    pub member: Option<GroupStatus>,
    /// A second group in the same realm. One without logs yields by itself. Otherwise, one must be abandoned.
    pub foreign: Option<RivalGroup>,
    /// Whether grants are paused after a recovery, until all earlier leases have expired. Only set on
    /// members.
    pub recovering: bool,
    /// Time until grants resume. Only set on the leader, and a leader change restarts the wait.
    pub grants_in: Option<Duration>,
}

impl RealmStatus {
    /// Returns whether a majority of the voters appears to be available.
    pub const fn has_majority(&self) -> bool {
        self.silent.len() * 2 < self.voters.len() || self.voters.is_empty()
    }
}

impl<T: Transport, S: LogStore> Agent<T, S> {
    /// Returns the time that this leader must still wait after a recovery, until the longest possible old
    /// lease has expired.
    pub(super) fn grants_in(&self) -> Option<Duration> {
        let since = self.state.lock().serving_since?;
        Some(TTL_MAX.saturating_sub(since.elapsed()))
    }

    /// Returns whether the group has been needed for [`DISCOVERY_PERIOD`] without being found.
    pub(crate) fn misses_group(&self) -> bool {
        self.group_id().is_none()
            && self.needed.borrow().is_some_and(|since| since.elapsed() > DISCOVERY_PERIOD)
    }

    /// Returns the stored status of a superseded replica.
    fn status_superseded(&self) -> Option<GroupStatus> {
        let group = self.superseded()?;
        let (_, status) = self.stored_replica_status().ok()?;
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
        // A failed engine receives nothing, so its contact times are meaningless.
        let running = member.as_ref().filter(|member| member.group.runs());
        let heard = running.map(|member| member.group.heard()).unwrap_or_default();
        let unanswered: BTreeSet<&VoterId> = silence::silent(&heard).collect_tree();
        let others = self.env.peers.others(&self.realm);
        let within_reach: BTreeSet<_> = others.into_iter().chain([self.me()]).collect_tree();
        // Include the leader's report, which also covers voters whose node is up but not participating.
        let is_heard = |leader: VoterId| leader.node != self.me() && !self.has_lost_leader(&leader.node);
        let reported = self.known().filter(|known| known.leader == leads && leads.is_some_and(is_heard));
        let reported = reported.map_or(silent, |known| known.silent);
        // A voter is gone for good once its node has lost the store.
        let acting = running.map(|member| member.group.me());
        let is_lost = |voter: &VoterId| voter.node == self.me() && acting != Some(*voter);
        let is_silent = |voter: &&VoterId| {
            unanswered.contains(voter)
                || reported.contains(voter)
                || !within_reach.contains(&voter.node)
                || is_lost(voter)
        };
        let leader = member.as_ref().map_or(leads, |member| self.best_known_leader(member));
        let recovering =
            member.as_ref().is_some_and(|member| member.group.with_objects(Objects::is_recovering));
        let status = RealmStatus {
            realm: self.realm.clone(),
            group: self.group_id(),
            leader,
            silent: voters.iter().filter(is_silent).copied().collect(),
            voters,
            foreign: self.rival(),
            recovering,
            grants_in: self
                .grants_in()
                .filter(|_| recovering && leader.is_some_and(|leader| leader.node == self.me())),
            member: member.map(|member| member.group.status()).or_else(|| self.status_superseded()),
        };
        let is_reached =
            |leader: &VoterId| !status.silent.contains(leader) || self.reach.is_forwarded_to(&leader.node);
        let can_lead = |leader: &VoterId| status.has_majority() && is_reached(leader);
        RealmStatus { leader: status.leader.filter(can_lead), ..status }
    }
}
