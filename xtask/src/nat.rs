//! `cargo xtask nat`: node processes behind NATs and firewalls, in Linux network namespaces.
//!
//! ```text
//!   nat ──┬─► matrix ───────┐                 every pair of kinds of network
//!         ├─► disruptions ──┼─► testbed ──► internet
//!         ├─► outage ───────┤                 durable messages over a slow uplink
//!         └─► scale ────────┘                 many nodes, and throughput
//! ```
//!
//! Each scenario runs in a child process with network and mount namespaces of its own. They have no link to
//! the machine's network, and disappear with the child.

mod disruptions;
mod matrix;
mod outage;
mod scale;
mod stream;
mod testbed;

use std::path::{Path, PathBuf};
use std::{env, fs};

use clap::ValueEnum;

use crate::chaos;
use crate::figure::Figure;
use crate::internet::{Internet, isolated_xtask};
use testbed::Testbed;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Scenarios to run [default: all of them]
    scenarios: Vec<Scenario>,
    /// Use this `macula_ctl` [default: a new release build]
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Set for the child process, to the directory for its nodes' data and logs
    #[arg(long, hide = true, requires = "binary")]
    isolated: Option<PathBuf>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Scenario {
    /// Every pair of kinds of network talks, and directly where possible
    Matrix,
    /// Two sites use the same private addresses
    SameRange,
    /// 40 nodes share one address
    SharedAddress,
    /// The routers forget all mappings
    FlushedMappings,
    /// The routers forget mappings after 25 s
    ShortMappings,
    /// All uplinks have an MTU of 1,280
    SmallMtu,
    /// The sender's public address changes, and then the receiver's
    AddressChange,
    /// One of three relays is killed
    KilledRelay,
    /// The only relay is killed and restarted
    RestartedRelay,
    /// Durable messages fill a slow uplink soon after an outage
    Outage,
    /// A relayed path has at least half the throughput of a direct one
    Throughput,
    /// 100 private nodes use three relays
    Crowd,
}

/// Runs the scenarios in sequence, continuing after failures.
pub(crate) fn run(root: &Path, options: Options) -> Result<(), String> {
    let binary = options.binary.map_or_else(|| chaos::build(root), Ok)?;
    let chosen = if options.scenarios.is_empty() { Scenario::value_variants() } else { &options.scenarios };
    if let (Some(home), [scenario]) = (&options.isolated, chosen) {
        return run_isolated(*scenario, &binary, home);
    }
    let folder = env::temp_dir().join(format!("macula-nat-{}", std::process::id()));
    let mut failed = Vec::new();
    for scenario in chosen {
        let named = scenario.to_possible_value().expect("no scenario is hidden");
        let name = named.get_name();
        println!("{name}: {}", named.get_help().cloned().unwrap_or_default());
        let mut child = isolated_xtask()?;
        child.args(["nat", name, "--binary"]).arg(&binary).arg("--isolated").arg(folder.join(name));
        if !child.status().map_err(|error| format!("`unshare` could not be run: {error}"))?.success() {
            failed.push(name.to_owned());
        }
    }
    if !failed.is_empty() {
        return Err(format!("failed: {}; the nodes' logs are in {}", failed.join(", "), folder.display()));
    }
    // Leftover logs are harmless.
    let _ = fs::remove_dir_all(&folder);
    println!("nat: every target is met");
    Ok(())
}

fn run_isolated(scenario: Scenario, binary: &Path, home: &Path) -> Result<(), String> {
    fs::create_dir_all(home).map_err(|error| format!("{}: {error}", home.display()))?;
    let testbed = &mut Testbed::new(Internet::new()?, binary, home);
    let figures = match scenario {
        Scenario::Matrix => matrix::run(testbed),
        Scenario::SameRange => matrix::same_range(testbed),
        Scenario::SharedAddress => scale::shared_address(testbed),
        Scenario::FlushedMappings => disruptions::flushed_mappings(testbed),
        Scenario::ShortMappings => disruptions::short_mappings(testbed),
        Scenario::SmallMtu => disruptions::small_mtu(testbed),
        Scenario::AddressChange => disruptions::address_change(testbed),
        Scenario::KilledRelay => disruptions::killed_relay(testbed),
        Scenario::RestartedRelay => disruptions::restarted_relay(testbed),
        Scenario::Outage => outage::run(testbed),
        Scenario::Throughput => scale::throughput(testbed),
        Scenario::Crowd => scale::crowd(testbed),
    }?;
    figures.iter().for_each(|figure| println!("  {figure}"));
    if figures.iter().all(Figure::is_met) { Ok(()) } else { Err("a target was missed".into()) }
}
