//! Checks where the copies of a node's groups are kept.

use macula_config::data_dir::GROUPS_BACKUP_MARKER;
use macula_diagnostics::checkup::{CheckupFinding, production};
use macula_diagnostics::health::{HealthFinding, placement};
use macula_platform::{RealmStatus, VoterId};

use crate::Node;

/// Names the sites that vote, or else those that have a copy. Sites report nothing, since the remedy is an operator's.
pub(super) fn site_voters(node: &Node, status: &RealmStatus) -> Option<HealthFinding> {
    let sites = &node.inner.groups.sites;
    if sites.is_site(&node.node_id()) {
        return None;
    }
    let site_name = |member: &VoterId| {
        let id = Some(member.node).filter(|id| sites.is_site(id))?;
        Some(node.inner.core.names.of(&id).map_or_else(|| id.to_string(), |name| name.to_string()))
    };
    // Silent voters must be removed first, while the others are still a majority.
    let responsive = status.voters.iter().filter(|voter| !status.silent.contains(voter));
    let voters: Vec<_> = status.silent.iter().chain(responsive).filter_map(site_name).collect();
    placement::site_voters(&status.realm, &voters, status.voters.len()).or_else(|| {
        let learners: Vec<_> = status.member.as_ref()?.learners.iter().filter_map(site_name).collect();
        placement::site_learners(&status.realm, &learners)
    })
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
