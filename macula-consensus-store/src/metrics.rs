//! Metrics of a store.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

/// Metrics of one store.
#[derive(Clone, Debug)]
pub struct StoreMetrics {
    /// Number of batches written.
    pub batches: Counter,
    /// Approximate number of bytes in those batches.
    pub bytes: Counter,
    /// Number of fsync calls.
    pub syncs: Counter,
    /// Duration of synced writes, in seconds. A journal record takes one sync, and a checkpoint takes two.
    pub sync_seconds: Histogram,
    /// Number of failed writes. The store rejects writes after the first failure.
    pub failures: Counter,
}

impl Default for StoreMetrics {
    fn default() -> Self {
        Self {
            batches: Counter::default(),
            bytes: Counter::default(),
            syncs: Counter::default(),
            sync_seconds: Histogram::new(exponential_buckets(0.000_05, 2.0, 18)),
            failures: Counter::default(),
        }
    }
}

impl StoreMetrics {
    /// Registers the metrics under the prefix of `registry`.
    pub fn register(&self, registry: &mut Registry) {
        let Self { batches, bytes, syncs, sync_seconds, failures } = self;
        registry.register("store_batches", "Batches written to the store", batches.clone());
        registry.register("store_bytes", "Bytes written to the store", bytes.clone());
        registry.register("store_syncs", "Times that the store was synced to disk (fsync)", syncs.clone());
        registry.register("store_sync_seconds", "Duration of synced writes", sync_seconds.clone());
        registry.register("store_failures", "Writes to the store that failed", failures.clone());
    }
}
