//! Clock drift of up to 5 %, far beyond real hardware, on a lossy network. Crashes must be detected without
//! any false deaths.

use std::time::Duration;

use super::mesh::{converged, draw, lossy, settle};
use super::outcome::{row, seconds, traffic};
use super::{Outcome, Setting};
use crate::Options;

/// 5 %.
const DRIFT_PPM: u32 = 50_000;

const SPAN: Duration = Duration::from_secs(120);

/// Time for all nodes to detect the crashes.
const TIMEOUT: Duration = Duration::from_secs(120);

pub(super) fn run(setting: Setting) -> Outcome {
    let mut simulation = converged(setting, Options { drift_ppm: DRIFT_PPM, ..lossy() });
    let before = simulation.figures();
    simulation.run_for(setting.span.unwrap_or(SPAN));
    let alive = simulation.figures() - before;
    let dead = draw(&mut simulation, (setting.nodes as usize / 20).max(1));
    dead.iter().for_each(|node| simulation.crash(*node));
    let known = settle(&mut simulation, TIMEOUT);
    let mut rows = vec![
        row("false deaths before the crashes", alive.confirmed.to_string()),
        row("killed, time to convergence", format!("{}, {}", dead.len(), seconds(known))),
    ];
    rows.extend(traffic(simulation.figures() - before, &simulation));
    Outcome::of(setting, simulation, rows)
}
