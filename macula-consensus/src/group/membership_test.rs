//! A fake membership layer and gate, controlled by the test.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Access, Action, Forbidden, Gate, Liveness, NetworkInfo, NodeId, Realm};
use parking_lot::Mutex;

use crate::group::Peers;

type Nodes = BTreeSet<NodeId>;

/// The liveness of all nodes.
#[derive(Default)]
pub(super) struct Roster {
    pub(super) known: Nodes,
    pub(super) gone: Nodes,
    /// The nodes among `gone` that left gracefully.
    pub(super) left: Nodes,
    /// The scoped or metered nodes.
    pub(super) sites: Nodes,
    pub(super) ineligible: Nodes,
    pub(super) is_searching: bool,
    pub(super) may_have_forgotten: bool,
    /// The node that each rebuilt node replaces.
    pub(super) rebuilt: BTreeMap<NodeId, NodeId>,
    pub(super) networks: BTreeMap<NodeId, NetworkInfo>,
    /// The round-trip time between any two nodes.
    pub(super) round_trip: Option<Duration>,
}

/// Membership information and access policy, shared by all nodes of a test.
#[derive(Clone, Default)]
pub(super) struct FakeMembership {
    pub(super) roster: Arc<Mutex<Roster>>,
    /// The nodes that may not be members of a group.
    pub(super) barred: Arc<Mutex<Nodes>>,
    /// The nodes that are not operators.
    pub(super) ordinary: Arc<Mutex<Nodes>>,
}

impl Gate for FakeMembership {
    fn check(&self, access: Access<'_>) -> Result<(), Forbidden> {
        self.check_further(access)
    }

    fn check_further(&self, access: Access<'_>) -> Result<(), Forbidden> {
        let is_barred = match access.action {
            Action::Govern => self.barred.lock().contains(&access.peer),
            Action::ManageCapture(_) | Action::RemoveMember(_) => self.ordinary.lock().contains(&access.peer),
            _ => false,
        };
        if is_barred { Err(access.forbidden()) } else { Ok(()) }
    }
}

impl Liveness for FakeMembership {
    fn is_gone(&self, id: &NodeId) -> bool {
        self.roster.lock().gone.contains(id)
    }

    fn has_left(&self, id: &NodeId) -> bool {
        self.roster.lock().left.contains(id)
    }
}

/// One node's view of a [`FakeMembership`].
pub(super) struct FakePeers {
    pub(super) me: NodeId,
    pub(super) membership: FakeMembership,
}

impl Liveness for FakePeers {
    fn is_gone(&self, id: &NodeId) -> bool {
        self.membership.is_gone(id)
    }

    fn has_left(&self, id: &NodeId) -> bool {
        self.membership.has_left(id)
    }
}

impl Peers for FakePeers {
    fn networks(&self) -> BTreeMap<NodeId, NetworkInfo> {
        self.membership.roster.lock().networks.clone()
    }

    fn is_site(&self, id: &NodeId) -> bool {
        self.membership.roster.lock().sites.contains(id)
    }

    fn knows_of_server(&self) -> bool {
        let roster = self.membership.roster.lock();
        !roster.known.is_subset(&roster.sites)
    }

    fn is_eligible(&self, id: &NodeId) -> bool {
        !self.membership.roster.lock().ineligible.contains(id)
    }

    fn is_searching(&self) -> bool {
        self.membership.roster.lock().is_searching
    }

    fn are_all_founders(&self) -> bool {
        self.may_have_forgotten()
    }

    fn may_have_forgotten(&self) -> bool {
        self.membership.roster.lock().may_have_forgotten
    }

    fn is_rebuilt(&self) -> bool {
        self.membership.roster.lock().rebuilt.contains_key(&self.me)
    }

    fn replaces(&self, id: &NodeId) -> bool {
        self.membership.roster.lock().rebuilt.get(&self.me) == Some(id)
    }

    fn round_trip(&self, _id: &NodeId) -> Option<Duration> {
        self.membership.roster.lock().round_trip
    }

    fn others(&self, _realm: &Realm) -> Vec<NodeId> {
        let membership = self.membership.roster.lock();
        membership
            .known
            .iter()
            .filter(|node| **node != self.me && !membership.gone.contains(node))
            .copied()
            .collect()
    }
}
