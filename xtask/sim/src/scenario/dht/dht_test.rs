use std::time::Duration;

use super::Setting;
use super::liars::{JoinOrder, Kind, among_liars};
use crate::scenario::named;

/// Runs a scenario with and without the codec, and asserts that it passes with identical results.
fn holds(name: &str, nodes: u32, span: Option<Duration>) {
    let run = |through_codec| {
        let outcome = named(name).unwrap().run(Setting { nodes, seed: 3, span, through_codec });
        assert!(outcome.violations.is_empty(), "{outcome}");
        (outcome.trace, outcome.rows)
    };
    assert_eq!(run(true), run(false), "the same seed must give the same run");
}

#[test]
fn lookups_recover_after_mass_failure() {
    holds("dht-massacre", 32, None);
}

#[test]
fn lookups_succeed_under_churn() {
    holds("dht-churn", 32, Some(Duration::from_mins(1)));
}

#[test]
fn slow_and_dead_nodes_do_not_delay_lookups() {
    holds("dht-slow", 32, None);
}

#[test]
fn liars_hide_no_records() {
    holds("dht-liars", 32, None);
}

#[test]
fn lookup_cost_is_measured() {
    let setting = Setting { nodes: 100, seed: 3, span: None, through_codec: false };
    let outcome = named("dht-cost").unwrap().run(setting);
    assert!(outcome.violations.is_empty() && outcome.rows.len() == 1, "{outcome}");
}

#[test]
fn liars_cost_requests() {
    let setting = Setting { nodes: 24, seed: 3, span: None, through_codec: false };
    let kind = Kind { join_order: JoinOrder::Evenly, discreet: false };
    let [none, half] = [0.0, 0.5].map(|share| among_liars(setting, share, kind).one);
    assert!(half.requests > none.requests, "{} and {}", half.requests, none.requests);
}
