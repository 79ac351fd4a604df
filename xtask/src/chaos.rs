//! `cargo xtask chaos`: real nodes in processes of their own join, leave, are killed, paused and restarted, while an
//! application at each of them publishes and calls. After each burst of faults, the remaining nodes must agree within a
//! time limit on who is alive, and a message published by any of them must reach all.
//!
//! ```text
//!   burst of 1–3 steps ──► agreement ──► a probe reaches all ──► calm ──┐
//!        ▲                 (≤ BOUND)        (≤ BOUND)                   │
//!        └──────────────────────────────────────────────────────────────┘
//!   at the end everybody comes back: agreement, probes, calls, memory, file descriptors
//! ```
//!
//! Time is compressed ten times: the nodes' intervals are a tenth of their defaults (see [`COMPRESSED`]), so six
//! minutes have as many protocol periods as an hour. Intervals that cannot be configured are not compressed: those of
//! anti-entropy, of contacting dead members, and of dialling again.

pub(crate) mod traffic;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::command::{cargo, target, watch};
use crate::process::{self, NodeProcess, Phase, Settings};
use traffic::Traffic;

/// A tenth of the defaults.
const COMPRESSED: Settings = &[
    ("MACULA_MEMBERSHIP_PROTOCOL_PERIOD", "100ms"),
    ("MACULA_MEMBERSHIP_SUSPECT_TIMEOUT", "400ms"),
    ("MACULA_QUIC_IDLE_TIMEOUT", "6s"),
    ("MACULA_QUIC_KEEP_ALIVE", "3s"),
    ("MACULA_ROUTING_REFRESH_INTERVAL", "90s"),
    ("MACULA_PUBSUB_ANNOUNCE_INTERVAL", "2m"),
    ("MACULA_PUBSUB_CACHE_TTL", "30s"),
    // Calls go to other nodes, too.
    ("MACULA_RPC_ROUTING_STRATEGY", "round-robin"),
];

/// Longest time until all nodes agree after the last fault: 200 compressed periods.
pub(crate) const BOUND: Duration = Duration::from_secs(20);

/// The pause without faults after each agreement, so that nodes have written changes to disk.
const CALM: Duration = Duration::from_millis(1_500);

/// The length of a pause that no node may notice: shorter than any suspicion.
const BLIP: Duration = Duration::from_millis(250);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Duration in minutes; six correspond to an hour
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

/// A fault, or its end, at one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    /// A node with a new identity joins through a seed.
    Join,
    /// A node starts again with its identity, and joins through the peers that it remembers.
    Restart,
    /// SIGKILL.
    Kill,
    /// SIGTERM: it leaves the mesh.
    Stop,
    /// It leaves the mesh, and runs on alone.
    Leave,
    /// It joins again after `Leave`.
    Rejoin,
    /// SIGSTOP, until a `Resume`.
    Pause,
    /// SIGCONT.
    Resume,
    /// SIGSTOP, and SIGCONT so soon after that no node may declare it dead.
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
    /// The longest time until all nodes agreed on who is alive.
    pub(crate) agreement: Duration,
    /// The longest time from then until a message reached all of them.
    pub(crate) delivery: Duration,
}

struct Chaos {
    /// The steps to draw from.
    kinds: &'static [Step],
    /// Draws the steps; the same seed gives the same ones.
    random: fastrand::Rng,
    nodes: Vec<NodeProcess>,
    traffic: Traffic,
    steps: BTreeMap<Step, u32>,
    bursts: u32,
    probes: u64,
    /// The longest time to agreement and the longest time for a probe to reach all, each with the steps before it.
    slowest: [(Duration, String); 2],
}

/// Runs until the time is over, or the nodes do not agree in time.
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
    let mut chaos = Chaos::new(&binary, &home, count, seed, Step::ALL)?;
    let outcome = chaos.live(Duration::from_secs_f64(minutes * 60.0));
    chaos.traffic.hush();
    chaos.report();
    match outcome {
        Ok(()) => {
            drop(chaos);
            // The logs of a successful run are useless, but harmless if they cannot be removed.
            let _ = std::fs::remove_dir_all(&home);
            println!("chaos: all agreed every time; seed {seed}");
            Ok(())
        }
        Err(problem) => Err(format!(
            "{problem}\n  logs: {}\n  replay: cargo xtask chaos --minutes {minutes} --nodes {count} --seed {seed}",
            home.display()
        )),
    }
}

/// Kills random nodes for `time`, and starts them again with their data or without. The same seed kills the same ones.
pub(crate) fn crashes(
    binary: &Path,
    home: &Path,
    nodes: u8,
    time: Duration,
    seed: u64,
) -> Result<Recovery, String> {
    let mut chaos = Chaos::new(binary, home, nodes, seed, &[Step::Kill, Step::Restart, Step::Join])?;
    let outcome = chaos.live(time);
    chaos.traffic.hush();
    outcome?;
    let agreement = chaos.slowest[0].0;
    let delivery = chaos.slowest[1].0;
    Ok(Recovery { kills: chaos.steps.get(&Step::Kill).copied().unwrap_or(0), agreement, delivery })
}

/// Builds `macula_ctl`, and returns its path.
pub(crate) fn build(root: &Path) -> Result<PathBuf, String> {
    watch(cargo(root, &["build", "--release", "--locked", "--package", "macula-ctl"]), |_| ())?;
    Ok(target(root).join("release/macula_ctl"))
}

impl Chaos {
    fn new(binary: &Path, home: &Path, count: u8, seed: u64, kinds: &'static [Step]) -> Result<Self, String> {
        let nodes = (0..count).map(|n| NodeProcess::new(binary, home, format!("n{n}"), COMPRESSED));
        Ok(Self {
            kinds,
            random: fastrand::Rng::with_seed(seed),
            nodes: nodes.collect::<Result<_, _>>()?,
            traffic: Traffic::start(),
            steps: BTreeMap::new(),
            bursts: 0,
            probes: 0,
            slowest: Default::default(),
        })
    }

    fn live(&mut self, time: Duration) -> Result<(), String> {
        for at in 0..self.nodes.len() {
            self.start(at, at > 0)?;
        }
        let begun = Instant::now();
        self.settle("the start")?;
        while begun.elapsed() < time {
            let burst: Vec<_> =
                (0..self.random.usize(1..=3)).filter_map(|_| self.draw_step()).collect::<Result<_, _>>()?;
            self.bursts += 1;
            self.settle(&burst.join(", "))?;
        }
        self.bring_back()?;
        self.settle("everybody came back")?;
        self.everybody_works()
    }

    /// Draws a step that is currently possible, and performs it. `None` if there is none.
    fn draw_step(&mut self) -> Option<Result<String, String>> {
        let possible: Vec<_> =
            self.kinds.iter().copied().filter(|step| !self.candidates(*step).is_empty()).collect();
        let step = *self.random.choice(&possible)?;
        let at = self.random.choice(self.candidates(step))?;
        let name = format!("{step:?} {}", self.nodes[at].name);
        Some(self.take(step, at).map(|()| name.clone()).map_err(|error| format!("{name}: {error}")))
    }

    /// The nodes at which it is possible. Two nodes always stay untouched.
    fn candidates(&self, step: Step) -> Vec<usize> {
        let in_phase = |phase| {
            let nodes = self.nodes.iter().enumerate().filter(move |(_, node)| node.phase == phase);
            nodes.map(|(at, _)| at).collect::<Vec<_>>()
        };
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
                self.nodes[at].wipe();
                self.nodes[at].knew.clear();
                self.start(at, true)?;
            }
            // A node that remembers no remaining member needs a seed.
            Step::Restart => {
                let up = self.up_ids();
                let remembers = self.nodes[at].knew.intersection(&up).next().is_some();
                self.start(at, !remembers)?;
            }
            Step::Kill => self.nodes[at].signal("KILL")?,
            Step::Stop => self.nodes[at].signal("TERM")?,
            Step::Leave => {
                self.nodes[at].admin().ask("POST", "/v1/leave", "null", process::ASK_PATIENCE)?;
                self.nodes[at].phase = Phase::Left;
            }
            Step::Rejoin => {
                let seed = self.seed(at).ok_or("nobody is up")?;
                let body = format!(r#"{{"addr":"{seed}"}}"#);
                self.nodes[at].admin().ask("POST", "/v1/join", &body, BOUND)?;
                self.nodes[at].phase = Phase::Up;
            }
            Step::Pause => {
                self.nodes[at].phase = Phase::Paused;
                self.introduce();
                self.nodes[at].signal("STOP")?;
            }
            Step::Resume => self.nodes[at].signal("CONT")?,
            Step::Blip => {
                self.nodes[at].signal("STOP")?;
                std::thread::sleep(BLIP);
                self.nodes[at].signal("CONT")?;
            }
        }
        *self.steps.entry(step).or_default() += 1;
        self.introduce();
        Ok(())
    }

    fn start(&mut self, at: usize, with_seed: bool) -> Result<(), String> {
        let seed = if with_seed { self.seed(at) } else { None };
        self.nodes[at].start(seed.as_deref())?;
        self.nodes[at].heard = self.traffic.attach(&self.nodes[at].admin())?;
        self.introduce();
        Ok(())
    }

    /// Another node that is a member.
    fn seed(&mut self, at: usize) -> Option<String> {
        let others = self.nodes.iter().enumerate().filter(|(n, node)| *n != at && node.phase == Phase::Up);
        let addrs: Vec<String> = others.map(|(_, node)| node.addr()).collect();
        self.random.choice(addrs)
    }

    /// Tells the application which nodes can answer.
    fn introduce(&self) {
        self.traffic.among(self.up().map(NodeProcess::admin).collect());
    }

    fn up(&self) -> impl Iterator<Item = &NodeProcess> {
        self.nodes.iter().filter(|node| node.phase == Phase::Up)
    }

    fn up_ids(&self) -> BTreeSet<String> {
        self.up().map(|node| node.id.clone()).collect()
    }

    /// Waits until all nodes agree and a probe has reached all, then pauses.
    fn settle(&mut self, after: &str) -> Result<(), String> {
        let begun = Instant::now();
        let expected = self.up_ids();
        wait(begun, || self.disagreement(&expected)).map_err(|why| format!("after {after}: {why}"))?;
        self.note(0, begun, after);
        let begun = Instant::now();
        self.probes += 1;
        let publishers: Vec<usize> =
            (0..self.nodes.len()).filter(|n| self.nodes[*n].phase == Phase::Up).collect();
        let publisher = self.random.choice(publishers).ok_or("nobody is up")?;
        wait(begun, || self.unheard(publisher)).map_err(|why| format!("after {after}: {why}"))?;
        self.note(1, begun, after);
        for node in self.nodes.iter_mut().filter(|node| node.phase == Phase::Up) {
            node.knew.clone_from(&expected);
        }
        std::thread::sleep(CALM);
        Ok(())
    }

    /// Names a node whose member list is wrong.
    fn disagreement(&self, expected: &BTreeSet<String>) -> Option<String> {
        let name = |id: &String| {
            self.nodes.iter().find(|node| node.id == *id).map_or("?", |node| &node.name).to_owned()
        };
        let names = |ids: &BTreeSet<String>| ids.iter().map(name).collect::<BTreeSet<_>>();
        self.up().find_map(|node| match node.members() {
            Ok(seen) if seen == *expected => None,
            Ok(seen) => Some(format!("{} sees {:?}, not {:?}", node.name, names(&seen), names(expected))),
            Err(error) => Some(format!("{} does not say: {error}", node.name)),
        })
    }

    /// Publishes the current probe, and names a node that it has not reached.
    fn unheard(&self, publisher: usize) -> Option<String> {
        let from = &self.nodes[publisher];
        if let Err(error) = traffic::probe(&from.admin(), self.probes) {
            return Some(format!("{} cannot publish: {error}", from.name));
        }
        let missing: Vec<_> =
            self.up().filter(|node| node.heard.load(Ordering::Relaxed) < self.probes).collect();
        let names: Vec<_> = missing.iter().map(|node| node.name.as_str()).collect();
        (!names.is_empty())
            .then(|| format!("what {} publishes does not reach {}", from.name, names.join(", ")))
    }

    fn note(&mut self, which: usize, begun: Instant, after: &str) {
        let took = begun.elapsed();
        if took > self.slowest[which].0 {
            self.slowest[which] = (took, after.to_owned());
        }
    }

    fn bring_back(&mut self) -> Result<(), String> {
        for at in 0..self.nodes.len() {
            match self.nodes[at].phase {
                Phase::Up => {}
                Phase::Down => self.start(at, true)?,
                Phase::Paused => self.take(Step::Resume, at)?,
                Phase::Left => self.take(Step::Rejoin, at)?,
            }
        }
        Ok(())
    }

    /// In the end each node publishes to all, and calls.
    fn everybody_works(&mut self) -> Result<(), String> {
        for at in 0..self.nodes.len() {
            self.probes += 1;
            let begun = Instant::now();
            wait(begun, || self.unheard(at)).map_err(|why| format!("at the end: {why}"))?;
            let admin = self.nodes[at].admin();
            wait(begun, || traffic::call(&admin).err().map(|error| format!("a call fails: {error}")))?;
        }
        Ok(())
    }

    fn report(&self) {
        let steps: Vec<_> = self.steps.iter().map(|(step, count)| format!("{step:?} {count}")).collect();
        let total: u32 = self.steps.values().sum();
        println!("steps that took effect: {total} in {} bursts ({})", self.bursts, steps.join(", "));
        let [(agreement, a), (probe, p)] = &self.slowest;
        println!("longest time to agreement: {:.2} s, after {a}", agreement.as_secs_f64());
        println!(
            "longest time until a publication reached everybody: {:.2} s, after {p}",
            probe.as_secs_f64()
        );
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
            println!("  failed: {count} x {what}; the last one: {last}");
        }
        let [publish, call] = *counts.slowest.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        println!("  slowest that succeeded: publish {publish:.2?}, call {call:.2?}");
        for node in &self.nodes {
            if let Some((rss_kib, fds)) = node.footprint() {
                let name = &node.name;
                let phase = node.phase;
                let mib = rss_kib as f64 / 1024.0;
                println!("{name}: {phase:?}, {mib:.1} MiB resident, {fds} open fds");
            }
        }
    }
}

/// Checks until nothing is wrong; if that takes too long, returns what is still wrong.
fn wait(begun: Instant, wrong: impl Fn() -> Option<String>) -> Result<(), String> {
    while let Some(what) = wrong() {
        if begun.elapsed() > BOUND {
            return Err(format!("{:.1} s later {what}", begun.elapsed().as_secs_f64()));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}
