//! `cargo xtask chaos`: injects faults into a mesh of node processes under publish and call traffic.
//!
//! Nodes join, leave, crash, pause and restart. After each burst of faults, membership must converge and a
//! probe message must reach every remaining node, each within [`BOUND`].
//!
//! ```text
//!   burst of 1–3 steps ──► agreement ──► a probe reaches all ──► calm ──┐
//!        ▲                 (≤ BOUND)        (≤ BOUND)                   │
//!        └──────────────────────────────────────────────────────────────┘
//!   at the end all nodes return: agreement, probes, calls, memory, file descriptors
//! ```
//!
//! The configurable intervals are a tenth of their defaults (see [`COMPRESSED`]), so six minutes cover the
//! protocol periods of an hour. Anti-entropy, probing of dead members and redialling are not configurable and
//! run at normal speed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use macula_testkit::blocking::retry;

use crate::admin::REQUEST_TIMEOUT;
use crate::command::{cargo, target, watch};
use crate::mesh::traffic::{self, Traffic};
use crate::mesh::{Mesh, Phase, Settings};

/// Intervals and timeouts at a tenth of their defaults.
const COMPRESSED: Settings = &[
    ("MACULA_MEMBERSHIP_PROTOCOL_PERIOD", "100ms"),
    ("MACULA_MEMBERSHIP_SUSPECT_TIMEOUT", "400ms"),
    ("MACULA_QUIC_IDLE_TIMEOUT", "6s"),
    ("MACULA_QUIC_KEEP_ALIVE", "3s"),
    ("MACULA_ROUTING_REFRESH_INTERVAL", "90s"),
    ("MACULA_PUBSUB_ANNOUNCE_INTERVAL", "2m"),
    ("MACULA_PUBSUB_CACHE_TTL", "30s"),
    // Spread calls over remote nodes instead of preferring the local provider.
    ("MACULA_RPC_ROUTING_STRATEGY", "round-robin"),
];

/// Time limit for convergence after the last fault, equal to 200 compressed protocol periods.
pub(crate) const BOUND: Duration = Duration::from_secs(20);

/// Fault-free interval after each convergence, which lets the nodes persist their state.
const QUIET_PERIOD: Duration = Duration::from_millis(1_500);

/// Length of a pause that is shorter than the suspicion timeout and must go undetected.
const BLIP: Duration = Duration::from_millis(250);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Duration in minutes; timers run ten times faster than by default
    #[arg(long, default_value_t = 6.0)]
    minutes: f64,
    /// Number of nodes
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(3..=32))]
    nodes: u8,
    /// Seed of the random steps [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// Use this `macula_ctl` [default: a new release build]
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// An action that injects a fault into one node or recovers from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    /// A node with a new identity joins through a seed.
    Join,
    /// A node restarts with its identity and rejoins through its stored peers.
    Restart,
    /// SIGKILL.
    Kill,
    /// SIGTERM, which leaves the mesh gracefully.
    Stop,
    /// The node leaves the mesh but keeps running.
    Leave,
    /// The node rejoins after `Leave`.
    Rejoin,
    /// SIGSTOP, until a `Resume`.
    Pause,
    /// SIGCONT.
    Resume,
    /// SIGSTOP followed by SIGCONT, too quickly for the node to be declared dead.
    Blip,
}

impl Step {
    const ALL: &[Self] = &[
        Self::Join,
        Self::Restart,
        Self::Kill,
        Self::Stop,
        Self::Leave,
        Self::Rejoin,
        Self::Pause,
        Self::Resume,
        Self::Blip,
    ];
}

/// The result of [`crashes`].
pub(crate) struct Recovery {
    pub(crate) kills: u32,
    /// Longest time until membership converged.
    pub(crate) agreement: Duration,
    /// Longest time from convergence until a probe reached every node.
    pub(crate) delivery: Duration,
}

struct Chaos {
    /// Steps enabled in this run.
    kinds: &'static [Step],
    /// Seeded generator, which makes the sequence of steps reproducible.
    random: fastrand::Rng,
    mesh: Mesh,
    traffic: Traffic,
    steps: BTreeMap<Step, u32>,
    bursts: u32,
    probes: u64,
    slowest_agreement: Slowest,
    slowest_delivery: Slowest,
}

/// The longest duration measured so far and the steps that preceded it.
#[derive(Default)]
struct Slowest {
    time: Duration,
    after: String,
}

impl Slowest {
    fn record(&mut self, time: Duration, after: &str) {
        if time > self.time {
            *self = Self { time, after: after.to_owned() };
        }
    }
}

/// Runs for the requested duration, or until the mesh fails to recover in time.
pub(crate) fn run(root: &Path, options: Options) -> Result<(), String> {
    let seed = options.seed.unwrap_or_else(|| fastrand::u64(..));
    let binary = match options.binary {
        Some(binary) => binary,
        None => build(root)?,
    };
    let home = std::env::temp_dir().join(format!("macula-chaos-{}", std::process::id()));
    std::fs::create_dir_all(&home).map_err(|error| format!("{}: {error}", home.display()))?;
    let minutes = options.minutes;
    let count = options.nodes;
    println!("chaos: {count} nodes, {minutes} min, seed {seed}; logs in {}", home.display());
    let mut chaos = Chaos::new(&binary, &home, count, seed, Step::ALL);
    let outcome = chaos.run(Duration::from_secs_f64(minutes * 60.0));
    chaos.traffic.stop();
    chaos.report();
    match outcome {
        Ok(()) => {
            drop(chaos);
            // Leftover logs are harmless.
            let _ = std::fs::remove_dir_all(&home);
            println!("chaos: the mesh converged after every burst; seed {seed}");
            Ok(())
        }
        Err(problem) => Err(format!(
            "{problem}\n  logs: {}\n  replay: cargo xtask chaos --minutes {minutes} --nodes {count} --seed {seed}",
            home.display()
        )),
    }
}

/// Kills random nodes for `time` and restarts them with or without their data. `seed` determines the
/// sequence.
pub(crate) fn crashes(
    binary: &Path,
    home: &Path,
    nodes: u8,
    time: Duration,
    seed: u64,
) -> Result<Recovery, String> {
    let mut chaos = Chaos::new(binary, home, nodes, seed, &[Step::Kill, Step::Restart, Step::Join]);
    let outcome = chaos.run(time);
    chaos.traffic.stop();
    outcome?;
    let agreement = chaos.slowest_agreement.time;
    let delivery = chaos.slowest_delivery.time;
    Ok(Recovery { kills: chaos.steps.get(&Step::Kill).copied().unwrap_or(0), agreement, delivery })
}

/// Builds `macula_ctl`, and returns its path.
pub(crate) fn build(root: &Path) -> Result<PathBuf, String> {
    watch(cargo(root, &["build", "--release", "--locked", "--package", "macula-ctl"]), |_| ())?;
    Ok(target(root).join("release/macula_ctl"))
}

impl Chaos {
    fn new(binary: &Path, home: &Path, count: u8, seed: u64, kinds: &'static [Step]) -> Self {
        Self {
            kinds,
            random: fastrand::Rng::with_seed(seed),
            mesh: Mesh::new(binary, home, count.into(), COMPRESSED),
            traffic: Traffic::start(),
            steps: BTreeMap::new(),
            bursts: 0,
            probes: 0,
            slowest_agreement: Slowest::default(),
            slowest_delivery: Slowest::default(),
        }
    }

    fn run(&mut self, time: Duration) -> Result<(), String> {
        for at in 0..self.mesh.nodes.len() {
            self.start(at, at > 0)?;
        }
        let started = Instant::now();
        self.settle("the start")?;
        while started.elapsed() < time {
            let burst: Vec<_> =
                (0..self.random.usize(1..=3)).filter_map(|_| self.draw_step()).collect::<Result<_, _>>()?;
            self.bursts += 1;
            self.settle(&burst.join(", "))?;
        }
        self.restore_all()?;
        self.settle("all nodes returned")?;
        self.check_all_nodes()
    }

    /// Performs a random applicable step and returns its description, or `None` if no step applies.
    fn draw_step(&mut self) -> Option<Result<String, String>> {
        let possible: Vec<_> =
            self.kinds.iter().copied().filter(|step| !self.candidates(*step).is_empty()).collect();
        let step = *self.random.choice(&possible)?;
        let at = self.random.choice(self.candidates(step))?;
        let name = format!("{step:?} {}", self.mesh.nodes[at].name);
        Some(self.take(step, at).map(|()| name.clone()).map_err(|error| format!("{name}: {error}")))
    }

    /// Returns the nodes to which `step` applies. At least two nodes always stay up.
    fn candidates(&self, step: Step) -> Vec<usize> {
        let in_phase = |phase| self.mesh.in_phase(phase).collect::<Vec<_>>();
        let up = in_phase(Phase::Up);
        match step {
            Step::Join | Step::Restart => in_phase(Phase::Down),
            Step::Rejoin => in_phase(Phase::Left),
            Step::Resume => in_phase(Phase::Paused),
            Step::Blip => up,
            Step::Kill | Step::Stop | Step::Leave | Step::Pause if up.len() > 2 => up,
            Step::Kill | Step::Stop | Step::Leave | Step::Pause => vec![],
        }
    }

    fn take(&mut self, step: Step, at: usize) -> Result<(), String> {
        match step {
            Step::Join => {
                self.mesh.nodes[at].wipe();
                self.start(at, true)?;
            }
            // A seed is only needed if none of the node's stored peers is up.
            Step::Restart => {
                let up = self.mesh.up_ids();
                let remembers = self.mesh.nodes[at].known_peers.intersection(&up).next().is_some();
                self.start(at, !remembers)?;
            }
            Step::Kill => self.mesh.nodes[at].kill()?,
            Step::Stop => self.mesh.nodes[at].stop()?,
            Step::Leave => {
                self.mesh.nodes[at].admin().request("POST", "/v1/leave", "null", REQUEST_TIMEOUT)?;
                self.mesh.nodes[at].phase = Phase::Left;
            }
            Step::Rejoin => {
                let seed = self.seed(at).ok_or("no node is up")?;
                let body = format!(r#"{{"addr":"{seed}"}}"#);
                self.mesh.nodes[at].admin().request("POST", "/v1/join", &body, BOUND)?;
                self.mesh.nodes[at].phase = Phase::Up;
            }
            Step::Pause => {
                self.mesh.nodes[at].phase = Phase::Paused;
                self.mesh.route(&self.traffic);
                self.mesh.nodes[at].pause()?;
            }
            Step::Resume => self.mesh.nodes[at].resume()?,
            Step::Blip => {
                self.mesh.nodes[at].pause()?;
                std::thread::sleep(BLIP);
                self.mesh.nodes[at].resume()?;
            }
        }
        *self.steps.entry(step).or_default() += 1;
        self.mesh.route(&self.traffic);
        Ok(())
    }

    fn start(&mut self, at: usize, with_seed: bool) -> Result<(), String> {
        let seed = if with_seed { self.seed(at) } else { None };
        self.mesh.start(at, seed.as_deref(), &self.traffic)
    }

    /// Picks the address of a random other node that is up.
    fn seed(&mut self, at: usize) -> Option<String> {
        let others = self.mesh.up().filter(|other| *other != at);
        let addrs: Vec<String> = others.map(|other| self.mesh.nodes[other].seed_addr()).collect();
        self.random.choice(addrs)
    }

    /// Waits for membership to converge and for a probe to reach every node, then idles for [`QUIET_PERIOD`].
    fn settle(&mut self, after: &str) -> Result<(), String> {
        let failed = |why| format!("after {after}: {why}");
        let started = Instant::now();
        wait(started, || self.mesh.check_members(self.mesh.up())).map_err(failed)?;
        self.slowest_agreement.record(started.elapsed(), after);

        let started = Instant::now();
        self.probes += 1;
        let up: Vec<usize> = self.mesh.up().collect();
        let publisher = *self.random.choice(&up).ok_or("no node is up")?;
        wait(started, || self.mesh.check_probe(publisher, self.probes)).map_err(failed)?;
        self.slowest_delivery.record(started.elapsed(), after);

        let members = self.mesh.up_ids();
        for at in up {
            self.mesh.nodes[at].known_peers.clone_from(&members);
        }
        std::thread::sleep(QUIET_PERIOD);
        Ok(())
    }

    fn restore_all(&mut self) -> Result<(), String> {
        for at in 0..self.mesh.nodes.len() {
            match self.mesh.nodes[at].phase {
                Phase::Up => {}
                Phase::Down => self.start(at, true)?,
                Phase::Paused => self.take(Step::Resume, at)?,
                Phase::Left => self.take(Step::Rejoin, at)?,
            }
        }
        Ok(())
    }

    /// Checks that every node can publish to all others and make a call.
    fn check_all_nodes(&mut self) -> Result<(), String> {
        for at in 0..self.mesh.nodes.len() {
            self.probes += 1;
            let started = Instant::now();
            wait(started, || self.mesh.check_probe(at, self.probes))
                .map_err(|why| format!("at the end: {why}"))?;
            let admin = self.mesh.nodes[at].admin();
            wait(started, || traffic::call(&admin).map_err(|error| format!("call failed: {error}")))?;
        }
        Ok(())
    }

    fn report(&self) {
        let steps: Vec<_> = self.steps.iter().map(|(step, count)| format!("{step:?} {count}")).collect();
        let total: u32 = self.steps.values().sum();
        println!("steps that took effect: {total} in {} bursts ({})", self.bursts, steps.join(", "));
        for (label, slowest) in
            [("agreement", &self.slowest_agreement), ("delivery to all nodes", &self.slowest_delivery)]
        {
            println!("longest time to {label}: {:.2} s, after {}", slowest.time.as_secs_f64(), slowest.after);
        }
        let counts = &self.traffic.counts;
        let of = |count: &std::sync::atomic::AtomicU64| count.load(Ordering::Relaxed);
        println!(
            "traffic: {} published, {} remote copies sent, {} delivered; {} called, {} answered",
            of(&counts.published),
            of(&counts.sent),
            of(&counts.delivered),
            of(&counts.called),
            of(&counts.answered),
        );
        let failures = counts.failures.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        for (what, (count, last)) in failures.iter() {
            println!("  failed: {count} x {what}; last error: {last}");
        }
        let [publish, call] = *counts.slowest.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        println!("  slowest success: publish {publish:.2?}, call {call:.2?}");
        for node in &self.mesh.nodes {
            if let Some((rss_kib, fds)) = node.footprint() {
                let name = &node.name;
                let phase = node.phase;
                let mib = rss_kib as f64 / 1024.0;
                println!("{name}: {phase:?}, {mib:.1} MiB resident, {fds} open fds");
            }
        }
    }
}

/// Repeats `check` until it passes or [`BOUND`] has elapsed since `started`.
fn wait(started: Instant, check: impl FnMut() -> Result<(), String>) -> Result<(), String> {
    retry(BOUND.saturating_sub(started.elapsed()), check)
        .map_err(|problem| format!("{:.1} s later, {problem}", started.elapsed().as_secs_f64()))
}
