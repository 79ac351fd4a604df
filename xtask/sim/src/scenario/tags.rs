//! Repeated tag changes under loss and reordering. All members must converge on the latest tags.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_membership::{Machine, TAGS_BYTES_MAX, Tags};
use macula_proto::NodeId;
use rand::RngExt as _;

use super::mesh::{converged, draw};
use super::outcome::{row, seconds, traffic};
use super::{Outcome, Setting};
use crate::{Faults, NodeIndex, Options, SimNode, Simulation};

/// Number of changes per node.
const CHANGES: u32 = 10;

/// Maximum duration of a round, in which each node makes one change.
const ROUND_MS_MAX: u64 = 1_000;

/// Time for the last change to reach all members.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Additional run time to check that old tags do not reappear.
const AFTERMATH: Duration = Duration::from_secs(60);

pub(super) fn run(setting: Setting) -> Outcome {
    let faults = Faults { loss: 0.05, duplication: 0.05, reordering: 0.2, ..Faults::default() };
    let mut simulation = converged(setting, Options { faults, ..Options::default() });
    simulation.run_for(Duration::from_secs(10));
    let before = simulation.figures();
    let nodes = draw(&mut simulation, (setting.nodes as usize / 20).max(1));
    for round in 1..=CHANGES {
        for node in &nodes {
            if let Err(cause) = simulation.set_tags(*node, tags(round)) {
                simulation.violate("tags", cause.to_string());
            }
            let pause = simulation.rng().random_range(0..=ROUND_MS_MAX / nodes.len() as u64);
            simulation.run_for(Duration::from_millis(pause));
        }
    }
    let all_know = |simulation: &Simulation| stale(simulation, &nodes) == 0;
    let took = simulation.run_until(Duration::from_millis(500), TIMEOUT, all_know);
    simulation.run_for(setting.span.unwrap_or(AFTERMATH));
    let wrong = stale(&simulation, &nodes);
    if took.is_none() || wrong > 0 {
        simulation.violate("tags", format!("{wrong} members have stale tags; convergence time: {took:?}"));
    }
    let mut rows = vec![
        row("members, changes per member", format!("{}, {CHANGES}", nodes.len())),
        row("convergence after the last change", seconds(took.unwrap_or(TIMEOUT))),
    ];
    rows.extend(traffic(simulation.figures() - before, &simulation));
    Outcome::of(setting, simulation, rows)
}

/// Returns tags of the maximum size for `round`.
fn tags(round: u32) -> Tags {
    let (round, keys) = (round.to_string(), "round".len() + "fill".len());
    let fill = "x".repeat(TAGS_BYTES_MAX - keys - round.len());
    Tags::from([("round".to_owned(), round), ("fill".to_owned(), fill)])
}

/// Counts the members that lack the latest tags of any of `nodes`.
fn stale(simulation: &Simulation, nodes: &[NodeIndex]) -> usize {
    let ids: BTreeSet<NodeId> = nodes.iter().map(|node| simulation.nodes()[node.as_usize()].id()).collect();
    let last = tags(CHANGES);
    let is_stale = |machine: &&Machine| {
        let theirs = machine.members().filter(|member| ids.contains(&member.id()));
        theirs.filter(|member| *member.tags == last).count() < ids.len()
    };
    simulation.nodes().iter().filter_map(SimNode::membership).filter(is_stale).count()
}
