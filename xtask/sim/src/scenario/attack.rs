//! Malicious members on a lossy network. No healthy member may be declared dead, and membership must converge
//! once the attack ends.
//!
//! Attackers accuse healthy members in pairs and under several identities. They also replay old updates,
//! change their tags constantly, start at a huge incarnation, invent members, withhold acks and refuse
//! indirect probes.

use std::time::Duration;

use super::mesh::{converged, draw, lossy, settle};
use super::outcome::{row, seconds, traffic};
use super::{Outcome, Setting};
use crate::{Lies, NodeIndex, ObservationKind, Simulation};

/// One in this many nodes is malicious.
const ONE_IN: usize = 50;

/// Number of attackers that accuse the same victims. Three would match the number of members that monitor
/// each node.
const COLLUDING: usize = 2;
const VICTIMS: usize = 4;

/// Number of accusations per victim, in the attacker's own and in forged names.
const ACCUSERS: usize = 10;

/// Number of accusations per victim in [`slander`].
const SLANDERERS: usize = 4;

/// Number of fake members per attacker.
const GHOSTS: usize = 10;

/// Duration of the attack.
const SPAN: Duration = Duration::from_secs(120);

/// Time for membership to converge after the attack.
const TIMEOUT: Duration = Duration::from_secs(180);

pub(super) fn run(setting: Setting) -> Outcome {
    attack(setting, corrupt)
}

/// Runs the variant in which one member accuses all others.
pub(super) fn slander(setting: Setting) -> Outcome {
    attack(setting, |simulation| {
        let liars = draw(simulation, 1);
        for liar in &liars {
            let victims = simulation.living().into_iter().filter(|node| node != liar).collect();
            let lies = Lies { victims, accusers: SLANDERERS, ghosts: Vec::new() };
            simulation.corrupt(*liar, lies);
        }
        liars
    })
}

fn attack(setting: Setting, corrupt: impl FnOnce(&mut Simulation) -> Vec<NodeIndex>) -> Outcome {
    let mut simulation = converged(setting, lossy());
    simulation.run_for(Duration::from_secs(10));
    simulation.record_observations();
    let before = simulation.figures();
    let liars = corrupt(&mut simulation);
    simulation.run_for(setting.span.unwrap_or(SPAN));
    let part = simulation.figures() - before;
    simulation.end_attacks();
    let settled = settle(&mut simulation, TIMEOUT);
    let healthy = |node: NodeIndex| !liars.contains(&node) && node.0 < setting.nodes;
    let count = |kind| {
        let observations = simulation.observations().iter();
        observations.filter(|observation| observation.kind == kind && healthy(observation.subject)).count()
    };
    let mut rows = vec![
        row("attackers, forged updates", format!("{}, {}", liars.len(), part.lies)),
        row("healthy suspected, confirmed", {
            format!("{}, {}", count(ObservationKind::Suspected), count(ObservationKind::Confirmed))
        }),
        row("convergence afterwards", seconds(settled)),
    ];
    rows.extend(traffic(part, &simulation));
    Outcome::of(setting, simulation, rows)
}

/// Turns random nodes into attackers and returns them.
fn corrupt(simulation: &mut Simulation) -> Vec<NodeIndex> {
    let count = (simulation.nodes().len() / ONE_IN).max(1);
    let mut nodes = draw(simulation, count * (1 + VICTIMS));
    let liars: Vec<_> = nodes.drain(..count.min(nodes.len())).collect();
    for together in liars.chunks(COLLUDING) {
        let victims: Vec<_> = nodes.drain(..VICTIMS.min(nodes.len())).collect();
        for liar in together {
            let ghosts = (0..GHOSTS).map(|_| simulation.add(&[])).collect();
            simulation.corrupt(*liar, Lies { victims: victims.clone(), accusers: ACCUSERS, ghosts });
        }
    }
    liars
}
