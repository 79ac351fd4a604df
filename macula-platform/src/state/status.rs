//! What a node holds of shared state, for those who watch over it.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use macula_proto::Realm;
use macula_transport::Transport;
use prometheus_client::registry::Registry;

use super::service::{Part, Result, SharedState};

/// After so many seconds in which nobody keeps what is shared, the log says so. A node that was just started does not know the others yet.
const UNKEPT_MAX: u32 = 30;

/// What a node holds of a realm's shared state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StateStatus {
    /// Objects, those of others included that this node keeps or has open.
    pub objects: usize,
    /// About how many bytes they take in memory.
    pub bytes: usize,
    /// The limit for `bytes`. Once it is reached, the node refuses changes that would add to them.
    pub bytes_max: usize,
    /// How many of the 64 parts of the realm's objects this node keeps, and of how many it has everything.
    pub shards: (usize, usize),
    /// How many nodes that can be reached keep objects for others, with this one if it does. Without any, what is shared stays where it is.
    pub keepers: usize,
    /// Number of objects that this node keeps and that have fewer than `replicas_wanted` confirmed replicas.
    pub under_replicated: usize,
    /// How long `under_replicated` has been above zero. It is for a moment whenever the keepers change.
    pub under_replicated_for: Duration,
    /// The lowest number of confirmed replicas among the objects that this node keeps.
    pub replicas: usize,
    /// How many replicas each object should have: five, or the number of keepers in a smaller mesh, failed ones included.
    pub replicas_wanted: usize,
    /// Why changes do not get to this node's disk.
    pub trouble: Option<Arc<str>>,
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
    /// What this node holds of a realm's shared state.
    ///
    /// # Errors
    /// [`StateError::NotInRealm`](super::StateError::NotInRealm).
    pub fn status(&self, realm: &Realm) -> Result<StateStatus> {
        Ok(self.status_of(self.part(realm)?))
    }

    fn status_of(&self, part: &Part) -> StateStatus {
        let trouble = part.saved.borrow().trouble.clone();
        let replica = part.replica.lock();
        let replicas_wanted = replica.keepers.replicas_wanted(part.failed_keepers.load(Relaxed));
        let (under_replicated, replicas) = replica.under_replicated(replicas_wanted);
        StateStatus {
            under_replicated,
            under_replicated_for: Duration::from_secs(part.under_replicated.load(Relaxed).into()),
            replicas,
            replicas_wanted,
            objects: replica.holdings().len(),
            bytes: replica.holdings().bytes(),
            bytes_max: self.inner.bytes_max,
            shards: replica.kept_shards(),
            keepers: replica.keepers.count(),
            trouble,
        }
    }

    /// Once a second: sets the metrics, and notices where nobody keeps what is shared.
    pub(super) fn note_status(&self) {
        let mut all = StateStatus::default();
        for (realm, part) in &self.inner.realms {
            let status = self.status_of(part);
            all.add(&status);
            let seconds = part.under_replicated.load(Relaxed).saturating_add(1);
            part.under_replicated.store(if status.under_replicated > 0 { seconds } else { 0 }, Relaxed);
            let is_unkept = status.objects > 0 && status.keepers == 0;
            let seconds = if is_unkept { part.unkept.load(Relaxed).saturating_add(1) } else { 0 };
            part.unkept.store(seconds, Relaxed);
            if seconds == UNKEPT_MAX {
                tracing::warn!(
                    %realm,
                    "no node that can be reached keeps shared state (`state.keep`): what changes here stays on this node"
                );
            }
        }
        self.inner.metrics.set_levels(&all);
        self.inner.under_replicated.set(all.under_replicated as i64);
    }

    /// Registers [`metrics`](Self::metrics) and the number of under-replicated objects under the prefix of `registry`.
    pub fn register_metrics(&self, registry: &mut Registry) {
        self.inner.metrics.register(registry);
        let help = "Objects that this node keeps and that have too few confirmed replicas";
        registry.register("objects_under_replicated", help, self.inner.under_replicated.clone());
    }
}
