//! Collects the facts for the health check of shared state.

use macula_diagnostics::Finding;
use macula_diagnostics::health::{HealthFinding, StateFacts, name, shared_state};
use macula_diagnostics::text::count;
use macula_proto::Realm;

use crate::Node;

impl Node {
    pub(crate) fn state_check(&self) -> HealthFinding {
        let of_scope = self.operator().scope().map(|scope| scope.store_realm().clone());
        let realms: Vec<_> = self
            .operator()
            .realms()
            .into_iter()
            .chain(of_scope)
            .filter_map(|realm| self.state_facts(realm))
            .collect();
        let finding = shared_state(&realms, self.members().len() < 2);
        if finding.is_problem() {
            return finding;
        }
        realms.iter().find_map(|facts| share_problem(self, &facts.realm)).unwrap_or(finding)
    }

    fn state_facts(&self, realm: Realm) -> Option<StateFacts> {
        let status = self.state_in(realm.clone()).status().ok()?;
        Some(StateFacts {
            realm,
            disk_error: status.trouble.as_deref().map(String::from),
            objects: status.objects,
            replica_nodes: status.keepers,
            under_replicated: status.under_replicated,
            under_replicated_for: status.under_replicated_for,
            replicas: status.replicas,
            replicas_wanted: status.replicas_wanted,
            bytes: status.bytes,
            bytes_max: status.bytes_max,
            large_bytes: status.blob_bytes,
            large_bytes_max: status.blob_bytes_max,
            large_under_replicated: status.under_replicated_blobs,
            outdated: status.outdated.iter().map(|node| self.operator().with_names(&node.short())).collect(),
        })
    }
}

/// Reports a site that has used three quarters of its share of this node, or local changes that the replicas refuse.
fn share_problem(node: &Node, realm: &Realm) -> Option<HealthFinding> {
    let status = node.state_in(realm.clone()).status().ok()?;
    if let Some(site) = status.largest_site.filter(|site| site.bytes > site.bytes_max / 4 * 3) {
        let message = format!(
            "the site of {} takes {} of the {} KiB that it may use for shared state and retained values in realm \
             `{realm}`; further data stays at the site",
            node.operator().with_names(&site.node.short()),
            site.bytes >> 10,
            site.bytes_max >> 10
        );
        let advice = "delete some of that site's objects, or raise `state.memory_max`";
        return Some(Finding::warning(name::STATE, message, advice));
    }
    (status.refused > 0).then(|| {
        let objects = count(status.refused, "object", "objects");
        let message = format!("the replicas do not accept this node's changes to {objects} in realm `{realm}`");
        let advice = "run `macula_ctl health` on the servers, and check their `state.memory_max`, the policy and this \
                      node's clock";
        Finding::warning(name::STATE, message, advice)
    })
}
