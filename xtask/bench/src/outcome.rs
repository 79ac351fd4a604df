//! The result of a run, derived from the reports of its source and sinks.

use crate::case::{Case, Load};
use crate::protocol::{Latency, SinkReport, SourceReport};

/// The result of one run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Outcome {
    /// Total deliveries or completed calls per second.
    pub(crate) rate: f64,
    /// Number of expected deliveries that did not arrive.
    pub(crate) lost: u64,
    /// `lost` as a share of the expected deliveries.
    pub(crate) lost_share: f64,
    /// CPU time of all processes per delivery or call, or per second for an idle node.
    pub(crate) cpu_nanos: f64,
    pub(crate) latency: Latency,
    /// Peak memory of the source.
    pub(crate) source_bytes: u64,
    /// Highest peak memory among the sinks.
    pub(crate) sink_bytes: u64,
}

impl Outcome {
    pub(crate) fn of(case: &Case, source: &SourceReport, sinks: &[SinkReport]) -> Self {
        let received: u64 = sinks.iter().map(|sink| sink.received).sum();
        let cpu = source.cpu_seconds + sinks.iter().map(|sink| sink.cpu_seconds).sum::<f64>();
        let (rate, done) = match case.load {
            Load::Publish { .. } => {
                // Divide by each sink's own duration, so that a slow sink lowers the total.
                (sinks.iter().map(|sink| sink.received as f64 / sink.seconds.max(1e-9)).sum(), received)
            }
            Load::Call { .. } => (source.sent as f64 / source.seconds.max(1e-9), source.sent),
            Load::Idle => (0.0, source.seconds.round() as u64),
        };
        let expected = match case.load {
            Load::Publish { subscribers, .. } => source.sent * subscribers as u64,
            // A failed call aborts the run, so none are lost.
            Load::Call { .. } | Load::Idle => received,
        };
        let lost = expected.saturating_sub(received);
        Self {
            rate,
            lost,
            lost_share: lost as f64 / expected.max(1) as f64,
            cpu_nanos: cpu * 1e9 / done.max(1) as f64,
            latency: source.latency,
            source_bytes: source.memory_bytes,
            sink_bytes: sinks.iter().map(|sink| sink.memory_bytes).max().unwrap_or(0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::case::Threads;

    #[test]
    fn rate_counts_deliveries_and_reports_losses() {
        let load = Load::Publish { subscribers: 2, topics: 1, idle_subscriptions: 0, batch: 64 };
        let case = Case { load, payload: 16, curve: None, threads: Threads::Shared };
        let source = SourceReport { sent: 100, cpu_seconds: 0.5, ..SourceReport::default() };
        let sink =
            |received, seconds| SinkReport { received, seconds, cpu_seconds: 0.25, memory_bytes: received };
        let outcome = Outcome::of(&case, &source, &[sink(100, 1.0), sink(60, 2.0)]);
        assert_eq!((outcome.rate, outcome.lost, outcome.sink_bytes), (130.0, 40, 100));
        assert_eq!(outcome.lost_share, 0.2);
        assert!((outcome.cpu_nanos - 1e9 / 160.0).abs() < 1.0);
    }
}
