//! Collects the facts for the health check of shared state.

use macula_diagnostics::health::{HealthFinding, StateFacts, shared_state};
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
        shared_state(&realms, self.members().len() < 2)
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
