//! The increments that the state machine collects for the metrics.

/// Counter increments that have not been added to [`StateMetrics`](crate::metrics::StateMetrics) yet.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MetricDeltas {
    pub(crate) taken: u64,
    pub(crate) refused: u64,
    pub(crate) held: u64,
    pub(crate) differences: u64,
}
