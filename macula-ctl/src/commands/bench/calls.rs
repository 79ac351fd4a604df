//! `bench rpc`: call throughput and latency.

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::Bytes;
use macula::tasks::TaskSet;
use macula::{Call, Node, Registration, Reply};
use macula_proto::erase::boxed;
use serde::Serialize;

use super::latency::Latency;
use super::work::{Client, Tally, failures, run};
use super::{Mesh, Progress, RETRY, SETUP_TIMEOUT, all, count, failed, on_thread, prepared, shares, show};
use crate::cli::bench::Rpc;
use crate::error::CliError;
use crate::output;

/// Results of `bench rpc`.
#[derive(Debug, Serialize)]
struct Report {
    callers: u32,
    in_flight: u32,
    request_bytes: u32,
    /// Number of successful calls.
    answered: u64,
    /// Number of failed calls, by cause.
    failed: BTreeMap<String, u64>,
    answered_per_second: f64,
    /// Latency of successful calls.
    latency_us: Option<Latency>,
}

pub(super) async fn measure(args: &Rpc, mesh: &mut Mesh) -> Result<(), CliError> {
    let stop = mesh.stop.clone();
    let procedure = args.procedure.clone().unwrap_or_else(|| format!("bench.echo-{}", std::process::id()));
    let request = Bytes::from(vec![0; args.size as usize]);
    let (callers, _offers) = prepared(&stop, prepare(args, mesh, &procedure, &request)).await?;
    let progress = Progress::new(args.calls.get(), &stop);
    let mut calling = TaskSet::default();
    for (node, calls) in callers.into_iter().zip(shares(args.calls.get(), args.callers)) {
        let caller = node.caller(&procedure).map_err(failed)?;
        let clients = (0..args.in_flight).map(|_| Client::Caller(caller.clone(), request.clone())).collect();
        let progress = progress.clone();
        calling.spawn(boxed(on_thread(move || async move { run(clients, calls, &progress).await })));
    }
    let called = progress.during(all(&mut calling)).await?;
    let report = Report::of(args, called);
    show(&stop, &report, || report.table())
}

/// Starts the providers and callers. The returned registrations must be kept alive during the run.
async fn prepare(
    args: &Rpc,
    mesh: &mut Mesh,
    procedure: &str,
    request: &Bytes,
) -> Result<(Vec<Node>, Vec<Registration>), CliError> {
    let mut offers = Vec::new();
    if args.procedure.is_none() {
        for _ in 0..args.providers {
            let echo = |call: Call| async move { Ok(Reply::new(call.payload)) };
            offers.push(mesh.node().await?.register(procedure, echo).await.map_err(failed)?);
        }
    }
    let mut callers = Vec::new();
    for _ in 0..args.callers {
        let node = mesh.node().await?;
        first(&node, procedure, request).await?;
        callers.push(node);
    }
    Ok((callers, offers))
}

/// Makes an unmeasured warm-up call, which looks up the provider and connects to it.
async fn first(node: &Node, procedure: &str, request: &Bytes) -> Result<(), CliError> {
    let until = Instant::now() + SETUP_TIMEOUT;
    while let Err(not_yet) = node.call(procedure, request.clone()).await {
        if Instant::now() >= until {
            return Err(failed(not_yet));
        }
        tokio::time::sleep(RETRY).await;
    }
    Ok(())
}

impl Report {
    fn of(args: &Rpc, called: Vec<Tally>) -> Self {
        let answered_per_second = called.iter().map(Tally::per_second).sum();
        let mut sum = Tally::new();
        called.into_iter().for_each(|one| sum.add(one));
        Self {
            callers: args.callers,
            in_flight: args.in_flight,
            request_bytes: args.size,
            answered: sum.latencies.len(),
            failed: sum.failed,
            answered_per_second,
            latency_us: sum.latencies.summary(),
        }
    }

    fn table(&self) -> String {
        let answered = format!(
            "{} of {} by {}, {} in flight per caller, {}/s",
            output::count(self.answered, "call"),
            output::count(self.request_bytes, "byte"),
            output::count(self.callers, "caller"),
            self.in_flight,
            count(self.answered_per_second)
        );
        let mut facts = vec![("answered", answered)];
        facts.extend(failures(&self.failed, "call"));
        facts.extend(self.latency_us.as_ref().map(|latency| ("latency", latency.line())));
        output::facts(&facts)
    }
}
