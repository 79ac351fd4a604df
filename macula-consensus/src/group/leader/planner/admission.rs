//! Keeps the group's data away from nodes without the right to it, and from sites that no operator chose.

use std::collections::BTreeSet;

use macula_proto::{NodeId, Timestamp};

use super::{Planner, Presence, eviction};
use crate::group::leader::placement::Step;
use crate::raft::{GroupStatus, VoterId};

/// A node's claim to a place in the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeKind {
    /// Joins whenever the group needs it.
    Server,
    /// Neither scoped nor metered, but never offers to join.
    Ineligible,
    /// Scoped or metered. Joins at an operator's request, or if there is no server.
    Site,
    /// Lacks the right to the log.
    Barred,
}

/// The planner's view of the nodes of the realm.
pub(crate) trait RealmNodes {
    fn kind(&self, node: NodeId) -> NodeKind;

    /// Returns the other live nodes. This is too expensive for every planning pass.
    fn others(&self) -> Vec<NodeId>;
}

impl Planner {
    /// Notes the sites among the members. Followers do so too, because a site may be recognizable only while it is present.
    pub(crate) fn note_members(&mut self, status: &GroupStatus, nodes: &dyn RealmNodes) {
        self.sites.site_voters =
            status.voters.iter().filter(|voter| nodes.kind(voter.node) == NodeKind::Site).count();
        if self.inherited_learners.is_none() && !status.voters.is_empty() {
            let votes = status.voters.contains(&status.me);
            self.inherited_learners = Some(if votes { status.learners.clone() } else { BTreeSet::new() });
        }
    }

    /// Records a node's offer if the node may join. Returns whether it is needed.
    pub(crate) fn admit(
        &mut self,
        now: Timestamp,
        voter: VoterId,
        status: &GroupStatus,
        nodes: &dyn RealmNodes,
    ) -> bool {
        self.note_members(status, nodes);
        let is_learner = status.learners.contains(&voter);
        if self.is_excluded(voter.node, status, nodes) {
            return is_learner && self.keeps_copy(&voter, nodes);
        }
        let yields_to_server = !is_learner
            && self.is_unchosen_site(voter.node, status, nodes)
            && has_server(&nodes.others(), nodes);
        !yields_to_server && self.on_offer(now, voter, &self.without_excluded(status, nodes))
    }

    /// Returns the next membership change. Members that must leave come first.
    pub(crate) fn next_step(
        &mut self,
        now: Timestamp,
        status: &GroupStatus,
        nodes: &dyn RealmNodes,
        presence: &dyn Fn(&VoterId) -> Presence,
    ) -> Option<Step> {
        let is_barred = |node| nodes.kind(node) == NodeKind::Barred;
        if let Some(step) = eviction::plan(status, &is_barred, presence) {
            return Some(step);
        }
        let admitted = self.without_excluded(status, nodes);
        let mut leaving = BTreeSet::new();
        for learner in status.learners.difference(&admitted.learners) {
            self.offers.remove(&learner.node);
            if !self.keeps_copy(learner, nodes) {
                leaving.insert(*learner);
            }
        }
        // A policy that bars the leader too is probably a mistake, which must not cost any copy.
        if !leaving.is_empty() && !status.is_changing && !is_barred(status.me.node) {
            return Some(Step::RemoveLearners(leaving));
        }
        let presence =
            |member: &VoterId| if is_barred(member.node) { Presence::Dead } else { presence(member) };
        match self.plan(now, &admitted, presence)? {
            // The offer predates a server or a policy.
            Step::AddLearner(learner) if self.is_excluded(learner.node, status, nodes) => {
                self.offers.remove(&learner.node);
                None
            }
            step => Some(step),
        }
    }

    /// Returns whether `node` must not be a learner.
    fn is_excluded(&self, node: NodeId, status: &GroupStatus, nodes: &dyn RealmNodes) -> bool {
        nodes.kind(node) == NodeKind::Barred
            || self.is_unchosen_site(node, status, nodes) && has_copy_outside_sites(status, nodes)
    }

    /// Returns `status` without the learners that must be neither promoted nor counted.
    fn without_excluded(&self, status: &GroupStatus, nodes: &dyn RealmNodes) -> GroupStatus {
        let mut admitted = status.clone();
        admitted.learners.retain(|learner| !self.is_excluded(learner.node, status, nodes));
        admitted
    }

    fn is_unchosen_site(&self, node: NodeId, status: &GroupStatus, nodes: &dyn RealmNodes) -> bool {
        nodes.kind(node) == NodeKind::Site && !self.is_chosen(&node, status)
    }

    /// Returns whether an excluded learner stays until an operator removes it.
    fn keeps_copy(&self, learner: &VoterId, nodes: &dyn RealmNodes) -> bool {
        nodes.kind(learner.node) == NodeKind::Site
            && self.inherited_learners.as_ref().is_some_and(|inherited| inherited.contains(learner))
    }
}

/// Returns the live nodes that would join without an operator's request.
pub(crate) fn candidates(status: &GroupStatus, nodes: &dyn RealmNodes) -> Vec<NodeId> {
    let mut others = nodes.others();
    let needs_sites = !has_copy_outside_sites(status, nodes) && !has_server(&others, nodes);
    let wanted = if needs_sites { NodeKind::Site } else { NodeKind::Server };
    others.retain(|node| nodes.kind(*node) == wanted);
    others
}

fn has_server(among: &[NodeId], nodes: &dyn RealmNodes) -> bool {
    among.iter().any(|node| nodes.kind(*node) == NodeKind::Server)
}

/// Absent members count, so that a server's outage does not spread its data over the sites.
fn has_copy_outside_sites(status: &GroupStatus, nodes: &dyn RealmNodes) -> bool {
    let mut members = status.voters.iter().chain(&status.learners);
    members.any(|member| matches!(nodes.kind(member.node), NodeKind::Server | NodeKind::Ineligible))
}
