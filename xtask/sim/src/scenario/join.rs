//! All nodes join in quick succession through three seeds.

use std::time::Duration;

use super::mesh::joined;
use super::outcome::{row, seconds, traffic};
use super::{Outcome, Setting};
use crate::{Figures, Options};

/// Duration of the steady-state measurement after convergence.
const SPAN: Duration = Duration::from_secs(30);

pub(super) fn run(setting: Setting) -> Outcome {
    let (mut simulation, gathering) = joined(setting, Options::default());
    let joining = simulation.figures() - Figures::default();
    simulation.run_for(setting.span.unwrap_or(SPAN));
    let quiet = simulation.figures() - joining;
    let each = |count: u64| format!("{:.1}", count as f64 / f64::from(setting.nodes));
    let mut rows = vec![
        row("after the last start: 99 % known", seconds(gathering.nearly)),
        row("after the last start: all known", seconds(gathering.complete)),
        row("to join: datagrams per node", each(joining.datagrams)),
        row("to join: bytes per node", each(joining.datagram_bytes + joining.exchange_bytes)),
        row("to join: exchanges, failures", format!("{}, {}", joining.exchanges, joining.exchanges_failed)),
    ];
    rows.extend(traffic(quiet, &simulation));
    Outcome::of(setting, simulation, rows)
}
