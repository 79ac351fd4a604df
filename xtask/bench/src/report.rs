//! The result table with medians and ratios.

use std::fmt;

use crate::case::{Case, Load};
use crate::outcome::Outcome;
use crate::run::{Pair, Plan};

/// The aggregated results of one case.
#[derive(Clone, Debug)]
pub(crate) struct Line {
    pub(crate) case: Case,
    pub(crate) ours: Summary,
    pub(crate) raw: Option<Summary>,
    /// Medians of the ratios between each Macula run and the baseline run that followed it.
    ratios: Option<Ratios>,
}

/// The medians of several runs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Summary {
    pub(crate) rate: f64,
    cpu_nanos: f64,
    /// p50, p90, p99 and p99.9 in microseconds.
    latency: [f64; 4],
    source_mib: f64,
    sink_mib: f64,
    /// Total over all runs.
    lost: u64,
}

#[derive(Clone, Copy, Debug)]
struct Ratios {
    rate: f64,
    p50: f64,
    cpu: f64,
}

impl Line {
    pub(crate) fn of(case: Case, pairs: &[Pair]) -> Self {
        let ours: Vec<Outcome> = pairs.iter().map(|pair| pair.ours).collect();
        let raw: Vec<Outcome> = pairs.iter().filter_map(|pair| pair.raw).collect();
        let ratio = |of: fn(&Outcome) -> f64| {
            median(ours.iter().zip(&raw).map(|(ours, raw)| of(ours) / of(raw).max(1e-9)))
        };
        let ratios = || Ratios {
            rate: ratio(|run| run.rate),
            p50: ratio(|run| run.latency.p50 as f64),
            cpu: ratio(|run| run.cpu_nanos),
        };
        Self {
            case,
            ours: Summary::of(&ours),
            raw: (!raw.is_empty()).then(|| Summary::of(&raw)),
            ratios: (!raw.is_empty()).then(ratios),
        }
    }
}

impl Summary {
    fn of(runs: &[Outcome]) -> Self {
        let of = |of: &dyn Fn(&Outcome) -> f64| median(runs.iter().map(of));
        let micros = |of: fn(&Outcome) -> u64| median(runs.iter().map(|run| of(run) as f64 / 1e3));
        Self {
            rate: of(&|run| run.rate),
            cpu_nanos: of(&|run| run.cpu_nanos),
            latency: [
                micros(|run| run.latency.p50),
                micros(|run| run.latency.p90),
                micros(|run| run.latency.p99),
                micros(|run| run.latency.p999),
            ],
            source_mib: of(&|run| run.source_bytes as f64 / f64::from(1 << 20)),
            sink_mib: of(&|run| run.sink_bytes as f64 / f64::from(1 << 20)),
            lost: runs.iter().map(|run| run.lost).sum(),
        }
    }
}

/// Returns the median, or 0 for no values.
pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    match values.len() {
        0 => 0.0,
        odd if odd % 2 == 1 => values[odd / 2],
        even => f64::midpoint(values[even / 2 - 1], values[even / 2]),
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [_, rest @ ..] = self.cells();
        let titled = COLUMNS[1..].iter().zip(rest).filter(|(_, cell)| !cell.is_empty());
        let shown: Vec<String> = titled.map(|(title, cell)| format!("{title} {cell}")).collect();
        f.write_str(&shown.join(" · "))
    }
}

const COLUMNS: [&str; 11] = [
    "case",
    "k/s",
    "raw k/s",
    "ratio",
    "p50/p90/p99/p99.9 µs",
    "raw p50 µs",
    "p50 ratio",
    "CPU ns each",
    "CPU ratio",
    "lost",
    "MiB source/sink",
];

/// Index of the CPU column, which the idle case also fills.
const CPU: usize = 7;

impl Line {
    fn cells(&self) -> [String; COLUMNS.len()] {
        let ours = &self.ours;
        let is_call = matches!(self.case.load, Load::Call { .. });
        let memory = format!("{:.1}/{:.1}", ours.source_mib, ours.sink_mib);
        if self.case.load == Load::Idle {
            let mut cells = [const { String::new() }; COLUMNS.len()];
            (cells[0], cells[COLUMNS.len() - 1]) = (self.case.name(), memory);
            cells[CPU] = format!("{:.3} % of a core", ours.cpu_nanos / 1e7);
            return cells;
        }
        let rate = |rate: f64| format!("{:.1}", rate / 1e3);
        let raw = |of: &dyn Fn(&Summary) -> String| self.raw.as_ref().map(of).unwrap_or_default();
        let ratio = |of: fn(&Ratios) -> f64| {
            self.ratios.as_ref().map(|ratios| format!("{:.2}", of(ratios))).unwrap_or_default()
        };
        let calls = |text: String| if is_call { text } else { String::new() };
        [
            self.case.name(),
            rate(ours.rate),
            raw(&|raw| rate(raw.rate)),
            ratio(|ratios| ratios.rate),
            calls(ours.latency.map(|micros| format!("{micros:.0}")).join("/")),
            calls(raw(&|raw| format!("{:.0}", raw.latency[0]))),
            calls(ratio(|ratios| ratios.p50)),
            format!("{:.0}", ours.cpu_nanos),
            ratio(|ratios| ratios.cpu),
            ours.lost.to_string(),
            memory,
        ]
    }
}

/// Formats the results as a Markdown table.
pub(crate) fn table(lines: &[Line], plan: &Plan) -> String {
    let title = |title: &str| if plan.policy { title.replace("raw", "plain") } else { title.to_owned() };
    let mut rows = vec![COLUMNS.map(title)];
    rows.extend(lines.iter().map(Line::cells));
    let runs = format!("Medians of {} alternating runs of {} s each.", plan.runs, plan.seconds);
    let ratios = match plan.policy {
        true => "with a policy divided by without",
        false => "Macula divided by raw QUIC with the same settings",
    };
    format!(
        "{}\n{runs} Ratios: {ratios}.\n\
         Rates are deliveries at the subscribers (k/s: thousands per second). CPU is the user and system time of all\n\
         processes per delivery or call. MiB is the peak resident memory.\n",
        markdown(&rows)
    )
}

/// Formats `rows` as a Markdown table with aligned columns. The first row is the heading.
pub(crate) fn markdown<Row: AsRef<[String]>>(rows: &[Row]) -> String {
    let width =
        |column: usize| rows.iter().map(|row| row.as_ref()[column].chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..rows[0].as_ref().len()).map(width).collect();
    let line = |row: &Row| {
        let padded: Vec<String> =
            row.as_ref().iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        format!("| {} |\n", padded.join(" | "))
    };
    let rule: Vec<String> = widths.iter().map(|width| "-".repeat(width + 2)).collect();
    let body: String = rows[1..].iter().map(line).collect();
    format!("{}|{}|\n{body}", line(&rows[0]), rule.join("|"))
}

/// Formats a value with at least three digits.
pub(crate) fn short(value: f64) -> String {
    match value {
        ..10.0 => format!("{value:.2}"),
        10.0..100.0 => format!("{value:.1}"),
        _ => format!("{value:.0}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::case::Threads;

    #[test]
    fn median_of_odd_even_and_empty_input() {
        assert_eq!(median([3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median([4.0, 1.0, 2.0, 3.0]), 2.5);
        assert_eq!(median(std::iter::empty()), 0.0);
    }

    #[test]
    fn ratios_compare_adjacent_runs() {
        let case = Case {
            load: Load::Call { in_flight: 1, by_name: false },
            payload: 16,
            curve: None,
            threads: Threads::Shared,
        };
        let run = |rate| Outcome { rate, ..Outcome::default() };
        // The machine slows to half speed after the first pair.
        let pairs = [(100.0, 200.0), (50.0, 100.0), (50.0, 100.0)];
        let pairs = pairs.map(|(ours, raw)| Pair { ours: run(ours), raw: Some(run(raw)) });
        let line = Line::of(case, &pairs);
        assert_eq!(line.ratios.unwrap().rate, 0.5);
        assert!(
            table(std::slice::from_ref(&line), &Plan { runs: 3, seconds: 1.0, policy: false })
                .contains("| 0.50")
        );
    }
}
