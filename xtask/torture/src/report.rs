//! The summary of a run.

use std::collections::BTreeMap;
use std::fmt;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// Counters that may be zero in a valid run.
pub(crate) const OPTIONAL_COUNTS: [&str; 3] =
    ["operations with an unknown outcome", "accesses rejected for a stale token", "entries from tails"];

/// Prefix of the counters for anomalies that a documented limit allows. They may be zero too.
pub(crate) const ALLOWED: &str = "allowed by";

/// Maximum number of violations to print.
const PROBLEMS_SHOWN: usize = 10;

/// Counters and violations from one or more runs.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Report {
    counts: BTreeMap<String, usize>,
    /// The totals of which some counters are a share.
    totals: BTreeMap<String, usize>,
    pub(crate) problems: Vec<String>,
}

impl Report {
    pub(crate) fn count(&mut self, what: &str, count: usize) {
        *self.counts.entry(what.to_owned()).or_default() += count;
    }

    /// Like [`count`](Self::count), for a counter that is also printed as a share of `total`.
    pub(crate) fn count_share(&mut self, what: &str, count: usize, total: usize) {
        self.count(what, count);
        *self.totals.entry(what.to_owned()).or_default() += total;
    }

    /// Counts how often each fault in `wanted` took effect.
    pub(crate) fn count_faults<F: ValueEnum + PartialEq>(&mut self, wanted: &[F], took_effect: &[F]) {
        for fault in wanted {
            let count = took_effect.iter().filter(|other| *other == fault).count();
            self.count(&format!("fault `{}`", name(fault)), count);
        }
    }

    /// Returns the names of the counters.
    pub(crate) fn counters(&self) -> impl Iterator<Item = &str> {
        self.counts.keys().map(String::as_str)
    }

    /// Merges the report of another run into this one.
    pub(crate) fn add(&mut self, other: Self) {
        other.counts.iter().for_each(|(what, count)| self.count(what, *count));
        other.totals.iter().for_each(|(what, total)| self.count_share(what, 0, *total));
        self.problems.extend(other.problems);
    }

    /// Fails if there is a violation or a required counter is zero.
    pub(crate) fn verdict(&self) -> Result<(), String> {
        if let Some(first) = self.problems.first() {
            return Err(format!("{} problems; the first: {first}", self.problems.len()));
        }
        let counts = self.counts.iter().map(|(what, count)| (what.as_str(), *count));
        let is_optional = |what: &str| OPTIONAL_COUNTS.contains(&what) || what.starts_with(ALLOWED);
        let missing = counts.filter(|(what, count)| *count == 0 && !is_optional(what));
        let missing: Vec<&str> = missing.map(|(what, _)| what).collect();
        if missing.is_empty() {
            return Ok(());
        }
        Err(format!("inconclusive run: no {}", missing.join(", no ")))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (what, &count) in &self.counts {
            match self.totals.get(what).filter(|total| **total > 0) {
                Some(&total) => writeln!(
                    f,
                    "  {what}: {count} of {total} ({:.2} %)",
                    100.0 * count as f64 / total as f64
                )?,
                None => writeln!(f, "  {what}: {count}")?,
            }
        }
        for problem in self.problems.iter().take(PROBLEMS_SHOWN) {
            writeln!(f, "  WRONG: {problem}")?;
        }
        write!(f, "  problems: {}", self.problems.len())
    }
}

/// Returns the command-line name of a fault or bug.
pub(crate) fn name(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}
