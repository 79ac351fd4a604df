//! Membership events as observed by individual nodes.

use macula_membership::{Event, Incarnation};
use macula_proto::Timestamp;

use crate::NodeIndex;

/// A change in one node's view of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observation {
    /// Simulated time of the change.
    pub at: Timestamp,
    /// The node whose view changed.
    pub observer: NodeIndex,
    /// The observer's start count. A restart clears its view.
    pub observer_generation: u32,
    /// The node that the change is about.
    pub subject: NodeIndex,
    /// The subject's incarnation.
    pub incarnation: Incarnation,
    /// Kind of change.
    pub kind: ObservationKind,
}

/// The kind of a [`Observation`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObservationKind {
    /// The subject joined or returned.
    Joined,
    /// The subject became suspect.
    Suspected,
    /// The subject refuted a suspicion.
    Refuted,
    /// The subject was declared dead.
    Confirmed,
    /// The subject left gracefully.
    Left,
    /// The subject's contact or tags changed.
    Updated,
}

impl ObservationKind {
    /// Classifies a membership event. Returns `None` for variants unknown to the simulator.
    pub(crate) const fn of(event: &Event) -> Option<Self> {
        match event {
            Event::Joined(_) => Some(Self::Joined),
            Event::Suspected(_) => Some(Self::Suspected),
            Event::Refuted(_) => Some(Self::Refuted),
            Event::Confirmed(_) => Some(Self::Confirmed),
            Event::Left(_) => Some(Self::Left),
            Event::Updated(_) => Some(Self::Updated),
            _ => None,
        }
    }
}
