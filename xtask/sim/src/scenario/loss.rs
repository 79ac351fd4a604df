//! 5 % message loss with duplication and reordering. No live node may be declared dead.

use std::time::Duration;

use super::mesh::converged;
use super::outcome::traffic;
use super::{Outcome, Setting};
use crate::{Faults, Options};

const SPAN: Duration = Duration::from_secs(120);

pub(super) fn run(setting: Setting) -> Outcome {
    let faults = Faults { loss: 0.05, duplication: 0.01, reordering: 0.05, ..Faults::default() };
    let mut simulation = converged(setting, Options { faults, ..Options::default() });
    let before = simulation.figures();
    simulation.run_for(setting.span.unwrap_or(SPAN));
    let rows = traffic(simulation.figures() - before, &simulation);
    Outcome::of(setting, simulation, rows)
}
