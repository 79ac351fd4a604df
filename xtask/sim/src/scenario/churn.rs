//! Membership churn on a lossy network. Each minute 5 % of the nodes crash and 5 % leave, and new or
//! restarted nodes replace them. No live node may be declared dead, and membership must converge afterwards.

use std::time::Duration;

use rand::RngExt as _;

use super::mesh::{converged, draw, lossy, settle};
use super::outcome::{row, seconds, traffic};
use super::{Outcome, Setting};
use crate::{NodeIndex, Simulation};

/// Each minute, one in this many nodes crashes and another leaves.
const CHURN_ONE_IN: u32 = 20;

const SPAN: Duration = Duration::from_secs(180);

/// Time for membership to converge afterwards.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Number of crashed nodes that accumulate before one is restarted.
const DOWN: usize = 3;

pub(super) fn run(setting: Setting) -> Outcome {
    let mut simulation = converged(setting, lossy());
    let before = simulation.figures();
    let start = simulation.now();
    let span = setting.span.unwrap_or(SPAN);
    let pause = Duration::from_secs(60) / (setting.nodes / CHURN_ONE_IN).max(1);
    let mut down = Vec::new();
    let mut turns = 0u32;
    while simulation.now() - start < span {
        turn_over(&mut simulation, &mut down);
        turns += 1;
        simulation.run_for(pause);
    }
    let settled = settle(&mut simulation, TIMEOUT);
    let mut rows =
        vec![row("nodes replaced", (2 * turns).to_string()), row("convergence afterwards", seconds(settled))];
    rows.extend(traffic(simulation.figures() - before, &simulation));
    Outcome::of(setting, simulation, rows)
}

/// Crashes one node, has another leave, and replaces both. One replacement is a restarted node if enough are
/// down.
fn turn_over(simulation: &mut Simulation, down: &mut Vec<NodeIndex>) {
    let nodes = draw(simulation, 2);
    if let [dies, leaves] = nodes[..] {
        simulation.crash(dies);
        simulation.leave(leaves);
        down.push(dies);
    }
    if down.len() > DOWN {
        let index = simulation.rng().random_range(0..DOWN);
        let back = down.swap_remove(index);
        simulation.restart(back, Duration::ZERO);
    } else {
        join(simulation);
    }
    join(simulation);
}

fn join(simulation: &mut Simulation) {
    let seeds: Vec<_> = NodeIndex::each(0..3).collect();
    let new = simulation.add(&seeds);
    simulation.start(new);
}
