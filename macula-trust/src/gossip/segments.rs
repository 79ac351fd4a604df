//! Decides which sites need not know of each other.
//!
//! A node is in the *segment* of its scope if a fleet ticket has admitted it, if the deployed policy lets it address no other site,
//! and if it enforces that policy. It must not be reachable from outside, since it could then relay or store records for others.
//! Nodes of different segments are *hidden* from each other. This saves traffic and memory, and is no access control.

use std::collections::BTreeSet;

use macula_proto::NodeId;
use macula_transport::Claims;

use crate::authority::SEGMENT_ROLE;
use crate::policy::{Confinement, Policy, certified_scope};

/// The effect of a new policy on the nodes that this node has to know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SegmentChange {
    /// The node knows all that it needs.
    None,
    /// The node may lack some, which the sender of the policy knows.
    Reveals,
    /// The node leaves its segment, but the sender stays in one, and lacks the other nodes too.
    BeyondSender,
}

/// The facts besides a node's certificate that determine its segment.
#[derive(Clone, Debug, Default)]
pub(super) struct Segments {
    /// This node, once it takes part in the gossip.
    pub(super) local: Option<NodeId>,
    /// Whether this node enforces its own policy instead of the deployed one.
    pub(super) ignores_deployment: bool,
    has_policy: bool,
    confinement: Option<Confinement>,
    /// The live members that are not behind a NAT or a firewall, or that claim no segment.
    exempt: BTreeSet<NodeId>,
    /// Number of changes that may have ended some node's segment.
    pub(super) generation: u64,
}

impl Segments {
    pub(super) fn of<'c>(&self, id: &NodeId, claims: &'c Claims) -> Option<&'c str> {
        self.candidate(id, claims).filter(|_| self.has_policy && !self.exempt.contains(id))
    }

    /// Returns the segment that a node has while it is private. A policy that has yet to arrive is assumed to confine it.
    pub(super) fn candidate<'c>(&self, id: &NodeId, claims: &'c Claims) -> Option<&'c str> {
        let is_confined = || self.confinement.as_ref().is_some_and(|it| it.applies_to(id, &claims.roles));
        let is_marked = claims.roles.iter().any(|role| role == SEGMENT_ROLE);
        certified_scope(&claims.roles).filter(|_| is_marked && (!self.has_policy || is_confined()))
    }

    /// Returns whether both policies are confining, and this one has further exceptions.
    pub(super) fn exempts_more_than(&self, other: &Self) -> bool {
        let both = self.confinement.as_ref().zip(other.confinement.as_ref());
        both.is_some_and(|(own, other)| own.exempts_more_than(other))
    }

    pub(super) fn set_policy(&mut self, policy: Option<&Policy>) {
        self.has_policy = policy.is_some();
        self.confinement = policy.and_then(Confinement::of);
    }

    pub(super) fn set_exempt(&mut self, id: NodeId, is_exempt: bool) {
        if is_exempt {
            self.exempt.insert(id);
        } else {
            self.exempt.remove(&id);
        }
    }
}
