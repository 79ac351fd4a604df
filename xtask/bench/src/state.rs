//! Benchmarks of shared state: propagation latency, large sets, persistence and crash recovery.
//!
//! ```text
//!   state ──┬─► seen     propagation of a change to fifty nodes
//!           ├─► delta    one update to a set of 100,000 elements
//!           ├─► disk     durable writes, and restarts with 100,000 values
//!           ├─► retained delivery of 100,000 retained values to new subscribers
//!           └─► count ──► counter   a million increments on ten processes that crash
//! ```

mod count;
mod counter;
mod delta;
mod disk;
mod retained;
mod seen;

use clap::{Args, ValueEnum};

pub(crate) use counter::{CounterArgs, run as counter};

#[derive(Args)]
pub(crate) struct Options {
    /// Run only this part; may be given several times
    #[arg(long, value_enum)]
    only: Vec<Part>,
    /// Number of nodes that observe the object
    #[arg(long, default_value_t = 50)]
    nodes: usize,
    /// Number of changes to propagate
    #[arg(long, default_value_t = 200)]
    changes: u64,
    /// Number of elements of the large set
    #[arg(long, default_value_t = 100_000)]
    elements: u32,
    /// Number of stored values for the restart and subscriber measurements
    #[arg(long, default_value_t = 100_000)]
    values: usize,
    /// Total number of increments across ten processes
    #[arg(long, default_value_t = 1_000_000)]
    increments: u64,
    /// Number of times a counting process is killed
    #[arg(long, default_value_t = 20)]
    kills: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    Seen,
    Delta,
    Disk,
    Retained,
    Count,
}

/// Runs the selected parts and prints the results.
pub(crate) fn run(options: &Options) -> Result<(), String> {
    let is_wanted = |part: Part| options.only.is_empty() || options.only.contains(&part);
    if is_wanted(Part::Delta) {
        delta::measure(options.elements)?;
    }
    if is_wanted(Part::Seen) {
        crate::role::run(seen::measure(options.nodes, options.changes))?;
    }
    if is_wanted(Part::Disk) {
        crate::role::run(disk::measure(options.values.max(1)))?;
    }
    if is_wanted(Part::Retained) {
        crate::role::run(retained::measure(options.values.max(1)))?;
    }
    if is_wanted(Part::Count) {
        count::measure(options.increments, options.kills)?;
    }
    Ok(())
}

/// Returns the nearest-rank percentile of a sorted slice.
fn quantile<T: Copy + Default>(sorted: &[T], percent: usize) -> T {
    let at = (sorted.len() * percent).div_ceil(100).saturating_sub(1);
    sorted.get(at).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_values_that_were_measured() {
        let all: Vec<u32> = (1..=200).collect();
        assert_eq!([50, 99, 100].map(|percent| quantile(&all, percent)), [100, 198, 200]);
        assert_eq!((quantile(&[7], 50), quantile::<u32>(&[], 50)), (7, 0));
    }
}
