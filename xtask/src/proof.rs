//! `cargo xtask proof`: fault and load scenarios with measured targets. docs/internals/testing.md describes them.
//!
//! ```text
//!   proof ──┬─► crashes ────────────────────► chaos            node processes are killed
//!           ├─► partition, loss, slow ──────► mesh             a relay partitions, drops and delays packets
//!           ├─► backlogs                                       `cargo xtask torture backlogs`
//!           ├─► load ───────────────────────► rig              `macula_ctl bench` and the simulator
//!           ├─► fleet                                          the cost of events among many private sites
//!           ├─► full_size                                      the tests, with more seeds and nodes
//!           └─► growth ─► jobs, drawing ────► mesh, usage      resource usage at ten times the size
//! ```
//!
//! A scenario fails if any figure misses its target. Fault scenarios include a figure that confirms the fault
//! took effect.

mod application;
mod crashes;
mod fleet;
mod full_size;
mod growth;
mod load;
mod loss;
mod mesh;
mod partition;
mod rig;
mod slow;
mod usage;

use std::path::{Path, PathBuf};

use clap::ValueEnum;

use crate::command::target;
use crate::figure::Figure;
use crate::tools;
use rig::Rig;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Scenarios to run [default: all of them]
    scenarios: Vec<Scenario>,
    /// Use this `macula_ctl` [default: a new release build]
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Use this `macula-sim` [default: a new release build]
    #[arg(long, value_name = "PATH")]
    simulator: Option<PathBuf>,
    /// With `growth`: measure only sizes whose name contains this
    #[arg(long, value_name = "TEXT")]
    only: Option<String>,
    /// With `fleet`: the number of sites
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = clap::value_parser!(u16).range(2..))]
    sites: u16,
}

#[derive(Clone, Copy, ValueEnum)]
enum Scenario {
    /// Membership converges after random nodes are killed
    Crashes,
    /// Only the majority leads and writes during a partition, and the mesh heals afterwards
    Partition,
    /// Acknowledged messages and calls survive packet loss
    Loss,
    /// Deadlines hold on a slow network
    Slow,
    /// Every loss is counted while machines are replaced and backlogs fill up (simulated)
    Backlogs,
    /// 10,000 messages a second
    Messages,
    /// 5,000 calls a second
    Calls,
    /// Fewer than 5 hops among 10,000 nodes (simulated)
    Hops,
    /// 1,000 members (simulated)
    Members,
    /// A site's traffic does not grow with the number of sites (in-memory network)
    Fleet,
    /// CPU time and memory grow in proportion to the workload
    Growth,
    /// The Rust tests pass with their full numbers of seeds and nodes
    Tests,
}

/// Runs the scenarios in sequence, continuing after failures.
pub(crate) fn run(root: &Path, options: Options) -> Result<(), String> {
    let chosen = if options.scenarios.is_empty() { Scenario::value_variants() } else { &options.scenarios };
    let rig = Rig::new(root, options.binary.clone(), options.simulator.clone());
    let mut failed = Vec::new();
    for scenario in chosen {
        let named = scenario.to_possible_value().expect("no scenario is hidden");
        println!("{}: {}", named.get_name(), named.get_help().cloned().unwrap_or_default());
        let figures = scenario.run(root, &rig, &options);
        match &figures {
            Ok(figures) => figures.iter().for_each(|figure| println!("  {figure}")),
            Err(problem) => println!("  FAILED  {problem}"),
        }
        if !figures.is_ok_and(|figures| figures.iter().all(Figure::is_met)) {
            failed.push(named.get_name().to_owned());
        }
    }
    if !failed.is_empty() {
        let logs = rig.folder.exists().then(|| format!("; the nodes' logs are in {}", rig.folder.display()));
        return Err(format!("failed: {}{}", failed.join(", "), logs.unwrap_or_default()));
    }
    // Leftover logs are harmless.
    let _ = std::fs::remove_dir_all(&rig.folder);
    println!("proof: every target is met");
    Ok(())
}

impl Scenario {
    fn run(self, root: &Path, rig: &Rig, options: &Options) -> Result<Vec<Figure>, String> {
        match self {
            Self::Crashes => crashes::run(rig),
            Self::Partition => partition::run(rig),
            Self::Loss => loss::run(rig),
            Self::Slow => slow::run(rig),
            Self::Backlogs => {
                let arguments = ["backlogs", "--seeds", "1..31", "--rounds", "2"].map(String::from);
                tools::run(root, "release", "macula-torture", &arguments).map(|()| Vec::new())
            }
            Self::Messages => load::messages(rig),
            Self::Calls => load::calls(rig),
            Self::Hops => load::hops(rig),
            Self::Members => load::members(rig),
            Self::Fleet => fleet::run(root, options.sites).map(|()| Vec::new()),
            Self::Tests => full_size::run(root).map(|()| Vec::new()),
            Self::Growth => {
                let file = target(root).join("proof/growth.svg");
                growth::run(rig, options.only.as_deref().unwrap_or_default(), &file)
            }
        }
    }
}
