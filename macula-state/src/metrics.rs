//! Prometheus metrics for shared state.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::status::StateStatus;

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

/// Counter increments that have not been added to [`StateMetrics`] yet.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MetricDeltas {
    pub(crate) taken: u64,
    pub(crate) refused: u64,
    pub(crate) held: u64,
    pub(crate) differences: u64,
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
