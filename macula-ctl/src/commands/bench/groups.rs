//! `bench log` and `bench lock`: throughput and latency of a realm's Raft group.

use std::collections::BTreeMap;

use bytes::Bytes;
use macula::Node;
use serde::Serialize;

use super::latency::Latency;
use super::work::{Client, failures, run};
use super::{Mesh, Progress, SETUP_TIMEOUT, count, failed, prepared, show};
use crate::cli::bench::{Lock, Log};
use crate::error::CliError;
use crate::output;

/// Maximum number of writers per log, since a log tracks the sequence numbers of only 32.
const WRITERS_PER_LOG: u32 = 32;

/// Results of `bench log` or `bench lock`.
#[derive(Debug, Serialize)]
struct Report {
    clients: u32,
    /// Number of committed entries, or of locks acquired and released.
    done: u64,
    /// Number of failed operations, by cause.
    failed: BTreeMap<String, u64>,
    done_per_second: f64,
    /// Time until an entry was committed or a lock was acquired.
    latency_us: Option<Latency>,
}

pub(super) async fn log(args: &Log, mesh: &mut Mesh) -> Result<(), CliError> {
    let (node, names) =
        prepared(&mesh.stop.clone(), member(mesh, "log", args.writers.div_ceil(WRITERS_PER_LOG))).await?;
    let entry = Bytes::from(vec![0; args.size as usize]);
    let writer = |number: u32| {
        let log = node.log(&names[(number / WRITERS_PER_LOG) as usize]).map_err(failed)?;
        Ok(Client::Writer(log, entry.clone()))
    };
    let clients = (0..args.writers).map(writer).collect::<Result<Vec<_>, CliError>>()?;
    let report = Report::of(clients, args.entries.get(), mesh).await;
    for name in &names {
        node.log(name).map_err(failed)?.delete().await.map_err(failed)?;
    }
    let report = report?;
    show(&mesh.stop, &report, || report.table("entry", "appended"))
}

pub(super) async fn lock(args: &Lock, mesh: &mut Mesh) -> Result<(), CliError> {
    let (node, names) =
        prepared(&mesh.stop.clone(), member(mesh, "lock", args.locks.min(args.clients))).await?;
    let holder = |number: u32| {
        let lock = node.lock(&names[number as usize % names.len()]).map_err(failed)?;
        Ok(Client::Holder(lock))
    };
    let clients = (0..args.clients).map(holder).collect::<Result<Vec<_>, CliError>>()?;
    let report = Report::of(clients, args.times.get(), mesh).await?;
    show(&mesh.stop, &report, || report.table("lock", "acquired"))
}

/// Starts a node, waits until it reaches the group, and generates names unique to this run.
async fn member(mesh: &mut Mesh, kind: &str, names: u32) -> Result<(Node, Vec<String>), CliError> {
    let node = mesh.node().await?;
    let names: Vec<String> = (0..names).map(|n| format!("bench-{}-{kind}-{n}", std::process::id())).collect();
    // Warm up, since the first request may have to find or create the group.
    let lock = node.lock(&names[0]).map_err(failed)?;
    let guard = lock.acquire(SETUP_TIMEOUT).await.map_err(failed)?;
    guard.release().await.map_err(failed)?;
    Ok((node, names))
}

impl Report {
    async fn of(clients: Vec<Client>, total: u64, mesh: &Mesh) -> Result<Self, CliError> {
        let progress = Progress::new(total, &mesh.stop);
        let number = clients.len() as u32;
        let tally = progress.during(run(clients, total, &progress)).await?;
        Ok(Self {
            clients: number,
            done: tally.latencies.len(),
            done_per_second: tally.per_second(),
            latency_us: tally.latencies.summary(),
            failed: tally.failed,
        })
    }

    fn table(&self, what: &str, verb: &'static str) -> String {
        let clients = output::count(self.clients, "client");
        let done =
            format!("{} by {clients}, {}/s", output::count(self.done, what), count(self.done_per_second));
        let mut facts = vec![(verb, done)];
        facts.extend(failures(&self.failed, what));
        facts.extend(self.latency_us.as_ref().map(|latency| ("latency", latency.line())));
        output::facts(&facts)
    }
}
