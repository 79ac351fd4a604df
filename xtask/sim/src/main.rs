//! Command line of the simulator, invoked by `cargo xtask sim`.

use std::num::NonZeroUsize;
use std::ops::Range;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use macula_sim::{Scenario, Setting, scenario, sweep};

/// Almost two years.
const MINUTES_MAX: f64 = 1e6;

/// Simulates large meshes in one process. Each run is fully determined by its seed.
#[derive(Parser)]
#[command(name = "cargo xtask sim", after_help = scenarios())]
struct Arguments {
    /// Number of nodes
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(4..=1_000_000))]
    nodes: u32,
    /// Seed of all random choices
    #[arg(long, default_value_t = 1, conflicts_with = "seeds")]
    seed: u64,
    /// Run a half-open range of seeds, such as `1..21`
    #[arg(long, value_parser = seeds)]
    seeds: Option<Range<u64>>,
    /// Number of parallel runs
    #[arg(long, default_value = "1")]
    jobs: NonZeroUsize,
    /// Name of the scenario [default: all of them]
    #[arg(long, value_parser = named)]
    scenario: Option<Scenario>,
    /// Duration of the scenario's main part, in simulated minutes
    #[arg(long, value_parser = minutes)]
    minutes: Option<f64>,
    /// Encode and decode every message (slower, and takes more memory)
    #[arg(long)]
    codec: bool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let chosen = arguments.scenario.map_or(scenario::ALL.to_vec(), |scenario| vec![scenario]);
    let seeds = arguments.seeds.unwrap_or(arguments.seed..arguments.seed + 1);
    let span = arguments.minutes.map(|minutes| Duration::from_secs_f64(minutes * 60.0));
    let setting = |seed| Setting { nodes: arguments.nodes, seed, span, through_codec: arguments.codec };
    let runs: Vec<_> =
        seeds.flat_map(|seed| chosen.iter().map(move |scenario| (*scenario, setting(seed)))).collect();
    let mut broken = Vec::new();
    sweep(&runs, arguments.jobs, |outcome| {
        println!("{outcome}");
        if !outcome.violations.is_empty() {
            broken.push(outcome.command());
        }
    });
    if broken.is_empty() {
        println!("sim: {} runs, no violations", runs.len());
        return ExitCode::SUCCESS;
    }
    println!("sim: {} of {} runs had violations; reproduce them with", broken.len(), runs.len());
    broken.iter().for_each(|command| println!("  {command}"));
    ExitCode::FAILURE
}

fn named(name: &str) -> Result<Scenario, String> {
    let names: Vec<_> = scenario::ALL.iter().map(|scenario| scenario.name).collect();
    scenario::named(name).ok_or_else(|| format!("expected one of {}", names.join(", ")))
}

fn seeds(text: &str) -> Result<Range<u64>, String> {
    let wrong = || format!("`{text}` is not a range of seeds such as 1..21");
    let (first, end) = text.split_once("..").ok_or_else(wrong)?;
    let (Ok(first), Ok(end)) = (first.parse(), end.parse()) else { return Err(wrong()) };
    if first < end { Ok(first..end) } else { Err(wrong()) }
}

fn minutes(text: &str) -> Result<f64, String> {
    let minutes = text.parse::<f64>().ok().filter(|minutes| (0.0..=MINUTES_MAX).contains(minutes));
    minutes.ok_or_else(|| format!("`{text}` is not a number of minutes between 0 and {MINUTES_MAX}"))
}

fn scenarios() -> String {
    let lines = scenario::ALL.iter().map(|scenario| format!("  {:<10} {}", scenario.name, scenario.about));
    format!("Scenarios:\n{}", lines.collect::<Vec<_>>().join("\n"))
}
