//! Postpones the signatures of sealed values for as long as no other node takes part in their realm.

use crate::object::ObjectId;
use crate::register::Register;
use crate::replica::Replica;

/// Number of objects from which new values are signed at once. It bounds the work when the first peer appears.
const UNSIGNED_MAX: usize = 2_048;

impl Replica {
    /// Returns whether a new value must be signed before it is stored.
    pub(crate) fn needs_signatures(&self) -> bool {
        self.is_exposed || self.table.len() >= UNSIGNED_MAX
    }

    /// Signs the values that lack a signature. Must precede any message to a peer.
    pub(crate) fn expose(&mut self) {
        if !std::mem::replace(&mut self.is_exposed, true) {
            self.table.sealed_ids().iter().for_each(|id| self.sign_stored(id));
        }
    }

    pub(crate) fn sign_stored(&mut self, id: &ObjectId) {
        if let Some(signed) = self.table.register(id).and_then(|register| self.signed(register)) {
            self.table.set_register(id, signed);
        }
    }

    /// Returns a register with its value signed, or `None` if it already is.
    pub(crate) fn signed(&self, register: &Register) -> Option<Register> {
        Some(Register::sealed(self.sealed.sign(register.raw()?)?, *register.stamp(), register.expires()))
    }
}
