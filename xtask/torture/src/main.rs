//! Tests coordination under faults by running nodes as separate processes and checking their history.
//!
//! ```text
//!   main ──► driver ── SIGKILL, SIGSTOP, requests ──► node, node, node
//!              │                                       │    │  work: elections, locks, logs
//!              │  faults: schedule and injection       │    └── faulty disk, clock and network
//!              │                                       ▼
//!              ├── resource ◀── fenced writes ─────────┤
//!              ▼                                       ▼
//!            check ◀──────────────────────────────── record: start and end of each operation
//! ```
//!
//! The seed determines the order, timing and targets of the faults. The final report counts operations,
//! effective faults and leader changes. A run fails if any of these counts is zero, or if an injected bug
//! goes undetected.
//!
//! The subcommands test delivery instead. [`deployment`] simulates a server with its sites, and [`sessions`] clients that roam
//! among gateways. [`backlogs`] accounts for every acknowledged message while machines are replaced and backlogs fill up.
//! [`fleet`] enrols boards and changes their settings.

mod backlogs;
mod batch;
mod bug;
mod check;
mod clock;
mod control;
mod deployment;
mod disk;
mod driver;
mod faults;
mod fleet;
mod model;
mod node;
mod process;
mod record;
mod replay;
mod report;
mod resource;
mod sessions;
mod simulated;
mod work;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use macula_simulated_os::AccountingAllocator;

#[global_allocator]
static ALLOCATOR: AccountingAllocator = AccountingAllocator;

/// Runs elections, locks and logs on node processes under process, network, disk and clock faults, and
/// verifies the recorded history.
#[derive(Parser)]
#[command(
    name = "cargo xtask torture",
    disable_help_subcommand = true,
    args_conflicts_with_subcommands = true
)]
struct Arguments {
    #[command(flatten)]
    options: driver::Options,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Simulate a server and scoped sites with bad uplinks, clocks and disks, and verify what their clients receive
    Deployment(deployment::Options),
    /// Let MQTT clients roam among simulated gateways under faults, and verify what they receive
    Sessions(sessions::Options),
    /// Replace and retire simulated machines and fill backlogs, and verify that every loss is counted
    Backlogs(backlogs::Options),
    /// Enrol simulated boards and change their settings under faults, or measure a large fleet
    Fleet(fleet::Options),
    /// Run a single node with its workload
    #[command(hide = true)]
    Node(node::Options),
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let outcome = match arguments.command {
        Some(Command::Deployment(options)) => deployment::run(&options),
        Some(Command::Sessions(options)) => sessions::run(&options),
        Some(Command::Backlogs(options)) => backlogs::run(&options),
        Some(Command::Fleet(options)) => fleet::run(&options),
        Some(Command::Node(options)) => node::run(options),
        None => driver::run(&arguments.options),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(problem) => {
            eprintln!("error: {problem}");
            ExitCode::FAILURE
        }
    }
}
