//! Closed-loop benchmark clients and their results.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula::directory::Key;
use macula::rpc::Caller;
use macula::tasks::TaskSet;
use macula::{Error, Lock, Log, Node};
use macula_proto::erase::boxed;

use super::latency::Latencies;
use super::{Progress, shares};
use crate::error::CliError;
use crate::output;

/// Maximum number of distinct failure causes that are counted separately.
const FAILURES_MAX: usize = 8;

/// Timeout for acquiring a lock.
const WAIT: Duration = Duration::from_secs(60);

/// A client that repeats one operation.
pub(super) enum Client {
    Caller(Caller, Bytes),
    Writer(Log, Bytes),
    Holder(Lock),
    Lookup(Node, Arc<LookupCounters>),
}

/// Counters shared by all lookup clients.
#[derive(Default)]
pub(super) struct LookupCounters {
    begun: AtomicU64,
    pub(super) requests: AtomicU64,
    pub(super) hops: AtomicU64,
}

impl Client {
    /// Performs the operation once and returns its latency. For a lock, the release is not included.
    async fn once(&self) -> Result<Duration, Error> {
        let since = Instant::now();
        match self {
            Self::Caller(caller, request) => drop(caller.call(request.clone()).await?),
            Self::Writer(log, entry) => _ = log.append(entry.clone()).await?,
            Self::Holder(lock) => {
                let guard = lock.acquire(WAIT).await?;
                let took = since.elapsed();
                return guard.release().await.map(|()| took);
            }
            Self::Lookup(node, all) => {
                let nth = all.begun.fetch_add(1, Relaxed);
                let key = Key::derive("bench", &node.realm(), &format!("{}-{nth}", std::process::id()));
                let (trace, _found) = node.operator().lookup(key).await?;
                all.requests.fetch_add(trace.steps.len() as u64, Relaxed);
                all.hops.fetch_add(trace.hops.into(), Relaxed);
            }
        }
        Ok(since.elapsed())
    }
}

/// Runs the clients concurrently until they have performed `total` operations between them.
pub(super) async fn run(clients: Vec<Client>, total: u64, progress: &Progress) -> Result<Tally, CliError> {
    let began = Instant::now();
    let shares = shares(total, clients.len() as u32);
    let mut working = TaskSet::default();
    for (client, times) in clients.into_iter().zip(shares) {
        let progress = progress.clone();
        working.spawn(boxed(async move {
            let mut tally = Tally::new();
            let work = async {
                for _ in 0..times {
                    match client.once().await {
                        Ok(took) => tally.latencies.record(took),
                        Err(error) => tally.fail(error.to_string(), 1),
                    }
                    progress.add(1);
                }
            };
            progress.work(work).await;
            tally
        }));
    }
    let mut sum = Tally::new();
    while let Some(tally) = working.join_next().await {
        sum.add(tally.map_err(CliError::broken)?);
    }
    sum.took = began.elapsed();
    Ok(sum)
}

/// Results of one or more clients.
pub(super) struct Tally {
    /// Latencies of successful operations.
    pub(super) latencies: Latencies,
    /// Number of failed operations, by cause.
    pub(super) failed: BTreeMap<String, u64>,
    took: Duration,
}

impl Tally {
    pub(super) fn new() -> Self {
        Self { latencies: Latencies::new(), failed: BTreeMap::new(), took: Duration::ZERO }
    }

    pub(super) fn add(&mut self, other: Self) {
        self.latencies.add(&other.latencies);
        other.failed.into_iter().for_each(|(cause, times)| self.fail(cause, times));
    }

    fn fail(&mut self, cause: String, times: u64) {
        let full = self.failed.len() >= FAILURES_MAX && !self.failed.contains_key(&cause);
        *self.failed.entry(if full { "something else".into() } else { cause }).or_insert(0) += times;
    }

    pub(super) fn per_second(&self) -> f64 {
        self.latencies.len() as f64 / self.took.as_secs_f64().max(1e-9)
    }
}

/// Formats one report line per failure cause.
pub(super) fn failures(failed: &BTreeMap<String, u64>, what: &str) -> Vec<(&'static str, String)> {
    let line =
        |(cause, times): (&String, &u64)| ("failed", format!("{}: {cause}", output::count(*times, what)));
    failed.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_counted_by_cause_and_their_number_is_bounded() {
        let mut tally = Tally::new();
        (0..20).for_each(|n| tally.fail(format!("cause {n}"), 2));
        tally.fail("cause 1".into(), 1);
        assert_eq!((tally.failed.len(), tally.failed["cause 1"]), (FAILURES_MAX + 1, 3));
        assert_eq!(tally.failed.values().sum::<u64>(), 41);
    }
}
