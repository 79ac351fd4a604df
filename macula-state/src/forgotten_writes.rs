//! Keeps a server's sealed values ahead of those that it has written under a wrong clock, and forgotten in a restore.
//!
//! The values of a scope are accepted with any time, because each writer is expected to hold the previous one. A restored
//! server does not, and a site that returns with the forgotten value would undo the writes since the restore.

use macula_proto::{Name, Realm};
use macula_transport::Transport;

use crate::actor::Actor;
use crate::message::Message;
use crate::register::Register;
use crate::service::{RealmState, SharedState};

impl<T: Transport> SharedState<T> {
    /// Records a local write. The nodes of a scope date theirs in `scope/dating.rs` instead.
    pub(crate) fn note_written(&self, realm: &Realm, name: &Name) {
        if self.inner.scope.get().is_none() {
            self.inner.written.lock().insert(realm, name);
        }
    }

    /// Dates a value of this run again, if a verified `message` would replace it with one of an earlier run.
    pub(crate) fn outrank_forgotten_write(
        &self,
        realm: &Realm,
        realm_state: &RealmState,
        message: &Message,
    ) -> Option<()> {
        let (id, rival) = message.sealed_register()?;
        let is_own =
            |register: &Register| register.stamp().author() == Some(Actor::new(&self.inner.me, 0).node);
        if !is_own(rival) || !self.inner.written.lock().contains(realm, &id.name) {
            return None;
        }
        let current = realm_state.register(id);
        let is_outranked = is_own(&current) && current.stamp() < rival.stamp();
        let proofs = self.inner.proofs.get().filter(|proofs| is_outranked && proofs.is_scoped(&id.name))?;
        let value = proofs.redate(realm, &id.name, current.raw()?, rival.next_time())?;
        let change = proofs.written(realm, &id.name, &value)?.to_change(value);
        let mut replica = realm_state.replica.lock();
        // A write since then must not be undone either.
        replica.table.register(id).filter(|it| it.stamp() == current.stamp())?;
        replica.put(self.inner.now(), id, &change, None).ok().map(drop)
    }
}
