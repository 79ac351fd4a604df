//! Runs MQTT clients against whole nodes with gateways, on the in-memory network and under paused time.
//!
//! ```text
//!   seed ──► faults ──► cluster: gateways ◀── client, session
//!              └───────────► history ◀──────────┘
//!                               └──► facts ──► check ──► explain
//! ```
//!
//! The seed determines the random choices of the faults, the clients and the network. Nodes draw their keys and
//! their jitter from the system, so a failing seed may need several runs to fail again.

mod check;
mod client;
pub(crate) mod cluster;
mod explain;
mod facts;
mod faults;
pub(crate) mod history;
pub(crate) mod session;

use std::cell::{Cell, RefCell};
use std::fmt;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use clap::{Args, ValueEnum as _};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

use crate::report::Report;
use crate::simulated;
use client::{Client, PROFILES};
use cluster::Cluster;
use faults::SessionFault;
use history::{Event, MESH, Recorder};

/// Time for the clients to connect and subscribe before the first fault.
const SETUP_PERIOD: Duration = Duration::from_secs(5);

/// Time for which publishers continue after the mesh has healed, so that messages follow any gap.
const RECOVERY_PERIOD: Duration = Duration::from_secs(5);

/// Time for backlogs, wills and disconnects to arrive. A gateway may delay a disconnect for a minute.
const DRAIN_PERIOD: Duration = Duration::from_secs(70);

/// Time beyond the fault phase after which a run counts as hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(900);

#[derive(Args)]
pub(crate) struct Options {
    /// Seeds to run: `7..8` is seed 7 alone
    #[arg(long, value_name = "A..B", default_value = "1..11", value_parser = simulated::seeds)]
    seeds: Range<u64>,
    /// Faults to inject [default: all]
    #[arg(long, value_delimiter = ',')]
    faults: Vec<SessionFault>,
    /// Duration of the faults in simulated seconds, extended until each kind has taken effect
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Number of seeds to run in parallel
    #[arg(long, default_value_t = 1)]
    jobs: usize,

    /// Print the whole history of each seed
    #[arg(long, short)]
    verbose: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Setup,
    Faults,
    /// The faults have ended, and publishers are still sending.
    Recovery,
    /// Publishers only complete their open exchanges.
    Drain,
}

/// The state that the clients and the fault injector of one run share.
struct World {
    cluster: Cluster,
    recorder: Recorder,
    phase: Cell<Phase>,
    faults: Vec<SessionFault>,
    took_effect: RefCell<Vec<SessionFault>>,
    /// Cancelled at the end of the run.
    stop: CancellationToken,
}

/// Timestamps log lines with the history's clock.
struct VirtualTime;

impl FormatTime for VirtualTime {
    fn format_time(&self, writer: &mut Writer<'_>) -> fmt::Result {
        write!(writer, "{:8.3}", history::now().as_secs_f64())
    }
}

/// Runs all seeds. Fails on a violation, or if too little happened for the result to be meaningful.
pub(crate) fn run(options: &Options) -> Result<(), String> {
    init_logging();
    simulated::run_seeds(options.seeds.clone(), options.jobs, |seed| run_seed(seed, options))
}

/// Prints the nodes' logs with virtual times, if `RUST_LOG` is set.
pub(crate) fn init_logging() {
    if let Ok(filter) = EnvFilter::try_from_default_env() {
        tracing_subscriber::fmt().with_env_filter(filter).with_timer(VirtualTime).with_ansi(false).init();
    }
}

async fn run_seed(seed: u64, options: &Options) -> Report {
    let mut rng = StdRng::seed_from_u64(seed);
    let recorder = Recorder::start();
    let faults =
        if options.faults.is_empty() { SessionFault::value_variants() } else { options.faults.as_slice() };
    let world = Rc::new(World {
        cluster: Cluster::new(seed, rng.random_range(3..=5)),
        recorder: recorder.clone(),
        phase: Cell::new(Phase::Setup),
        faults: faults.to_vec(),
        took_effect: RefCell::default(),
        stop: CancellationToken::new(),
    });
    let duration = Duration::from_secs(options.seconds);
    let scenario = timeout(duration + HANG_TIMEOUT, Box::pin(run_scenario(&world, duration, &mut rng)));
    let tasks = LocalSet::new();
    if tasks.run_until(scenario).await.is_err() {
        recorder.record(MESH, Event::Failure("the run hung".to_owned()));
    }

    let history = recorder.take();
    let (mut report, violations) = check::all(&history);
    report.count_faults(faults, world.took_effect.borrow().as_slice());
    if options.verbose || !violations.is_empty() {
        println!("seed {seed}\n{}", explain::run(&history, &violations, options.verbose));
    }
    report
}

async fn run_scenario(world: &Rc<World>, duration: Duration, rng: &mut StdRng) {
    let late_gateways = usize::from(world.faults.contains(&SessionFault::Join));
    for gateway in 0..world.cluster.size() - late_gateways {
        let id = world.cluster.start(gateway).await;
        world.recorder.record(MESH, Event::Note(format!("g{gateway} starts as {id}")));
    }
    faults::wait_until_whole(world).await;
    let mut clients = JoinSet::new();
    for profile in PROFILES {
        let cue = SETUP_PERIOD + duration.mul_f64(rng.random_range(0.0..1.0));
        clients.spawn_local(Client::new(world.clone(), profile, cue, rng.random()).run());
    }
    sleep(SETUP_PERIOD).await;

    world.phase.set(Phase::Faults);
    faults::inject(world, duration, rng).await;
    world.phase.set(Phase::Recovery);
    faults::wait_until_whole(world).await;
    sleep(RECOVERY_PERIOD).await;
    world.phase.set(Phase::Drain);
    sleep(DRAIN_PERIOD).await;

    for gateway in world.cluster.running() {
        client::read_statuses(world, gateway).await;
    }
    world.stop.cancel();
    clients.join_all().await;
    for gateway in world.cluster.running() {
        world.cluster.kill(gateway).await;
    }
}

#[cfg(test)]
mod check_test;
