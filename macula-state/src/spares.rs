//! Copies on spare nodes: nodes behind NATs that could be replicas, but are on standby.
//!
//! A replica receives the changes of all sites. A spare node receives only the objects that a writer chooses it
//! for, and holds them in its offline cache (`cache.rs`), so it costs nothing until it is needed.

use macula_proto::{NodeId, Realm};
use macula_transport::Transport;

use super::object::{Delta, ObjectId};
use super::placement::{REPLICATION_FACTOR, ReplicaNode};
use super::replica::Replica;
use super::service::{RealmState, SharedState};
use super::write_acks::Holder;
use crate::now::Now;
use crate::placement::COPIES_MIN;

/// Maximum number of nodes in a writer's site that receive all its writes.
const SITE_SPARES_MAX: usize = 2;

impl Replica {
    /// Sends a local update to the spare nodes of this site, unless enough disks elsewhere receive it.
    pub(super) fn copy_within_site(&mut self, id: &ObjectId, change: &Delta) {
        if self.placement.is_mine(id.shard()) || self.placement.copies_max(id) < COPIES_MIN {
            for spare in self.site_spares.clone() {
                self.peers.send_to_spare(spare, id, change);
            }
        }
    }

    pub(super) fn on_spare_copy(&mut self, now: Now, from: NodeId, id: &ObjectId, change: &Delta) {
        if self.apply_remote(now, from, id, change, true) {
            // The writer may fail before it reaches a replica.
            self.follows.mark_unreplicated(id);
            self.prefetch(now, id, change.bytes());
        }
    }
}

impl<T: Transport> SharedState<T> {
    /// Returns the spare nodes that receive all writes of this node.
    pub(super) fn site_spares(&self, realm: &Realm) -> Vec<NodeId> {
        let spares = self.inner.peers.spares_in_site(realm).into_iter().map(|spare| spare.node);
        spares.filter(|node| self.may_keep(*node, realm).is_ok()).take(SITE_SPARES_MAX).collect()
    }

    /// Chooses further nodes for a write that needs `wanted` copies on other disks. If this node's replicas and its
    /// site provide too few, other sites fill all free places, since one of them may be offline.
    pub(super) fn extra_holders(
        &self,
        realm: &Realm,
        realm_state: &RealmState,
        id: &ObjectId,
        wanted: usize,
    ) -> Vec<(NodeId, Holder)> {
        let provided = realm_state.replica.lock().placement.copies_max(id);
        if wanted <= provided {
            return Vec::new();
        }
        let peers = &self.inner.peers;
        let usable = |nodes: Vec<ReplicaNode>, holder| {
            let nodes = nodes.into_iter().filter(|it| it.is_durable && self.may_keep(it.node, realm).is_ok());
            nodes.map(move |it| (it.node, holder))
        };
        let mut holders: Vec<_> = usable(peers.spares_in_site(realm), Holder::Spare).collect();
        // The spare nodes of a site that is cut off are already its replicas.
        holders.retain(|(node, _)| !realm_state.replica.lock().placement.is_live(node));
        if provided + holders.len() < wanted {
            holders.extend(usable(peers.omitted_keepers(realm), Holder::Replica));
            holders.extend(usable(peers.spares_in_other_sites(realm), Holder::Spare));
        }
        holders.truncate((REPLICATION_FACTOR - 1).saturating_sub(provided));
        holders
    }
}
