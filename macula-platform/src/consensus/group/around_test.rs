//! The nodes around, as a test says.

use std::collections::BTreeSet;
use std::sync::Arc;

use macula_proto::{Access, Action, Forbidden, Gate, Liveness, NodeId, Realm};
use parking_lot::Mutex;

use crate::consensus::group::Peers;

type Nodes = BTreeSet<NodeId>;

/// Who is around, who is gone, and who of these said goodbye; and who may be no member of a group: what a test says.
#[derive(Clone, Default)]
pub(super) struct Around(pub(super) Arc<Mutex<(Nodes, Nodes, Nodes)>>, pub(super) Arc<Mutex<Nodes>>);

impl Gate for Around {
    fn check(&self, access: Access<'_>) -> Result<(), Forbidden> {
        self.check_further(access)
    }

    fn check_further(&self, access: Access<'_>) -> Result<(), Forbidden> {
        let is_barred = access.action == Action::Govern && self.1.lock().contains(&access.peer);
        if is_barred { Err(access.forbidden()) } else { Ok(()) }
    }
}

impl Liveness for Around {
    fn is_gone(&self, id: &NodeId) -> bool {
        self.0.lock().1.contains(id)
    }

    fn has_left(&self, id: &NodeId) -> bool {
        self.0.lock().2.contains(id)
    }
}

/// The same, as one node sees it.
pub(super) struct Others {
    pub(super) me: NodeId,
    pub(super) around: Around,
}

impl Liveness for Others {
    fn is_gone(&self, id: &NodeId) -> bool {
        self.around.is_gone(id)
    }

    fn has_left(&self, id: &NodeId) -> bool {
        self.around.has_left(id)
    }
}

impl Peers for Others {
    fn others(&self, _realm: &Realm) -> Vec<NodeId> {
        let around = self.around.0.lock();
        around.0.iter().filter(|node| **node != self.me && !around.1.contains(node)).copied().collect()
    }
}
