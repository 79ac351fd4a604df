//! Starts the nodes, injects faults, and checks the recorded history.

use std::ops::Range;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum as _};
use macula_testkit::blocking::retry;
use macula_testkit::reserve_addr;

use crate::bug::Bug;
use crate::check;
use crate::control::Request;
use crate::faults::{Fault, FaultInjector};
use crate::process::NodeProcess;
use crate::report::{Report, name};
use crate::resource::Resource;
use crate::simulated;

/// Time for the nodes to form a group of three voters, and to recover after the last fault.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of seeds to try for each injected bug.
const SEEDS_PER_BUG: u64 = 5;

/// Extra run time while some kind of fault has not taken effect yet.
const EXTRA_TIME: Duration = Duration::from_secs(40);

/// Fault-free interval at the start and the end of a run.
const QUIET_PERIOD: Duration = Duration::from_secs(2);

#[derive(Args)]
pub(crate) struct Options {
    /// Duration of the faults, in minutes
    #[arg(long, default_value_t = 1.0)]
    minutes: f64,
    /// Seed that determines the order, timing and targets of the faults
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of nodes: three are voters, the others clients
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(3..=9))]
    nodes: u64,
    /// Faults to inject [default: all, or with `--bug` the one that exposes the bug]
    #[arg(long, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// Inject this bug and require the run to detect it; `all` tests each bug in turn
    #[arg(long = "plant", value_name = "BUG")]
    bug: Option<String>,
    /// Simulate these seeds in one process, with a simulated network and clock: `1..2001`
    #[arg(long, value_name = "A..B", value_parser = simulated::seeds)]
    simulated: Option<Range<u64>>,
    /// Number of seeds to simulate in parallel
    #[arg(long, default_value_t = 1)]
    jobs: usize,
    /// Keep the records and the nodes' output in this directory
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Print each fault
    #[arg(long, short)]
    verbose: bool,
}

/// Runs the test. Fails on a consistency violation, or if too little happened for the result to be
/// meaningful.
pub(crate) fn run(options: &Options) -> Result<(), String> {
    if let Some(seeds) = &options.simulated {
        let bug = options.bug.as_deref().map(|name| Bug::from_str(name, true)).transpose()?;
        return simulated::run(seeds.clone(), options.jobs, bug.and_then(Bug::in_product));
    }
    let Some(bug) = &options.bug else {
        return run_once(options, options.seed, None)?.verdict();
    };
    let bugs = match bug.as_str() {
        "all" => Bug::value_variants().to_vec(),
        name => vec![Bug::from_str(name, true)?],
    };
    let mut missed = Vec::new();
    for bug in bugs {
        let mut found = false;
        for seed in (options.seed..).take(SEEDS_PER_BUG as usize) {
            found = !run_once(options, seed, Some(bug))?.problems.is_empty();
            println!("{}: {}", name(&bug), if found { "found" } else { "not found yet" });
            if found {
                break;
            }
        }
        if !found {
            missed.push(name(&bug));
        }
    }
    if missed.is_empty() { Ok(()) } else { Err(format!("undetected bugs: {}", missed.join(", "))) }
}

/// Runs one seed and prints its report.
fn run_once(options: &Options, seed: u64, bug: Option<Bug>) -> Result<Report, String> {
    let temporary =
        tempfile::Builder::new().prefix("torture").tempdir().map_err(|cause| cause.to_string())?;
    let dir = options.keep.clone().unwrap_or_else(|| temporary.path().to_owned());
    std::fs::create_dir_all(&dir).map_err(|cause| format!("{}: {cause}", dir.display()))?;
    let socket = dir.join("resource");
    let resource = Resource::serve(&socket, bug == Some(Bug::IgnoreFence))
        .map_err(|cause| format!("{}: {cause}", socket.display()))?;
    let addrs: Vec<_> = (0..options.nodes).map(|_| reserve_addr()).collect();
    let join = |number: u64| (number > 0).then(|| addrs[0]);
    let mut nodes: Vec<NodeProcess> = (0..)
        .zip(&addrs)
        .map(|(number, addr)| NodeProcess::new(number, *addr, join(number), &dir, bug))
        .collect();
    nodes.iter_mut().try_for_each(NodeProcess::start)?;
    wait_for(&mut nodes, "three voters", |nodes| {
        let votes = |node: &mut NodeProcess| node.request(&Request::Status).is_ok_and(|status| status.votes);
        Ok(nodes.iter_mut().map(votes).filter(|votes| *votes).count() == 3)
    })?;
    sleep(QUIET_PERIOD);
    let faults = match (options.faults.is_empty(), bug) {
        (false, _) => options.faults.clone(),
        (true, Some(bug)) => vec![bug.exposed_by()],
        (true, None) => Fault::value_variants().to_vec(),
    };
    let mut injector = FaultInjector::new(seed, faults.clone(), options.verbose);
    let until = Instant::now() + Duration::from_secs_f64(options.minutes.clamp(0.05, 600.0) * 60.0);
    // Keep going for a limited time until every kind of fault has taken effect.
    let outcome = (|| {
        while Instant::now() < until || (injector.is_missing() && Instant::now() < until + EXTRA_TIME) {
            injector.next(&mut nodes)?;
        }
        sleep(QUIET_PERIOD);
        wait_for(&mut nodes, "all nodes to read the logs", |nodes| {
            nodes.iter_mut().try_fold(true, |all, node| Ok(node.request(&Request::ReadAll)?.done && all))
        })?;
        nodes.iter_mut().try_for_each(NodeProcess::stop)
    })();
    let mut records = Vec::new();
    for path in nodes.iter().flat_map(NodeProcess::records) {
        records.extend(crate::record::read(&path)?);
    }
    let mut report = check::all(records, &resource.accesses());
    report.count_faults(&faults, &injector.took_effect);
    // Failing to recover counts as a violation too.
    report.problems.extend(outcome.err());
    println!("seed {seed}\n{report}");
    Ok(report)
}

fn wait_for(
    nodes: &mut [NodeProcess],
    what: &str,
    mut condition: impl FnMut(&mut [NodeProcess]) -> Result<bool, String>,
) -> Result<(), String> {
    // An error from a node ends the wait immediately.
    let outcome = retry(TIMEOUT, || match condition(nodes) {
        Ok(false) => Err(()),
        outcome => Ok(outcome.map(drop)),
    });
    outcome.unwrap_or_else(|()| Err(format!("timed out after {TIMEOUT:?} waiting for {what}")))
}
