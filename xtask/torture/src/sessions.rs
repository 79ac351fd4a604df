//! Runs MQTT clients against whole nodes with gateways, on the in-memory network and under paused time.
//!
//! ```text
//!   plan ──► faults ──► cluster: gateways ◀── client, session, archive
//!              └───────────► history ◀──────────┘
//!                               └──► facts ──► excuses ──► check ──► explain
//! ```
//!
//! The seed determines the whole run: see [`replay`].

mod archive;
mod check;
mod client;
pub(crate) mod cluster;
mod evictions;
mod excuses;
mod explain;
mod facts;
mod faults;
pub(crate) mod history;
mod link;
mod plan;
mod platform;
mod records;
pub(crate) mod session;

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{Args, ValueEnum as _};
use macula_gateway::testing::protocol::SessionBug;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::{JoinSet, LocalSet, spawn_local};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::batch::{Batch, faults_argument};
use crate::replay;
use crate::report::{Report, name};
use client::{Client, PROFILES};
use cluster::Cluster;
use history::{Event, MESH, Recorder};
use plan::{PlannedFault, SessionFault};
use records::Records;

/// Time for the clients to connect and subscribe before the first fault.
const SETUP_PERIOD: Duration = Duration::from_secs(5);

/// Time for which publishers continue after the mesh has healed, so that messages follow any gap.
const RECOVERY_PERIOD: Duration = Duration::from_secs(5);

/// Time for backlogs, wills and disconnects to arrive. A gateway may delay a disconnect for a minute.
const DRAIN_PERIOD: Duration = Duration::from_secs(70);

/// Time beyond the fault phase after which a run counts as hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(900);

/// Number of kinds of fault in one run.
const FAULT_KINDS: Range<usize> = 4..10;

const BUGS: [(&str, SessionBug); 5] = [
    ("forget-completed", SessionBug::ForgetCompleted),
    ("skip-spill", SessionBug::SkipSpill),
    ("drop-subscriptions", SessionBug::DropSubscriptions),
    ("reuse-ids", SessionBug::ReuseIds),
    ("renumber", SessionBug::Renumber),
];

/// A disk quota that a few dozen messages fill.
const SMALL_QUOTA: &str = "12000";

#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    batch: Batch,
    /// Faults from which each seed chooses [default: all]
    #[arg(long, value_delimiter = ',')]
    faults: Vec<SessionFault>,
    /// Inject this bug, and succeed at the first seed that fails only with it
    #[arg(long, value_name = "BUG", value_parser = PossibleValuesParser::new(BUGS.map(|(name, _)| name)))]
    plant: Option<String>,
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
    records: RefCell<Records>,
    phase: Cell<Phase>,
    faults: Vec<SessionFault>,
    took_effect: RefCell<Vec<SessionFault>>,
    /// Cancelled at the end of the run.
    stop: CancellationToken,
}

/// The choices that a seed makes before its run.
struct Setup {
    gateways: usize,
    has_scope: bool,
    has_link: bool,
    settings: Vec<(&'static str, &'static str)>,
    faults: Vec<SessionFault>,
    plan: Vec<PlannedFault>,
}

impl World {
    /// Returns whether the run also uses the [`platform`]. Its group may need an operator after other losses of disks, and no
    /// node can notice that all clocks have gone back to a time after the backup.
    fn has_platform(&self) -> bool {
        use SessionFault::{Clock, Replace, Restore, Rollback};
        self.faults.contains(&Restore)
            && ![Replace, Rollback, Clock].iter().any(|it| self.faults.contains(it))
    }
}

impl Options {
    fn faults(&self) -> &[SessionFault] {
        if self.faults.is_empty() { SessionFault::value_variants() } else { &self.faults }
    }
}

impl Setup {
    fn new(seed: u64, options: &Options) -> Self {
        let mut rng = StdRng::seed_from_u64(!seed);
        let gateways = rng.random_range(2..=5);
        // Some kinds hide the effects of others, so each run omits a few.
        let mut faults = options.faults().to_vec();
        faults.shuffle(&mut rng);
        faults.truncate(rng.random_range(FAULT_KINDS));
        let mut plan = plan::new(&faults, gateways, Duration::from_secs(options.batch.seconds), &mut rng);
        plan.retain(|fault| !options.batch.without.contains(&fault.number));
        let queue_messages_max = ["4", "16", "1000"][rng.random_range(0..3)];
        let has_scope = rng.random_bool(0.25);
        let mut settings = vec![("gateway.queue_messages_max", queue_messages_max)];
        settings.extend(rng.random_bool(0.15).then_some(("gateway.queue_disk_bytes_max", SMALL_QUOTA)));
        settings.push(("platform.eligible", "true"));
        Self { gateways, has_scope, has_link: rng.random_bool(0.15), settings, faults, plan }
    }
}

/// Runs all seeds. Fails on a violation, or if too little happened for the result to be meaningful.
pub(crate) fn run(options: &Options) -> Result<(), String> {
    replay::run_if_child(|seed| run_seed(seed, options));
    if let Some(bug) = &options.plant {
        return options.batch.find_bug(bug);
    }
    let command = format!("sessions{}", faults_argument(&options.faults));
    options.batch.run(&command, |seed| Setup::new(seed, options).plan.iter().map(|it| it.number).collect())
}

async fn run_seed(seed: u64, options: &Options) -> Report {
    let bug =
        BUGS.into_iter().find(|(name, _)| options.plant.as_deref() == Some(name) && !options.batch.control);
    bug.into_iter().for_each(|(_, bug)| bug.plant());
    let Setup { gateways, has_scope, has_link, settings, faults, plan } = Setup::new(seed, options);
    let has_quota = settings.iter().any(|(_, value)| *value == SMALL_QUOTA);
    let recorder = Recorder::start();
    evictions::start_recording();
    recorder.record(MESH, Event::Note(format!("{settings:?}, scope: {has_scope}, link: {has_link}")));
    let world = Rc::new(World {
        cluster: Cluster::new(seed, gateways).with_settings(settings).with_scope(has_scope),
        recorder: recorder.clone(),
        records: RefCell::new(Records { has_scope, ..Records::default() }),
        phase: Cell::new(Phase::Setup),
        faults,
        took_effect: RefCell::default(),
        stop: CancellationToken::new(),
    });
    let duration = Duration::from_secs(options.batch.seconds);
    let scenario =
        timeout(duration + HANG_TIMEOUT, Box::pin(run_scenario(&world, plan, has_link, duration, seed)));
    let tasks = LocalSet::new();
    if tasks.run_until(scenario).await.is_err() {
        recorder.record(MESH, Event::Failure("the run hung".to_owned()));
    }

    let mut history = recorder.take();
    history.has_quota = has_quota;
    history.evictions = evictions::take();
    history.without_replicas = (0..gateways).filter(|it| world.cluster.partners(*it).is_empty()).collect();
    let (mut report, violations) = check::all(&history);
    if world.has_platform() {
        report.add(world.records.borrow().check(&history, gateways));
    }
    let took_effect = world.took_effect.take();
    took_effect.iter().for_each(|fault| report.count(&format!("fault `{}`", name(fault)), 1));
    report.count("faults", took_effect.len());
    if options.batch.verbose || !report.problems.is_empty() {
        println!("seed {seed}\n{}", explain::run(&history, &violations, options.batch.verbose));
    }
    report
}

async fn run_scenario(
    world: &Rc<World>,
    plan: Vec<PlannedFault>,
    has_link: bool,
    duration: Duration,
    seed: u64,
) {
    // A durable subscription and a link have no replica.
    let loses_disk = |fault: &PlannedFault| {
        matches!(fault.kind, SessionFault::Replace | SessionFault::Rollback | SessionFault::Restore)
    };
    let has_archive = !plan.iter().any(|fault| loses_disk(fault) && fault.victims == [archive::GATEWAY]);
    if has_link && has_archive {
        link::start(world, seed).await;
    }
    let late_gateways = plan.iter().filter(|fault| fault.kind == SessionFault::Join).count();
    for gateway in 0..world.cluster.size() - late_gateways {
        let id = world.cluster.start(gateway).await;
        world.recorder.record(MESH, Event::Note(format!("g{gateway} starts as {}", id.short())));
    }
    faults::wait_until(world, || world.cluster.is_whole()).await;
    if let Some((first, _)) = world.cluster.node(0).filter(|_| world.has_platform()) {
        platform::write(world, 0, &first).await.expect("the group should be founded");
        (0..world.cluster.size())
            .for_each(|gateway| drop(spawn_local(platform::work(world.clone(), gateway))));
    }
    let mut rng = StdRng::seed_from_u64(seed);
    let mut clients = JoinSet::new();
    for profile in PROFILES {
        let cue = SETUP_PERIOD + duration.mul_f64(rng.random_range(0.0..1.0));
        clients.spawn_local(Client::new(world.clone(), profile, cue, rng.random()).run());
    }
    if has_archive {
        spawn_local(archive::consume(world.clone()));
    }
    sleep(SETUP_PERIOD).await;

    world.phase.set(Phase::Faults);
    tokio::join!(faults::inject(world, plan), sleep(duration));
    world.phase.set(Phase::Recovery);
    faults::wait_until(world, || world.cluster.is_whole()).await;
    sleep(RECOVERY_PERIOD).await;
    world.phase.set(Phase::Drain);
    sleep(DRAIN_PERIOD).await;

    for gateway in world.cluster.running() {
        client::read_statuses(world, gateway).await;
    }
    if world.has_platform() {
        platform::read_all(world).await;
    }
    for profile in PROFILES {
        world.recorder.record(profile.name, Event::Counted(world.cluster.dropped_for(profile.name)));
        world.recorder.record(
            profile.name,
            Event::CountedOnLostDisk(world.cluster.dropped_on_lost_disks(profile.name)),
        );
    }
    world.stop.cancel();
    clients.join_all().await;
}

#[cfg(test)]
mod check_test;
