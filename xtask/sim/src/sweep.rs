//! Runs many scenarios in parallel. Runs are independent, so their completion order does not matter.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread;

use crate::{Outcome, Scenario, Setting};

/// Runs each scenario with its setting on `jobs` threads, and passes the outcomes to `done` in the order of
/// `runs`.
///
/// A large mesh needs about a gigabyte of memory per job.
pub fn sweep(runs: &[(Scenario, Setting)], jobs: NonZeroUsize, mut done: impl FnMut(Outcome)) {
    let next = AtomicUsize::new(0);
    // Workers block while `jobs` outcomes are waiting to be received.
    let (sender, outcomes) = mpsc::sync_channel(jobs.get());
    thread::scope(|scope| {
        for _ in 0..jobs.get().min(runs.len()) {
            let sender = sender.clone();
            let next = &next;
            scope.spawn(move || {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    let Some((scenario, setting)) = runs.get(number) else { return };
                    if sender.send((number, scenario.run(*setting))).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        let mut early = BTreeMap::new();
        let mut wanted = 0;
        for (number, outcome) in outcomes {
            early.insert(number, outcome);
            while let Some(outcome) = early.remove(&wanted) {
                done(outcome);
                wanted += 1;
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::named;

    #[test]
    fn parallel_outcomes_match_sequential_runs() {
        let join = named("join").unwrap();
        let setting = |seed, nodes| Setting { nodes, seed, span: None, through_codec: false };
        // The first run is the slowest, so the others finish out of order.
        let runs: Vec<_> = [(1, 40), (2, 8), (3, 8), (4, 8)].map(|(seed, n)| (join, setting(seed, n))).into();
        let alone: Vec<_> = runs.iter().map(|(scenario, setting)| scenario.run(*setting)).collect();
        for jobs in [1, 3, 9] {
            let mut outcomes = Vec::new();
            sweep(&runs, NonZeroUsize::new(jobs).unwrap(), |outcome| outcomes.push(outcome));
            assert_eq!(outcomes, alone, "{jobs} at a time");
        }
    }
}
