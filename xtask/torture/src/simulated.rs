//! Runs the workload in one process, on a simulated network and under paused time.
//!
//! ```text
//!   seed ──► mesh ── process, network, clock and disk faults ──► services ◀── work
//!              └───────────────────────────── record ──► check
//! ```
//!
//! A simulated minute takes about a second, so thousands of seeds are feasible. Two faults may overlap, and a
//! fault can occur between any two messages. Real scheduling, sockets and disks are covered by the
//! process-based runs.

mod mesh;
pub(crate) mod network;

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use clap::ValueEnum as _;
use macula_platform::CoordinationBug;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{Instant, sleep};

use crate::check;
use crate::faults::Fault;
use crate::report::Report;
use mesh::Mesh;

/// Duration of the fault phase, in simulated time.
const FAULT_PHASE: Duration = Duration::from_secs(20);

/// Fault-free interval at the start and the end of a run.
const QUIET_PERIOD: Duration = Duration::from_secs(3);

/// Time for the group to form, and for all nodes to read the logs after the last fault.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Parses `A..B`.
pub(crate) fn seeds(text: &str) -> Result<Range<u64>, String> {
    let range = text.split_once("..").and_then(|(from, end)| Some(from.parse().ok()?..end.parse().ok()?));
    range
        .filter(|range: &Range<u64>| !range.is_empty())
        .ok_or_else(|| "expected a range such as 1..2001".into())
}

/// Runs the coordination workload with each seed.
pub(crate) fn run(seeds: Range<u64>, jobs: usize, plant: Option<CoordinationBug>) -> Result<(), String> {
    run_seeds(seeds, jobs, |seed| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
        runtime.expect("the runtime should start").block_on(run_workload(seed, plant))
    })
}

/// Runs `workload` with each seed, and prints a combined report. Fails as described in
/// [`Report::verdict`].
pub(crate) fn run_seeds(
    seeds: Range<u64>,
    jobs: usize,
    workload: impl Fn(u64) -> Report + Sync,
) -> Result<(), String> {
    let next = AtomicU64::new(seeds.start);
    let total = Mutex::new(Report::default());
    let work = || {
        loop {
            let seed = next.fetch_add(1, Relaxed);
            if seed >= seeds.end {
                return;
            }
            let mut report = workload(seed);
            // Report only the first violation of each seed.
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

async fn run_workload(seed: u64, plant: Option<CoordinationBug>) -> Report {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut faults = Vec::new();
    let mut problems = Vec::new();
    let mut mesh = Mesh::new(seed, rng.random_range(3..=5), plant);
    if !mesh.until(TIMEOUT, Mesh::has_three_voters).await {
        problems.push("the group did not reach three voters".to_owned());
    }
    sleep(QUIET_PERIOD).await;
    let until = Instant::now() + FAULT_PHASE;
    while Instant::now() < until {
        let mut begun = Vec::new();
        for _ in 0..if rng.random_bool(0.3) { 2 } else { 1 } {
            let fault = *Fault::value_variants().choose(&mut rng).expect("`Fault` has variants");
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
    mesh.repair();
    sleep(QUIET_PERIOD).await;
    if !mesh.read_all(TIMEOUT).await {
        problems.push("some nodes could not read the logs after all faults were repaired".to_owned());
    }
    let (lines, accesses) = mesh.stop().await;
    let mut report = check::all(lines, &accesses);
    report.count_faults(Fault::value_variants(), &faults);
    report.problems.extend(problems);
    report
}
