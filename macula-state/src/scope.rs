//! Keeps a scope's sealed values equal on both sides of its boundary.
//!
//! ```text
//!   writers, readers ◀──▶ register in the scope's realm ◀── join ──▶ register in the mesh's realm ◀──▶ replicas
//! ```
//!
//! The scope's realm has every value of the scope. The register in the mesh's realm only connects it to the replicas:
//! whenever either changes, the later value passes to the other if the [`ScopeBoundary`] allows it. An outgoing value
//! shares its bytes with the original and is not saved again, but passes anew at each start.

mod dating;
mod packing;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Access, Action, Name, NodeId, Realm, UnixMillis};
use macula_transport::Transport;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::boundary::ScopeBoundary;
use crate::error::Result;
use crate::object::{Delta, ObjectId};
use crate::register::Register;
use crate::scope_link::{OwnWrites, Review, ScopeLink};
use crate::sealed::{SealedValue, own_value, sealed_id};
use crate::selection::Selection;
use crate::service::{LinkedRealms, RealmState, SharedState};

impl<'a> LinkedRealms<'a> {
    pub(crate) fn boundary(self) -> &'a dyn ScopeBoundary {
        &*self.link.boundary
    }
}

impl<T: Transport> SharedState<T> {
    /// Connects the realm of this node's scope to that of its mesh. Call this once, after
    /// [`with_proofs`](Self::with_proofs) and before [`run`](Self::run).
    pub fn with_scope(&self, boundary: Arc<dyn ScopeBoundary>) {
        let patterns = boundary.patterns();
        let mut own_writes = OwnWrites::default();
        own_writes.inherited.extend(boundary.uncompared().iter().map(sealed_id));
        let _ = self.inner.scope.set(ScopeLink {
            boundary,
            own_writes: Mutex::new(own_writes),
            reviewed: Mutex::default(),
        });
        if let Some(sides) = self.sides().filter(|_| !patterns.is_empty()) {
            sides.scope.replica.lock().crossing = Some(Vec::new());
            sides.mesh.replica.lock().crossing = Some(Vec::new());
            sides.mesh.replica.lock().select(Selection::Matching(patterns));
        }
        self.review_packing();
        self.review_authors();
    }

    /// Stores sealed values as release 0.3.0 needs them: all are signed, and exported ones are saved on both sides of
    /// the boundary. Call this after [`with_proofs`](Self::with_proofs) and before [`with_scope`](Self::with_scope).
    pub fn keep_previous_format(&self) {
        for realm_state in self.inner.realms.values() {
            let mut replica = realm_state.replica.lock();
            replica.saves_exports = true;
            replica.expose();
        }
        self.inner.to_save.notify_one();
    }

    /// Stops saving exported values twice, after [`keep_previous_format`](Self::keep_previous_format).
    pub fn use_current_format(&self) {
        for realm_state in self.inner.realms.values() {
            realm_state.replica.lock().saves_exports = false;
        }
    }

    /// Returns this node's copies of the mesh's values under `prefix`, including expired ones, and whether they are
    /// current. This is only meaningful for names that match the [patterns](ScopeBoundary::patterns) of its scope.
    ///
    /// Copies that are not current get a fraction of a second to catch up. Only a replica whose release cannot send
    /// them in advance is waited for.
    ///
    /// # Errors
    /// [`StateError::NotInRealm`](crate::StateError::NotInRealm).
    pub async fn held_sealed(&self, realm: &Realm, prefix: &str) -> Result<(Vec<SealedValue>, bool)> {
        let realm_state = self.realm_state(realm)?;
        let mut is_current = self.holds_current(realm, realm_state);
        if !is_current && !self.is_cut_off(realm) {
            let is_unsupported = realm_state.replica.lock().watch.is_unsupported();
            let within =
                if is_unsupported { Duration::MAX } else { realm_state.replica.lock().copies.lag.timeout() };
            if !within.is_zero()
                && let Ok(found) = timeout(within, self.all_sealed(realm, prefix, true)).await
            {
                let (values, failed) = found?;
                self.hold(realm, realm_state, values);
                is_current = failed == 0;
            } else {
                realm_state.replica.lock().copies.lag.timed_out();
            }
        }
        let mut values = Vec::new();
        for (id, entry) in realm_state.replica.lock().table.sealed_with_prefix(prefix) {
            values.extend(own_value(id, &entry.object));
        }
        Ok((values, is_current))
    }

    /// Returns a value that this node has just exported, and the replica that needs it. The caller may pass it to
    /// [`on_sealed`](Self::on_sealed) there, over the connection to that node. Otherwise it is sent within a second.
    ///
    /// A value with a blob is returned even if it has been sent, because the replica still needs the message's payload.
    pub fn unsent_export(&self, realm: &Realm, name: &Name) -> Option<(NodeId, Bytes)> {
        let sides = self.sides().filter(|sides| sides.boundary().realm() == realm)?;
        let id = sealed_id(name);
        let blob = sides.scope.replica.lock().blobs.key_of(&id);
        let replica = sides.mesh.replica.lock();
        let peer = replica.follows.upstream_of(&replica.placement, &id)?;
        if let Some(record) = replica.blobs.record_of(&id).filter(|record| Some(record.key) == blob) {
            return Some((peer, record.value.clone()));
        }
        let queued = replica.peers.get(&peer)?.outbox.queued_value(&id);
        queued.filter(|_| !replica.peers.is_ready(&peer)).map(|value| (peer, value.clone()))
    }

    /// Sends an [unsent export](Self::unsent_export) now, unless the caller has `sent` it.
    pub fn release_export(&self, name: &Name, peer: NodeId, sent: Option<&Bytes>) {
        let Some(sides) = self.sides() else { return };
        let peers = &mut sides.mesh.replica.lock().peers;
        let id = sealed_id(name);
        let queued = peers.get(&peer).and_then(|peer| peer.outbox.queued_value(&id));
        // A request to confirm the value may have been queued since.
        if sent.is_some() && queued == sent && !peers.is_ready(&peer) {
            peers.post(peer, |outbox| outbox.remove_change(&id));
            peers.defer(peer);
        } else {
            peers.flush();
            self.inner.to_send.notify_one();
        }
    }

    /// Returns whether this node has received the replicas' values for its scope in this run.
    pub fn has_scope_values(&self) -> bool {
        self.sides().is_some_and(|sides| sides.link.own_writes.lock().has_had_answer)
    }

    /// Returns whether this node has all the values that it watches.
    pub(crate) fn holds_current(&self, realm: &Realm, realm_state: &RealmState) -> bool {
        let is_cut_off = self.is_cut_off(realm);
        self.update_placement(realm, realm_state);
        let mut replica = realm_state.replica.lock();
        !is_cut_off && replica.is_watch_answered() && !replica.watch.is_unsupported()
    }

    /// Verifies and stores the results of a search.
    fn hold(&self, realm: &Realm, realm_state: &RealmState, values: Vec<SealedValue>) {
        let Some(proofs) = self.inner.proofs.get() else { return };
        for SealedValue { name, value, .. } in values {
            let id = sealed_id(&name);
            let is_held = realm_state.replica.lock().watch.holds(&id);
            if is_held && let Some(written) = proofs.written(realm, &name, &value) {
                let change = written.to_change(value);
                realm_state.replica.lock().apply_remote(self.inner.now(), self.inner.me, &id, &change, true);
            }
        }
        self.cross_boundary();
    }

    pub(crate) fn sides(&self) -> Option<LinkedRealms<'_>> {
        let link = self.inner.scope.get()?;
        let scope = self.inner.realms.get(link.boundary.store_realm())?;
        Some(LinkedRealms { link, scope, mesh: self.inner.realms.get(link.boundary.realm())? })
    }

    /// Passes on the values that have changed on either side.
    pub(crate) fn cross_boundary(&self) {
        let Some(sides) = self.sides() else { return };
        let own_writes = sides.link.own_writes.lock();
        if let Some(reading) = sides.mesh.replica.lock().watch.reading.take() {
            self.inner.time.lock().adopt(reading);
        }
        for side in [sides.scope, sides.mesh] {
            let changed = side.replica.lock().crossing.as_mut().map(std::mem::take).unwrap_or_default();
            changed.iter().for_each(|id| self.join_sides(sides, &own_writes, id));
        }
    }

    fn join_sides(&self, sides: LinkedRealms<'_>, own_writes: &OwnWrites, id: &ObjectId) {
        let inside = sides.scope.register(id);
        let outside = sides.mesh.register(id);
        let boundary = sides.boundary();
        if inside.stamp() > outside.stamp()
            && (boundary.may_leave(&id.name, inside.is_tombstone())
                || inside.raw().is_some_and(|value| boundary.may_return(&id.name, value)))
        {
            sides.mesh.replica.lock().export(self.inner.now(), id, inside);
        } else if outside.stamp() > inside.stamp()
            && !own_writes.is_blind(id)
            && outside.raw().is_some_and(|value| {
                boundary.may_enter(&id.name, value, outside.is_tombstone())
                    || inside.raw().is_none() && boundary.may_fill(&id.name, value)
            })
        {
            let change = Delta::of_register(outside);
            sides.scope.replica.lock().apply_remote(self.inner.now(), self.inner.me, id, &change, false);
        } else {
            return;
        }
        self.inner.to_send.notify_one();
        self.inner.to_save.notify_one();
    }

    /// Examines all values again if certificates, the policy or the scope's members have changed, and after the first contact with
    /// the mesh, before which their authors may have been unknown.
    pub(crate) fn review_authors(&self) {
        let Some(sides) = self.sides() else { return };
        let generation = self.inner.gate.generation();
        let has_had_answer = self.has_scope_values();
        let mut reviewed = sides.link.reviewed.lock();
        if reviewed.is_some_and(|it| it.generation == generation && it.has_had_answer == has_had_answer) {
            return;
        }
        let boundary = sides.boundary();
        let is_allowed = |pattern: &&String| {
            let access =
                Access { peer: self.inner.me, realm: boundary.realm(), action: Action::Subscribe(pattern) };
            self.inner.gate.check_further(access).is_ok()
        };
        let allowed = boundary.patterns().iter().filter(is_allowed).count();
        if reviewed
            .replace(Review { generation, allowed, has_had_answer })
            .is_some_and(|it| it.allowed < allowed)
        {
            sides.mesh.replica.lock().resynchronize(self.inner.now());
        }
        self.discard_originals(sides);
        let own_writes = sides.link.own_writes.lock();
        for id in sides.mesh.sealed_ids().iter().chain(&sides.scope.sealed_ids()) {
            self.join_sides(sides, &own_writes, id);
            let register = sides.scope.register(id);
            if register.raw().is_some_and(|value| boundary.is_orphan(&id.name, value)) {
                self.reissue(sides, sides.scope, id, &register, register.next_time(), 0);
            }
        }
    }

    /// Forgets this node's values from before its scope that have been copied into it, unless the mesh should get them.
    fn discard_originals(&self, sides: LinkedRealms<'_>) {
        let boundary = sides.boundary();
        for id in sides.mesh.sealed_ids() {
            let original = sides.mesh.register(&id);
            let Some(name) = original.raw().and_then(|value| boundary.moved_name(&id.name, value)) else {
                continue;
            };
            let copy = sides.scope.register(&sealed_id(&name));
            let is_copied = copy.raw().is_some() && copy.stamp().unix() >= original.stamp().unix();
            let access =
                Access { peer: self.inner.me, realm: boundary.realm(), action: Action::Publish(&id.name) };
            let is_offered = boundary.offers_originals() && self.inner.gate.check_further(access).is_ok();
            if !is_offered
                && (is_copied || original.is_tombstone() || original.is_expired(self.inner.now().unix))
            {
                sides.mesh.replica.lock().discard(&id);
                self.inner.to_save.notify_one();
            }
        }
    }

    /// Writes a value again under this node's signature, if the policy allows that.
    fn reissue(
        &self,
        sides: LinkedRealms<'_>,
        side: &RealmState,
        id: &ObjectId,
        register: &Register,
        at: UnixMillis,
        shift_ms: i64,
    ) -> Option<Register> {
        let value = sides.boundary().reissue(&id.name, register.raw()?, at, shift_ms)?;
        let written = self.inner.proofs.get()?.written(sides.boundary().realm(), &id.name, &value)?;
        let change = written.to_change(value);
        side.replica.lock().put(self.inner.now(), id, &change, None).ok()?;
        change.register().cloned()
    }
}

impl RealmState {
    /// Returns a copy of a register, which is empty if this node lacks it.
    pub(crate) fn register(&self, id: &ObjectId) -> Register {
        let mut replica = self.replica.lock();
        replica.unpack(id);
        replica.table.register(id).cloned().unwrap_or_default()
    }

    fn sealed_ids(&self) -> Vec<ObjectId> {
        self.replica.lock().table.sealed_ids()
    }
}

#[cfg(test)]
#[path = "scope_test.rs"]
mod tests;
