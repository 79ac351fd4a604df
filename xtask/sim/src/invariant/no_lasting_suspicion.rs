//! Every suspicion is eventually refuted or confirmed, and no node suspects itself.

use macula_membership::{Machine, MemberState};
use macula_proto::Timestamp;

use super::{Invariant, Memory, World};
use crate::{NodeIndex, NodeStatus, Observation, ObservationKind};

/// Limit on a suspicion's duration, in grace periods. One grace period is twice the minimum suspicion
/// timeout, and the maximum timeout is six times the minimum.
const GRACES: u32 = 4;

#[derive(Debug, Default)]
pub(super) struct NoLastingSuspicion {
    /// Start time of each ongoing suspicion.
    since: Memory<Timestamp>,
}

impl Invariant for NoLastingSuspicion {
    fn name(&self) -> &'static str {
        "no_lasting_suspicion"
    }

    fn on_observation(&mut self, world: &World<'_>, observation: &Observation) -> Result<(), String> {
        if observation.observer == observation.subject && observation.kind == ObservationKind::Suspected {
            return Err(format!("{} suspects itself", observation.observer));
        }
        if !world.is_watched(observation.observer) {
            return Ok(());
        }
        let since = self.since.of(observation);
        let before = since.take();
        if observation.kind == ObservationKind::Suspected {
            *since = before.or(Some(observation.at));
        }
        let limit = world.grace * GRACES;
        // A paused observer cannot resolve its suspicions.
        let stood_still = world.nodes[observation.observer.as_usize()]
            .disturbed
            .is_some_and(|at| observation.at.since(at) <= limit);
        match before {
            Some(before) if !stood_still && observation.at.since(before) > limit => Err(format!(
                "{} suspected {} for too long: since {before:?}",
                observation.observer, observation.subject
            )),
            _ => Ok(()),
        }
    }

    fn at_end(&mut self, world: &World<'_>) -> Result<(), String> {
        for (observer, node) in NodeIndex::each(0..world.nodes.len() as u32).zip(world.nodes) {
            let Some(machine) = node.membership().filter(|_| node.status() == NodeStatus::Running) else {
                continue;
            };
            own_state(observer, machine)?;
            for (subject, since) in self.since.about(observer, node.generation) {
                if world.now.since(since) > world.grace * GRACES {
                    return Err(format!("{observer} still suspects {subject}, since {since:?}"));
                }
            }
        }
        Ok(())
    }
}

/// Checks that a node considers itself alive unless it has left.
fn own_state(observer: NodeIndex, machine: &Machine) -> Result<(), String> {
    match machine.local().state {
        MemberState::Alive | MemberState::Left => Ok(()),
        state => Err(format!("{observer} considers itself {state}")),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::fixtures::{observation, verdicts};
    use super::*;
    use crate::ObservationKind::{Confirmed, Refuted, Suspected};
    use crate::{Options, Simulation};

    fn at(seconds: u64, observation: Observation) -> Observation {
        Observation { at: Timestamp::from_start(Duration::from_secs(seconds)), ..observation }
    }

    #[test]
    fn overlong_suspicion_is_detected() {
        let observations = [
            at(1, observation(Suspected, 1)),
            at(20, observation(Refuted, 2)),
            at(40, observation(Suspected, 2)),
            at(90, observation(Confirmed, 2)),
        ];
        assert_eq!(verdicts(&mut NoLastingSuspicion::default(), &observations), [true, true, true, false]);
    }

    #[test]
    fn self_suspicion_is_detected() {
        let own = Observation { subject: NodeIndex(0), ..observation(Suspected, 1) };
        assert_eq!(verdicts(&mut NoLastingSuspicion::default(), &[own]), [false]);
    }

    #[test]
    fn unresolved_suspicion_is_detected() {
        let mut simulation = Simulation::new(Options::default(), 1);
        let nodes = [simulation.add(&[]), simulation.add(&[NodeIndex(0)])];
        for node in nodes {
            simulation.start(node);
        }
        let mut rule = NoLastingSuspicion::default();
        let mut verdict = |seconds| {
            let now = Timestamp::from_start(Duration::from_secs(seconds));
            let grace = Duration::from_secs(8);
            let forget_after = Duration::from_secs(3_600);
            let world = World { now, nodes: simulation.nodes(), partitions: &[], grace, forget_after };
            let fixtures = Observation { observer_generation: 1, ..at(1, observation(Suspected, 1)) };
            assert_eq!(rule.on_observation(&world, &fixtures), Ok(()));
            rule.at_end(&world).is_ok()
        };
        assert_eq!([verdict(30), verdict(40)], [true, false]);
    }
}
