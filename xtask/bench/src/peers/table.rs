//! The table of `peers`, with a row for each measurement and a column for each stack.

use std::fmt;

use super::stack::{Sample, Stack};
use crate::case::{Case, Load};
use crate::report::{markdown, median, short};

/// The runs of one case.
pub(super) struct Measured {
    pub(super) title: String,
    pub(super) case: Case,
    /// The samples of each stack in the order of the runs, with Macula first. Empty if the stack failed.
    pub(super) samples: Vec<Vec<Sample>>,
}

/// A quantity of one run. `None` if the stack does not have it.
type Quantity = fn(&Sample) -> Option<f64>;

const RATE: Quantity = |sample| Some(sample.outcome.rate / 1e3);
const MEDIAN: Quantity = |sample| Some(sample.outcome.latency.p50 as f64 / 1e3);
const P99: Quantity = |sample| Some(sample.outcome.latency.p99 as f64 / 1e3);
const UNDELIVERED: Quantity = |sample| Some(sample.outcome.lost_share * 100.0);
const MEMORY: [(&str, Quantity); 3] = [
    ("sender", |sample| Some(sample.outcome.source_bytes as f64 / 1e6)),
    ("receiver", |sample| Some(sample.outcome.sink_bytes as f64 / 1e6)),
    ("server", |sample| Some(sample.server_bytes? as f64 / 1e6)),
];

/// Formats the results as a Markdown table.
pub(super) fn of(stacks: &[Stack], cases: &[Measured]) -> String {
    let row = |title: String, cells: Vec<String>| [vec![title], cells].concat();
    let mut rows = vec![row("measurement".into(), stacks.iter().map(|stack| stack.title().into()).collect())];
    for measured in cases {
        let mut add = |name, cells| rows.push(row(format!("{}, {name}", measured.title), cells));
        if !matches!(measured.case.load, Load::Call { in_flight: 1, .. }) {
            add("thousands a second", measured.with_ratios(RATE));
        }
        if matches!(measured.case.load, Load::Call { .. }) {
            add("median µs", measured.with_ratios(MEDIAN));
            add("p99 µs", measured.with_ratios(P99));
        } else {
            add("% undelivered", measured.medians(UNDELIVERED).map(|value| cell(value, None)).collect());
        }
    }
    for (process, quantity) in MEMORY {
        let peak =
            |stack| cases.iter().filter_map(|case| case.medians(quantity).nth(stack)?).reduce(f64::max);
        let peaks: Vec<_> = (0..stacks.len()).map(peak).collect();
        if peaks.iter().any(Option::is_some) {
            rows.push(row(format!("peak memory of the {process}, MB"), with_quotients(&peaks)));
        }
    }
    markdown(&rows)
}

impl Measured {
    fn medians(&self, quantity: Quantity) -> impl Iterator<Item = Option<f64>> {
        self.samples.iter().map(move |samples| median_of(samples.iter().filter_map(quantity)))
    }

    /// Returns each stack's median, with the quotient of Macula's median and that one.
    fn with_ratios(&self, quantity: Quantity) -> Vec<String> {
        with_quotients(&self.medians(quantity).collect::<Vec<_>>())
    }
}

fn with_quotients(values: &[Option<f64>]) -> Vec<String> {
    let quotient = |stack: usize| Some(values[0].filter(|_| stack > 0)? / values[stack]?);
    (0..values.len()).map(|stack| cell(values[stack], quotient(stack))).collect()
}

fn median_of(values: impl Iterator<Item = f64>) -> Option<f64> {
    let values: Vec<f64> = values.collect();
    (!values.is_empty()).then(|| median(values))
}

fn cell(value: Option<f64>, ratio: Option<f64>) -> String {
    match (value, ratio) {
        (None, _) => "–".into(),
        (Some(value), None) => short(value),
        (Some(value), Some(ratio)) => format!("{} ({ratio:.2})", short(value)),
    }
}

/// Formats one run as a line of progress.
impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let outcome = &self.outcome;
        write!(f, "{} k/s, ", short(outcome.rate / 1e3))?;
        match outcome.latency.p50 {
            0 => write!(f, "{} undelivered", outcome.lost)?,
            nanos => write!(f, "median {} µs", nanos / 1_000)?,
        }
        let memory: Vec<_> = MEMORY.iter().filter_map(|(_, quantity)| quantity(self)).map(short).collect();
        write!(f, ", {:.0} ns of CPU time each, {} MB", outcome.cpu_nanos, memory.join("/"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::case::one_by_one;
    use crate::outcome::Outcome;

    #[test]
    fn ratios_are_quotients_of_medians_and_failed_stacks_have_no_figures() {
        let sample = |rate| Sample {
            outcome: Outcome { rate, lost_share: 0.25, source_bytes: 8_000_000, ..Outcome::default() },
            server_bytes: None,
        };
        let samples =
            vec![[4e3, 1e3, 9e3].map(sample).into(), [2e3, 4e3, 3e3].map(sample).into(), Vec::new()];
        let measured = Measured { title: "messages".into(), case: one_by_one(0, 16), samples };
        let table = of(&[Stack::Macula, Stack::Raw, Stack::Nats], &[measured]);
        let table = table.split(' ').filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ");
        for row in [
            "| measurement | Macula | raw QUIC | NATS, plain |",
            "| messages, thousands a second | 4.00 | 3.00 (1.33) | – |",
            "| messages, % undelivered | 25.0 | 25.0 | – |",
            "| peak memory of the sender, MB | 8.00 | 8.00 (1.00) | – |",
        ] {
            assert!(table.contains(row), "{table}");
        }
        assert!(!table.contains("server"), "{table}");
    }
}
