//! Simulates the normal deployment: servers, and scoped sites behind NAT in a closed mesh with a policy.
//!
//! ```text
//!   plan ──► faults ──► hosts, uplinks ◀── client, archive
//!              └──────────► history ◀──────────┘
//!                              └──► check
//! ```
//!
//! Each node runs on a simulated machine with its own clock and disk, and speaks QUIC over in-memory UDP. The seed determines
//! the whole run: see [`replay`].

mod archive;
mod bugs;
mod check;
mod client;
mod faults;
mod history;
mod host;
mod operator;
mod plan;
mod uplinks;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use clap::{Args, ValueEnum as _};
use macula::testing::MemoryUdp;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{sleep, timeout};

use crate::batch::{Batch, faults_argument};
use crate::replay;
use crate::report::{Report, name};
use crate::sessions::history::{now, start_clock};
use bugs::PlantedBug;
use history::{CLOUD, History, SERVER};
use host::Host;
use plan::{DeploymentFault, Plan};
use uplinks::Uplinks;

/// Time for the clients to connect and subscribe before the first fault.
const SETUP_PERIOD: Duration = Duration::from_secs(5);

/// Time allowed for the nodes to find each other without faults.
const HEAL_TIMEOUT: Duration = Duration::from_secs(180);

/// Time for which clients continue after the mesh has healed, so that messages follow any gap.
const RECOVERY_PERIOD: Duration = Duration::from_secs(10);

/// Interval at which the results are read. The first one, with the recovery, outlasts the 30 s for which stored wills wait.
const DRAIN_INTERVAL: Duration = Duration::from_secs(25);
const DRAIN_INTERVALS_MAX: usize = 5;

/// Time beyond the fault phase after which a run counts as hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(900);

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    batch: Batch,
    /// Faults from which each seed chooses [default: all]
    #[arg(long, value_delimiter = ',')]
    faults: Vec<DeploymentFault>,
    /// Inject this bug, and succeed at the first seed that fails only with it
    #[arg(long, value_name = "BUG")]
    plant: Option<PlantedBug>,
}

/// The state that the clients and the fault injector of one run share.
struct World {
    seed: u64,
    hosts: Vec<Host>,
    uplinks: Uplinks,
    history: RefCell<History>,
    bug: Option<PlantedBug>,
    /// Whether clients have stopped publishing and stay connected.
    is_draining: Cell<bool>,
    is_verbose: bool,
}

impl Options {
    fn plan(&self, seed: u64) -> Plan {
        let kinds = match self.plant {
            _ if !self.faults.is_empty() => &self.faults,
            Some(bug) => bug.revealing_faults(),
            None => DeploymentFault::value_variants(),
        };
        let mut plan = Plan::new(seed, kinds, Duration::from_secs(self.batch.seconds));
        plan.faults.retain(|fault| !self.batch.without.contains(&fault.number));
        plan
    }
}

/// Runs all seeds. Fails on a violation, or if too little happened for the result to be meaningful.
pub(crate) fn run(options: &Options) -> Result<(), String> {
    replay::run_if_child(|seed| run_seed(seed, options));
    if let Some(bug) = &options.plant {
        return options.batch.find_bug(&name(bug));
    }
    let command = format!("deployment{}", faults_argument(&options.faults));
    options.batch.run(&command, |seed| options.plan(seed).faults.iter().map(|it| it.number).collect())
}

async fn run_seed(seed: u64, options: &Options) -> Report {
    start_clock();
    macula_gateway_core::clock::follow_simulated_system_clock();
    let plan = options.plan(seed);
    let uplinks = Uplinks::new(&MemoryUdp::default(), &plan.places);
    let world = Rc::new(World {
        seed,
        hosts: plan.places.iter().map(|place| Host::new(*place, uplinks.network(place.site))).collect(),
        uplinks,
        history: RefCell::new(History { places: plan.places.clone(), ..History::default() }),
        bug: options.plant.filter(|_| !options.batch.control),
        is_draining: Cell::new(false),
        is_verbose: options.batch.verbose,
    });
    for (index, host) in world.hosts.iter().enumerate() {
        host.has_short_queues.set(plan.has(DeploymentFault::NearlyFull, index));
    }
    let scenario = timeout(plan.duration + HANG_TIMEOUT, Box::pin(run_scenario(&world, &plan)));
    let tasks = LocalSet::new();
    if tasks.run_until(scenario).await.is_err() {
        world.fail("the run hung".to_owned());
    }
    let history = world.history.borrow();
    let report = check::all(&history);
    if !report.problems.is_empty() {
        println!("seed {seed}\n{}{}", history.describe_faults(), report.problems.join("\n"));
    }
    report
}

async fn run_scenario(world: &Rc<World>, plan: &Plan) {
    operator::create_mesh(world).await;
    spawn_local(archive::consume(world.clone()));
    client::start_all(world, CLOUD);
    sleep(POLL_INTERVAL).await;
    for host in (SERVER + 1..world.hosts.len()).filter(|host| !plan.joins_late(*host)) {
        operator::enrol(world, host).await;
    }
    world.wait_until_whole().await;
    (CLOUD + 1..=plan.sites()).for_each(|site| client::start_all(world, site));
    sleep(SETUP_PERIOD).await;

    tokio::join!(faults::inject(world, &plan.faults), sleep(plan.duration));
    world.wait_until_whole().await;
    operator::resume_if_members_are_gone(world).await;
    operator::resume_if_backup_is_misdated(world).await;
    sleep(RECOVERY_PERIOD).await;

    world.is_draining.set(true);
    for _ in 0..DRAIN_INTERVALS_MAX {
        sleep(DRAIN_INTERVAL).await;
        archive::read_capture(world).await;
        operator::read_losses(world).await;
        client::read_retained(world).await;
        if !check::is_incomplete(&world.history.borrow()) {
            break;
        }
    }
    if world.is_verbose {
        operator::print_health(world).await;
    }
}

impl World {
    /// Waits until the first server and each running node see each other, as do the nodes of each site.
    async fn wait_until_whole(&self) {
        let stranger = || {
            let running = || self.hosts.iter().filter(|host| host.process().is_some());
            let server = &self.hosts[SERVER];
            running().find(|host| {
                let neighbours = running().filter(|other| other.place.site == host.place.site);
                !neighbours.chain([server]).all(|other| host.sees(other) && other.sees(host))
            })
        };
        let deadline = now() + HEAL_TIMEOUT;
        while let Some(host) = stranger() {
            if now() >= deadline {
                return self.fail(format!("{} did not find its peers", host.place));
            }
            sleep(POLL_INTERVAL).await;
        }
        self.note(format_args!("the mesh is whole"));
    }

    fn has_bug(&self, bug: PlantedBug) -> bool {
        self.bug == Some(bug)
    }

    fn note(&self, text: std::fmt::Arguments<'_>) {
        if self.is_verbose {
            println!("{:8.3} {text}", now().as_secs_f64());
        }
    }

    /// Records a violation that needs no further analysis.
    fn fail(&self, text: String) {
        self.history.borrow_mut().failures.push(format!("at {:.2?}, {text}", now()));
    }
}
