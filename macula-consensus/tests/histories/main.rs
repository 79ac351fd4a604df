//! Checks that client histories are linearizable and retries are deduplicated, under message loss,
//! duplication, delay and random session expiry. Also checks that injected bugs are detected.

mod clients;
mod record;

use clients::{InjectedBug, World};
use macula_consensus::checker::model::{Lock, Log};
use macula_consensus::checker::{Checked, check};

const SEEDS: u64 = 60;

/// Checks the history of every seed and returns the totals, or the first failure.
fn run(bug: InjectedBug) -> Result<(Checked, Checked, clients::Counts), String> {
    let mut locks = Checked::default();
    let mut logs = Checked::default();
    let mut counts = clients::Counts::default();
    for seed in 0..SEEDS {
        let (records, counted) = World::new(bug, seed).run();
        let lock = check(&records.locks(), |_| Lock).map_err(|failure| format!("seed {seed}: {failure}"))?;
        let log = check(&records.logs(), |_| Log::default())
            .map_err(|failure| format!("seed {seed}: {failure}"))?;
        (locks, logs) = (add(locks, lock), add(logs, log));
        counts = counts.add(counted);
    }
    Ok((locks, logs, counts))
}

fn add(a: Checked, b: Checked) -> Checked {
    Checked {
        keys: a.keys + b.keys,
        operations: a.operations + b.operations,
        unknown: a.unknown + b.unknown,
        steps: a.steps + b.steps,
    }
}

#[test]
fn client_histories_are_linearizable() {
    let (locks, logs, counts) = run(InjectedBug::Nothing).unwrap_or_else(|failure| panic!("{failure}"));
    println!("locks: {locks:?}\nlogs: {logs:?}\n{counts:?}");
    assert!(locks.operations > 5_000 && logs.operations > 5_000, "{locks:?}, {logs:?}");
    assert!(locks.unknown > 1_000 && logs.unknown > 50, "{locks:?}, {logs:?}");
    for (what, count) in [
        ("retries", counts.again),
        ("requests that arrived twice", counts.doubled),
        ("late requests that were refused", counts.refused_late),
        ("deduplicated appends", counts.repeated),
        ("sessions ended", counts.expired),
    ] {
        assert!(count > 50, "{what}: only {count} times");
    }
}

#[test]
fn duplicated_append_is_detected() {
    let failure = run(InjectedBug::FreshAppends).expect_err("duplicate entries should be detected");
    assert!(failure.contains("Append"), "{failure}");
}

#[test]
fn revived_acquire_is_detected() {
    let failure = run(InjectedBug::FreshAcquisitions).expect_err("an orphaned lock should be detected");
    assert!(failure.contains("Acquire"), "{failure}");
}
