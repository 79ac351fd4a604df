//! Prometheus metrics for shared state.

use std::sync::Arc;
use std::time::Duration;

use macula_files::sys::DiskBytes;
use macula_proto::NodeId;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::metric_deltas::MetricDeltas;

/// The shared state metrics of one node, summed over its realms.
#[derive(Clone, Debug, Default)]
pub struct StateMetrics {
    /// Number of objects on this node.
    pub objects: Gauge,
    /// Approximate memory size of the objects, in bytes.
    pub bytes: Gauge,
    /// Number of shards that this node replicates. Each realm has 64.
    pub shards: Gauge,
    /// Number of replicated shards for which this node has a complete copy.
    pub shards_complete: Gauge,
    /// Number of local updates.
    pub made: Counter,
    /// Number of updates applied from other nodes.
    pub taken: Counter,
    /// Number of messages rejected, for example as malformed, unauthorized or over the memory limit.
    pub refused: Counter,
    /// Number of updates deferred because their timestamps are in the future.
    pub held: Counter,
    /// Number of shard comparisons that found a difference.
    pub differences: Counter,
    /// Number of batches written and synced to disk.
    pub saves: Counter,
    /// Number of failed disk writes.
    pub failures: Counter,
}

impl StateMetrics {
    pub(super) fn add(&self, tally: MetricDeltas) {
        let MetricDeltas { taken, refused, held, differences } = tally;
        let counted = [
            (&self.taken, taken),
            (&self.refused, refused),
            (&self.held, held),
            (&self.differences, differences),
        ];
        for (counter, count) in counted {
            counter.inc_by(count);
        }
    }

    pub(super) fn set_levels(&self, status: &StateStatus) {
        let (shards, complete) = status.shards;
        let levels = [
            (&self.objects, status.objects),
            (&self.bytes, status.bytes),
            (&self.shards, shards),
            (&self.shards_complete, complete),
        ];
        for (level, value) in levels {
            level.set(value as i64);
        }
    }

    /// Registers the metrics under the prefix of `registry`.
    pub fn register(&self, registry: &mut Registry) {
        let Self { objects, bytes, shards, shards_complete, .. } = self;
        registry.register("objects", "Shared objects on this node", objects.clone());
        registry.register("bytes", "Approximate memory used by shared objects", bytes.clone());
        registry.register("shards", "Shards that this node replicates", shards.clone());
        registry.register(
            "shards_complete",
            "Shards of which this node has a complete replica",
            shards_complete.clone(),
        );
        let counters = [
            ("changes_made", "Shared state updates made on this node", &self.made),
            ("changes_taken", "Shared state updates applied from other nodes", &self.taken),
            ("refused", "Shared state messages that were rejected", &self.refused),
            ("changes_held", "Updates deferred because their timestamps are in the future", &self.held),
            ("differences", "Shard comparisons that found a difference between replicas", &self.differences),
            ("saves", "Batches of shared state written to disk", &self.saves),
            ("save_failures", "Failed disk writes of shared state", &self.failures),
        ];
        for (name, help, counter) in counters {
            registry.register(name, help, counter.clone());
        }
    }
}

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
    /// The other site whose data takes the most memory on this replica.
    pub largest_site: Option<SiteUsage>,
    /// Number of objects whose local changes the replicas have repeatedly not accepted.
    pub refused: usize,
}

/// The memory that the data of one site takes on a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SiteUsage {
    /// A node of the site.
    pub node: NodeId,
    /// Approximate size of the data that the site's nodes have written.
    pub bytes: usize,
    /// The limit for `bytes`, which shrinks as other data grows.
    pub bytes_max: usize,
}
