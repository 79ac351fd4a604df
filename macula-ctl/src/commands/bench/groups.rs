//! `bench log` and `bench lock`: what the realm's group does for its clients.

use std::collections::BTreeMap;

use bytes::Bytes;
use macula::Node;
use serde::Serialize;

use super::latency::Latency;
use super::work::{Client, failures, run};
use super::{Mesh, PATIENCE, Progress, count, failed, prepared, show};
use crate::cli::bench::{Lock, Log};
use crate::error::CliError;
use crate::output;

/// Maximum number of writers of one log, as it remembers the numbers of this many.
const WRITERS_A_LOG: u32 = 32;

/// The outcome.
#[derive(Debug, Serialize)]
struct Report {
    clients: u32,
    /// Entries that a majority has on its disks, or locks that were acquired and released.
    done: u64,
    /// What was not done, by cause.
    failed: BTreeMap<String, u64>,
    done_per_second: f64,
    /// Until an entry was safe, or a lock acquired; in microseconds.
    latency_us: Option<Latency>,
}

pub(super) async fn log(args: &Log, mesh: &mut Mesh) -> Result<(), CliError> {
    let (node, names) =
        prepared(&mesh.stop.clone(), member(mesh, "log", args.writers.div_ceil(WRITERS_A_LOG))).await?;
    let entry = Bytes::from(vec![0; args.size as usize]);
    let writer = |number: u32| {
        let log = node.log(&names[(number / WRITERS_A_LOG) as usize]).map_err(failed)?;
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

/// A node that has reached the group, and names that nobody else uses.
async fn member(mesh: &mut Mesh, kind: &str, names: u32) -> Result<(Node, Vec<String>), CliError> {
    let node = mesh.node().await?;
    let names: Vec<String> = (0..names).map(|n| format!("bench-{}-{kind}-{n}", std::process::id())).collect();
    // The first request may have to found the group, or to find it.
    let lock = node.lock(&names[0]).map_err(failed)?;
    let guard = lock.acquire(PATIENCE).await.map_err(failed)?;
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
