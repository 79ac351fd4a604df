//! Keeps the tombstones of a scope small, since a device may use a new topic for each job.
//!
//! A node without other members in its scope [packs](crate::object_table::ObjectTable::pack) a tombstone, and no longer follows it
//! in the mesh. If a replica still has an older value, the watch reports that, and the tombstone is exported again.

use macula_transport::Transport;

use crate::object::ObjectId;
use crate::register::Register;
use crate::replica::Replica;
use crate::service::SharedState;
use crate::site_shares::author;

/// The state of a tombstone in the mesh's realm.
enum Export {
    Unneeded,
    Pending,
    Sent,
    /// The mesh has another value, or would offer this one again.
    Foreign,
}

impl<T: Transport> SharedState<T> {
    /// Stops packing if the scope has other members, which compare all their registers.
    pub(super) fn review_packing(&self) {
        if let Some(sides) = self.sides().filter(|sides| !sides.boundary().is_alone()) {
            sides.scope.replica.lock().stop_packing();
        }
    }

    /// Packs the tombstones that have been saved and exported. Called at each tick.
    pub(crate) fn pack_tombstones(&self) {
        self.review_packing();
        let Some(sides) = self.sides() else { return };
        let is_cut_off = self.is_cut_off(sides.boundary().realm());
        let own_writes = sides.link.own_writes.lock();
        let is_connected = !is_cut_off && sides.mesh.replica.lock().is_watch_answered();
        let Some(mut waiting) = sides.scope.replica.lock().to_pack.as_mut().map(std::mem::take) else {
            return;
        };
        waiting.retain(|id| {
            let scope = sides.scope.replica.lock();
            let tombstone = scope.table.register(id).filter(|_| scope.is_packable(id)).cloned();
            let is_busy = scope.is_used(id) || scope.crossing.as_ref().is_some_and(|ids| ids.contains(id));
            drop(scope);
            let Some(tombstone) = tombstone else { return false };
            if is_busy || own_writes.writes.contains_key(id) || own_writes.is_blind(id) {
                return true;
            }
            let mut mesh = sides.mesh.replica.lock();
            match mesh.export_of(id, &tombstone, is_connected) {
                Export::Pending => return true,
                Export::Foreign => return false,
                Export::Sent => mesh.discard(id),
                Export::Unneeded => {}
            }
            mesh.cache.forget(id);
            drop(mesh);
            let mut scope = sides.scope.replica.lock();
            scope.cache.forget(id);
            !(scope.table.register(id) == Some(&tombstone) && !scope.is_used(id) && scope.pack(id))
        });
        sides.scope.replica.lock().to_pack.iter_mut().for_each(|ids| ids.append(&mut waiting));
    }
}

impl Replica {
    fn export_of(&self, id: &ObjectId, tombstone: &Register, is_connected: bool) -> Export {
        let Some(exported) = self.table.register(id) else { return Export::Unneeded };
        if exported.stamp() != tombstone.stamp() || tombstone.stamp().author() != Some(author(&self.me)) {
            return Export::Foreign;
        }
        let upstream = self.follows.upstream_of(&self.placement, id).and_then(|node| self.peers.get(&node));
        let has_left = upstream.is_some_and(|peer| peer.outbox.queued_value(id).is_none());
        let is_needed = self.placement.is_mine(id.shard()) || self.is_used(id) || self.saves_exports;
        if is_connected && has_left && !is_needed { Export::Sent } else { Export::Pending }
    }
}
