//! Network information about other members, as reported by the membership protocol.

use std::collections::{BTreeSet, HashMap};

use macula_proto::{IdPrefix, NetworkInfo, NodeId, Reachability};

/// The live members. Bounded by the size of the member list.
#[derive(Debug, Default)]
pub(super) struct Members {
    all: HashMap<IdPrefix, (NodeId, Option<NetworkInfo>)>,
    /// The public members that offer to relay.
    pub(super) public_relays: BTreeSet<NodeId>,
    /// Members whose version does not support relays.
    pub(super) legacy: BTreeSet<NodeId>,
}

impl Members {
    /// Records a member, and returns whether its entry changed.
    pub(super) fn insert(&mut self, id: NodeId, info: Option<NetworkInfo>) -> bool {
        let entry = (id, info);
        if self.all.get(&id.into()) == Some(&entry) {
            return false;
        }
        self.remove(id);
        match &entry.1 {
            None => self.legacy.insert(id),
            Some(info) if info.is_relay && info.reachability == Reachability::Public => {
                self.public_relays.insert(id)
            }
            Some(_) => false,
        };
        self.all.insert(id.into(), entry);
        true
    }

    pub(super) fn remove(&mut self, id: NodeId) {
        self.all.remove(&id.into());
        self.public_relays.remove(&id);
        self.legacy.remove(&id);
    }

    pub(super) fn info(&self, id: NodeId) -> Option<&NetworkInfo> {
        self.all.get(&id.into())?.1.as_ref()
    }

    pub(super) fn is_private(&self, id: NodeId) -> bool {
        self.info(id).is_some_and(NetworkInfo::is_private)
    }

    /// Returns whether `id` is public and not behind a NAT.
    pub(super) fn is_on_internet(&self, id: NodeId) -> bool {
        self.info(id).is_some_and(|info| info.reachability == Reachability::Public && info.site.is_none())
    }

    pub(super) fn resolve(&self, prefix: IdPrefix) -> Option<NodeId> {
        self.all.get(&prefix).map(|(id, _)| *id)
    }

    /// Returns the live relays that `id` advertises.
    pub(super) fn relays_of(&self, id: NodeId) -> Vec<NodeId> {
        let prefixes = self.info(id).into_iter().flat_map(|info| &info.relays);
        prefixes.filter_map(|prefix| self.resolve(*prefix)).collect()
    }
}
