//! Runs a scenario with many seeds, and reduces the faults of those that fail.

use std::ops::Range;

use clap::{Args, ValueEnum};

use crate::replay::{self, Outcome};
use crate::report::name;
use crate::simulated;

/// Prefix of the counters of violations.
pub(crate) const VIOLATIONS: &str = "violations of kind";

#[derive(Args)]
pub(crate) struct Batch {
    /// Seeds to run: `7..8` is seed 7 alone
    #[arg(long, value_name = "A..B", default_value = "1..11", value_parser = simulated::seeds)]
    seeds: Range<u64>,
    /// Period in which faults begin, in simulated seconds
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub(crate) seconds: u64,
    /// Numbers of the planned faults to leave out
    #[arg(long, value_delimiter = ',')]
    pub(crate) without: Vec<usize>,
    /// Ignore `--plant`
    #[arg(long, hide = true)]
    pub(crate) control: bool,
    /// Do not search for a shorter list of faults when a seed fails
    #[arg(long)]
    no_shrink: bool,
    /// Number of seeds to run in parallel
    #[arg(long, default_value_t = 1)]
    jobs: usize,
    /// Print the whole history of each seed
    #[arg(long, short)]
    pub(crate) verbose: bool,
}

impl Batch {
    /// Runs all seeds. `command` selects the scenario, and `planned` returns the numbers of a seed's faults.
    pub(crate) fn run(
        &self,
        command: &str,
        planned: impl Fn(u64) -> Vec<usize> + Sync,
    ) -> Result<(), String> {
        simulated::run_seeds(self.seeds.clone(), self.jobs, |seed| {
            let mut outcome = replay::spawn(seed, &[]);
            if !outcome.report.problems.is_empty() {
                let candidates = if self.no_shrink { Vec::new() } else { planned(seed) };
                let without = self.shrink(seed, &candidates, &mut outcome);
                outcome.output += &format!(
                    "repeat with: cargo xtask torture {command} --no-shrink --seeds={seed}..{} --seconds={}{}\n",
                    seed + 1,
                    self.seconds,
                    without_argument(&without)
                );
            }
            print!("{}", outcome.output);
            outcome.report
        })
    }

    /// Succeeds at the first seed that fails only with the planted bug.
    pub(crate) fn find_bug(&self, bug: &str) -> Result<(), String> {
        for seed in self.seeds.clone() {
            if let Some(problem) = replay::spawn(seed, &[]).report.problems.first()
                && replay::spawn(seed, &["--control".to_owned()]).report.problems.is_empty()
            {
                println!("{bug}: found by seed {seed}: {problem}");
                return Ok(());
            }
        }
        Err(format!("{bug}: not found"))
    }

    /// Leaves out each candidate without which the seed still has its first kind of violation, and returns their numbers.
    fn shrink(&self, seed: u64, candidates: &[usize], outcome: &mut Outcome) -> Vec<usize> {
        let kind = outcome.report.counters().find(|it| it.starts_with(VIOLATIONS)).map(str::to_owned);
        let mut without = self.without.clone();
        for number in candidates.iter().rev() {
            without.push(*number);
            let shorter = replay::spawn(seed, &[without_argument(&without).trim_start().to_owned()]);
            let has_kind = kind.as_ref().is_none_or(|kind| shorter.report.counters().any(|it| it == kind));
            if has_kind && !shorter.report.problems.is_empty() {
                *outcome = shorter;
            } else {
                without.pop();
            }
        }
        without
    }
}

/// Returns the text that selects `faults` when it is appended to a command.
pub(crate) fn faults_argument(faults: &[impl ValueEnum]) -> String {
    list_argument("faults", faults.iter().map(name).collect())
}

fn without_argument(numbers: &[usize]) -> String {
    list_argument("without", numbers.iter().map(usize::to_string).collect())
}

fn list_argument(option: &str, values: Vec<String>) -> String {
    if values.is_empty() { String::new() } else { format!(" --{option}={}", values.join(",")) }
}
