//! Simulates leases under deposed leaders, clock drift, process pauses and an unreliable network. Checks that
//! two nodes never lead the same election, and that injected bugs are detected.

mod clock;
mod findings;
mod node;
mod world;

use findings::{Faults, Findings, InjectedBug};
use macula_testkit::scaled;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use world::World;

fn run(faults: Faults, bug: InjectedBug, seed: u64) -> Findings {
    World::new(faults, bug, seed).run()
}

fn faults() -> impl Strategy<Value = Faults> {
    let messages = (0..300u32, 0..200u32, 1_000..150_000u64);
    let upheaval = (300_000..6_000_000u64, 0..4_000_000u64, 0..2_500_000u64);
    (messages, upheaval, 0..40_000u32, any::<bool>()).prop_map(
        |(messages, upheaval, drift_ppm, clock_jumps)| Faults {
            lost_permille: messages.0,
            doubled_permille: messages.1,
            delay_max: messages.2,
            leader_every: upheaval.0,
            deposed_for: upheaval.1,
            pause_max: upheaval.2,
            drift_ppm,
            clock_jumps,
        },
    )
}

proptest! {
    // A fixed seed makes the cases reproducible.
    #![proptest_config(ProptestConfig {
        cases: scaled(75, 300),
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn lease_never_outlives_its_session(faults in faults(), seed: u64) {
        let findings = run(faults, InjectedBug::Nothing, seed);
        prop_assert_eq!((findings.two_leaders, findings.overlaps), (0, 0), "{:?}", findings);
        prop_assert_eq!(findings.ended_while_valid, 0, "{:?}", findings);
        prop_assert_eq!(findings.ended_too_soon, 0, "{:?}", findings);
    }
}

/// All faults at once, at high rates.
const STORM: Faults = Faults {
    lost_permille: 100,
    doubled_permille: 100,
    delay_max: 80_000,
    leader_every: 1_500_000,
    deposed_for: 4_000_000,
    pause_max: 2_000_000,
    drift_ppm: 40_000,
    clock_jumps: true,
};

fn storm(bug: InjectedBug) -> Findings {
    let total =
        (0..scaled(50, 150)).map(|seed| run(STORM, bug, seed)).fold(Findings::default(), Findings::add);
    println!("{bug:?}: {total:?}");
    total
}

#[test]
fn storm_exercises_all_faults_without_violations() {
    let total = storm(InjectedBug::Nothing);
    assert_eq!((total.two_leaders, total.overlaps), (0, 0), "{total:?}");
    assert_eq!((total.ended_while_valid, total.ended_too_soon), (0, 0), "{total:?}");
    for (what, count) in [
        ("leader changes", total.leader_changes),
        ("answers of deposed leaders that a quorum still confirmed", total.answers_of_deposed),
        ("rounds that no quorum confirmed", total.rounds_failed),
        ("sessions ended", total.expired),
        ("elections granted", total.granted),
        ("pauses", total.pauses),
        ("clock jumps", total.clock_jumps),
    ] {
        assert!(count >= 20, "{what}: only {count} times");
    }
    assert!(total.valid_permille() >= 100, "the election must have a leader part of the time: {total:?}");
}

#[test]
fn no_session_expires_without_faults() {
    let calm = Faults { delay_max: 20_000, leader_every: u64::MAX / 4, ..Faults::default() };
    for seed in 0..20 {
        let findings = run(calm, InjectedBug::Nothing, seed);
        assert_eq!((findings.expired, findings.two_leaders), (0, 0), "{findings:?}");
        assert!(findings.valid_permille() >= 900, "{findings:?}");
    }
}

#[test]
fn leader_changes_expire_no_session() {
    let changes =
        Faults { delay_max: 10_000, leader_every: 2_000_000, deposed_for: 100_000, ..Faults::default() };
    let total =
        (0..20).map(|seed| run(changes, InjectedBug::Nothing, seed)).fold(Findings::default(), Findings::add);
    assert!(total.leader_changes >= 100, "{total:?}");
    assert_eq!(total.expired, 0, "{total:?}");
}

/// Asserts that `bug` causes both early session ends and overlapping leaders.
fn assert_found(bug: InjectedBug) {
    let total = storm(bug);
    assert!(total.ended_while_valid > 0 && total.two_leaders > 0 && total.overlaps > 0, "{total:?}");
}

#[test]
fn lease_counted_from_the_reply_is_detected() {
    assert_found(InjectedBug::CountedFromReply);
}

#[test]
fn reply_without_a_quorum_round_is_detected() {
    assert_found(InjectedBug::NoRound);
}

#[test]
fn missing_ttl_reset_is_detected() {
    assert_found(InjectedBug::NoFreshStart);
}

#[test]
fn missing_drift_margin_is_detected() {
    assert_found(InjectedBug::NoMargin);
}
