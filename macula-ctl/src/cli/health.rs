//! Arguments of `health` and `metrics`.

use std::time::Duration;

use clap::{Args, ValueEnum};

use super::values::duration;

#[derive(Debug, Args)]
pub(crate) struct Health {
    /// Check liveness only; a node that fails this check should be restarted
    ///
    /// Exits with 1 if one of the node's tasks stays down or the node is blocked.
    #[arg(long)]
    pub(crate) live: bool,
    /// Check readiness only
    ///
    /// Exits with 1 before the node has joined its mesh, after it has left, and while messages and calls
    /// cannot work. Elections, locks and logs may still be waiting for a majority on a ready node.
    #[arg(long, conflicts_with = "live")]
    pub(crate) ready: bool,
    /// Retry until the check passes, for at most this long, e.g. 30s
    ///
    /// The node has at least one second to answer the first request, even if TIME is shorter.
    #[arg(long, value_parser = duration, value_name = "TIME")]
    pub(crate) wait: Option<Duration>,
}

#[derive(Debug, Args)]
pub(crate) struct Metrics {
    /// Text format
    #[arg(long, value_enum, ignore_case = true, default_value_t = MetricsFormat::Openmetrics)]
    pub(crate) format: MetricsFormat,
}

/// Exposition format for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum MetricsFormat {
    /// OpenMetrics 1.0.0
    Openmetrics,
    /// Prometheus text format 0.0.4, which is older and more widely supported
    Prometheus,
}

impl MetricsFormat {
    /// Returns the format's name in the admin API.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Openmetrics => "openmetrics",
            Self::Prometheus => "prometheus",
        }
    }
}
