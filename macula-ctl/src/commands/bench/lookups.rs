//! `bench lookup`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use serde::Serialize;

use super::latency::Latency;
use super::work::{Client, LookUps, run};
use super::{Mesh, Progress, count, prepared, show};
use crate::cli::bench::Lookup;
use crate::error::CliError;
use crate::output;

/// The outcome.
#[derive(Debug, Serialize)]
struct Report {
    in_flight: u32,
    /// Members of the mesh, the measuring node included.
    members: usize,
    /// Look-ups that ended well.
    done: u64,
    failed: u64,
    done_per_second: f64,
    /// Nodes asked for one key, on the average.
    questions_mean: f64,
    /// Nodes asked one after the other on the way to the closest, on the average.
    hops_mean: f64,
    /// In microseconds.
    latency_us: Option<Latency>,
}

pub(super) async fn measure(args: &Lookup, mesh: &mut Mesh) -> Result<(), CliError> {
    let stop = mesh.stop.clone();
    let node = prepared(&stop, async {
        let node = mesh.node().await?;
        if node.members().len() < 2 {
            // Alone, there is nobody to ask.
            mesh.node().await?;
        }
        Ok(node)
    });
    let node = node.await?;
    let all = Arc::new(LookUps::default());
    let clients = (0..args.in_flight).map(|_| Client::Asker(node.clone(), all.clone())).collect();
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
                format!("{:.1} nodes a key, {:.1} one after the other", self.questions_mean, self.hops_mean),
            ),
        ];
        facts.extend(self.latency_us.as_ref().map(|latency| ("latency", latency.line())));
        output::facts(&facts)
    }
}
