//! Voter eligibility, and the facts for the health checks of a node's groups.

use std::sync::atomic::Ordering;

use macula_diagnostics::health::HealthFinding;
use macula_diagnostics::health::group::{self, DATA_DIR_ADVICE, GroupFacts};
use macula_diagnostics::health::placement::PlacementFacts;
use macula_platform::{CoordinationError, Peers as _, RealmStatus};
use macula_proto::NodeId;

use super::copies;
use crate::bootstrap::REJOIN_ADVICE;
use crate::config::GroupTiming;
use crate::{Node, Operator};

impl Node {
    /// Checks the disk, the group store, each realm's group, and shared state.
    pub(crate) fn platform_checks(&self) -> Vec<HealthFinding> {
        let data_dir = self.operator().data_dir();
        let is_disk_full = self.inner.groups.layer.is_disk_full();
        let disk = if is_disk_full { group::disk_full(data_dir) } else { self.check_disk_space() };
        let statuses = self.operator().groups();
        let facts: Vec<_> = statuses.iter().map(|status| self.group_facts(status)).collect();
        let [store, mut groups] = group::evaluate(&facts, data_dir.is_some());
        if groups.advice.as_deref() == Some(group::FOUNDING_ADVICE) && self.operator().cut_off().is_some() {
            groups.advice = Some(macula_discovery::CutOff::ADVICE.into());
        }
        let layer = &self.inner.groups.layer;
        if groups.is_problem() && statuses.iter().any(|status| layer.awaits_absent_group(&status.realm)) {
            groups.advice = Some(group::REPLACING_ADVICE.into());
        }
        if !groups.is_problem() {
            let problem =
                |status| copies::log_share(self, status).or_else(|| self.placement_facts(status).problem());
            groups = statuses.iter().find_map(problem).unwrap_or(groups);
        }
        for sites in statuses.iter().filter_map(|status| copies::site_voters(self, status)) {
            if groups.is_problem() {
                let advice: Vec<_> =
                    [groups.advice, Some(sites.message), sites.advice].into_iter().flatten().collect();
                groups.advice = Some(advice.join("; "));
            } else {
                groups = sites;
            }
        }
        vec![disk, store, groups, self.state_check()]
    }

    fn placement_facts(&self, status: &RealmStatus) -> PlacementFacts {
        let peers = &self.inner.core.peer_view;
        let networks = peers.networks();
        let network = |node: NodeId| networks.get(&node).cloned().unwrap_or_default();
        let nodes = peers.others(&status.realm).into_iter().chain([self.node_id()]);
        let others = nodes.filter(|node| status.voters.iter().all(|voter| voter.node != *node));
        PlacementFacts {
            realm: status.realm.clone(),
            voters: status.voters.iter().map(|voter| network(voter.node)).collect(),
            others: others.map(network).collect(),
            has_lan_timing: self.operator().config().platform.timing == GroupTiming::Lan,
        }
    }

    fn group_facts(&self, status: &RealmStatus) -> GroupFacts {
        let layer = &self.inner.groups.layer;
        let realm = &status.realm;
        let left = || format!("{}; {REJOIN_ADVICE}", CoordinationError::Left(realm.clone()));
        // The servers report their own group. Otherwise, the absence of one would make every site raise an alert.
        let is_bystander = self.inner.core.scope.is_some() && status.member.is_none();
        GroupFacts {
            realm: realm.clone(),
            is_known: status.group.is_some(),
            is_missing: layer.misses_group(realm),
            is_member: status.member.is_some(),
            has_leader: status.leader.is_some(),
            has_majority: is_bystander || status.has_majority(),
            lacks_data_dir: self.lacks_data_dir(),
            voters: status.voters.len(),
            voters_wanted: self.operator().config().platform.voters,
            silent_voters: if is_bystander { 0 } else { status.silent.len() },
            rival: status.foreign.map(|rival| (rival.node, rival.kinship.to_string())),
            stopped: status
                .member
                .as_ref()
                .and_then(|member| member.stopped.as_ref())
                .map(ToString::to_string),
            store_error: layer
                .troubles()
                .iter()
                .find(|(other, _)| other == realm)
                .map(|(_, why)| why.to_string()),
            left: layer.has_left(realm).then(left),
        }
    }

    /// Returns whether only a missing data directory prevents this node from voting.
    fn lacks_data_dir(&self) -> bool {
        self.operator().data_dir().is_none() && self.operator().config().platform.eligible
    }

    /// Warns, once per node, if coordination is used without a data directory.
    pub(crate) fn warn_if_volatile(&self) {
        if self.lacks_data_dir() && !self.inner.groups.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                node = %self.name(),
                "this node has no data directory, so it cannot become a voter, and a group that it founds is lost when it stops: {DATA_DIR_ADVICE}"
            );
        }
    }
}

impl Operator<'_> {
    /// Returns whether this node can become a voter in the groups behind elections, locks and logs.
    ///
    /// This requires `platform.eligible` and a [data directory](crate::NodeBuilder::data_dir), because a
    /// voter must not forget acknowledged writes. A group needs three voters to survive the loss of one.
    pub fn can_vote(self) -> bool {
        self.data_dir().is_some() && self.config().platform.eligible
    }

    /// Explains why this node is not replicating one of its [`groups`](Self::groups), and how to fix that.
    ///
    /// The node may have left the mesh, its data directory may be unusable, or it may have none while the
    /// group is short of voters. Returns `None` if there is no problem, or if there are enough other voters.
    pub fn group_warning(self, group: &RealmStatus) -> Option<String> {
        self.node.group_facts(group).replication_warning()
    }
}

#[cfg(test)]
#[path = "voting_test.rs"]
mod tests;
