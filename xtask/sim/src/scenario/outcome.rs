//! The human-readable result of a scenario.

use std::fmt;
use std::time::Duration;

use super::Setting;
use crate::{Figures, Simulation, TraceHash, Violation};

/// One line of a report.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Row {
    /// Name of the measurement.
    pub label: String,
    /// Formatted value, including its unit.
    pub value: String,
}

/// The result of a run. Identical runs have equal outcomes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Outcome {
    /// Name of the scenario.
    pub scenario: &'static str,
    /// Parameters of the run.
    pub setting: Setting,
    /// Total simulated time.
    pub simulated: Duration,
    /// Events handled.
    pub events: u64,
    /// Measurements.
    pub rows: Vec<Row>,
    /// Hash of all events.
    pub trace: TraceHash,
    /// Violations, empty if the run passed.
    pub violations: Vec<Violation>,
}

impl Outcome {
    /// Finishes `simulation` and collects its results. [`Scenario::run`](super::Scenario::run) fills in the
    /// name.
    pub(super) fn of(setting: Setting, mut simulation: Simulation, rows: Vec<Row>) -> Self {
        let violations = simulation.finish();
        Self {
            scenario: "",
            setting,
            simulated: simulation.now().since_start(),
            events: simulation.events(),
            rows,
            trace: simulation.trace_hash(),
            violations,
        }
    }

    /// Returns the command line that reproduces this run.
    pub fn command(&self) -> String {
        let Setting { nodes, seed, span, through_codec } = self.setting;
        let minutes =
            span.map(|span| format!(" --minutes {}", span.as_secs_f64() / 60.0)).unwrap_or_default();
        let codec = if through_codec { " --codec" } else { "" };
        format!("cargo xtask sim --scenario {} --nodes {nodes} --seed {seed}{minutes}{codec}", self.scenario)
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Setting { nodes, seed, .. } = self.setting;
        writeln!(f, "{}, {nodes} nodes, seed {seed}", self.scenario)?;
        for Row { label, value } in &self.rows {
            writeln!(f, "  {label:<34} {value}")?;
        }
        writeln!(f, "  {:<34} {:.1} s, {} events", "simulated", self.simulated.as_secs_f64(), self.events)?;
        writeln!(f, "  {:<34} {}", "trace", self.trace)?;
        for violation in &self.violations {
            writeln!(f, "  BROKEN  {violation}")?;
        }
        if !self.violations.is_empty() {
            writeln!(f, "  replay: {}", self.command())?;
        }
        Ok(())
    }
}

pub(super) fn row(label: impl Into<String>, value: impl Into<String>) -> Row {
    Row { label: label.into(), value: value.into() }
}

/// Formats a duration in seconds.
pub(super) fn seconds(span: Duration) -> String {
    format!("{:.2} s", span.as_secs_f64())
}

/// Formats the mean, 99th percentile and maximum.
pub(super) fn spread(mut spans: Vec<Duration>) -> String {
    spans.sort_unstable();
    let Some(max) = spans.last() else { return "none".into() };
    let mean = spans.iter().sum::<Duration>() / spans.len() as u32;
    let p99 = spans[(spans.len() * 99).div_ceil(100) - 1];
    format!("mean {}, p99 {}, max {}", seconds(mean), seconds(p99), seconds(*max))
}

/// Formats the minimum, median, 99th percentile and maximum.
pub(super) fn percentiles(mut spans: Vec<Duration>) -> String {
    spans.sort_unstable();
    let (Some(first), Some(last)) = (spans.first(), spans.last()) else { return "none".into() };
    let at = |percent: usize| seconds(spans[(spans.len() * percent).div_ceil(100) - 1]);
    format!("first {}, median {}, p99 {}, last {}", seconds(*first), at(50), at(99), seconds(*last))
}

/// Reports the membership traffic in `part`, per node and protocol period.
pub(super) fn traffic(part: Figures, simulation: &Simulation) -> Vec<Row> {
    let period = simulation.options().swim.protocol_period;
    let shares = simulation.living().len() as f64 * part.time.as_secs_f64() / period.as_secs_f64();
    let each = |count: u64| format!("{:.2}", count as f64 / shares);
    vec![
        row("datagrams per node and period", each(part.datagrams)),
        row("datagram bytes per node and period", each(part.datagram_bytes)),
        row("sync bytes per node and period", each(part.exchange_bytes)),
        row("dials per node and period", format!("{:.4}", part.dials as f64 / shares)),
        row("datagrams lost, duplicated", format!("{}, {}", part.datagrams_lost, part.datagrams_doubled)),
        row(
            "suspected, refuted, confirmed",
            format!("{}, {}, {}", part.suspected, part.refuted, part.confirmed),
        ),
        row("maximum links per node", format!("{} ({} evicted)", simulation.links_max(), part.links_evicted)),
    ]
}
