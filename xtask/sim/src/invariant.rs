//! Invariants that are checked in every run. Each has its own module, with tests that inject a violation.

mod bounded_queues;
mod convergence;
mod incarnation_monotonic;
mod no_false_confirm;
mod no_lasting_suspicion;
mod no_resurrection;

use std::fmt;
use std::time::Duration;

use macula_membership::{Incarnation, Queue};
use macula_proto::Timestamp;

use crate::faults::{Direction, Partition};
use crate::node::SimNode;
use crate::{NodeIndex, Observation};

/// Invariants with per-pair state track the first `OBSERVERS_ALL` observers, then every `OBSERVERS_EVERY`th.
const OBSERVERS_ALL: usize = 128;
const OBSERVERS_EVERY: usize = 64;

/// Maximum delay until a probe sent during a partition raises a suspicion, which requires the dial and then
/// the indirect probes to fail.
const PROBE_MAX: Duration = Duration::from_secs(10);

/// A property that is checked during a simulation. Any error returned by a hook is a violation.
pub(crate) trait Invariant {
    /// Returns the name under which violations are reported.
    fn name(&self) -> &'static str;

    /// Called when a node's view of another changes.
    fn on_observation(&mut self, _world: &World<'_>, _belief: &Observation) -> Result<(), String> {
        Ok(())
    }

    /// Called with a node's queue lengths after each step of its membership state machine.
    fn on_queues(&mut self, _node: NodeIndex, _queues: &[Queue]) -> Result<(), String> {
        Ok(())
    }

    /// Called at the end of the run.
    fn at_end(&mut self, _world: &World<'_>) -> Result<(), String> {
        Ok(())
    }
}

/// Creates all invariants.
pub(crate) fn all() -> Vec<Box<dyn Invariant>> {
    vec![
        Box::new(bounded_queues::BoundedQueues),
        Box::new(convergence::Convergence),
        Box::new(incarnation_monotonic::IncarnationMonotonic::default()),
        Box::new(no_false_confirm::NoFalseConfirm::default()),
        Box::new(no_lasting_suspicion::NoLastingSuspicion::default()),
        Box::new(no_resurrection::NoResurrection::default()),
    ]
}

/// A failed invariant or scenario check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// Name of the invariant or check.
    pub rule: &'static str,
    /// Simulated time of the violation.
    pub at: Timestamp,
    /// Description of the violation.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {:.3} s: {}", self.rule, self.at.since_start().as_secs_f64(), self.what)
    }
}

/// The true state of all nodes, to compare with their views.
#[derive(Clone, Copy)]
pub(crate) struct World<'a> {
    pub(crate) now: Timestamp,
    pub(crate) nodes: &'a [SimNode],
    pub(crate) partitions: &'a [Partition],
    /// Time after a disturbance during which a node may legitimately be declared dead.
    pub(crate) grace: Duration,
    /// Retention time for dead and departed members.
    pub(crate) forget_after: Duration,
}

impl World<'_> {
    /// Returns whether `observer` may legitimately declare this incarnation of `subject` dead. `since` is the
    /// start of the suspicion, if known.
    pub(crate) fn excuses(
        &self,
        observer: NodeIndex,
        subject: NodeIndex,
        incarnation: Incarnation,
        since: Option<Timestamp>,
    ) -> bool {
        let node = &self.nodes[subject.as_usize()];
        // Malicious nodes withhold acks, so they may be declared dead.
        if node.liar.is_some() {
            return true;
        }
        let is_recent = |at: Timestamp| self.now.since(at) <= self.grace;
        let disturbed = node.disturbed.is_some_and(is_recent);
        // Nodes that cannot send still receive accusations against each other, but never the refutations.
        let unheard = |cut: &Partition| cut.stops == Direction::Outgoing && cut.side.contains(&subject);
        // A suspicion lasts at most three grace periods.
        let longest = self.grace * 3;
        let began = |cut: &Partition| match since {
            Some(since) => cut.time.start <= since && since < cut.time.end + PROBE_MAX,
            None => cut.time.start <= self.now && self.now.since(cut.time.end) <= PROBE_MAX + longest,
        };
        let separated = self
            .partitions
            .iter()
            .any(|cut| (cut.separates(observer, subject) || unheard(cut)) && began(cut));
        node.status != crate::NodeStatus::Running
            || node.starved
            || incarnation < node.initial_incarnation
            || disturbed
            || separated
    }

    /// Returns whether `observer` is tracked. The sample does not depend on the mesh size, so a tracked
    /// observer's history is always complete.
    pub(crate) fn is_watched(&self, observer: NodeIndex) -> bool {
        observer.as_usize() < OBSERVERS_ALL || observer.as_usize().is_multiple_of(OBSERVERS_EVERY)
    }
}

/// State for each pair of observer and subject, which is reset when the observer restarts.
#[derive(Debug)]
pub(crate) struct Memory<T> {
    observers: Vec<(u32, Vec<Option<T>>)>,
}

impl<T> Default for Memory<T> {
    fn default() -> Self {
        Self { observers: Vec::new() }
    }
}

impl<T: Copy> Memory<T> {
    /// Returns the slot for the observer and subject of `observation`.
    pub(crate) fn of(&mut self, observation: &Observation) -> &mut Option<T> {
        let observer = observation.observer.as_usize();
        let subject = observation.subject.as_usize();
        if self.observers.len() <= observer {
            self.observers.resize_with(observer + 1, || (0, Vec::new()));
        }
        let (generation, memory) = &mut self.observers[observer];
        if *generation != observation.observer_generation {
            (*generation, *memory) = (observation.observer_generation, Vec::new());
        }
        if memory.len() <= subject {
            memory.resize(subject + 1, None);
        }
        &mut memory[subject]
    }
}

impl<T: Copy> Memory<T> {
    /// Iterates over the subjects and values stored for one generation of `observer`.
    pub(crate) fn about(&self, observer: NodeIndex, generation: u32) -> impl Iterator<Item = (NodeIndex, T)> {
        let memory = self.observers.get(observer.as_usize()).filter(|(known, _)| *known == generation);
        let memory = memory.map_or(&[][..], |(_, memory)| memory);
        let subjects = NodeIndex::each(0..memory.len() as u32);
        subjects.zip(memory).filter_map(|(subject, remembered)| Some((subject, (*remembered)?)))
    }
}

/// Fixtures for the invariants' tests.
#[cfg(test)]
pub(crate) mod fixtures {
    use super::*;
    use crate::ObservationKind;

    /// Returns an observation of node 1 by the first generation of node 0.
    pub(crate) fn observation(kind: ObservationKind, incarnation: u64) -> Observation {
        Observation {
            at: Timestamp::ZERO,
            observer: NodeIndex(0),
            observer_generation: 1,
            subject: NodeIndex(1),
            incarnation: Incarnation(incarnation),
            kind,
        }
    }

    /// Feeds `observations` to `rule` in a healthy two-node mesh, and returns whether each was accepted.
    pub(crate) fn verdicts(rule: &mut dyn Invariant, observations: &[Observation]) -> Vec<bool> {
        let nodes = [0, 1].map(|n| {
            let mut node = SimNode::new(1, NodeIndex(n));
            node.status = crate::NodeStatus::Running;
            node
        });
        let grace = Duration::from_secs(8);
        let forget_after = Duration::from_secs(3_600);
        let world = World { now: Timestamp::ZERO, nodes: &nodes, partitions: &[], grace, forget_after };
        observations.iter().map(|observation| rule.on_observation(&world, observation).is_ok()).collect()
    }
}
