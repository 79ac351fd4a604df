//! A live, reachable node is never declared dead.
//!
//! A partition only excuses a false confirmation if the suspicion began during the partition, or soon enough
//! afterwards to stem from a probe sent during it. Such a suspicion can expire before the refutation arrives.

use macula_proto::Timestamp;

use super::{Invariant, Memory, World};
use crate::{Observation, ObservationKind};

#[derive(Debug, Default)]
pub(super) struct NoFalseConfirm {
    /// Start time of each ongoing suspicion.
    since: Memory<Timestamp>,
}

impl Invariant for NoFalseConfirm {
    fn name(&self) -> &'static str {
        "no_false_confirm"
    }

    fn on_observation(&mut self, world: &World<'_>, observation: &Observation) -> Result<(), String> {
        let Observation { observer, subject, incarnation, kind, .. } = *observation;
        let since = if world.is_watched(observer) { self.remember(observation) } else { None };
        if kind != ObservationKind::Confirmed || world.excuses(observer, subject, incarnation, since) {
            return Ok(());
        }
        Err(format!("{observer} declared the live node {subject} dead"))
    }
}

impl NoFalseConfirm {
    /// Updates the suspicion start for `observation` and returns its previous value.
    fn remember(&mut self, observation: &Observation) -> Option<Timestamp> {
        let since = self.since.of(observation);
        let before = since.take();
        if observation.kind == ObservationKind::Suspected {
            *since = Some(observation.at);
        } else if observation.kind == ObservationKind::Updated {
            // An update may have the same incarnation, in which case the suspicion continues.
            *since = before;
        }
        before
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::fixtures::{observation, verdicts};
    use super::*;
    use crate::{Direction, Faults, Options, Simulation};

    #[test]
    fn false_confirmation_is_detected() {
        let observations = [ObservationKind::Suspected, ObservationKind::Refuted, ObservationKind::Confirmed]
            .map(|kind| observation(kind, 1));
        assert_eq!(verdicts(&mut NoFalseConfirm::default(), &observations), [true, true, false]);
    }

    /// Extreme loss makes false confirmations a violation, whereas a declared partition excuses them.
    #[test]
    fn loss_is_no_excuse_but_a_partition_is() {
        let run = |loss, cut: bool| {
            let faults = Faults { loss, ..Faults::default() };
            let mut simulation = Simulation::new(Options { faults, ..Options::default() }, 3);
            let nodes: Vec<_> = (0..5).map(|_| simulation.add(&[crate::NodeIndex(0)])).collect();
            for node in &nodes {
                simulation.start(*node);
            }
            if cut {
                simulation.run_for(Duration::from_secs(5));
                simulation.cut(nodes[0]..nodes[1], Direction::Both, Duration::from_secs(300));
            }
            simulation.run_for(Duration::from_secs(120));
            assert!(simulation.figures().confirmed > 0);
            simulation.violations().iter().any(|violation| violation.rule == "no_false_confirm")
        };
        assert!(run(0.9, false));
        assert!(!run(0.0, true));
    }
}
