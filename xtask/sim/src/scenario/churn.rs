//! Churn: every minute one node in twenty dies, as many leave, and as many as both join, some of them restarted dead
//! ones. Messages get lost. No live node is declared dead, and afterwards all lists are right.

use std::time::Duration;

use rand::RngExt as _;

use super::mesh::{draw, gathered, lossy, settle};
use super::outcome::{row, seconds, traffic};
use super::{Outcome, Setting};
use crate::{NodeIndex, Simulation};

/// In each minute, one node in this many dies, and as many leave.
const ONE_IN_A_MINUTE: u32 = 20;

const SPAN: Duration = Duration::from_secs(180);

/// How long the lists may take to be right afterwards.
const PATIENCE: Duration = Duration::from_secs(120);

/// The dead that wait before one comes back.
const DOWN: usize = 3;

pub(super) fn run(setting: Setting) -> Outcome {
    let mut simulation = gathered(setting, lossy());
    let before = simulation.figures();
    let start = simulation.now();
    let span = setting.span.unwrap_or(SPAN);
    let pause = Duration::from_secs(60) / (setting.nodes / ONE_IN_A_MINUTE).max(1);
    let mut down = Vec::new();
    let mut turns = 0u32;
    while simulation.now() - start < span {
        turn_over(&mut simulation, &mut down);
        turns += 1;
        simulation.run_for(pause);
    }
    let settled = settle(&mut simulation, PATIENCE);
    let mut rows = vec![
        row("died or left, and as many came", (2 * turns).to_string()),
        row("all lists right afterwards", seconds(settled)),
    ];
    rows.extend(traffic(simulation.figures() - before, &simulation));
    Outcome::of(setting, simulation, rows)
}

/// One dies, one leaves, one that died earlier comes back (or a new one comes), and a new one comes.
fn turn_over(simulation: &mut Simulation, down: &mut Vec<NodeIndex>) {
    let nodes = draw(simulation, 2);
    if let [dies, leaves] = nodes[..] {
        simulation.crash(dies);
        simulation.leave(leaves);
        down.push(dies);
    }
    if down.len() > DOWN {
        let place = simulation.rng().random_range(0..DOWN);
        let back = down.swap_remove(place);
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
