//! Status reporting for shared state.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use macula_proto::{NodeId, Realm};
use macula_transport::Transport;
use macula_transport::sys::DiskBytes;
use prometheus_client::registry::Registry;

use super::service::{RealmState, Result, SharedState};

/// Seconds without any reachable replica node before a warning is logged. A node that has just started needs
/// time to discover its peers.
const UNREPLICATED_WARNING_SECONDS: u32 = 30;

/// The status of one realm's shared state on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StateStatus {
    /// Number of objects that this node replicates or has cached.
    pub objects: usize,
    /// Approximate memory size of the objects, in bytes.
    pub bytes: usize,
    /// The limit for `bytes`. Once it is reached, the node rejects changes that would add data.
    pub bytes_max: usize,
    /// Number of the realm's 64 shards that this node replicates, and for how many of them it has a complete
    /// copy.
    pub shards: (usize, usize),
    /// Number of reachable nodes that replicate shared state, including this one if it does. If there are
    /// none, changes stay on this node.
    pub keepers: usize,
    /// Number of objects that this node replicates and that have fewer than `replicas_wanted` confirmed
    /// replicas.
    pub under_replicated: usize,
    /// How long `under_replicated` has been above zero. A short period is normal after a replica set changes.
    pub under_replicated_for: Duration,
    /// The lowest number of confirmed replicas among the objects that this node replicates.
    pub replicas: usize,
    /// Target number of replicas per object: five, or in a smaller mesh the number of replica nodes,
    /// including failed ones.
    pub replicas_wanted: usize,
    /// The error that is preventing writes to this node's disk, if any.
    pub trouble: Option<Arc<str>>,
    /// Total size of the blobs on this node, which hold the payloads of large retained values.
    pub blob_bytes: DiskBytes,
    /// The limit for `blob_bytes`.
    pub blob_bytes_max: DiskBytes,
    /// Number of blobs that this node has repeatedly failed to fetch, or to copy to a node that should have them.
    pub under_replicated_blobs: usize,
    /// The peers whose release is too old for the blobs or the long names that this node has.
    pub outdated: Vec<NodeId>,
}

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
        Ok(self.status_of(self.realm_state(realm)?))
    }

    fn status_of(&self, realm_state: &RealmState) -> StateStatus {
        let trouble = realm_state.saved.borrow().disk_error.clone();
        let replica = realm_state.replica.lock();
        let replicas_wanted = replica.placement.replicas_wanted(realm_state.failed_replicas.load(Relaxed));
        let (under_replicated, replicas) = replica.under_replicated(replicas_wanted);
        StateStatus {
            under_replicated,
            under_replicated_for: Duration::from_secs(realm_state.under_replicated.load(Relaxed).into()),
            replicas,
            replicas_wanted,
            objects: replica.table().len(),
            bytes: replica.table().bytes(),
            bytes_max: self.inner.bytes_max,
            shards: replica.shard_counts(),
            keepers: replica.placement.count(),
            trouble,
            blob_bytes: realm_state.blobs.bytes(),
            blob_bytes_max: realm_state.blobs.bytes_max(),
            under_replicated_blobs: realm_state.under_replicated_blobs.load(Relaxed),
            outdated: replica.peers_missing_values(),
        }
    }

    /// Updates the gauges, and warns if no replica node is reachable. Called once a second.
    pub(super) fn note_status(&self) {
        let mut all = StateStatus::default();
        for (realm, realm_state) in &self.inner.realms {
            let status = self.status_of(realm_state);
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
