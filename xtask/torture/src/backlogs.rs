//! Replaces and retires machines and fills backlogs, and checks that each acknowledged message is delivered or counted
//! as lost. Whole nodes run on the in-memory network, under paused time.
//!
//! ```text
//!   seed ──► faults ──► gateways and one edge node ◀── workload: publishers, sessions, consumers
//!              └── reported losses ──► accounts ◀── messages and gaps ──┘
//!                                         └──► check
//! ```
//!
//! The edge node has no gateway, and is cut off but never stopped. It publishes, is the only voter, and has the
//! subscriptions whose gaps must be exact.

mod accounts;
mod check;
mod faults;
mod workload;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use clap::{Args, ValueEnum as _};
use macula::{Node, NodeId};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::report::Report;
use crate::sessions::cluster::Cluster;
use crate::sessions::history;
use crate::{replay, simulated};
use accounts::{Accounts, DESTINATIONS, Kind, Limit, Machine};
use faults::BacklogFault;

/// Time for all nodes to learn of a subscription or an order.
const GOSSIP_PERIOD: Duration = Duration::from_secs(3);

/// Time for the backlogs to drain once all consumers are attached.
const DRAIN_PERIOD: Duration = Duration::from_secs(40);

/// Time for which publishers send the messages that no destination may lose.
const FINAL_PERIOD: Duration = Duration::from_secs(5);

/// Time per round after which a run counts as hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(1_800);

#[derive(Args)]
pub(crate) struct Options {
    /// Seeds to run: `7..8` is seed 7 alone. Three consecutive seeds cover all limits
    #[arg(long, value_name = "A..B", default_value = "1..13", value_parser = simulated::seeds)]
    seeds: Range<u64>,
    /// Faults to inject [default: all]
    #[arg(long, value_delimiter = ',')]
    faults: Vec<BacklogFault>,
    /// Number of times that each fault is injected
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10))]
    rounds: u32,
    /// Number of seeds to run in parallel
    #[arg(long, default_value_t = 1)]
    jobs: usize,

    /// Print the timeline of each seed
    #[arg(long, short)]
    verbose: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd)]
enum Phase {
    Setup,
    Faults,
    /// All consumers are attached.
    Drain,
    /// The backlogs are empty, and publishers send a few more messages.
    Final,
    Done,
}

/// The state that the workload and the fault injector of one run share.
struct World {
    cluster: Cluster,
    edge: Node,
    accounts: RefCell<Accounts>,
    phase: Cell<Phase>,
    /// The machine of each named subscription and of the capture, except while it moves.
    hosts: RefCell<BTreeMap<&'static str, Machine>>,
    /// Whether a gateway is cut off, or its peers have yet to notice a change. No session moves meanwhile.
    is_unsettled: Cell<bool>,
    /// Whether publishers wait, because the log has no capture for a moment.
    is_paused: Cell<bool>,
    /// Whether a machine that is being retired has a subscription that may refuse any message.
    has_scrap: Cell<bool>,
    /// Number of messages in the gaps that each node has passed to the consumer of a subscription.
    gaps_seen: RefCell<BTreeMap<(NodeId, &'static str), u64>>,
    timeline: RefCell<Vec<String>>,
}

impl World {
    /// Returns a running machine's node, which the caller must not use once the token is cancelled.
    fn node(&self, machine: Machine) -> Option<(Node, CancellationToken)> {
        match machine {
            Machine::Edge => Some((self.edge.clone(), CancellationToken::new())),
            Machine::Gateway(index) => self.cluster.node(index),
        }
    }

    fn running_nodes(&self) -> Vec<Node> {
        let gateways = self.cluster.running().into_iter().filter_map(|index| self.cluster.node(index));
        gateways.map(|(node, _)| node).chain([self.edge.clone()]).collect()
    }

    fn note(&self, text: &str) {
        let messages = self.accounts.borrow().sent.len();
        self.timeline
            .borrow_mut()
            .push(format!("{:8.3} #{messages:<4} {text}", history::now().as_secs_f64()));
    }

    fn fail(&self, problem: String) {
        self.note(&problem);
        self.accounts.borrow_mut().failures.push(problem);
    }
}

/// Runs all seeds. Fails on a violation, or if too little happened for the result to be meaningful.
pub(crate) fn run(options: &Options) -> Result<(), String> {
    replay::run_if_child(|seed| run_seed(seed, options));
    simulated::run_seeds(options.seeds.clone(), options.jobs, |seed| {
        let outcome = replay::spawn(seed, &[]);
        print!("{}", outcome.output);
        outcome.report
    })
}

async fn run_seed(seed: u64, options: &Options) -> Report {
    history::start_clock();
    let mut rng = StdRng::seed_from_u64(seed);
    let limit = [Limit::None, Limit::SessionQuota, Limit::Outbox][(seed % 3) as usize];
    let cluster = Cluster::new(seed, 0).with_settings(settings(limit));
    let world = Rc::new(World {
        edge: cluster.start_plain_node("edge").await,
        cluster,
        accounts: RefCell::new(Accounts::new(limit)),
        phase: Cell::new(Phase::Setup),
        hosts: RefCell::default(),
        is_unsettled: Cell::new(false),
        is_paused: Cell::new(false),
        has_scrap: Cell::new(false),
        gaps_seen: RefCell::default(),
        timeline: RefCell::default(),
    });
    let wanted =
        if options.faults.is_empty() { BacklogFault::value_variants() } else { options.faults.as_slice() };
    let scenario = Box::pin(run_scenario(&world, wanted, options.rounds, &mut rng));
    let outcome = LocalSet::new().run_until(timeout(HANG_TIMEOUT * options.rounds, scenario)).await;
    let took_effect = outcome.unwrap_or_else(|_| {
        world.fail("the run hung".to_owned());
        Vec::new()
    });

    let mut report = check::all(&world.accounts.borrow());
    report.count_faults(wanted, &took_effect);
    if options.verbose || !report.problems.is_empty() {
        let timeline = world.timeline.borrow().join("\n");
        println!("seed {seed}, limit {limit:?}\n{timeline}\n{}", report.problems.join("\n"));
    }
    report
}

fn settings(limit: Limit) -> Vec<(&'static str, &'static str)> {
    let mut settings = vec![("gateway.queue_messages_max", "16"), ("platform.eligible", "false")];
    match limit {
        Limit::None => {}
        Limit::SessionQuota => settings.push(("gateway.queue_disk_bytes_max", "600000")),
        Limit::Outbox => settings.push(("durable.backlog_bytes_max", "65536")),
    }
    settings
}

/// Returns the faults that took effect.
async fn run_scenario(
    world: &Rc<World>,
    wanted: &[BacklogFault],
    rounds: u32,
    rng: &mut StdRng,
) -> Vec<BacklogFault> {
    for _ in 0..rng.random_range(3..=4) {
        faults::join(world, rng).await;
    }
    faults::settle(world).await;
    for destination in DESTINATIONS {
        let host = if destination.is_fixed { Machine::Edge } else { faults::any_gateway(world, rng) };
        workload::start_destination(world, destination, host, rng.random()).await;
    }
    spawn_local(workload::publish(world.clone(), Machine::Edge, rng.random()));
    sleep(GOSSIP_PERIOD).await;

    world.phase.set(Phase::Faults);
    let took_effect = faults::inject(world, wanted, rounds, rng).await;
    world.phase.set(Phase::Drain);
    world.note("all consumers attach");
    sleep(DRAIN_PERIOD).await;
    world.phase.set(Phase::Final);
    sleep(FINAL_PERIOD).await;
    world.phase.set(Phase::Done);
    sleep(FINAL_PERIOD).await;

    for capture in DESTINATIONS.iter().filter(|it| it.kind == Kind::Capture) {
        if let Err(error) = workload::read_capture(world, capture.name).await {
            world.fail(format!("cannot read the captured log: {error}"));
        }
    }
    for node in world.running_nodes() {
        faults::collect_losses(world, &node);
        for backlog in node.operator().backlogs().into_iter().filter(|it| it.messages > 0) {
            let (name, messages, owner) = (backlog.name, backlog.messages, backlog.owner.short());
            world.fail(format!(
                "{} still holds {messages} messages for {name} of {owner}",
                node.node_id().short()
            ));
        }
    }
    took_effect
}

#[cfg(test)]
mod check_test;
