//! The mesh is split in half until each side has declared the other dead, and must merge after healing.

use std::time::Duration;

use super::mesh::{converged, settle};
use super::outcome::{row, seconds, traffic};
use super::{Outcome, Setting};
use crate::{Direction, NodeIndex, Options};

const SPAN: Duration = Duration::from_secs(60);

/// Time for the halves to merge.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Additional run time to catch regressions after convergence.
const AFTERMATH: Duration = Duration::from_secs(30);

pub(super) fn run(setting: Setting) -> Outcome {
    halves(setting, SPAN)
}

/// Runs a one-hour partition.
pub(super) fn hour(setting: Setting) -> Outcome {
    halves(setting, Duration::from_secs(3_600))
}

/// Runs a partition that outlasts the retention of dead members.
pub(super) fn two_hours(setting: Setting) -> Outcome {
    halves(setting, Duration::from_secs(7_200))
}

fn halves(setting: Setting, usual: Duration) -> Outcome {
    let mut simulation = converged(setting, Options::default());
    simulation.run_for(Duration::from_secs(10));
    let before = simulation.figures();
    let span = setting.span.unwrap_or(usual);
    simulation.cut(NodeIndex(0)..NodeIndex(setting.nodes / 2), Direction::Both, span);
    simulation.run_for(span);
    let apart = simulation.figures() - before;
    let merged = settle(&mut simulation, TIMEOUT);
    let healing = simulation.figures() - before - apart;
    simulation.run_for(AFTERMATH);
    let mut rows = vec![
        row("confirmed during the partition", apart.confirmed.to_string()),
        row("merge time after healing", seconds(merged)),
        row("exchanges to merge", healing.exchanges.to_string()),
    ];
    rows.extend(traffic(healing, &simulation));
    Outcome::of(setting, simulation, rows)
}
