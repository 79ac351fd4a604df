//! Tracks which members are gateways, without polling the directory.
//!
//! A gateway advertises itself in a member tag. Only members of older releases, which have no tag, require lookups,
//! whose answer names all gateways.

use std::collections::{BTreeMap, BTreeSet};

use macula::NodeId;
use macula_proto::sort::CollectTree as _;
use tokio::time::{Duration, Instant};

/// Time within which the membership learns of a node that has called.
const JOIN_DELAY: Duration = Duration::from_secs(5);

/// The other live members.
pub(super) struct Members {
    /// See [`macula::Member::instance`].
    pub(super) instances: BTreeMap<NodeId, u64>,
    /// Whether each member advertises a gateway, and may run one. Members that do not say are left out.
    pub(super) advertised: BTreeMap<NodeId, bool>,
}

#[derive(Default)]
pub(super) struct Roster {
    /// The other live gateways, with their instances. They stay listed while they are alive, because the directory may
    /// briefly omit some when another node leaves.
    listed: BTreeMap<NodeId, u64>,
    /// Those of them that were not [unrelated](super::contacts) at the last check.
    contacts: BTreeMap<NodeId, u64>,
    /// When each node last called that is not known as a member yet.
    pub(super) joining: BTreeMap<NodeId, Instant>,
}

impl Roster {
    pub(super) const fn listed(&self) -> &BTreeMap<NodeId, u64> {
        &self.listed
    }

    /// Applies the current membership, and returns whether the directory has to be asked.
    pub(super) fn update(&mut self, members: &Members) -> bool {
        self.listed.retain(|id, instance| members.instances.get(id) == Some(instance));
        self.confirm(
            members.advertised.iter().filter(|(_, is_gateway)| **is_gateway).map(|(id, _)| *id),
            members,
        );
        members
            .instances
            .keys()
            .any(|id| !members.advertised.contains_key(id) && !self.listed.contains_key(id))
    }

    /// Returns whether a gateway that may share sessions with this one has appeared since the last call.
    pub(super) fn has_new_contact(&mut self, unrelated: &BTreeSet<NodeId>) -> bool {
        let contacts = self.listed.iter().filter(|(id, _)| !unrelated.contains(id));
        let before = std::mem::replace(
            &mut self.contacts,
            contacts.map(|(id, instance)| (*id, *instance)).collect_tree(),
        );
        self.contacts.iter().any(|(id, instance)| before.get(id) != Some(instance))
    }

    /// Records `callers`, whose notes may precede the news that they have joined.
    pub(super) fn await_joins(&mut self, callers: &BTreeSet<NodeId>, members: &BTreeMap<NodeId, u64>) {
        self.joining.extend(callers.iter().map(|id| (*id, Instant::now())));
        self.joining.retain(|id, called_at| !members.contains_key(id) && called_at.elapsed() < JOIN_DELAY);
    }

    /// Lists the live members among `gateways`.
    pub(super) fn confirm(&mut self, gateways: impl IntoIterator<Item = NodeId>, members: &Members) {
        self.listed.extend(gateways.into_iter().filter_map(|id| Some((id, *members.instances.get(&id)?))));
    }
}

#[cfg(test)]
#[path = "roster_test.rs"]
mod tests;
