//! Nodes crash and restart with the same id, either immediately or after being declared dead. Half of them
//! have a wall clock that is an hour slow, so they start with a lower incarnation than their peers have
//! recorded.

use std::time::Duration;

use macula_membership::{Machine, MemberState};

use super::mesh::{converged, draw, settle};
use super::outcome::{row, seconds, traffic};
use super::{Outcome, Setting};
use crate::{NodeIndex, Options, SimNode, Simulation};

/// Limit on the protocol periods until all nodes list a restarted one.
const KNOWN_PERIODS: u32 = 3;

/// Long enough for every node to confirm the crashes.
const SPAN: Duration = Duration::from_secs(60);

const TIMEOUT: Duration = Duration::from_secs(120);

pub(super) fn run(setting: Setting) -> Outcome {
    let mut simulation = converged(setting, Options::default());
    simulation.run_for(Duration::from_secs(10));
    let before = simulation.figures();
    let nodes = draw(&mut simulation, (setting.nodes as usize / 10).max(2));
    nodes.iter().for_each(|node| simulation.crash(*node));
    let (soon, late) = nodes.split_at(nodes.len() / 2);
    simulation.run_for(Duration::from_secs(1));
    restart(&mut simulation, soon);
    let at_once = await_rejoin(&mut simulation, soon);
    simulation.run_for(setting.span.unwrap_or(SPAN));
    restart(&mut simulation, late);
    let late_known = await_rejoin(&mut simulation, late);
    settle(&mut simulation, TIMEOUT);
    simulation.run_for(Duration::from_secs(30));
    let mut rows = vec![
        row("immediate, late restarts", format!("{}, {}", soon.len(), late.len())),
        row("rejoin time, immediate restart", seconds(at_once)),
        row("rejoin time, late restart", seconds(late_known)),
    ];
    rows.extend(traffic(simulation.figures() - before, &simulation));
    Outcome::of(setting, simulation, rows)
}

fn restart(simulation: &mut Simulation, nodes: &[NodeIndex]) {
    for (at, node) in nodes.iter().enumerate() {
        let clock_back = if at % 2 == 0 { Duration::ZERO } else { Duration::from_secs(3_600) };
        simulation.restart(*node, clock_back);
    }
}

/// Runs until every node sees `nodes` as alive with their latest incarnation, and returns the time taken.
fn await_rejoin(simulation: &mut Simulation, nodes: &[NodeIndex]) -> Duration {
    let is_known = |simulation: &Simulation| {
        let machines = || simulation.nodes().iter().filter_map(SimNode::membership);
        let statements = nodes.iter().filter_map(|node| simulation.nodes()[node.as_usize()].membership());
        statements.map(Machine::local).all(|statement| {
            let id = statement.id();
            machines().all(|machine| {
                machine.incarnation_of(&id) == Some(statement.incarnation)
                    && machine.state_of(&id) == Some(MemberState::Alive)
            })
        })
    };
    let took = simulation.run_until(Duration::from_millis(100), TIMEOUT, is_known);
    if took.is_none() {
        simulation.violate("settling", format!("some members have not seen the restarts after {TIMEOUT:?}"));
    }
    let took = took.unwrap_or(TIMEOUT);
    let limit = simulation.options().swim.protocol_period * KNOWN_PERIODS;
    if took > limit {
        simulation.violate("return", format!("rejoining took {took:?}, but the limit is {limit:?}"));
    }
    took
}
