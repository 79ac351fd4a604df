//! Compares Macula with raw QUIC, NATS and Zenoh, over loopback or a lossy link.
//!
//! Each product runs with its default settings under `#[tokio::main]`, once with each [`Api`]. Raw QUIC is the lower bound
//! of the cost: it uses one thread and writes in batches. The clients of NATS and Zenoh are in the package `peers/`,
//! outside the workspace.

mod network;
pub(crate) mod node;
mod server;
mod stack;
mod table;

use std::path::PathBuf;
use std::time::Duration;

use self::network::{Link, Network};
use self::stack::{Clients, Stack, Testbed};
use self::table::Measured;
use crate::case::{Case, by_default, by_name, call, one_by_one};
use crate::durable;
use crate::program::Program;
use crate::workload::Api;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Select cases (256b, 16b, 64-calls, 1-call, 8kib) and stacks (macula, raw, nats, nats-tls, zenoh-tcp,
    /// zenoh-quic), separated by commas. Macula always runs
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    only: Vec<String>,
    /// Number of runs per case and stack, of which the median is reported [default: 5, with --lossy 3]
    #[arg(long, value_name = "N")]
    runs: Option<usize>,
    /// Duration of one run in seconds [default: 2, with --lossy 20]
    #[arg(long, value_name = "SECONDS")]
    seconds: Option<f64>,
    /// Executable of the package in xtask/bench/peers [default: its build in target/peers]
    #[arg(long, value_name = "FILE")]
    clients: Option<PathBuf>,
    /// Compare with nats and zenoh-tcp over a link with delay and loss. Needs root or user namespaces
    #[arg(long)]
    lossy: bool,
    #[command(flatten)]
    link: Link,
    #[command(flatten)]
    program: Program,
}

#[derive(Clone, Debug)]
struct NamedCase {
    /// The name for `--only`.
    id: &'static str,
    title: &'static str,
    case: Case,
}

const CASES: [NamedCase; 5] = [
    NamedCase { id: "256b", title: "256 B messages", case: by_default(one_by_one(0, 256)) },
    NamedCase { id: "16b", title: "16 B messages", case: by_default(one_by_one(0, 16)) },
    NamedCase { id: "64-calls", title: "64 calls in flight", case: by_default(by_name(call(64, 64))) },
    NamedCase { id: "1-call", title: "one call", case: by_default(by_name(call(1, 64))) },
    NamedCase { id: "8kib", title: "8 KiB messages", case: by_default(one_by_one(0, 8 * 1024)) },
];

/// The default cases on a lossy link, where bytes limit the rate of messages of any size.
const LOSSY_CASES: [&str; 3] = ["256b", "64-calls", "1-call"];
const LOSSY_STACKS: [Stack; 3] = [Stack::Macula, Stack::Nats, Stack::ZenohTcp];

pub(crate) fn run(options: &Options) -> Result<(), String> {
    let Selection { cases, mut stacks } = Selection::new(&options.only, options.lossy)?;
    let runs = options.runs.unwrap_or(if options.lossy { 3 } else { 5 }).max(1);
    let seconds = options.seconds.unwrap_or(if options.lossy { 20.0 } else { 2.0 });
    if !(0.1..=3_600.0).contains(&seconds) {
        return Err("`--seconds` must be between 0.1 and 3600".into());
    }
    let clients = Clients::new(options.clients.clone());
    let mut absences = Vec::new();
    stacks.retain(|stack| {
        let Err(reason) = stack.check_installed(&clients) else { return true };
        absences.push(format!("- {} is absent: {reason}.", stack.title()));
        false
    });
    let program = options.program.path()?;
    let network = if options.lossy {
        clients.check_built().map_err(|reason| format!("`--lossy` needs the delay line, but {reason}"))?;
        Network::lossy(&options.link, &clients.path)?
    } else {
        Network::loopback()
    };
    let testbed = Testbed { network, clients, program, span: Duration::from_secs_f64(seconds) };

    let mut failures = Vec::new();
    let measured: Vec<_> =
        cases.into_iter().flat_map(|case| measure(&testbed, case, &stacks, runs, &mut failures)).collect();
    println!("{}", table::of(&stacks, &measured));
    print_caption(&testbed, &stacks, runs);
    for note in absences.iter().chain(&failures) {
        println!("{note}");
    }
    if failures.is_empty() { Ok(()) } else { Err("some runs failed".into()) }
}

/// Runs `named` in rounds with one run of each stack and API. A stack that fails is added to `failures` and left out.
fn measure(
    testbed: &Testbed,
    named: NamedCase,
    stacks: &[Stack],
    runs: usize,
    failures: &mut Vec<String>,
) -> [Measured; 2] {
    let mut rows = [(Api::Simplest, "simplest"), (Api::Fastest, "fastest")].map(|(api, name)| {
        let title = format!("{}, {name} API", named.title);
        (api, Measured { title, case: named.case.clone(), samples: vec![Vec::new(); stacks.len()] })
    });
    for round in 0..runs {
        for (api, Measured { title, case, samples }) in &mut rows {
            eprintln!("{title}, round {} of {runs}", round + 1);
            for (stack, samples) in stacks.iter().zip(samples) {
                if samples.len() < round || (*stack, *api) == (Stack::Raw, Api::Simplest) {
                    continue;
                }
                match testbed.run(case, *stack, *api) {
                    Ok(sample) => {
                        eprintln!("  {}: {sample}", stack.id());
                        samples.push(sample);
                    }
                    Err(problem) => {
                        failures.push(format!("- {} failed in \"{title}\": {problem}.", stack.title()));
                        samples.clear();
                    }
                }
            }
        }
    }
    rows.map(|(_, measured)| measured)
}

fn print_caption(testbed: &Testbed, stacks: &[Stack], runs: usize) {
    let Testbed { network, span, .. } = testbed;
    println!("Medians of {runs} alternating runs of {span:?} over {}.", network.description);
    println!(
        "In parentheses: Macula's median divided by the baseline's. Memory is the highest of all cases."
    );
    let queued = if network.is_loopback() { "" } else { ", or still queued at the end" };
    println!("Rates count only deliveries. Undelivered messages were lost{queued}.");
    if stacks.iter().any(|stack| stack.has_server()) {
        println!("The NATS server is {}.", durable::nats::version().unwrap_or_default());
    }
    if cfg!(debug_assertions) && stacks.contains(&Stack::Raw) {
        println!("Raw QUIC is not optimised in this build.");
    }
}

/// The cases and stacks to run.
struct Selection {
    cases: Vec<NamedCase>,
    /// Starts with Macula.
    stacks: Vec<Stack>,
}

impl Selection {
    fn new(only: &[String], is_lossy: bool) -> Result<Self, String> {
        let mut cases = CASES.to_vec();
        let mut stacks = if is_lossy { LOSSY_STACKS.to_vec() } else { Stack::ALL.to_vec() };
        let ids: Vec<_> =
            cases.iter().map(|case| case.id).chain(stacks.iter().map(|stack| stack.id())).collect();
        if let Some(unknown) = only.iter().find(|name| !ids.contains(&name.as_str())) {
            return Err(format!("`--only` does not accept `{unknown}`; choose from {}", ids.join(", ")));
        }
        let is_named = |id: &str| only.iter().any(|name| name == id);
        if cases.iter().any(|case| is_named(case.id)) {
            cases.retain(|case| is_named(case.id));
        } else if is_lossy {
            cases.retain(|case| LOSSY_CASES.contains(&case.id));
        }
        if stacks.iter().any(|stack| is_named(stack.id())) {
            stacks.retain(|stack| *stack == Stack::Macula || is_named(stack.id()));
        }
        Ok(Self { cases, stacks })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected(only: &[&str], is_lossy: bool) -> Result<String, String> {
        let only: Vec<_> = only.iter().map(|&name| name.to_owned()).collect();
        let Selection { cases, stacks } = Selection::new(&only, is_lossy)?;
        let ids = cases.iter().map(|case| case.id).chain(stacks.iter().map(|stack| stack.id()));
        Ok(ids.collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn cases_and_stacks_are_selected_independently() {
        assert_eq!(selected(&["nats", "16b"], false).unwrap(), "16b macula nats");
        assert_eq!(selected(&["macula"], false).unwrap(), "256b 16b 64-calls 1-call 8kib macula");
        assert_eq!(selected(&[], true).unwrap(), "256b 64-calls 1-call macula nats zenoh-tcp");
        assert_eq!(selected(&["8kib"], true).unwrap(), "8kib macula nats zenoh-tcp");
        assert!(selected(&["raw"], true).unwrap_err().contains("choose from 256b"));
    }
}
