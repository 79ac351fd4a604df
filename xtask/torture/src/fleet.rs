//! Simulates a fleet whose boards enrol from one image, and get their settings and users from one file.
//!
//! ```text
//!   plan ──► faults ──► world ──► host, host, host ◀── device
//!                       revision ──► check ◀──┤ ◀── traffic ◀─┘
//!                       alerts ◀── watch ◀────┘
//! ```
//!
//! Each host runs a node with its gateway and its admin API. With `--sites`, [`scale`] measures a large fleet instead.

mod alerts;
mod check;
mod device;
mod faults;
mod host;
mod identity;
mod plan;
mod replacement;
mod revision;
mod scale;
mod traffic;
mod watch;
mod world;

use std::rc::Rc;
use std::time::Duration;

use clap::{Args, ValueEnum as _};
use tokio::task::{JoinSet, LocalSet, spawn_local};
use tokio::time::{sleep, timeout};

use crate::batch::{Batch, faults_argument};
use crate::replay;
use crate::report::{Report, name};
use plan::{FleetFault, Plan, PlantedBug};
use traffic::Receiver;
use world::{World, WorldOptions};

/// Time beyond the fault phase after which a run counts as hung.
const HANG_TIMEOUT: Duration = Duration::from_hours(1);

#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    batch: Batch,
    /// Faults from which each seed chooses [default: all]
    #[arg(long, value_delimiter = ',')]
    faults: Vec<FleetFault>,
    /// Inject this bug, and succeed at the first seed that fails only with it
    #[arg(long, value_name = "BUG")]
    plant: Option<PlantedBug>,
    /// Instead of injecting faults, measure this many sites while they enrol, get a change and lose their server
    #[arg(long, conflicts_with_all = ["seeds", "faults", "plant"], value_parser = clap::value_parser!(u16).range(1..=10_000))]
    sites: Option<u16>,
    /// Number of those sites at which a persistent session subscribes to commands [default: all]
    #[arg(long, requires = "sites")]
    subscribers: Option<u16>,
}

impl Options {
    fn plan(&self, seed: u64) -> Plan {
        let kinds = match self.plant {
            _ if !self.faults.is_empty() => &self.faults,
            Some(bug) => bug.revealing_faults(),
            None => FleetFault::value_variants(),
        };
        let mut plan = Plan::new(seed, kinds, Duration::from_secs(self.batch.seconds));
        plan.faults.retain(|fault| !self.batch.without.contains(&fault.number));
        plan
    }
}

/// Runs all seeds. Fails on a violation, or if too little happened for the result to be meaningful.
pub(crate) fn run(options: &Options) -> Result<(), String> {
    if let Some(sites) = options.sites {
        return scale::run(sites.into(), options.subscribers.unwrap_or(sites).into());
    }
    replay::run_if_child(|seed| run_seed(seed, options));
    if let Some(bug) = &options.plant {
        return options.batch.find_bug(&name(bug));
    }
    let command = format!("fleet{}", faults_argument(&options.faults));
    options.batch.run(&command, |seed| options.plan(seed).faults.iter().map(|it| it.number).collect())
}

async fn run_seed(seed: u64, options: &Options) -> Report {
    let plan = options.plan(seed);
    let world = World::new(WorldOptions {
        directory: std::env::temp_dir(),
        sites: plan.first_starts.len(),
        has_faults: true,
        bug: options.plant.filter(|_| !options.batch.control),
        is_verbose: options.batch.verbose,
    });
    let scenario = timeout(plan.duration + HANG_TIMEOUT, Box::pin(run_scenario(&world, &plan)));
    if LocalSet::new()
        .run_until(world.failed.run_until_cancelled(scenario))
        .await
        .is_some_and(|it| it.is_err())
    {
        world.fail("progress", "the run hung");
    }
    world.report.take()
}

async fn run_scenario(world: &Rc<World>, plan: &Plan) {
    world.set_up_server().await;
    for (site, delay) in plan.first_starts.iter().enumerate() {
        let board = world.new_board(site, *delay);
        world.boards.borrow_mut().push(board);
    }
    spawn_local(check::observe(world.clone()));
    spawn_local(watch::observe(world.clone()));
    let mut senders = JoinSet::new();
    for site in 0..plan.first_starts.len() {
        senders.spawn_local(device::meter(world.clone(), site));
        for receiver in [Receiver::Lamp, Receiver::Valve, Receiver::Panel] {
            spawn_local(device::subscriber(world.clone(), site, receiver));
        }
        for device in [Receiver::Lamp, Receiver::Valve] {
            senders.spawn_local(device::controller(world.clone(), site, device));
        }
    }
    tokio::join!(faults::inject(world, &plan.faults), sleep(plan.duration));
    // The devices keep running, since a replacement may be complete only when one has subscribed at the new board.
    check::convergence(world).await;
    world.is_quiet.set(true);
    senders.join_all().await;
    check::sign_ins(world).await;
    check::last_commands(world).await;
    check::deliveries(world, 0).await;
    watch::end_of_alerts(world).await;
    check::data_directories(world);
}
