//! The incarnation that a node has recorded for a member never decreases.
//!
//! This only holds during the hour for which dead members are retained. No scenario restarts a node with an
//! earlier clock later than that.

use macula_membership::Incarnation;

use super::{Invariant, Memory, World};
use crate::Observation;

#[derive(Debug, Default)]
pub(super) struct IncarnationMonotonic {
    highest: Memory<Incarnation>,
}

impl Invariant for IncarnationMonotonic {
    fn name(&self) -> &'static str {
        "incarnation_monotonic"
    }

    fn on_observation(&mut self, world: &World<'_>, observation: &Observation) -> Result<(), String> {
        if !world.is_watched(observation.observer) {
            return Ok(());
        }
        let highest = self.highest.of(observation);
        let before = highest.replace(observation.incarnation);
        match before {
            Some(before) if before > observation.incarnation => Err(format!(
                "{} saw the incarnation of {} drop from {before} to {}",
                observation.observer, observation.subject, observation.incarnation
            )),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{observation, verdicts};
    use super::*;
    use crate::ObservationKind::{Joined, Updated};

    #[test]
    fn decrease_is_detected_unless_the_observer_restarted() {
        let mut rule = IncarnationMonotonic::default();
        let restarted = Observation { observer_generation: 2, ..observation(Joined, 1) };
        let observations = [
            observation(Joined, 5),
            observation(Updated, 5),
            observation(Updated, 6),
            observation(Updated, 4),
            restarted,
        ];
        assert_eq!(verdicts(&mut rule, &observations), [true, true, true, false, true]);
    }
}
