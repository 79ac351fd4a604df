use macula_testkit::scaled;

use super::*;

/// Runs a scenario for each seed with and without the codec, and asserts that it passes with identical
/// results.
fn holds(name: &str, nodes: u32, seeds: &[u64]) {
    let scenario = named(name).unwrap();
    let hashes = seeds.iter().map(|seed| {
        let setting = |through_codec| Setting { nodes, seed: *seed, span: None, through_codec };
        let outcome = scenario.run(setting(true));
        assert!(outcome.violations.is_empty(), "{outcome}");
        let again = scenario.run(setting(false));
        assert_eq!(
            (outcome.trace, outcome.rows),
            (again.trace, again.rows),
            "the same seed must give the same run"
        );
        outcome.trace.to_string()
    });
    let mut hashes: Vec<_> = hashes.collect();
    hashes.sort();
    hashes.dedup();
    assert_eq!(hashes.len(), seeds.len(), "different seeds must give different runs");
}

#[test]
fn joining_nodes_converge() {
    holds("join", 32, &[1, 2]);
}

#[test]
fn every_living_node_confirms_every_dead_one() {
    holds("crash", 32, &[1, 2]);
}

#[test]
fn loss_causes_no_false_deaths() {
    holds("loss", 32, &[1, 2]);
}

#[test]
fn partition_heals() {
    holds("partition", 32, &[1, 2]);
}

#[test]
fn restarted_node_rejoins() {
    holds("restart", 32, &[1, 2]);
}

#[test]
fn leaving_node_is_not_suspected() {
    holds("leave", 32, &[1, 2]);
}

#[test]
fn announced_records_are_found() {
    holds("lookup", 32, &[1, 2]);
}

#[test]
fn starved_nodes_cause_no_false_deaths() {
    holds("pause", 16, &[1]);
}

#[test]
fn the_newest_tags_win() {
    holds("tags", 24, &[1]);
}

#[test]
fn one_way_partition_spares_other_nodes() {
    holds("one-way", 24, &[1]);
}

#[test]
fn mass_accusation_causes_no_false_deaths() {
    let scenario = named("slander").unwrap();
    let setting =
        |seed| Setting { nodes: 24, seed, span: Some(Duration::from_secs(20)), through_codec: false };
    let outcomes = [1, 1, 2].map(|seed| scenario.run(setting(seed)));
    outcomes.iter().for_each(|outcome| assert!(outcome.violations.is_empty(), "{outcome}"));
    assert_eq!(outcomes[0].trace, outcomes[1].trace, "the same seed must give the same run");
    assert_ne!(outcomes[0].trace, outcomes[2].trace);
}

#[test]
fn clocks_may_drift() {
    holds("drift", 24, &[1]);
}

#[test]
fn membership_converges_after_churn() {
    holds("churn", 24, &[1]);
}

#[test]
fn crashes_are_detected_despite_loss() {
    holds("crash-loss", 32, &[1, 2]);
    holds("kill-100", 32, &[1]);
}

#[test]
fn long_partition_heals() {
    holds("hour-partition", 12, &[1]);
    holds("two-hour-partition", 12, &[1]);
}

#[test]
fn attackers_cause_no_false_deaths() {
    holds("attack", 24, &[1]);
}

#[test]
fn membership_cost_is_measured() {
    holds("swim-cost", scaled(50, 100), &[1]);
}

#[test]
fn killed_relay_causes_no_false_deaths() {
    holds("relays", 40, &[1]);
}

#[test]
fn private_nodes_recover_from_an_outage_of_their_relay() {
    holds("relay-outage", 12, &[1, 2]);
}

#[test]
fn idle_sites_stay_within_their_budget_and_dead_ones_are_detected() {
    holds("sites", 40, &[1, 2]);
}

#[test]
fn gateways_agree_on_the_owner_of_a_session() {
    holds("sessions", 4, &[1, 2]);
    holds("sessions", 8, scaled(&[1], &[1, 2]));
}

#[test]
fn names_are_unique_and_known() {
    for scenario in ALL {
        assert_eq!(named(scenario.name).map(|found| found.about), Some(scenario.about));
    }
    assert!(named("no such").is_none());
}
