//! Runs batches of DHT lookups and aggregates their results.

use std::time::Duration;

use macula_dht::kademlia::{Done, LookupTrace, Op};
use macula_proto::Key;

use super::{Announced, TIMEOUT};
use crate::scenario::Row;
use crate::scenario::outcome::{row, spread};
use crate::{NodeIndex, Simulation};

/// Interval between lookup starts.
const INTERVAL: Duration = Duration::from_millis(20);

/// Polling interval for lookup results.
const STEP: Duration = Duration::from_millis(10);

/// Results of a batch of record lookups, excluding those whose requester crashed.
#[derive(Debug, Default)]
pub(in crate::scenario) struct Finds {
    pub(in crate::scenario) asked: usize,
    pub(in crate::scenario) found: usize,
    /// Duration of each lookup, including failed ones.
    pub(in crate::scenario) took: Vec<Duration>,
    /// Number of record requests sent during the batch.
    pub(in crate::scenario) requests: u64,
    /// Descriptions of the first few failures.
    pub(in crate::scenario) failures: Vec<String>,
}

/// Maximum number of failures to describe.
const FAILURES_MAX: usize = 3;

impl Finds {
    /// Returns the fraction of successful lookups.
    pub(in crate::scenario) fn share(&self) -> f64 {
        self.found as f64 / self.asked.max(1) as f64
    }

    /// Records a violation if the success rate is below `share` or there were no lookups.
    pub(in crate::scenario) fn require_success(&self, simulation: &mut Simulation, share: f64) {
        if self.share() < share || self.asked == 0 {
            simulation.violate("finding", self.summary());
        }
    }

    /// Describes the success count and the first few failures.
    pub(in crate::scenario) fn summary(&self) -> String {
        let Self { asked, found, failures, .. } = self;
        format!("{found} of {asked} found; {}", failures.join("; "))
    }

    /// Formats the results as report rows.
    pub(in crate::scenario) fn rows(&self) -> Vec<Row> {
        let Self { asked, found, .. } = self;
        vec![
            row("records found", format!("{:.2} % ({found} of {asked})", 100.0 * self.share())),
            row("requests to find a record", format!("{:.1}", self.requests_each())),
            row("time to find a record", spread(self.took.clone())),
        ]
    }

    /// Returns the mean number of requests per lookup.
    pub(in crate::scenario) fn requests_each(&self) -> f64 {
        self.requests as f64 / self.asked.max(1) as f64
    }

    /// Returns the 99th percentile of the lookup durations.
    pub(in crate::scenario) fn p99(&self) -> Duration {
        let mut took = self.took.clone();
        took.sort_unstable();
        took.get((took.len() * 99).div_ceil(100).saturating_sub(1)).copied().unwrap_or_default()
    }
}

/// Starts the lookups at a fixed interval, each over `paths` disjoint paths, and waits for all of them. Calls
/// `meanwhile` after every time step.
pub(in crate::scenario) fn find(
    simulation: &mut Simulation,
    lookups: Vec<(NodeIndex, Announced)>,
    paths: usize,
    mut meanwhile: impl FnMut(&mut Simulation),
) -> Finds {
    let before = simulation.figures();
    let mut finds = Finds::default();
    let mut lookups = lookups.into_iter();
    let mut pending: Vec<(NodeIndex, Announced, Op, Duration)> = Vec::new();
    let mut next = simulation.now();
    loop {
        if simulation.now() >= next
            && let Some((finder, record)) = lookups.next()
        {
            next = simulation.now() + INTERVAL;
            if simulation.nodes()[finder.as_usize()].is_member() {
                let op = simulation.find_disjoint(finder, record.key, paths);
                pending.push((finder, record, op, simulation.now().since_start()));
            }
        }
        if pending.is_empty() && lookups.len() == 0 {
            break;
        }
        simulation.run_for(STEP);
        meanwhile(simulation);
        pending.retain(|(finder, record, op, started)| {
            let took = simulation.now().since_start() - *started;
            match simulation.take_done(*finder, *op) {
                Some(done) => finds.note(*finder, record, took, Some(done)),
                None if !simulation.nodes()[finder.as_usize()].is_member() => {}
                None if took > TIMEOUT => finds.note(*finder, record, took, None),
                None => return true,
            }
            false
        });
    }
    finds.requests = (simulation.figures() - before).requests_for_records;
    finds
}

impl Finds {
    fn note(&mut self, finder: NodeIndex, record: &Announced, took: Duration, done: Option<Done>) {
        self.asked += 1;
        self.took.push(took);
        match done {
            Some(Done::Found(Ok(found))) if found.records.iter().any(|found| found.value == record.value) => {
                self.found += 1;
            }
            other if self.failures.len() < FAILURES_MAX => {
                self.failures.push(format!("{finder}'s look-up of {} ended in {other:?}", record.key));
            }
            _ => {}
        }
    }
}

/// Results of a batch of node lookups.
#[derive(Debug, Default)]
pub(in crate::scenario) struct Traces {
    all: Vec<LookupTrace>,
    /// For each lookup, the fraction of the true closest nodes that it found.
    recall: Vec<f64>,
}

impl Traces {
    /// Returns the mean and 99th percentile of the referrals needed to learn the closest node.
    pub(in crate::scenario) fn referrals(&self) -> (f64, u32) {
        let mut referrals: Vec<u32> = self.all.iter().map(|trace| trace.hops.saturating_sub(1)).collect();
        referrals.sort_unstable();
        let p99 = (referrals.len() * 99).div_ceil(100).saturating_sub(1);
        let sum: u32 = referrals.iter().sum();
        (f64::from(sum) / referrals.len().max(1) as f64, referrals.get(p99).copied().unwrap_or(0))
    }

    /// Returns the mean number of requests per lookup.
    pub(in crate::scenario) fn requests_each(&self) -> f64 {
        let sum: usize = self.all.iter().map(|trace| trace.steps.len()).sum();
        sum as f64 / self.all.len().max(1) as f64
    }

    /// Returns the mean recall, from 0 to 1.
    pub(in crate::scenario) fn recall(&self) -> f64 {
        self.recall.iter().sum::<f64>() / self.recall.len().max(1) as f64
    }

    /// Formats the results as report rows.
    pub(in crate::scenario) fn rows(&self) -> Vec<Row> {
        let (mean, p99) = self.referrals();
        let hops = || self.all.iter().map(|trace| trace.hops);
        let hops_mean = f64::from(hops().sum::<u32>()) / self.all.len().max(1) as f64;
        vec![
            row("referrals to the closest node", format!("mean {mean:.2}, p99 {p99}")),
            row("hops of a lookup, on average", format!("{hops_mean:.2}")),
            row("hops of a lookup, at most", hops().max().unwrap_or(0).to_string()),
            row("requests per node lookup", format!("{:.1}", self.requests_each())),
            row("time per node lookup", spread(self.all.iter().map(|trace| trace.took).collect())),
            row("recall of the closest nodes", format!("{:.1} %", 100.0 * self.recall())),
        ]
    }
}

/// Looks up the closest nodes for each key, cycling through `finders`, and compares them with the true
/// closest nodes.
pub(in crate::scenario) fn trace(
    simulation: &mut Simulation,
    finders: &[NodeIndex],
    keys: impl Iterator<Item = Key>,
) -> Traces {
    let mut started: Vec<(Key, NodeIndex, Op)> = Vec::new();
    for (key, node) in keys.zip(finders.iter().cycle()) {
        started.push((key, *node, simulation.find_node(*node, key)));
        simulation.run_for(INTERVAL);
    }
    simulation.run_for(TIMEOUT);
    let mut traces = Traces::default();
    for (key, node, op) in started {
        match simulation.take_done(node, op) {
            Some(Done::Nodes(Ok(trace))) => {
                traces.recall.push(recall(simulation, node, &key, &trace));
                traces.all.push(trace);
            }
            other => simulation.violate("tracing", format!("{node}'s lookup ended in {other:?}")),
        }
    }
    traces
}

/// Returns the fraction of the true closest nodes that a lookup found.
fn recall(simulation: &Simulation, finder: NodeIndex, key: &Key, trace: &LookupTrace) -> f64 {
    let others = simulation.living().into_iter().filter(|node| *node != finder);
    let mut closest: Vec<_> = others.map(|node| simulation.nodes()[node.as_usize()].id()).collect();
    let count = simulation.options().kademlia.k.min(closest.len());
    if count == 0 {
        return 0.0;
    }
    closest.select_nth_unstable_by_key(count - 1, |id| key.distance(&(*id).into()));
    closest.truncate(count);
    let found = closest.iter().filter(|id| trace.closest.iter().any(|contact| contact.id == **id)).count();
    found as f64 / count as f64
}
