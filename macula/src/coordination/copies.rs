//! Checks where the copies of a node's groups are kept.

use macula_config::data_dir::GROUPS_BACKUP_MARKER;
use macula_diagnostics::checkup::{CheckupFinding, production};
use macula_diagnostics::health::{HealthFinding, placement};
use macula_platform::RealmStatus;

use crate::Node;

/// Names the sites that vote. Sites report nothing, since the remedy is an operator's.
pub(super) fn site_voters(node: &Node, status: &RealmStatus) -> Option<HealthFinding> {
    let sites = &node.inner.groups.sites;
    if sites.is_site(&node.node_id()) {
        return None;
    }
    // Silent voters must be removed first, while the others are still a majority.
    let responsive = status.voters.iter().filter(|voter| !status.silent.contains(voter));
    let voters = status.silent.iter().chain(responsive).map(|voter| voter.node);
    let names: Vec<_> = voters
        .filter(|id| sites.is_site(id))
        .map(|id| node.inner.core.names.of(&id).map_or_else(|| id.to_string(), |name| name.to_string()))
        .collect();
    placement::site_voters(&status.realm, &names, status.voters.len())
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
