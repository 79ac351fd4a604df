//! Some nodes repeatedly stop reading messages while their timers keep firing, and must not declare healthy
//! nodes dead.
//!
//! A control run without Lifeguard must show that failure: a starved node suspects its peers, misses their
//! refutations, and confirms them after the minimum suspicion timeout.

use std::time::Duration;

use super::mesh::{converged, draw, settle};
use super::outcome::{row, traffic};
use super::{Outcome, Setting};
use crate::{Figures, NodeIndex, ObservationKind, Options, Simulation};

/// Duration of each starvation. With 10,000 nodes it exceeds the detection time plus the minimum suspicion
/// timeout. With ten it is shorter than an unconfirmed suspicion.
const STARVED: Duration = Duration::from_secs(20);

/// Interval between starvations.
const REST: Duration = Duration::from_secs(20);

/// Number of starvations.
const SPELLS: u32 = 5;

/// One node in this many is starved.
const ONE_IN: usize = 20;

/// Time for membership to converge afterwards.
const TIMEOUT: Duration = Duration::from_secs(120);

pub(super) fn run(setting: Setting) -> Outcome {
    let options = Options::default();
    let mut bare = options.clone();
    // Disable local health and dynamic suspicion, which leaves plain SWIM with the same minimum timeout.
    (bare.swim.health_max, bare.swim.suspect_timeout_max_factor) = (0, 1);
    let (_, without) = spells(setting, bare);
    let (mut simulation, with) = spells(setting, options);
    if with.confirmed > 0 {
        simulation.violate("healthy", format!("healthy nodes were declared dead {} times", with.confirmed));
    }
    if without.confirmed == 0 {
        simulation.violate("contrast", "the control run without Lifeguard had no false deaths".to_owned());
    }
    settle(&mut simulation, TIMEOUT);
    let mut rows = vec![
        row("starved, 20 s each", with.starved.to_string()),
        row("healthy suspected, confirmed", format!("{}, {}", with.suspected, with.confirmed)),
        row("the same without Lifeguard", format!("{}, {}", without.suspected, without.confirmed)),
    ];
    rows.extend(traffic(simulation.figures() - with.before, &simulation));
    Outcome::of(setting, simulation, rows)
}

/// Suspicions and confirmations of nodes that were never starved.
struct FalsePositives {
    starved: usize,
    suspected: usize,
    confirmed: usize,
    before: Figures,
}

fn spells(setting: Setting, options: Options) -> (Simulation, FalsePositives) {
    let mut simulation = converged(setting, options);
    simulation.run_for(setting.span.unwrap_or(STARVED));
    simulation.record_observations();
    let before = simulation.figures();
    let mut starved: Vec<NodeIndex> = Vec::new();
    for _ in 0..SPELLS {
        let nodes = draw(&mut simulation, (setting.nodes as usize / ONE_IN).max(1));
        nodes.iter().for_each(|node| simulation.starve(*node));
        simulation.run_for(STARVED);
        nodes.iter().for_each(|node| simulation.resume(*node));
        simulation.run_for(REST);
        starved.extend(nodes);
    }
    let count = |kind| {
        let observations = simulation.observations().iter();
        observations
            .filter(|observation| observation.kind == kind && !starved.contains(&observation.subject))
            .count()
    };
    let suspected = count(ObservationKind::Suspected);
    let confirmed = count(ObservationKind::Confirmed);
    (simulation, FalsePositives { starved: starved.len(), suspected, confirmed, before })
}
