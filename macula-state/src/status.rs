//! Status reporting for shared state.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use macula_proto::{Name, Realm};
use macula_transport::Transport;
use prometheus_client::registry::Registry;

use super::service::{RealmState, SharedState};
use crate::content::Kind;
use crate::error::Result;
use crate::metrics::StateStatus;
use crate::object::ObjectId;

/// Seconds without any reachable replica node before a warning is logged. A node that has just started needs
/// time to discover its peers.
const UNREPLICATED_WARNING_SECONDS: u32 = 30;

impl StateStatus {
    fn add(&mut self, other: &Self) {
        self.objects += other.objects;
        self.bytes += other.bytes;
        self.under_replicated += other.under_replicated;
        self.shards = (self.shards.0 + other.shards.0, self.shards.1 + other.shards.1);
    }
}

impl<T: Transport> SharedState<T> {
    /// Returns the status of a realm's shared state on this node.
    ///
    /// # Errors
    /// [`StateError::NotInRealm`](super::StateError::NotInRealm).
    pub fn status(&self, realm: &Realm) -> Result<StateStatus> {
        Ok(self.status_of(realm, self.realm_state(realm)?))
    }

    /// Returns the approximate memory size of this node's copies of the objects and the sealed value with this name.
    pub fn memory_bytes(&self, realm: &Realm, name: &Name) -> usize {
        let Ok(realm_state) = self.realm_state(realm) else { return 0 };
        let replica = realm_state.replica.lock();
        Kind::ALL
            .into_iter()
            .chain([Kind::Sealed])
            .map(|kind| replica.table.bytes_of(&ObjectId { name: name.clone(), kind }))
            .sum()
    }

    fn status_of(&self, realm: &Realm, realm_state: &RealmState) -> StateStatus {
        let trouble = realm_state.saved.borrow().disk_error.clone();
        let mut refused: Vec<_> = realm_state.replica.lock().follows.refused().cloned().collect();
        // A read-only copy can be ahead of a restored replica, but has no change of this node.
        refused.retain(|id| self.inner.gate.check_change(self.inner.me, realm, &id.name).is_ok());
        let replica = realm_state.replica.lock();
        let replicas_wanted = replica.placement.replicas_wanted(realm_state.failed_replicas.load(Relaxed));
        let (under_replicated, replicas) =
            replica.anti_entropy.under_replicated(&replica.placement, &replica.table, replicas_wanted);
        StateStatus {
            under_replicated,
            under_replicated_for: Duration::from_secs(realm_state.under_replicated.load(Relaxed).into()),
            replicas,
            replicas_wanted,
            objects: replica.table().len(),
            bytes: replica.table().bytes(),
            bytes_max: self.inner.bytes_max,
            shards: replica.anti_entropy.shard_counts(&replica.placement),
            keepers: replica.placement.count(),
            trouble,
            blob_bytes: realm_state.blobs.bytes(),
            blob_bytes_max: realm_state.blobs.bytes_max(),
            under_replicated_blobs: realm_state.under_replicated_blobs.load(Relaxed),
            outdated: replica.peers_missing_values(),
            largest_site: replica.sites.largest(&replica.table),
            refused: refused.len(),
        }
    }

    /// Updates the gauges, and warns if no replica node is reachable. Called once a second.
    pub(super) fn note_status(&self) {
        let mut all = StateStatus::default();
        for (realm, realm_state) in &self.inner.realms {
            let status = self.status_of(realm, realm_state);
            all.add(&status);
            let seconds = realm_state.under_replicated.load(Relaxed).saturating_add(1);
            realm_state
                .under_replicated
                .store(if status.under_replicated > 0 { seconds } else { 0 }, Relaxed);
            let is_unreplicated = status.objects > 0 && status.keepers == 0;
            let seconds = if is_unreplicated {
                realm_state.unreplicated_seconds.load(Relaxed).saturating_add(1)
            } else {
                0
            };
            realm_state.unreplicated_seconds.store(seconds, Relaxed);
            if seconds == UNREPLICATED_WARNING_SECONDS {
                tracing::warn!(
                    %realm,
                    "no reachable node replicates shared state (`state.keep`), so local changes stay on this node"
                );
            }
        }
        self.inner.metrics.set_levels(&all);
        self.inner.under_replicated.set(all.under_replicated as i64);
    }

    /// Registers [`metrics`](Self::metrics) and the number of under-replicated objects under the prefix of
    /// `registry`.
    pub fn register_metrics(&self, registry: &mut Registry) {
        self.inner.metrics.register(registry);
        let help = "Objects on this replica that have too few confirmed replicas";
        registry.register("objects_under_replicated", help, self.inner.under_replicated.clone());
    }
}
