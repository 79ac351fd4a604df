//! `bench lookup`: directory lookup throughput and latency.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use serde::Serialize;

use super::latency::Latency;
use super::work::{Client, LookupCounters, run};
use super::{Mesh, Progress, count, prepared, show};
use crate::cli::bench::Lookup;
use crate::error::CliError;
use crate::output;

/// Results of `bench lookup`.
#[derive(Debug, Serialize)]
struct Report {
    in_flight: u32,
    /// Number of members, including the benchmark node.
    members: usize,
    /// Number of successful lookups.
    done: u64,
    failed: u64,
    done_per_second: f64,
    /// Mean number of nodes queried per lookup.
    questions_mean: f64,
    /// Mean number of sequential hops to the closest node.
    hops_mean: f64,
    latency_us: Option<Latency>,
}

pub(super) async fn measure(args: &Lookup, mesh: &mut Mesh) -> Result<(), CliError> {
    let stop = mesh.stop.clone();
    let node = prepared(&stop, async {
        let node = mesh.node().await?;
        if node.members().len() < 2 {
            // A lookup needs at least one other node to query.
            mesh.node().await?;
        }
        Ok(node)
    });
    let node = node.await?;
    let all = Arc::new(LookupCounters::default());
    let clients = (0..args.in_flight).map(|_| Client::Lookup(node.clone(), all.clone())).collect();
    let total = args.lookups.get();
    let progress = Progress::new(args.lookups.get(), &stop);
    let tally = progress.during(run(clients, total, &progress)).await?;
    let done = tally.latencies.len();
    let mean = |sum: &AtomicU64| sum.load(Relaxed) as f64 / done.max(1) as f64;
    let report = Report {
        in_flight: args.in_flight,
        members: node.members().len(),
        done,
        failed: tally.failed.values().sum(),
        done_per_second: tally.per_second(),
        questions_mean: mean(&all.requests),
        hops_mean: mean(&all.hops),
        latency_us: tally.latencies.summary(),
    };
    show(&stop, &report, || report.table())
}

impl Report {
    fn table(&self) -> String {
        let rate = count(self.done_per_second);
        let mut facts = vec![
            (
                "looked up",
                format!(
                    "{} among {}, {} at a time, {rate}/s",
                    output::count(self.done, "key"),
                    output::count(self.members, "member"),
                    self.in_flight
                ),
            ),
            ("failed", self.failed.to_string()),
            (
                "asked",
                format!("{:.1} nodes per key, {:.1} sequential hops", self.questions_mean, self.hops_mean),
            ),
        ];
        facts.extend(self.latency_us.as_ref().map(|latency| ("latency", latency.line())));
        output::facts(&facts)
    }
}
