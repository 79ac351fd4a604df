//! The record from which `forgotten_writes.rs` tells this run's writes from earlier ones.

use std::collections::HashSet;
use std::hash::BuildHasher as _;

use macula_proto::{Name, Realm};

/// Maximum number of registers that are recorded.
const REGISTERS_MAX: usize = 16_384;

/// The sealed registers that this node has written since its start, by the hashes of their names.
#[derive(Default)]
pub(crate) struct WrittenRegisters(HashSet<u64>);

impl WrittenRegisters {
    pub(crate) fn insert(&mut self, realm: &Realm, name: &Name) {
        if self.0.len() < REGISTERS_MAX {
            self.0.insert(self.0.hasher().hash_one((realm, name)));
        }
    }

    pub(crate) fn contains(&self, realm: &Realm, name: &Name) -> bool {
        self.0.contains(&self.0.hasher().hash_one((realm, name)))
    }
}
