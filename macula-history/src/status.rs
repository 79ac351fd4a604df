//! The state of an export, for the health check and the metrics.

use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::time::Instant;

use crate::progress::Progress;

/// Time for which an export may fail without a warning, as during a restart of the database.
const TOLERATED_FAILURE: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 20 });

#[derive(Clone, Debug, Default)]
pub(crate) struct ExportStatus {
    /// The entries that the database has confirmed.
    pub(crate) confirmed: Progress,
    /// While all attempts fail, the time from which that is a warning, and the reason for the last failure.
    pub(crate) problem: Option<(Instant, String)>,
}

impl ExportStatus {
    /// Records a failure, and returns whether it has a new reason.
    pub(crate) fn fail(&mut self, reason: &str) -> bool {
        let warn_at = self.problem.as_ref().map_or_else(|| Instant::now() + TOLERATED_FAILURE, |(at, _)| *at);
        self.problem.replace((warn_at, reason.to_owned())).is_none_or(|(_, previous)| previous != reason)
    }

    /// Returns the reason for a failure that has lasted long enough for a warning.
    pub(crate) fn reported_failure(&self) -> Option<&String> {
        self.problem.as_ref().filter(|(warn_at, _)| *warn_at <= Instant::now()).map(|(_, reason)| reason)
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ExportMetrics {
    exported: Counter,
    rejected: Counter,
    missed: Counter,
    pub(crate) lag: Gauge,
}

impl ExportMetrics {
    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register("exported", "Readings that the database has stored", self.exported.clone());
        registry.register("rejected", "Readings that the database has refused", self.rejected.clone());
        registry.register("missed", "Entries that were deleted before their export", self.missed.clone());
        registry.register("lag", "Entries that wait for their export", self.lag.clone());
    }

    pub(crate) fn count(&self, before: &Progress, after: &Progress) {
        self.exported.inc_by(after.exported.saturating_sub(before.exported));
        self.rejected.inc_by(after.rejected.saturating_sub(before.rejected));
        self.missed.inc_by(after.missed.saturating_sub(before.missed));
    }
}
