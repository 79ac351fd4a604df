//! Checks where the copies of a node's groups are kept.

use macula_config::data_dir::GROUPS_BACKUP_MARKER;
use macula_diagnostics::checkup::{CheckupFinding, production};
use macula_diagnostics::health::{HealthFinding, group, placement};
use macula_platform::{Peers as _, RealmStatus, VoterId};
use macula_proto::{Liveness as _, NodeId};

use crate::Node;

/// Names the sites that vote, or else those that have a copy. Sites report nothing, since the remedy is an operator's.
pub(super) fn site_voters(node: &Node, status: &RealmStatus) -> Option<HealthFinding> {
    let sites = &node.inner.groups.sites;
    let peers = &node.inner.core.peer_view;
    let is_server = |id: &NodeId| !sites.is_site(id) && sites.is_eligible(id);
    let has_server = || {
        node.operator().can_vote()
            || status.member.is_some()
            || peers.others(&status.realm).iter().any(is_server)
    };
    if sites.is_site(&node.node_id()) || !has_server() {
        return None;
    }
    let site_name = |member: &VoterId| sites.is_site(&member.node).then(|| name_of(node, member.node));
    // Silent voters must be removed first, while the others are still a majority.
    let mut voters = Vec::new();
    for voter in &status.voters {
        let Some(name) = site_name(voter) else { continue };
        let is_silent = status.silent.contains(voter) || peers.is_suspect(&voter.node);
        voters.insert(if is_silent { 0 } else { voters.len() }, name);
    }
    placement::site_voters(&status.realm, &voters, status.voters.len()).or_else(|| {
        let learners: Vec<_> = status.member.as_ref()?.learners.iter().filter_map(site_name).collect();
        placement::site_learners(&status.realm, &learners)
    })
}

/// Warns of a site that is close to its share of the space for logs.
pub(super) fn log_share(node: &Node, status: &RealmStatus) -> Option<HealthFinding> {
    if let Some((target, publishers)) = node.inner.groups.captures.held_back().pop() {
        let first = name_of(node, *publishers.first()?);
        return Some(group::capture_share(&target.log.to_string(), &first, publishers.len() - 1));
    }
    let (site, percent) = node.inner.groups.layer.fullest_log_share(&status.realm)?;
    group::log_share(&status.realm, &name_of(node, site), percent)
}

fn name_of(node: &Node, id: NodeId) -> String {
    // The name is used in commands, so it must tell the nodes of one scope apart.
    node.operator().name_of(&id).map_or_else(|| id.to_string(), |name| name.to_string())
}

/// Completes the production checklist for groups with few copies.
pub(crate) fn review(node: &Node, findings: &mut Vec<CheckupFinding>) {
    if node.members().iter().any(|member| node.inner.groups.sites.is_site(&member.id())) {
        production::allow_for_sites(findings);
    }
    let Some(directory) = node.operator().data_dir() else { return };
    let backed_up = directory.join(GROUPS_BACKUP_MARKER).metadata().and_then(|marker| marker.modified());
    let backup_age = backed_up.ok().and_then(|at| at.elapsed().ok());
    for status in node.operator().groups() {
        if status.member.is_some_and(|member| member.voters.len() + member.learners.len() == 1) {
            findings.extend(production::single_copy(&status.realm.to_string(), backup_age));
        }
    }
}
