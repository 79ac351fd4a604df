//! 10 % of the nodes leave gracefully. All others must learn of it within a few periods without suspecting
//! them.

use std::time::Duration;

use super::mesh::{converged, draw, settle};
use super::outcome::{row, seconds, traffic};
use super::{Outcome, Setting};
use crate::{NodeStatus, ObservationKind, Options};

const SPAN: Duration = Duration::from_secs(60);

/// Limit on the dissemination time in protocol periods. Gossip takes about log2(n) rounds.
const KNOWN_PERIODS: u32 = 10;

pub(super) fn run(setting: Setting) -> Outcome {
    let mut simulation = converged(setting, Options::default());
    simulation.run_for(Duration::from_secs(10));
    simulation.record_observations();
    let before = simulation.figures();
    let nodes = draw(&mut simulation, (setting.nodes as usize / 10).max(1));
    nodes.iter().for_each(|node| simulation.leave(*node));
    let ended = |simulation: &crate::Simulation| {
        nodes.iter().all(|node| simulation.nodes()[node.as_usize()].status() == NodeStatus::Departed)
    };
    let goodbye = simulation.run_until(Duration::from_millis(10), SPAN, ended);
    if goodbye.is_none() {
        simulation.violate("leaving", format!("not every leave was acknowledged within {SPAN:?}"));
    }
    let known = settle(&mut simulation, SPAN);
    simulation.run_for(setting.span.unwrap_or(SPAN));
    let observations = simulation.observations();
    let count = |kind| {
        observations
            .iter()
            .filter(|observation| observation.kind == kind && nodes.contains(&observation.subject))
            .count()
    };
    let left = count(ObservationKind::Left);
    let suspected = count(ObservationKind::Suspected);
    let confirmed = count(ObservationKind::Confirmed);
    if suspected + confirmed > 0 {
        let what =
            format!("departed nodes were suspected {suspected} times and declared dead {confirmed} times");
        simulation.violate("leaving", what);
    }
    let limit = simulation.options().swim.protocol_period * KNOWN_PERIODS;
    if known > limit {
        simulation.violate("leaving", format!("dissemination took {known:?}, but the limit is {limit:?}"));
    }
    let mut rows = vec![
        row("left", nodes.len().to_string()),
        row("acknowledged within", seconds(goodbye.unwrap_or(SPAN))),
        row("dissemination time", seconds(known)),
        row("seen to leave, suspected, dead", format!("{left}, {suspected}, {confirmed}")),
    ];
    rows.extend(traffic(simulation.figures() - before, &simulation));
    Outcome::of(setting, simulation, rows)
}
