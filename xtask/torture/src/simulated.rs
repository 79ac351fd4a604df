//! The same in one process: whole coordination services on a simulated network, under paused time.
//!
//! ```text
//!   seed ──► mesh ── kill, pause, cut, rough lines, jumps, broken disks ──► services ◀── work
//!              └───────────────────────────── record ──► check
//! ```
//!
//! Minutes pass in about a second each, so that thousands of seeds can be tried. Faults may come two at a time, and
//! strike at any moment between two messages; what a real process adds – its scheduler, its sockets, its disk – is for
//! the other runs.

mod mesh;

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use clap::ValueEnum as _;
use macula_platform::Plant;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{Instant, sleep};

use crate::check;
use crate::faults::Fault;
use crate::report::Report;
use mesh::Mesh;

/// How long things go wrong, in the services' own time.
const TROUBLE: Duration = Duration::from_secs(20);

/// Without faults, before and after.
const CALM: Duration = Duration::from_secs(3);

/// How long until all nodes can read everything after all is mended.
const PATIENCE: Duration = Duration::from_secs(60);

/// Parses `A..B`.
pub(crate) fn seeds(text: &str) -> Result<Range<u64>, String> {
    let range = text.split_once("..").and_then(|(from, end)| Some(from.parse().ok()?..end.parse().ok()?));
    range.filter(|range: &Range<u64>| !range.is_empty()).ok_or_else(|| "two numbers, such as 1..2001".into())
}

/// Runs all seeds, and says what happened in them together; an error if anything was wrong, or too little happened.
pub(crate) fn run(seeds: Range<u64>, jobs: usize, plant: Option<Plant>) -> Result<(), String> {
    let next = AtomicU64::new(seeds.start);
    let total = Mutex::new(Report::default());
    let work = || {
        loop {
            let seed = next.fetch_add(1, Relaxed);
            if seed >= seeds.end {
                return;
            }
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
            let runtime = runtime.expect("without sockets it takes nothing of the system");
            let mut report = runtime.block_on(live(seed, plant));
            // One of each seed that failed.
            report.problems.truncate(1);
            for problem in &mut report.problems {
                *problem = format!("seed {seed}: {problem}");
                println!("{problem}");
            }
            total.lock().add(report);
        }
    };
    std::thread::scope(|scope| (0..jobs.max(1)).for_each(|_| _ = scope.spawn(work)));
    let total = total.into_inner();
    println!("{} seeds\n{total}", seeds.end - seeds.start);
    total.verdict()
}

async fn live(seed: u64, plant: Option<Plant>) -> Report {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut faults = Vec::new();
    let mut problems = Vec::new();
    let mut mesh = Mesh::new(seed, rng.random_range(3..=5), plant);
    if !mesh.until(PATIENCE, Mesh::has_three_voters).await {
        problems.push("no three voters".to_owned());
    }
    sleep(CALM).await;
    let until = Instant::now() + TROUBLE;
    while Instant::now() < until {
        let mut begun = Vec::new();
        for _ in 0..if rng.random_bool(0.3) { 2 } else { 1 } {
            let fault = *Fault::value_variants().choose(&mut rng).expect("there are some");
            let victim = rng.random_range(0..mesh.len());
            mesh.begin(fault, victim, &mut rng).await;
            begun.push((fault, victim));
            sleep(Duration::from_millis(rng.random_range(50..2_500))).await;
        }
        for (fault, victim) in begun {
            mesh.end(fault, victim).await;
            faults.push(fault);
        }
        sleep(Duration::from_millis(rng.random_range(0..1_500))).await;
    }
    mesh.mend();
    sleep(CALM).await;
    if !mesh.read_all(PATIENCE).await {
        problems.push("not all nodes could read the logs after everything was mended".to_owned());
    }
    let (lines, visits) = mesh.stop().await;
    let mut report = check::all(lines, &visits);
    report.count_faults(Fault::value_variants(), &faults);
    report.problems.extend(problems);
    report
}
