//! One-way partitions, in which some nodes can only send and others can only receive. Unaffected nodes must
//! not declare each other dead, and the affected ones must rejoin afterwards.

use std::time::Duration;

use super::mesh::{converged, settle};
use super::outcome::{row, seconds, traffic};
use super::{Outcome, Setting};
use crate::{Direction, NodeIndex, ObservationKind, Options};

const SPAN: Duration = Duration::from_secs(60);

/// Time for the affected nodes to rejoin.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Additional run time to catch regressions after convergence.
const AFTERMATH: Duration = Duration::from_secs(30);

pub(super) fn run(setting: Setting) -> Outcome {
    let mut simulation = converged(setting, Options::default());
    simulation.run_for(Duration::from_secs(10));
    simulation.record_observations();
    let before = simulation.figures();
    let span = setting.span.unwrap_or(SPAN);
    let each = (setting.nodes / 20).max(1);
    // Use the last nodes, which are not seeds.
    let first_send_only = setting.nodes - 2 * each;
    let first_receive_only = setting.nodes - each;
    simulation.cut(NodeIndex(first_send_only)..NodeIndex(first_receive_only), Direction::Incoming, span);
    simulation.cut(NodeIndex(first_receive_only)..NodeIndex(setting.nodes), Direction::Outgoing, span);
    simulation.run_for(span);
    let is_bystander = |node: NodeIndex| node.0 < first_send_only;
    let removed =
        simulation.observations().iter().filter(|observation| observation.kind == ObservationKind::Confirmed);
    let bystanders = removed
        .filter(|observation| is_bystander(observation.subject) && is_bystander(observation.observer))
        .count();
    if bystanders > 0 {
        simulation
            .violate("bystanders", format!("unaffected nodes declared each other dead {bystanders} times"));
    }
    let merged = settle(&mut simulation, TIMEOUT);
    simulation.run_for(AFTERMATH);
    let mut rows = vec![
        row("send-only, receive-only nodes", format!("{each}, {each}")),
        row("rejoin time after healing", seconds(merged)),
    ];
    rows.extend(traffic(simulation.figures() - before, &simulation));
    Outcome::of(setting, simulation, rows)
}
